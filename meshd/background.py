"""The scheduler of a node's background work. `background_policy.py` makes its decisions."""

from __future__ import annotations

import operator
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import reduce

import trio

from meshd.background_policy import Activity, BackgroundJob, BackgroundPolicy, JobTurn


class BackgroundScheduler:
    """Gives turns to the background jobs of all models. Services report their activities, so nothing polls."""

    def __init__(self) -> None:
        self.policy = BackgroundPolicy()
        self._reported: dict[object, Activity] = {}
        self._changed = trio.Event()

    def report(self, source: object, activity: Activity) -> None:
        """Replace the activities of ``source``. Every report also makes the turns check whether they are awaited."""
        self._reported[source] = activity
        if not activity:
            del self._reported[source]
        self.policy.see(reduce(operator.or_, self._reported.values(), Activity.NONE), trio.current_time())
        self._wake()

    def is_active(self, source: object) -> bool:
        """Return whether the last report of ``source`` named any activity."""
        return source in self._reported

    @contextmanager
    def during(self, activity: Activity) -> Iterator[None]:
        """Report ``activity`` for the duration of the block."""
        source = object()
        self.report(source, activity)
        try:
            yield
        finally:
            self.report(source, Activity.NONE)

    @asynccontextmanager
    async def turn(
        self, job: BackgroundJob, cost_s: float = 0.0, *, is_awaited: Callable[[], bool] = lambda: False
    ) -> AsyncIterator[JobTurn]:
        """Wait until ``job`` may work for about ``cost_s``, and count it as running for the duration of the block."""
        await trio.lowlevel.checkpoint()
        turn = JobTurn(job, trio.current_time(), cost_s, is_awaited)
        self.policy.turns.append(turn)
        try:
            while (start_at := self.policy.start_at(turn, trio.current_time())) > trio.current_time():
                with trio.move_on_at(start_at):
                    await self._changed.wait()
            turn.started_at = trio.current_time()
            self._wake()
            yield turn
        finally:
            self.policy.turns.remove(turn)
            self._wake()

    async def until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition on the activities or the turns."""
        while not condition():
            await self._changed.wait()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()
