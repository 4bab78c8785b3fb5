"""Failover for one request: which route to take next, how long to wait for one, and when to fail.

`recovery.ReplacementPolicy` picks the nodes, while `outages.py` and `reloads.py` track those that may return. A
request that cannot continue waits or fails, and is never finished early. This module is pure, and times are monotonic
seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Set
from dataclasses import dataclass, replace
from typing import Final

from meshd.chain.context import KvShortage
from meshd.chain.entry.outages import OutageTracker
from meshd.chain.entry.reloads import ReloadTracker
from meshd.chain.entry.request_clock import RequestClock
from meshd.chain.messages import LossReason
from meshd.chain.recovery import ReplacementPolicy, Replicas, Rerouted
from meshd.chain.steps import Attempt, StepBuilder
from meshd.errors import Busy, MeshdError, StageUnavailable
from meshd.vocabulary import Hop, LayerRange, NodeId, Route

# A request waits this long for a node that has loaded the missing layers to pass verification by its peers.
VERIFICATION_WAIT_S: Final = 1.0
# A request that has no usable route looks for one again at this interval.
RETRY_S: Final = 0.05
# A new request retries replicas that are at capacity for this long. That is longer than a stage takes to free a session
# whose entry node is unresponsive.
SLOT_WAIT_S: Final = 2.0
# This is the delay between retries while all replicas are at capacity.
SLOT_RETRY_S: Final = 0.4
# These failures may be caused by the network rather than the node.
_NETWORK_FAILURES: Final = (LossReason.SILENT, LossReason.RESET, LossReason.REFUSED)
# This maps each internal cause of a stage failure to the failover reason that is logged and reported to clients.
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
class BlockedFailover:
    """A failover that is waiting for a node to load or verify layers, start a spare, free memory or reconnect."""

    bad: frozenset[NodeId]
    reason: str
    until: float
    again_at: float
    # If the wait times out, this tells the `StageUnavailable` error whether the layers are expected soon.
    pending: bool = True


class Rerouter:
    """Records the node failures of one request and chooses its next route, which the session then switches to.

    ``shortage`` returns why no route holds the given number of tokens now, or None. ``spare_start_s`` returns how many
    seconds nodes may need to start running the given layers from disk.
    """

    def __init__(
        self,
        steps: StepBuilder,
        clock: RequestClock,
        replicas: Replicas,
        replacements: ReplacementPolicy,
        route: Route,
        *,
        shortage: Callable[[int], KvShortage | None],
        spare_start_s: Callable[[Collection[LayerRange]], float],
    ) -> None:
        self.hiccups = OutageTracker(replicas, route)
        self.stuck: BlockedFailover | None = None  # This is set while the request has no route but expects one.
        # The steps in flight are resent at this time. It is finite only after a dropped connection may have lost them.
        self.resend_at = math.inf
        self._self = steps.entry
        self._steps = steps
        self._clock = clock
        self._replicas = replicas
        self._replacements = replacements
        self._reloads = ReloadTracker(replicas)
        self._shortage = shortage
        self._spare_start_s = spare_start_s
        self._resent = False  # This is True once the pending token's step has been resent.
        # The entry node cannot reach these nodes, but the adjacent hop has not reported them lost yet.
        self._refused: set[NodeId] = set()
        # The pending token has waited this long between retries of nodes that are at capacity. Time in a hop's queue
        # does not count.
        self._refused_for_s = 0.0
        # This is True if a hop has reported since the last retry that it is only temporarily full.
        self._passing = False
        self._was_too_long = False  # This is True if no route had the memory for the pending token at the last try.
        self._has_prefilled = False  # This is True once a chunk of the prompt has passed the whole route.
        self._refusal = ""  # The last hop that was full gave this reason.

    # --- evidence -----------------------------------------------------------------------------------------------------

    def lost(self, nodes: Set[NodeId], route: Route, why: LossReason, reporter: NodeId, now: float) -> None:
        """Record that the node ``reporter`` has reported ``nodes`` as failed while the request is using ``route``."""
        for node in nodes:
            self._replacements.lost(node, why, reporter, now)
            if why in _NETWORK_FAILURES:
                self.hiccups.lost(
                    node, now, is_peer_reported=reporter != self._self, was_silent=why is LossReason.SILENT
                )
            else:
                self.hiccups.failed(node)
        if self.stuck:
            self.stuck = replace(self.stuck, bad=self.stuck.bad | (nodes & {hop.node_id for hop in route}))

    def engine_lost(self, hop: Hop, why: LossReason, now: float) -> None:
        """Record a node's own report that the engine of ``hop`` has failed or is gone."""
        self._replacements.engine_lost(hop)
        self._reloads.engine_lost(hop, now, was_computing=why is LossReason.ENGINE)
        if why is LossReason.ENGINE:  # The engine may have hung for most of the stall timeout.
            self._clock.reset_stall_timer(now)

    def frozen(self, node: NodeId) -> bool:
        """Record that the engine of ``node`` is frozen, and return whether that is news."""
        return self._replacements.frozen(node)

    def await_memory(self, node: NodeId, *, is_awaited: bool) -> None:
        """Set whether the request waits for ``node`` while that is full, instead of trying other replicas."""
        self._replacements.await_memory(node, is_awaited=is_awaited)

    def refused(self, node: NodeId) -> None:
        """Record that this node cannot reach a hop, although the adjacent hop still might."""
        self._refused.add(node)

    def reconnected(self, now: float) -> None:
        """Record that messages may have been lost with a connection."""
        self.resend_at = now

    def record_refusal(self, reason: str) -> None:
        """Record why a hop is full, for the request's error."""
        self._refusal = reason

    def record_temporary_shortage(self, now: float) -> None:
        """Record a hop's report that it is only temporarily full."""
        self._passing = True
        self._clock.reset_stall_timer(now)

    def record_resend(self) -> None:
        """Clear the blocked failover and the resend timer, because the outstanding messages are being sent again."""
        self.stuck = None
        self.resend_at = math.inf

    def record_chunk(self, attempt: Attempt, position: int, now: float) -> None:
        """Record that a prefill chunk has completed, and reset the nodes' failure counts.

        Without the reset, a long prefill could run out of replicas although each had dropped out only once.
        """
        self._has_prefilled = True
        self._replacements.record_success(attempt.nodes)
        self._reloads.record_success(now)
        self.hiccups.record_success(attempt.route, attempt.swaps, position, with_token=False)

    def record_token(self, winner: Attempt, position: int, now: float) -> None:
        """Record that an attempt has delivered a token, and penalise the slow or unresponsive nodes that it replaced."""
        for swap in winner.swaps:
            if swap.reason == "slow" or (swap.reason == "silent" and swap.source in self.hiccups.unheard):
                self._replicas.penalise(swap.source, reporter=self._self, now=now)
        self.hiccups.record_success(winner.route, winner.swaps, position, with_token=True)
        self._replacements.record_success(winner.nodes)
        self._reloads.record_success(now)
        self.stuck = None

    def next_token(self) -> None:
        """Reset the retry state, which applies to one token at a time."""
        self._replacements.next_token()
        self._refused_for_s = 0.0
        self._resent = False
        self._was_too_long = False
        self._refused.clear()

    # --- routes -------------------------------------------------------------------------------------------------------

    def around(self, route: Route, bad: frozenset[NodeId], why: LossReason, reporter: NodeId, now: float) -> Rerouted:
        """Return ``route`` with the ``bad`` nodes replaced. If that is impossible, the result lists the missing layers."""
        self._limit_reservation(bad, _REASONS[why])
        return self._unless_cut_off(route, self._replacements.around(route, bad, _REASONS[why], reporter, now), now)

    def _unless_cut_off(self, route: Route, found: Rerouted, now: float) -> Rerouted:
        """Return ``found``, or no route if this node would recompute a long chat only because it is briefly offline.

        It then reaches neither a hop nor that hop's standby, and both are expected back.
        """
        own = (hop for hop in found.route if hop.node_id == self._self and hop not in route)
        lacking = tuple(hop.layers for hop in own if self.hiccups.is_cut_off_from_kv(hop.layers))
        return Rerouted((), (), lacking) if lacking and self.hiccups.expects_reconnect(lacking, now) else found

    def _limit_reservation(self, bad: Collection[NodeId], reason: str) -> None:
        """Keep the request's reservation within the context of the nodes that are left, which include full ones.

        A request that has computed nothing keeps its headroom, because an error at once is better than one midway.
        """
        if self._has_prefilled or self._steps.begun:
            lost = () if reason == "full" else bad
            self._steps.context_limits.add(self._replicas.context_without(lost, self._steps.num_layers))

    def beside(
        self, route: Route, slow: set[NodeId], reason: str, now: float, *, spares: bool = False
    ) -> Rerouted | None:
        """Return a second route to run in parallel that avoids the ``slow`` nodes, or None.

        Nodes that are avoided for being unresponsive are monitored, so that they can be used again when they return.
        """
        found = self._replacements.beside(route, slow, reason, now, spares=spares)
        if found is None:
            return None
        for swap in found.swaps if reason == "silent" else ():
            self.hiccups.lost(swap.source, now, is_peer_reported=False, was_silent=True)
        if self._unless_cut_off(route, found, now).missing:
            return None
        self._limit_reservation({swap.source for swap in found.swaps}, reason)
        return found

    def restored_home_route(self, now: float) -> Rerouted | None:
        """Clear the failures of nodes that are reachable again, and return the original route if it can be resumed."""
        has_route = self.stuck is None
        back = self.hiccups.returned(now, has_route=has_route)
        self._replacements.returned(back)
        return self.hiccups.restored_home_route(back, has_route=has_route)

    def is_loss_likely(self, attempt: Attempt) -> bool:
        """Return whether ``attempt`` uses a node to which the entry node failed to connect during the current token."""
        return bool(attempt.nodes & self._refused)

    def blame(self, before: Hop | None, hop: Hop) -> list[Hop]:
        """Return the stages to try replacing, in order, because data from ``before`` never reached ``hop``.

        The first call for a token returns an empty list, since the cause may be one lost message rather than a broken
        link.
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
        """Start waiting for the ``missing`` layers, or return the request's error if they are not expected."""
        reason = _REASONS[why]
        if (node := self._reloads.crashed_twice) and (member := self._replicas.member(node)) and not self._passing:
            cause = f"the engine of {member.advert.name} failed twice during this request; that node's log says why"
            return StageUnavailable(list(missing), why=cause)
        if self._replacements.full(route, bad, now):
            return self._wait_for_capacity(route, bad, reason, missing, now)
        if any(map(self._replicas.pending, missing)) or self._replacements.awaits_spares(missing):
            self.stuck = BlockedFailover(bad, reason, now + VERIFICATION_WAIT_S, now + RETRY_S)
        elif self._expects(missing, now):
            self.stuck = BlockedFailover(bad, reason, now, now + RETRY_S, pending=False)
        else:
            return self._unavailable(route, bad, missing, now, pending=False)
        return None

    def retry(self, stuck: BlockedFailover, route: Route, now: float) -> Rerouted | MeshdError | None:
        """Retry a blocked failover. Return the new route, an error if the wait has timed out, or None to keep waiting."""
        if now < stuck.again_at:
            return None
        if self._reloads.has_advanced():
            self._clock.reset_stall_timer(now)
        self._replacements.allow_retry_of_full()
        self._limit_reservation(stuck.bad, stuck.reason)
        found = self._replacements.around(route, stuck.bad, stuck.reason, self._self, now)
        found = self._unless_cut_off(route, found, now)
        if not found.missing:
            return found
        may_come = self._expects(found.missing, now) or self._replacements.awaits_spares(found.missing)
        if now >= stuck.until and not may_come:
            return self._unavailable(route, stuck.bad, found.missing, now, pending=stuck.pending)
        if stuck.until <= now < stuck.until + self._spare_start_s(found.missing):
            self._clock.reset_stall_timer(now)
        self.stuck = replace(stuck, again_at=now + RETRY_S)
        return None

    def _expects(self, missing: tuple[LayerRange, ...], now: float) -> bool:
        """Return whether the ``missing`` layers are expected back, after a reload or a brief outage."""
        if (shortage := self._shortage(self._steps.reserved)) and shortage.is_planned:
            self._reloads.load_planned(now)
        is_reloading = self._reloads.expects(missing, now) and now < self._stalled_at
        return self.hiccups.expects_reconnect(missing, now) or is_reloading

    @property
    def _stalled_at(self) -> float:
        """The end of a wait without progress. It precedes the stall timeout, so that the error can name its cause."""
        return self._clock.computed_at + max(SLOT_WAIT_S, self._clock.stall_s - SLOT_WAIT_S)

    def _wait_for_capacity(
        self, route: Route, bad: frozenset[NodeId], reason: str, missing: tuple[LayerRange, ...], now: float
    ) -> MeshdError | None:
        """Handle a failover in which all replicas are full, by resending the step shortly so that a hop queues it."""
        steps = self._steps
        shortage = None if self._passing else self._shortage(steps.reserved)
        # Memory that has just returned takes a moment to reach the engines, so the wait starts over.
        has_ended = self._was_too_long and shortage is None
        self._was_too_long = shortage is not None
        may_pass = has_ended or (shortage is not None and shortage.is_passing)
        if self._passing or (may_pass and now + SLOT_WAIT_S < self._stalled_at):
            self._refused_for_s = 0.0
        until = now + SLOT_WAIT_S - self._refused_for_s
        # An older node refuses a request beyond its limit, where a newer one would tell it to wait.
        members = filter(None, map(self._replicas.member, bad))
        may_queue = steps.begun or not all(member.advert.offer.defers_sessions for member in members)
        if may_queue and shortage is None:
            until = min(self._stalled_at, until + self._clock.stall_s)
        again_s = RETRY_S if self._passing and not steps.queues else SLOT_RETRY_S
        steps.queues = True
        self._passing = False
        self._refused_for_s += again_s
        if now + again_s > until and not self._expects(missing, now):
            return self._unavailable(route, bad, missing, now, pending=False)
        self.stuck = BlockedFailover(bad, reason, until, now + again_s)
        return None

    def _unavailable(
        self, route: Route, bad: frozenset[NodeId], missing: tuple[LayerRange, ...], now: float, *, pending: bool
    ) -> MeshdError:
        is_full = self._replacements.full(route, bad, now)
        # Survivors that were too small are no longer full while they reload their layers, but the cause is the same.
        if (is_full or self._was_too_long) and (shortage := self._shortage(self._steps.reserved)):
            return StageUnavailable([LayerRange(0, self._steps.num_layers)], why=shortage.why)
        if not is_full:
            return StageUnavailable(list(missing), pending=pending)
        if self._steps.begun:
            return StageUnavailable(list(missing), why="no replica has the capacity to continue this response")
        cause = f" ({self._refusal})" if self._refusal else ""
        return Busy(f"no capacity for another session at layers {', '.join(map(str, missing))}{cause}")
