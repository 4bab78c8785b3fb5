"""What the chain's pure cores ask of their shells. Plain data.

`Send` is both cores'; `Begin`, `Compute`, `ReadLog` and `Forget` are a hop's; the rest are an entry's session's.
"""

from __future__ import annotations

from msgspec import Struct

from meshd.chain.messages import ChainMessage
from meshd.chain.recovery import Swap
from meshd.chain.request import Recovery
from meshd.errors import MeshdError
from meshd.inference.engine import Choice, Opening, Run
from meshd.vocabulary import LayerRange, NodeId, Route, SessionId


class Send(Struct, frozen=True):
    """Bring ``message`` to ``to``; ``via`` passes it on if there is no live link to ``to``."""

    to: NodeId
    message: ChainMessage
    via: NodeId | None = None


class Compute(Struct, frozen=True):
    """Ask the engine for a run; settle with what came of it."""

    session: SessionId
    layers: LayerRange
    ticket: int
    run: Run


class Begin(Struct, frozen=True):
    """Ask the engine what it keeps of a prompt; settle with what came of it."""

    session: SessionId
    layers: LayerRange
    attempt: int
    opening: Opening


class ReadLog(Struct, frozen=True):
    """Ask the engine for rows ``[start, end)`` sent downstream; settle with what came of it."""

    session: SessionId
    layers: LayerRange
    ticket: int
    start: int
    end: int


class Forget(Struct, frozen=True):
    """The session is over here: drop the engine's state, stop its computations."""

    session: SessionId


HopEffect = Send | Begin | Compute | ReadLog | Forget


class Emit(Struct, frozen=True):
    """New tokens for the client, in order."""

    choices: tuple[Choice, ...]


class Watch(Struct, frozen=True):
    """Keep a link to ``node``; if it ends or cannot be made call unreachable with this ticket."""

    node: NodeId
    ticket: int


class Failover(Struct, frozen=True):
    """Another route is tried. ``hedge``: beside the one that runs."""

    swaps: tuple[Swap, ...]
    route: Route
    hedge: bool


class Recovered(Struct, frozen=True):
    """A token came over a changed route."""

    recovery: Recovery


class Finish(Struct, frozen=True):
    """The answer is complete. ``reason``: stop or length."""

    reason: str


class Fail(Struct, frozen=True):
    """The request cannot be answered."""

    error: MeshdError


SessionEffect = Send | Emit | Watch | Failover | Recovered | Finish | Fail
