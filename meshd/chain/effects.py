"""The actions that the pure state machines return for their I/O layers to perform.

Hops return `Begin`, `Compute`, `Abort`, `ReadLog`, `TakeOver`, `SwapOut`, `Vacate` and `Forget`. The entry node's session
returns the rest, and both return `Send`.
"""

from __future__ import annotations

from msgspec import Struct

from meshd.chain.messages import ChainMessage
from meshd.chain.recovery import Swap
from meshd.chain.request import Recovery
from meshd.chain.transcript import Transcript
from meshd.errors import MeshdError
from meshd.inference.engine import Choice, Computed, Opening, Restore, Run
from meshd.vocabulary import Hop, LayerRange, NodeId, Route, SessionId


class Send(Struct, frozen=True):
    """An instruction to send ``message`` to the node ``to``, relayed by the node ``via`` if there is no direct link."""

    to: NodeId
    message: ChainMessage
    via: NodeId | None = None


class Compute(Struct, frozen=True):
    """An instruction to run a forward pass in the engine and report the outcome to `HopTable.settle`."""

    session: SessionId
    layers: LayerRange
    ticket: int
    run: Run


class Abort(Struct, frozen=True):
    """An instruction to cancel the forward pass whose id is ``ticket``. No outcome is reported for that pass."""

    session: SessionId
    ticket: int


class Begin(Struct, frozen=True):
    """An instruction to look up a prompt in the prefix cache and report the outcome to `HopTable.settle`."""

    session: SessionId
    layers: LayerRange
    attempt: int
    opening: Opening
    wanted: Transcript
    generation: int = 0  # This identifies the engine instance to query.


class ReadLog(Struct, frozen=True):
    """An instruction to read the stage's saved output hidden states for token positions ``[start, end)``.

    The outcome is reported to `HopTable.settle`.
    """

    session: SessionId
    layers: LayerRange
    ticket: int
    start: int
    end: int


class TakeOver(Struct, frozen=True):
    """An instruction to restore a session from its replicated KV cache and report the outcome to `HopTable.settle`."""

    session: SessionId
    layers: LayerRange
    ticket: int
    restore: Restore


class SwapOut(Struct, frozen=True):
    """An instruction to save a session as a replicated KV cache on this node, and then call `HopTable.swapped_out`."""

    session: SessionId


class IdleStage(Struct, eq=False):
    """A stage that has the KV state of ``final`` tokens in an engine, but no steps. The fields are a `HopSession`'s."""

    session: SessionId
    layers: LayerRange
    stage: Hop
    transcript: Transcript
    final: int


class Vacate(Struct, frozen=True):
    """An instruction to free a session's state in one engine, because another engine now runs its layers.

    ``generation`` identifies the old engine. The stages in ``saved`` are swapped out first.
    """

    session: SessionId
    generation: int
    saved: tuple[IdleStage, ...] = ()


class Forget(Struct, frozen=True):
    """An instruction to cancel the computations and free the engine state of a session that has ended on this node."""

    session: SessionId
    computed: Computed | None = None


HopEffect = Send | Begin | Compute | Abort | ReadLog | TakeOver | SwapOut | Vacate | Forget


class Emit(Struct, frozen=True):
    """An instruction to send newly generated tokens to the client, in order."""

    choices: tuple[Choice, ...]


class Watch(Struct, frozen=True):
    """An instruction to monitor the link to ``node``.

    If the link closes or cannot be opened, `Session.unreachable` must be called with this ``ticket``.
    """

    node: NodeId
    ticket: int


class Failover(Struct, frozen=True):
    """A notification that the request is failing over to another route.

    If ``hedge`` is True, the old route keeps running in parallel.
    """

    swaps: tuple[Swap, ...]
    route: Route
    hedge: bool


class Recovered(Struct, frozen=True):
    """A notification that a failover has succeeded, because the new route has delivered a token."""

    recovery: Recovery


class Finish(Struct, frozen=True):
    """Finish the request successfully. ``reason`` is "stop" or "length"."""

    reason: str


class Fail(Struct, frozen=True):
    """End the request with an error."""

    error: MeshdError


SessionEffect = Send | Emit | Watch | Failover | Recovered | Finish | Fail
