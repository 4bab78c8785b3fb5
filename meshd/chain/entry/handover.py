"""Live migration of a request away from a node that is draining, or from disk to an in-memory replica.

The new route builds its KV state while the old one keeps running. This module is pure, and times are monotonic seconds.
"""

from __future__ import annotations

from collections.abc import Sequence, Set
from dataclasses import dataclass
from typing import Final

from meshd.chain.recovery import ReplacementPolicy, Replicas, Rerouted
from meshd.chain.request import Recovery
from meshd.chain.steps import Attempt
from meshd.vocabulary import NodeId

# A migration is abandoned if the new route has not built its KV cache within this time.
PREPARE_TIMEOUT_S: Final = 10.0
# A request on a draining node looks for another route at this interval.
_SEARCH_INTERVAL_S: Final = 1.0
# A request that runs layers from disk looks for an in-memory replica at this interval.
_SEARCH_INTERVAL_ON_DISK_S: Final = 0.25


@dataclass(slots=True)
class _Prepared:
    number: int
    rerouted: Rerouted
    until: float
    is_ready: bool = False


class Handover:
    """Finds a better route for one request and tracks when it is ready. Only one route is prepared at a time."""

    def __init__(self, replicas: Replicas, replacements: ReplacementPolicy, max_length: int, now: float) -> None:
        self._max_length = max_length  # The prompt and the response together have at most this many tokens.
        self._replicas = replicas
        self._replacements = replacements
        self._prepared: _Prepared | None = None
        self._search_at = now  # The next search for a route waits until this time.

    @property
    def nodes(self) -> set[NodeId]:
        """The nodes of the route that is being prepared."""
        return {hop.node_id for hop in self._prepared.rerouted.route} if self._prepared else set()

    @property
    def is_ready(self) -> bool:
        return self._prepared is not None and self._prepared.is_ready

    def better_route(
        self, current: Attempt, recoveries: Sequence[Recovery], tokens: int, now: float
    ) -> Rerouted | None:
        """Return a route to migrate to if the current one uses a draining node or runs layers from disk, or else None.

        If all of a request's failovers were bit-exact, it keeps running from disk rather than move to a node whose
        arithmetic could change its output. ``tokens`` is the number of positions computed so far.
        """
        if self._prepared or now < self._search_at or current.dead:
            return None
        if draining := {node for node in current.nodes if self._replicas.draining(node)}:
            self._search_at = now + _SEARCH_INTERVAL_S
            return self._replacements.before(current.route, draining, now, max_length=self._max_length)
        if any(hop.from_disk for hop in current.route):
            self._search_at = now + _SEARCH_INTERVAL_ON_DISK_S
            exact = [*(each.exact for each in recoveries), *(each.exact for each in current.swaps)]
            kept_its_tokens = bool(exact) and all(exact)
            return self._replacements.into_memory(current.route, tokens, now, exactly=kept_its_tokens)
        return None

    def prepare(self, number: int, rerouted: Rerouted, now: float) -> None:
        """Record that a route was asked to build its KV state as attempt ``number``."""
        self._prepared = _Prepared(number, rerouted, now + PREPARE_TIMEOUT_S)

    def prepared(self, number: int) -> None:
        """Record the exit stage's confirmation that attempt ``number`` has built its KV state."""
        if self._prepared and self._prepared.number == number:
            self._prepared.is_ready = True

    def take(self, now: float, *, may_switch: bool) -> Rerouted | None:
        """Return the prepared route if it is ready and ``may_switch``. A preparation that has timed out is discarded."""
        prepared = self._prepared
        if prepared is None:
            return None
        is_over = may_switch if prepared.is_ready else now >= prepared.until
        if not is_over:
            return None
        self._prepared = None
        self._search_at = now + _SEARCH_INTERVAL_S
        return prepared.rerouted if prepared.is_ready else None

    def lose(self, nodes: Set[NodeId]) -> None:
        """Abandon the prepared route if it uses any of ``nodes``."""
        if nodes & self.nodes:
            self.give_up()

    def give_up(self) -> None:
        self._prepared = None
