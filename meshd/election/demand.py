"""Tracks one model's demand, keep-alive and eviction protection on one node.

Nodes never compare wall clocks. When a use of a model begins or ends, the entry node assigns it a Lamport timestamp.
The timestamps order models by last use, and every node restarts its keep-alive timer when it sees a new one.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Final

from meshd.vocabulary import MAX_LAMPORT_TIME, Demand, Residence

# A model stays busy this long after a request, so that back-to-back requests do not change the advertisement.
BUSY_S: Final = 3.0
# While another model is waiting for memory, a model counts as busy after a request only for its clients' usual gap
# between requests plus this margin.
CONTENDED_BUSY_S: Final = 0.2
# A model counts as recently used for this long after its last request.
RECENT_S: Final = 60.0
# Once a request has waited this long for its model, even a busy model may be evicted to free memory for it. The delay
# gives the busy model time to finish a short response.
OVERDUE_S: Final = 2.0
SWITCH_S: Final = 3.0  # Switching between models is assumed to take up to this long in addition to the load itself.
MAX_EVICTION_PROTECTION_S: Final = 120.0


class ModelUsage:
    """Tracks the demand for one model on this node.

    ``demand``, ``used`` and ``keep_s`` are the values to advertise, as of the last `update`.
    """

    def __init__(self, now: float) -> None:
        self.running = 0
        # These are the start times of the requests that are waiting for the model to load.
        self.waiting: list[float] = []
        # Since this time, the running requests have needed layers that are in no node's memory.
        self._lacking_since: float | None = None
        self.demand, self.used = Demand.KEPT, 0
        self.keep_s: float | None = None
        self.ended_at = -math.inf
        self._room_busy_at = -math.inf  # Some node last had a request for the model at this time.
        self._asked_s: float | None = None
        self._newest = Residence()  # This is the model's most recent use anywhere in the room.
        self._idle_since = now
        self._busy_until = self._numbered_at = -math.inf
        self._pause_s = 0.0  # This is the gap between the last two requests, if the model stayed busy in between.
        # This is true if the last use was a client request, so that the time since then is a gap between requests.
        self._by_client = False
        self._expiry_ordered = False
        # This is true if a user has asked the room to serve the model, and it is not fully loaded yet.
        self.asked = False
        self.dormant = False  # This is true if the model has not been used since it was put on the model list.

    @property
    def expires(self) -> bool:
        """Whether the model has an explicit keep-alive, which applies even on a node without other models.

        The keep-alive may have been set on this node, or on the node that received the last request.
        """
        return self._expiry_ordered or self._newest.keep_s is not None

    @property
    def all_wait(self) -> bool:
        """Whether every running request waits for layers to be loaded, even if it runs them from disk meanwhile."""
        return self._lacking_since is not None or self.running <= len(self.waiting)

    def keep(self, keep_s: float, now: float) -> None:
        """Set the keep-alive that an operator gives the model."""
        self._expiry_ordered = True
        self.ended(keep_s, now)

    def ask(self) -> None:
        """Record that a user asked the room to serve the model. It then has the priority of a waiting request."""
        self.asked, self.dormant = True, False

    def served(self, now: float) -> None:
        """Record that the room has loaded all layers of the requested model. That counts as a use."""
        self.asked, self._by_client = False, False
        self.ended_at, self._busy_until = now, now + BUSY_S

    def rest(self) -> None:
        """Mark the model as dormant, so that it stays unloaded until its first request."""
        self.asked, self.dormant = False, True

    def began(self, now: float) -> None:
        """Record the start of a request."""
        if not self.running:
            self._pause_s = now - self.ended_at if self._by_client and now < self._busy_until else 0.0
        self.running += 1

    def finished(self, keep_s: float | None, now: float) -> None:
        """Record the end of a request that was registered with `began`."""
        self.running -= 1
        self.ended(keep_s, now)

    def begin_wait(self, now: float) -> None:
        """Record that a request waits for the model to load."""
        self.waiting.append(now)

    def end_wait(self, began: float) -> None:
        self.waiting.remove(began)

    def note_layers(self, now: float, *, lacking: bool) -> None:
        """Record whether some layers have yet to be loaded. Requests that are already running then count as waiting."""
        if not (lacking and self.running):
            self._lacking_since = None
        elif self._lacking_since is None:
            self._lacking_since = now

    def note_room(self, demand: Demand, now: float) -> None:
        """Record the room's demand. The model then stays recently used even if the node that had the request leaves."""
        if demand >= Demand.BUSY:
            self._room_busy_at = now

    def ended(self, keep_s: float | None, now: float) -> None:
        """Record that a request has ended. ``keep_s`` is its keep-alive, if it has one."""
        self.ended_at, self._asked_s, self._busy_until = now, keep_s, now + BUSY_S
        self._by_client = True

    def left_s(self, default_s: float, now: float) -> float:
        """Return the seconds until the keep-alive expires."""
        if self._busy(now):
            return default_s if self._asked_s is None else self._asked_s
        return self._idle_since + (default_s if self._newest.keep_s is None else self._newest.keep_s) - now

    def update(self, others: Iterable[Residence], clock: int, default_s: float, now: float, *, rival: bool) -> None:
        """Recompute the demand to advertise.

        ``others`` is this model's state on the peers. ``clock`` is the highest ``used`` timestamp of any model.
        ``rival`` means that another model is waiting to load.
        """
        if rival:
            self._busy_until = min(self._busy_until, self.ended_at + 1.25 * self._pause_s + CONTENDED_BUSY_S)
        active = self._active(now)
        begins, ends = (
            active is Demand.BUSY and self.demand is not active,
            active is None and self.demand >= Demand.BUSY,
        )
        # Give the model a new LRU timestamp when it becomes busy or idle. While another model is waiting, several may
        # become idle at once, so a model with a recent timestamp keeps it to preserve their order.
        if begins or (ends and (now - self._numbered_at >= BUSY_S or not rival or self.keep_s != self._asked_s)):
            self.used, self.keep_s = min(max(clock, self._newest.used) + 1, MAX_LAMPORT_TIME), self._asked_s
            self._numbered_at = now
        newest = max([Residence(used=self.used, keep_s=self.keep_s), *others], key=lambda each: each.used)
        if newest.used > self._newest.used:
            self._newest, self._idle_since, self.dormant = newest, now, False
        if active is not None:
            self.demand, self.dormant = active, False
        elif self.dormant or self.left_s(default_s, now) <= 0.0:
            self.demand = Demand.EXPIRED
        else:
            is_recent = now - max(self.ended_at, self._room_busy_at) < RECENT_S
            self.demand = Demand.RECENT if is_recent else Demand.KEPT

    def _active(self, now: float) -> Demand | None:
        if waits := [since for since in (*self.waiting, self._lacking_since) if since is not None]:
            return Demand.OVERDUE if now - min(waits) >= OVERDUE_S else Demand.WAITING
        if self.asked:
            return Demand.WAITING
        return Demand.BUSY if self._busy(now) else None

    def _busy(self, now: float) -> bool:
        return self.running > 0 or now < self._busy_until


