"""Lets tasks wait for signals."""

from __future__ import annotations

import math
from collections.abc import Callable

import trio

from meshd.directory import Directory, Roster


def on_route_change(roster: Roster, notify: Callable[[], None]) -> None:
    """Call ``notify`` whenever a route could change: a node joins or leaves, or its layers or admission change."""
    version = -1

    def on_directory(directory: Directory) -> None:
        nonlocal version
        if directory.version != version:
            version = directory.version
            notify()

    roster.changed.subscribe(on_directory)


class Wakeup:
    """An event that can be set repeatedly. Subscribe `set` to the relevant signals.

    Setting it wakes only the tasks that are currently waiting. To avoid a lost wakeup, a task should save ``upcoming``
    before it awaits anything else, and then wait on the saved event.
    """

    def __init__(self) -> None:
        self.upcoming = trio.Event()

    def set(self, *_: object) -> None:
        self.upcoming.set()
        self.upcoming = trio.Event()

    def follow_routes(self, roster: Roster) -> None:
        on_route_change(roster, self.set)

    @property
    def is_awaited(self) -> bool:
        return self.upcoming.statistics().tasks_waiting > 0

    async def wait(self, at_most_s: float = math.inf) -> None:
        with trio.move_on_after(at_most_s):
            await self.upcoming.wait()

    async def until(self, condition: Callable[[], bool]) -> None:
        while not condition():
            await self.upcoming.wait()
