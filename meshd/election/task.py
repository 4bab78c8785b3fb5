"""The elector's current task: loading a layer range, moving to another, or releasing one."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import StrEnum, auto
from typing import Final

from meshd.planning.rebalance import Move
from meshd.vocabulary import LayerRange, SessionId


class TaskPhase(StrEnum):
    """The phases of taking, changing or giving up a layer range, each of which waits for one event."""

    CLAIMED = auto()  # The node waits for competing claims.
    LOADING = auto()  # The new range is loading.
    ASKING = auto()  # The node waits for other replicas to promise to keep its old layers loaded.
    WAITING = auto()  # The new range is loaded but that promise was not given, so the node waits to ask again.
    DRAINING = auto()  # The node waits for running requests to finish.
    DROPPING = auto()  # The old range is being unloaded.
    RESTORING = auto()  # The old range is being reloaded, because the new one failed to load.


TRANSITIONS: Final[dict[TaskPhase, set[TaskPhase]]] = {
    TaskPhase.CLAIMED: {TaskPhase.LOADING, TaskPhase.ASKING, TaskPhase.DRAINING, TaskPhase.DROPPING},
    TaskPhase.LOADING: {TaskPhase.ASKING, TaskPhase.WAITING, TaskPhase.RESTORING},
    TaskPhase.ASKING: {TaskPhase.LOADING, TaskPhase.WAITING, TaskPhase.DRAINING, TaskPhase.DROPPING},
    TaskPhase.WAITING: {TaskPhase.ASKING, TaskPhase.WAITING},
    TaskPhase.DRAINING: {TaskPhase.DROPPING},
    TaskPhase.DROPPING: {TaskPhase.LOADING},
    TaskPhase.RESTORING: set(),
}
"""The allowed transitions between phases. A task starts in `CLAIMED`, and may end in any phase."""


@dataclass(slots=True)
class ReplicaTask:
    """A task that loads a layer range, or unloads it if ``release`` is set. ``due`` is the current phase's deadline."""

    layers: LayerRange
    why: str
    began: float
    due: float
    move: Move | None = None
    release: bool = False
    phase: TaskPhase = TaskPhase.CLAIMED
    progress: float = 0.0
    renew_at: float = 0.0
    open_asks: set[int] = field(default_factory=set)
    tries: int = 0
    # The move waits for these sessions to end. The set is None until the move is first due, and then only shrinks.
    awaited: frozenset[SessionId] | None = None

    def enter(self, phase: TaskPhase, *, due: float) -> None:
        """Move the task to ``phase``, which times out at the time ``due``."""
        assert phase in TRANSITIONS[self.phase], f"{phase} cannot follow {self.phase}"  # noqa: S101 - This is an invariant.
        self.phase = phase
        self.due = due

    def loads(self, layers: LayerRange) -> bool:
        """True if the task is loading these layers."""
        return self.phase in {TaskPhase.LOADING, TaskPhase.RESTORING} and self.layers == layers
