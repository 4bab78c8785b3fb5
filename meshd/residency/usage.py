"""Demand and keep-alive of one model at one node. Pure.

No clocks are compared. When a model falls idle, the entry gives it a number above all others in the room (a Lamport clock). The
numbers order the models by their last use, and every node starts its keep-alive timer when it sees a new one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from meshd.vocabulary import MAX_USED, Demand, Residence

BUSY_S: Final = 3.0  # a model stays busy between close requests, so they change no advert
RECENT_S: Final = 60.0
OVERDUE_S: Final = 30.0


class ModelUsage:
    """``demand``, ``used`` and ``keep_s`` are what this node advertises, as of the last `update`."""

    def __init__(self, now: float) -> None:
        self.running = 0
        self.waiting: list[float] = []  # since when each request has waited for the model to load
        self.demand, self.used = Demand.KEPT, 0
        self.keep_s: float | None = None
        self.ended_at = -math.inf
        self._asked_s: float | None = None
        self._newest = Residence()  # the last use in the room
        self._idle_since = now
        self.asked = False  # somebody told the room to serve it, and it is not covered yet
        self.dormant = False  # it is only listed, and nobody has used it since

    def ask(self) -> None:
        """The model was just asked for: it waits for memory as a request does."""
        self.asked, self.dormant = True, False

    def rest(self) -> None:
        """The model is only listed: it stays unloaded until its first request."""
        self.asked, self.dormant = False, True

    def ended(self, keep_s: float | None, now: float) -> None:
        """A request has ended. ``keep_s`` is its keep-alive, if it has one."""
        self.ended_at, self._asked_s = now, keep_s

    def left_s(self, default_s: float, now: float) -> float:
        """Seconds until the keep-alive is over."""
        if self._busy(now):
            return default_s if self._asked_s is None else self._asked_s
        return self._idle_since + (default_s if self._newest.keep_s is None else self._newest.keep_s) - now

    def update(self, others: Iterable[Residence], clock: int, default_s: float, now: float) -> None:
        """``others``: this model at the peers. ``clock``: the highest ``used`` of any model in the room."""
        active = self._active(now)
        if self.demand >= Demand.BUSY and (active is None or active is Demand.BUSY < self.demand):
            self.used, self.keep_s = min(max(clock, self._newest.used) + 1, MAX_USED), self._asked_s
        newest = max([Residence(used=self.used, keep_s=self.keep_s), *others], key=lambda each: each.used)
        if newest.used > self._newest.used:
            self._newest, self._idle_since, self.dormant = newest, now, False
        if active is not None:
            self.demand = active
        elif self.dormant or self.left_s(default_s, now) <= 0.0:
            self.demand = Demand.EXPIRED
        else:
            self.demand = Demand.RECENT if now - self.ended_at < RECENT_S else Demand.KEPT

    def _active(self, now: float) -> Demand | None:
        if self.waiting:
            return Demand.OVERDUE if now - min(self.waiting) >= OVERDUE_S else Demand.WAITING
        return Demand.BUSY if self._busy(now) else None

    def _busy(self, now: float) -> bool:
        return self.running > 0 or now - self.ended_at < BUSY_S
