"""The priority queue of engine runs that are waiting for memory on one node.

The engine does not signal when memory is freed, so the first run is simply retried, and keeps its position meanwhile.
`hops.py` decides which sessions wait and which are preempted. This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Container, Iterator
from typing import NamedTuple, TypeAlias

from meshd.chain.effects import Compute, TakeOver
from meshd.vocabulary import LayerRange, SessionId

Job: TypeAlias = Compute | TakeOver


class Priority(NamedTuple):
    """A session's sort key in the memory queue, lowest first. The session id breaks ties consistently on all nodes."""

    rank: int
    session: SessionId


class _Waiter(NamedTuple):
    priority: Priority
    run: Job


class MemoryQueue:
    """The priority queue of forward passes and restores (runs) that are waiting for memory.

    It holds the runs that the engine refused for lack of memory, and lower-priority ones that must not overtake them.
    """

    def __init__(self) -> None:
        self._waiting: dict[int, _Waiter] = {}  # The key is the id (ticket) of the engine call.
        self.trying: Job | None = None  # This queued run is currently being retried in the engine.
        self.turns = 0  # This counts the retries so far.

    def __len__(self) -> int:
        return len(self._waiting)

    def __iter__(self) -> Iterator[Job]:
        return (waiter.run for waiter in self._waiting.values())

    def __contains__(self, run: Job) -> bool:
        return run.ticket in self._waiting

    def has_earlier(self, priority: Priority) -> bool:
        """Return whether a higher-priority run is waiting."""
        return any(waiter.priority < priority for waiter in self._waiting.values())

    def add(self, run: Job, rank: int) -> None:
        """Add a run to the queue."""
        self._waiting[run.ticket] = _Waiter(Priority(rank, run.session), run)

    def hold_place(self, run: Job, rank: int) -> None:
        """Queue ``run`` as being retried now, so that no lower-priority run takes the memory that was freed for it."""
        if self.trying is None:
            self.add(run, rank)
            self.trying = run

    def try_next(self) -> list[Job]:
        """Return a list with the highest-priority run to retry, or an empty list if none waits or a retry is in progress."""
        if self.trying is not None or not self._waiting:
            return []
        self.turns += 1
        self.trying = min(self._waiting.values(), key=lambda waiter: waiter.priority).run
        return [self.trying]

    def tried(self, run: Job) -> None:
        """Remove a run from the queue after its retry. If the engine refused it again, the caller must add it back."""
        self.trying = None
        del self._waiting[run.ticket]

    def drop(self, session: SessionId, *, but: Container[LayerRange]) -> None:
        """Remove a session's queued runs, except those whose layer range is in ``but``."""
        ended = [run for run in self if run.session == session and run.layers not in but]
        for run in ended:
            del self._waiting[run.ticket]
        if self.trying is not None and self.trying not in self:
            self.trying = None
