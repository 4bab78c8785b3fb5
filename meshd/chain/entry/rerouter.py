"""The failover of one request: the route to take after a fault, how long to wait for one, and the error if none comes. Pure.

`recovery.ReplacementPolicy` picks the nodes, and `hiccups.py` knows those that may return. Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Set
from dataclasses import dataclass, replace
from typing import Final

from meshd.chain.entry.hiccups import Hiccups
from meshd.chain.entry.request_clock import RequestClock
from meshd.chain.messages import LossReason
from meshd.chain.recovery import ReplacementPolicy, Replicas, Rerouted
from meshd.chain.steps import Attempt, StepBuilder
from meshd.errors import Busy, MeshdError, StageUnavailable
from meshd.vocabulary import Hop, LayerRange, NodeId, Route

PENDING_S: Final = 1.0  # layers that are about to be proven are waited for
RETRY_S: Final = 0.05
PLACE_S: Final = 2.0  # longer than a hop takes to free the slot of a session with a silent entry
PLACE_AGAIN_S: Final = 0.4
_UNREACHED: Final = (LossReason.SILENT, LossReason.RESET, LossReason.REFUSED)  # the network may be at fault
_REASONS: Final = {
    LossReason.RESET: "reset",
    LossReason.REFUSED: "reset",
    LossReason.STALE: "reset",
    LossReason.ENGINE: "reset",
    LossReason.ROWS: "reset",
    LossReason.SILENT: "silent",
    LossReason.FULL: "full",
}


@dataclass(frozen=True, slots=True)
class Stuck:
    """A failover that waits for a node to be proven, to start a spare, to have a free slot, or to be heard again."""

    bad: frozenset[NodeId]
    reason: str
    until: float
    again_at: float
    pending: bool = True  # see `StageUnavailable`


class Rerouter:
    """Collects the faults of one request, and decides on its next route. The session carries that out.

    ``context`` returns the room's context length, which another model may shorten.

    ``spare_start_s`` returns how long the spares may take that are starting for some layers.
    """

    def __init__(
        self,
        steps: StepBuilder,
        clock: RequestClock,
        replicas: Replicas,
        replacements: ReplacementPolicy,
        route: Route,
        *,
        context: Callable[[], int],
        spare_start_s: Callable[[Collection[LayerRange]], float],
    ) -> None:
        self.hiccups = Hiccups(replicas, route)
        self.stuck: Stuck | None = None  # set while no route is left, but one is expected
        self.resend_at = math.inf  # set when messages may have been lost with a connection
        self._self = steps.entry
        self._steps = steps
        self._clock = clock
        self._replicas = replicas
        self._replacements = replacements
        self._context = context
        self._spare_start_s = spare_start_s
        self._resent = False  # the pending token's step was sent again once already
        self._refused: set[NodeId] = set()  # unreachable from here; awaiting their neighbour's report
        self._place_by = math.inf  # full nodes are retried for this token until then
        self._passing = False  # a hop has said since the last retry that its shortage will pass

    # --- evidence -----------------------------------------------------------------------------------------------------

    def lost(self, nodes: Set[NodeId], route: Route, why: LossReason, reporter: NodeId, now: float) -> None:
        """Record that ``reporter`` has lost ``nodes``, while the request is on ``route``."""
        for node in nodes:
            self._replacements.lost(node, why, reporter, now)
            if why in _UNREACHED:
                self.hiccups.lost(node, now, is_hearsay=reporter != self._self, was_silent=why is LossReason.SILENT)
            else:
                self.hiccups.failed(node)
        if self.stuck:
            self.stuck = replace(self.stuck, bad=self.stuck.bad | (nodes & {hop.node_id for hop in route}))

    def refused(self, node: NodeId) -> None:
        """Record that this node cannot reach a hop, which the hop's neighbour still may."""
        self._refused.add(node)

    def reconnected(self, now: float) -> None:
        """Record that messages may have been lost with a connection."""
        self.resend_at = now

    def shortage_passes(self, now: float) -> None:
        """Record a full hop's word that it will have room again."""
        self._passing = True
        self._clock.no_stall(now)

    def sent_anew(self) -> None:
        """Record that the open steps or queries go out on a route, so that nothing waits any more."""
        self.stuck = None
        self.resend_at = math.inf

    def chunk_came(self, attempt: Attempt) -> None:
        """Record that ``attempt`` has computed more of the prompt: a prefill may outlast a hiccup of every replica."""
        self._replacements.came_through(attempt.nodes)
        self.hiccups.came_through(attempt.route, attempt.swaps, with_token=False)

    def token_came(self, winner: Attempt, now: float) -> None:
        """Record that a live attempt has delivered a token, and penalise the slow or silent nodes that it left out."""
        for swap in winner.swaps:
            if swap.reason == "slow" or (swap.reason == "silent" and swap.source in self.hiccups.unheard):
                self._replicas.penalise(swap.source, reporter=self._self, now=now)
        self.hiccups.came_through(winner.route, winner.swaps, with_token=True)
        self._replacements.came_through(winner.nodes)
        self.stuck = None

    def next_token(self) -> None:
        """Forget what was tried for the previous token."""
        self._replacements.next_token()
        self._place_by = math.inf
        self._resent = False
        self._refused.clear()

    # --- routes -------------------------------------------------------------------------------------------------------

    def around(self, route: Route, bad: frozenset[NodeId], why: LossReason, reporter: NodeId, now: float) -> Rerouted:
        """Return ``route`` without the ``bad`` nodes, or the layers that it would lack."""
        return self._replacements.around(route, bad, _REASONS[why], reporter, now)

    def beside(self, route: Route, slow: set[NodeId], reason: str, now: float) -> Rerouted | None:
        """Return a route without the ``slow`` nodes, or None. Silent ones that it leaves out are listened for."""
        found = self._replacements.beside(route, slow, reason, now)
        for swap in found.swaps if found and reason == "silent" else ():
            self.hiccups.lost(swap.source, now, is_hearsay=False, was_silent=True)
        return found

    def way_home(self, now: float) -> Rerouted | None:
        """Forgive the nodes that are back from a hiccup, and return the route to go back to with them, if any."""
        has_route = self.stuck is None
        back = self.hiccups.returned(now, has_route=has_route)
        self._replacements.returned(back)
        return self.hiccups.way_home(back, has_route=has_route)

    def is_loss_likely(self, attempt: Attempt) -> bool:
        """Whether ``attempt`` leads through a node that this one could not reach for the pending token."""
        return bool(attempt.nodes & self._refused)

    def blame(self, before: Hop | None, hop: Hop) -> list[Hop]:
        """Return the hops to hedge around, best first, because rows from ``before`` never reached ``hop``.

        There are none the first time for a token: it may be a lost message, and not a broken link.
        """
        was_resent = self._resent
        self._resent = True
        if not was_resent:
            return []
        return [hop] if before is None else [hop, before]

    # --- without a route ----------------------------------------------------------------------------------------------

    def wait(
        self, route: Route, bad: frozenset[NodeId], why: LossReason, missing: tuple[LayerRange, ...], now: float
    ) -> MeshdError | None:
        """Begin to wait for the ``missing`` layers, or return the request's error if they will not come.

        If the room's context has become too short for the answer, that is finished instead (`StepBuilder.finished`).
        """
        reason = _REASONS[why]
        if self._replacements.full(route, bad, now):
            return self._wait_for_room(route, bad, reason, missing, now)
        if any(map(self._replicas.pending, missing)) or self._replacements.awaits_spares(missing):
            self.stuck = Stuck(bad, reason, now + PENDING_S, now + RETRY_S)
        elif self.hiccups.hopes(missing, now):
            self.stuck = Stuck(bad, reason, now, now + RETRY_S, pending=False)
        else:
            return StageUnavailable(list(missing))
        return None

    def retry(self, stuck: Stuck, route: Route, now: float) -> Rerouted | MeshdError | None:
        """Return the route that ends a wait, or the error if the wait has run out, or None while it goes on."""
        if now < stuck.again_at:
            return None
        self._replacements.forgive_full()
        found = self._replacements.around(route, stuck.bad, stuck.reason, self._self, now)
        if not found.missing:
            return found
        may_come = self.hiccups.hopes(found.missing, now) or self._replacements.awaits_spares(found.missing)
        if now >= stuck.until and not may_come:
            return self._unavailable(route, stuck.bad, found.missing, now, pending=stuck.pending)
        if stuck.until <= now < stuck.until + self._spare_start_s(found.missing):
            self._clock.no_stall(now)
        self.stuck = replace(stuck, again_at=now + RETRY_S)
        return None

    def _wait_for_room(
        self, route: Route, bad: frozenset[NodeId], reason: str, missing: tuple[LayerRange, ...], now: float
    ) -> MeshdError | None:
        """Handle a failover for which all replicas are full: the step goes again soon, to wait in a hop's queue."""
        steps = self._steps
        if steps.begun and not self._passing:
            steps.shorten(self._context())
            if steps.finished:
                return None
        patience_s = max(PLACE_S, self._clock.stall_s - PLACE_S) if steps.begun else PLACE_S
        self._place_by = min(math.inf if self._passing else self._place_by, now + patience_s)
        again_s = RETRY_S if self._passing and not steps.queues else PLACE_AGAIN_S
        steps.queues = True
        self._passing = False
        if now + again_s > self._place_by and not self.hiccups.hopes(missing, now):
            return self._unavailable(route, bad, missing, now, pending=False)
        self.stuck = Stuck(bad, reason, self._place_by, now + again_s)
        return None

    def _unavailable(
        self, route: Route, bad: frozenset[NodeId], missing: tuple[LayerRange, ...], now: float, *, pending: bool
    ) -> MeshdError:
        if not self._replacements.full(route, bad, now):
            return StageUnavailable(list(missing), pending=pending)
        if self._steps.begun:
            return StageUnavailable(list(missing), why="no replica has room to go on with this answer")
        return Busy(f"no room for another session at layers {', '.join(map(str, missing))}")
