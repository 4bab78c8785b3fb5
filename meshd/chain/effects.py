"""The actions that the pure state machines return for their I/O layers to perform.

Hops return `Begin`, `Compute`, `Abort`, `ReadLog`, `TakeOver`, `Vacate` and `Forget`. The entry node's session returns
the rest, and both return `Send`.
"""

from __future__ import annotations

from msgspec import Struct

from meshd.chain.messages import ChainMessage
from meshd.chain.recovery import Swap
from meshd.chain.request import Recovery
from meshd.chain.transcript import Transcript
from meshd.errors import MeshdError
from meshd.inference.engine import Choice, Computed, Opening, Restore, Run
from meshd.vocabulary import LayerRange, NodeId, Route, SessionId


class Send(Struct, frozen=True):
    """Send ``message`` to ``to``, through ``via`` if there is no live link."""

    to: NodeId
    message: ChainMessage
    via: NodeId | None = None


class Compute(Struct, frozen=True):
    """Submit a run to the engine, then report the outcome to `HopTable.settle`."""

    session: SessionId
    layers: LayerRange
    ticket: int
    run: Run


class Abort(Struct, frozen=True):
    """Withdraw the `Compute` with this ``ticket`` from the engine. No outcome is reported for it."""

    session: SessionId
    ticket: int


class Begin(Struct, frozen=True):
    """Look up a prompt in the prefix cache, then report the outcome to `HopTable.settle`."""

    session: SessionId
    layers: LayerRange
    attempt: int
    opening: Opening
    wanted: Transcript
    generation: int = 0  # This identifies the engine instance to query.


class ReadLog(Struct, frozen=True):
    """Read rows ``[start, end)`` of the boundary log, then report the outcome to `HopTable.settle`."""

    session: SessionId
    layers: LayerRange
    ticket: int
    start: int
    end: int


class TakeOver(Struct, frozen=True):
    """Restore a session from its replicated KV state, then report the outcome to `HopTable.settle`."""

    session: SessionId
    layers: LayerRange
    ticket: int
    restore: Restore


class Vacate(Struct, frozen=True):
    """Drop a session's state in the engine of ``generation``, because another engine of this node runs its layers now."""

    session: SessionId
    generation: int


class Forget(Struct, frozen=True):
    """Drop the engine's state of a session that is over here, and stop its computations."""

    session: SessionId
    computed: Computed | None = None


HopEffect = Send | Begin | Compute | Abort | ReadLog | TakeOver | Vacate | Forget


class Emit(Struct, frozen=True):
    """Hand new tokens to the client, in order."""

    choices: tuple[Choice, ...]


class Watch(Struct, frozen=True):
    """Keep a link to ``node``; if it closes or cannot be opened, call `Session.unreachable` with this ticket."""

    node: NodeId
    ticket: int


class Failover(Struct, frozen=True):
    """Report a failover to another route. With ``hedge``, the current one keeps running."""

    swaps: tuple[Swap, ...]
    route: Route
    hedge: bool


class Recovered(Struct, frozen=True):
    """Report that a token came over a changed route."""

    recovery: Recovery


class Finish(Struct, frozen=True):
    """Finish the request successfully. ``reason`` is "stop" or "length"."""

    reason: str


class Fail(Struct, frozen=True):
    """End the request with an error."""

    error: MeshdError


SessionEffect = Send | Emit | Watch | Failover | Recovered | Finish | Fail
