"""Tracks one model's demand and keep-alive at one node, and how long it is protected from eviction. Pure.

No clocks are compared. When a use of a model begins or ends, the entry gives it a number above all others in the room (a Lamport
clock). The numbers order the models by their last use, and every node starts its keep-alive timer when it sees a new one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from meshd.vocabulary import MAX_USED, Demand, Residence

BUSY_S: Final = 3.0  # a model stays busy between close requests, so they change no advert
BRIEF_S: Final = 0.2  # so long while another model waits, beyond its clients' usual pause
RECENT_S: Final = 60.0
OVERDUE_S: Final = 2.0  # a short answer of another model ends before its memory is asked for
SWITCH_S: Final = 3.0  # what a change of model costs beside the load, at most
LONGEST_TURN_S: Final = 120.0


class ModelUsage:
    """Tracks how much a model is wanted at this node.

    ``demand``, ``used`` and ``keep_s`` are what this node advertises, as of the last `update`.
    """

    def __init__(self, now: float) -> None:
        self.running = 0
        self.waiting: list[float] = []  # since when each request has waited for the model to load
        self.demand, self.used = Demand.KEPT, 0
        self.keep_s: float | None = None
        self.ended_at = -math.inf
        self._asked_s: float | None = None
        self._newest = Residence()  # the last use in the room
        self._idle_since = now
        self._busy_until = self._numbered_at = -math.inf
        self._pause_s = 0.0  # between its last two requests, if it stayed busy in between
        self._by_client = False  # its last use was a request, so the time since then is a client's pause
        self._expiry_ordered = False
        self.asked = False  # somebody told the room to serve it, and it is not covered yet
        self.dormant = False  # it is only listed, and nobody has used it since

    @property
    def expires(self) -> bool:
        """Whether the model has an explicit keep-alive, which applies even on a node without other models.

        It was set here, or at the entry of the last request.
        """
        return self._expiry_ordered or self._newest.keep_s is not None

    def keep(self, keep_s: float, now: float) -> None:
        """Set the keep-alive that an operator gives the model."""
        self._expiry_ordered = True
        self.ended(keep_s, now)

    def ask(self) -> None:
        """Record that the model was just asked for: it waits for memory as a request does."""
        self.asked, self.dormant = True, False

    def served(self, now: float) -> None:
        """Record that the room has loaded all layers of the requested model. That counts as a use."""
        self.asked, self._by_client = False, False
        self.ended_at, self._busy_until = now, now + BUSY_S

    def rest(self) -> None:
        """Mark the model as only listed: it stays unloaded until its first request."""
        self.asked, self.dormant = False, True

    def began(self, now: float) -> None:
        """Record that a request has come."""
        if not self.running:
            self._pause_s = now - self.ended_at if self._by_client and now < self._busy_until else 0.0
        self.running += 1

    def finished(self, keep_s: float | None, now: float) -> None:
        """Record that a request that `began` is over."""
        self.running -= 1
        self.ended(keep_s, now)

    def begin_wait(self, now: float) -> None:
        """Record that a request waits for the model to load."""
        self.waiting.append(now)

    def end_wait(self, began: float) -> None:
        self.waiting.remove(began)

    def ended(self, keep_s: float | None, now: float) -> None:
        """Record that a request has ended. ``keep_s`` is its keep-alive, if it has one."""
        self.ended_at, self._asked_s, self._busy_until = now, keep_s, now + BUSY_S
        self._by_client = True

    def left_s(self, default_s: float, now: float) -> float:
        """Seconds until the keep-alive is over."""
        if self._busy(now):
            return default_s if self._asked_s is None else self._asked_s
        return self._idle_since + (default_s if self._newest.keep_s is None else self._newest.keep_s) - now

    def update(self, others: Iterable[Residence], clock: int, default_s: float, now: float, *, rival: bool) -> None:
        """Work out the demand to advertise now.

        ``others``: this model at the peers. ``clock``: the highest ``used`` of any model. ``rival``: another one waits.
        """
        if rival:
            self._busy_until = min(self._busy_until, self.ended_at + 1.25 * self._pause_s + BRIEF_S)
        active = self._active(now)
        begins, ends = (
            active is Demand.BUSY and self.demand is not active,
            active is None and self.demand >= Demand.BUSY,
        )
        # A rival ends all recent uses at once. Those that have only just got their numbers keep them, and so their order.
        if begins or (ends and (now - self._numbered_at >= BUSY_S or not rival or self.keep_s != self._asked_s)):
            self.used, self.keep_s = min(max(clock, self._newest.used) + 1, MAX_USED), self._asked_s
            self._numbered_at = now
        newest = max([Residence(used=self.used, keep_s=self.keep_s), *others], key=lambda each: each.used)
        if newest.used > self._newest.used:
            self._newest, self._idle_since, self.dormant = newest, now, False
        if active is not None:
            self.demand, self.dormant = active, False
        elif self.dormant or self.left_s(default_s, now) <= 0.0:
            self.demand = Demand.EXPIRED
        else:
            self.demand = Demand.RECENT if now - self.ended_at < RECENT_S else Demand.KEPT

    def _active(self, now: float) -> Demand | None:
        if self.waiting:
            return Demand.OVERDUE if now - min(self.waiting) >= OVERDUE_S else Demand.WAITING
        if self.asked:
            return Demand.WAITING
        return Demand.BUSY if self._busy(now) else None

    def _busy(self, now: float) -> bool:
        return self.running > 0 or now < self._busy_until


class ModelTurn:
    """The period for which a newly loaded model is protected from eviction.

    The turn lasts as long as the change of model took, so at most half of the time goes to loading. It ends early when the model
    falls idle, unless another one waited during its load: only then do several clients compete. One that comes later may
    be the same client's next, as its entry can admit the stages before this node does.
    """

    def __init__(self) -> None:
        self._loading_since: float | None = None
        self._ends = -math.inf
        self._had_rival = False
        self._contested = False

    @property
    def pending(self) -> bool:
        """Whether the model has begun to load, but its protection from eviction has not started yet."""
        return self._loading_since is not None

    def loading(self, now: float, *, begun: bool) -> None:
        """Record that layers are on their way. ``begun``: they are on the disk, where the next load will find them too."""
        if not begun or self._loading_since is None:
            self._loading_since = now

    def incomplete(self, *, rival: bool) -> None:
        """Record that some node still loads layers of the model. ``rival``: another model waits."""
        self._had_rival = rival

    def whole(self, now: float, *, rival: bool) -> None:
        """Start the protection from eviction, now that the model can answer. ``rival``: another model waits."""
        if self._loading_since is not None:
            self._ends = now + min(now - self._loading_since + SWITCH_S, LONGEST_TURN_S)
            self._loading_since = None
            self._contested = rival and self._had_rival

    def protects(self, demand: Demand, now: float) -> bool:
        """Whether the model's turn still keeps its layers in memory. ``demand`` is the room's for this model."""
        return now < self._ends and (self._contested or demand >= Demand.BUSY)