class EvictionProtection:
    """Protects a newly loaded model from eviction for a while, so that competing models do not thrash.

    The protection lasts as long as the model switch took, so at most half of the time is spent loading. It ends early
    when the model becomes idle, unless another model was already waiting during the load, which shows that several
    clients compete. A request that arrives after the load does not show that. It may be the same client's next request,
    because the client's entry node can verify and use the model before this node considers it loaded.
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
        """Record that layers are being fetched or loaded, in order to time the load.

        ``begun`` means that the layers are on disk. Download time is not counted, because the next load will not need
        it.
        """
        if not begun or self._loading_since is None:
            self._loading_since = now

    def incomplete(self, *, rival: bool) -> None:
        """Record that some node is still loading the model. ``rival`` means that another model is waiting."""
        self._had_rival = rival

    def whole(self, now: float, *, rival: bool) -> None:
        """Start the eviction protection now that the model is fully loaded. ``rival`` means that another model is waiting."""
        if self._loading_since is not None:
            self._ends = now + min(now - self._loading_since + SWITCH_S, MAX_EVICTION_PROTECTION_S)
            self._loading_since = None
            self._contested = rival and self._had_rival

    def protects(self, demand: Demand, now: float) -> bool:
        """Return whether the model is still protected from eviction, given the room's ``demand`` for it."""
        return now < self._ends and (self._contested or demand >= Demand.BUSY)
