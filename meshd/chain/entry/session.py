"""The entry node's state machine for one request: tokens, position, route, failover and hedging.

Feed it messages and link events, execute the effects that it returns, and call `tick` at `deadline`. It is independent
of sockets, clocks, text and route planning (`recovery.Replicas`).

Invariants:

* The first reply for a position wins, from any attempt. No hop's state depends on a token before the entry node sends
  it (drafts are marked), so late and duplicate messages are harmless.
* Attempt numbers only grow. A route that wins after a later one started continues under a new number.
* A route is hedged after max(0.6 s, 8 x the expected time) without progress, or after 0.6 s if PINGs go unanswered. At
  most two hedges run, and no node is tried twice for one token. Other prefills extend that time while the engine makes
  progress.
* A node is lost after 1.5 s of silence, or immediately on a broken link or a refusal. A long prefill waits for that
  timeout: a hedge would save a second, but after a brief outage it would cost a replay and one of the stages.
* A lost node that responds again is reused immediately. Without another route, the request waits for it (`outages.py`).
* Without another route, a request also waits for a crashed engine to restart, but only once (`reloads.py`).
* A response finishes with "length" only at its token limit. If memory is short, it waits or fails.
* Hops report only on the newest attempt that they saw. A fallback to an older attempt with an unreachable hop is resent
  under a new number, since its loss would otherwise never be reported.
* Progress is a reply or a changed response to `Ask`, so a long replay is not a stall.
* A request ends at its deadline or, without one, after `GenerationRequest.stall_s` without computation. Waiting for an
  engine that is serving other sessions, or for a spare to start, is not a stall.
* Time during which this process is suspended counts neither as a peer's silence nor as a stall.
* If every replica is full, the step is resent to wait in a hop's queue (`hops.py`). If the hop does not queue it, a new
  request is retried for `SLOT_WAIT_S`, and one that is already decoding for ``stall_s``.
* A request waits for a temporarily full hop that has its KV cache, if another replica would recompute much of that.
* A node that takes over a second hop runs both separately, which needs no replay. If it lacks the memory, they are
  merged.
* A spare runs only layers that no replica can. Once a replica is available, the request migrates to it as it would from
  a draining node, and also during prefill.
* Prefill pauses for at most about `MAX_PREFILL_PAUSE_S` at the end of a shared prefix (`shared_prefill.py`).
* Draft tokens (`pipeline.py`) count as sent only once they are accepted. A new attempt starts without any.
* The session ends with exactly one Finish or Fail, and sends `End` to every node that it contacted.

`Session` delegates each event to components that own the state and do not depend on it:

* `StepWindow` tracks the acknowledged position, and which steps may be sent.
* `Attempts` tracks the routes in flight, and `Handover` the route being prepared.
* `Contacts` tracks the nodes that are monitored and need an `End`.
* `Rerouter` records failures, and finds or waits for the next route.
* `HopCaches` queries the prefix caches and sends them transcripts.
* `RequestClock` times the request out, and `HedgeTimer` detects a slow route.

Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Final

from meshd.chain.context import KvShortage
from meshd.chain.drafts.pipeline import Pipeline, Speculation, is_wide, wide_draft_count
from meshd.chain.effects import Emit, Fail, Failover, Finish, Recovered, Send
from meshd.chain.effects import SessionEffect as Effect
from meshd.chain.entry.attempts import Attempts, recovery_of, with_inexact
from meshd.chain.entry.contacts import Contacts
from meshd.chain.entry.handover import PREPARE_TIMEOUT_S, Handover
from meshd.chain.entry.hop_caches import HopCaches
from meshd.chain.entry.request_clock import RequestClock
from meshd.chain.entry.rerouter import BlockedFailover, Rerouter
from meshd.chain.entry.step_window import StepWindow
from meshd.chain.entry.timing import MIN_HEDGE_DELAY_S, HedgeTimer, HopTimings
from meshd.chain.messages import (
    Ask,
    ChainMessage,
    LossReason,
    Lost,
    Need,
    Opened,
    Phase,
    Progress,
    Reply,
    Skipped,
    Void,
)
from meshd.chain.prefix_cache.prefix_lookup import PrefixLookup
from meshd.chain.recovery import ReplacementPolicy, Replicas, Rerouted, Swap, chained, joined
from meshd.chain.request import GenerationRequest, HopReport, Recovery
from meshd.chain.routing.black_holes import black_hole_among
from meshd.chain.routing.cost import Pace
from meshd.chain.steps import WINDOW_ROWS, Attempt, StepBuilder, scored_rows
from meshd.errors import GrammarFailed, MeshdError
from meshd.inference.engine import Choice, is_repeatable
from meshd.models.dtypes import CHUNK_ROWS
from meshd.vocabulary import Hop, LayerRange, NodeId, Route, SessionId

MAX_LIVE_ATTEMPTS: Final = 3  # At most this many attempts (the original and its hedges) run at once.
# Prefill pauses at most this long to let other requests reuse a shared prefix. After a longer pause, the stages would
# treat the session as abandoned.
MAX_PREFILL_PAUSE_S: Final = 0.9
# If prefill is expected to take at least this long, one missed PING from a directly connected node does not start a
# second route in parallel. The request waits for the node to time out instead.
LONG_PREFILL_S: Final = 10.0
# A step in one of these phases is waiting for the engine or is being computed by it.
_IN_ENGINE: Final = (Phase.QUEUED, Phase.COMPUTING)


class Session:
    """The state machine of one request on its entry node.

    Call `start` exactly once, before any other method. `Rerouter` describes the arguments ``shortage`` and
    ``spare_start_s``.
    """

    def __init__(
        self,
        session: SessionId,
        self_id: NodeId,
        request: GenerationRequest,
        *,
        digest: str,
        num_layers: int,
        route: Route,
        replicas: Replicas,
        now: float,
        speculation: Speculation | None = None,
        chunk_rows: int = CHUNK_ROWS,
        window_rows: int = WINDOW_ROWS,
        shortage: Callable[[int], KvShortage | None] = lambda _tokens: None,
        spare_start_s: Callable[[Collection[LayerRange]], float] = lambda _missing: 0.0,
    ) -> None:
        self.session = session
        # This lists the successful failovers, meaning those whose new route delivered a token.
        self.recoveries: list[Recovery] = []
        self.hedges = 0  # This counts the hedged attempts that were started.
        self.over = False  # This becomes True when the request finishes, fails or is cancelled.
        self._self = self_id
        self._request = request
        self._replicas = replicas

        if request.score_prompt:
            chunk_rows = min(chunk_rows, scored_rows(request.sampling.logprobs))
        replacements = ReplacementPolicy(self_id, replicas)
        self._steps = StepBuilder(session, self_id, request, digest, num_layers)
        self.pipeline = Pipeline(self._steps, speculation or Speculation())
        self._clock = RequestClock(request, now)
        self._window = StepWindow(
            self._steps, self.pipeline, chunk_rows=chunk_rows, window_rows=window_rows, expires=self._clock.expires
        )
        self._attempts = Attempts(route, now)
        self._handover = Handover(replicas, replacements, len(request.prompt) + request.max_tokens, now)
        self._contacts = Contacts(session, self_id, replicas.far_ms)
        self._rerouter = Rerouter(
            self._steps, self._clock, replicas, replacements, route, shortage=shortage, spare_start_s=spare_start_s
        )
        self._caches = HopCaches(self._steps, replicas, request, now)
        self._hedge_timer = HedgeTimer(now)
        self._timings = HopTimings()

    # --- properties ---------------------------------------------------------------------------------------------------

    @property
    def route(self) -> Route:
        """The current route."""
        return self._current.route

    @property
    def nodes(self) -> frozenset[NodeId]:
        """The nodes that the request waits for."""
        return self._attempts.awaited

    @property
    def unheard(self) -> dict[NodeId, float]:
        """The lost nodes that the caller should keep redialling, each with the time at which it was lost."""
        return self._rerouter.hiccups.unheard

    @property
    def ids(self) -> list[int]:
        """The token ids of the prompt and the response so far."""
        return self._steps.ids

    @property
    def scores(self) -> tuple[Choice, ...]:
        """The logprobs of the prompt's tokens, if the request asked for them."""
        return self._steps.scores

    @property
    def lost(self) -> str:
        """The reason that a hop reported for a prefix cache miss, or ""."""
        return self._caches.lost

    @property
    def cached(self) -> int:
        """The number of prompt tokens that every hop of the first route had cached."""
        return self._caches.cached

    @property
    def computed(self) -> int:
        """The number of positions that the exit stage has acknowledged, including cached ones."""
        return self._window.acked

    @property
    def computed_at(self) -> float:
        """The time of the request's last progress, from which the stall timeout is measured."""
        return self._clock.computed_at

    @property
    def has_begun(self) -> bool:
        """Whether the prefix cache lookup is over and the first steps have been sent."""
        return self._attempts.has_begun

    @property
    def unfinished(self) -> Route:
        """The route that has computed part of the prompt, or an empty tuple once prefill is complete."""
        return self._window.unfinished

    @property
    def attempts(self) -> int:
        """How many routes were tried."""
        return self._attempts.number

    def report(self) -> tuple[HopReport, ...]:
        """Return the mean timings of each hop on the current route."""
        return self._caches.with_cached(self._timings.report(self.route))

    def paces(self, head_layers: float) -> dict[NodeId, Pace]:
        """Return the measured time per layer of each node on the current route."""
        return self._timings.paces(self.route, head_layers)

    # --- events -------------------------------------------------------------------------------------------------------

    def start(self, now: float) -> list[Effect]:
        """Start the request, by querying all hops' prefix caches if that is worthwhile, or else sending the first steps."""
        if self._steps.finished:
            return self._done(self._steps.finished)
        self._hedge_timer.row_s = self._replicas.expected_s(self.route, 64) / 64.0
        self._hedge_timer.step_s = self._replicas.expected_s(self.route, 1)
        if self._caches.begin_lookup(self.route, self._hedge_timer.row_s, now):
            return self._ask_caches(self.route, now)
        return self._begin(self.route, (), now)

    def receive(self, message: ChainMessage, source: NodeId, now: float) -> list[Effect]:
        """Handle a message from a hop."""
        if self.over:
            return []
        self.heard(source, now)
        match message:
            case Reply():
                effects = self._reply(message, now)
            case Need():
                effects = self._fill(message, source)
            case Lost():
                effects = self._lost(message, source, now)
            case Opened() if complete := self._caches.opened(message, source):
                effects = self._begin_warm(complete, now)
            case Progress():
                self._progressed(message, source, now)
                effects = self._hedge_frozen(source, now) if message.frozen else []
            case Skipped() if message.attempt == self._current.number:
                self._current.skip(message.seq)
                effects = self._pump(now)
            case _:
                effects = []
        return effects

    def unreachable(
        self, node: NodeId, why: LossReason, now: float, *, ticket: int = 0, attempt: int = 0
    ) -> list[Effect]:
        """Handle a failed link to ``node``.

        ``ticket`` is set if a link monitor detected the failure, and ``attempt`` is set if sending a step failed.
        """
        if self.over or (ticket and not self._contacts.is_current(node, ticket)):
            return []
        if attempt and self._attempts.get_live(attempt) is None:
            return []
        if why is LossReason.REFUSED and node != self.route[0].node_id:
            # Other nodes may still reach this node. Start a second route in parallel, and keep the current one until
            # the adjacent stage also reports the failure.
            self._rerouter.refused(node)
            if (lookup := self._caches.lookup) and lookup.leave_out(node):
                return self._begin_warm(lookup, now)
            return self._hedge({node} & self._current.nodes, "reset", now)
        return self._lose({node}, why, self._self, now)

    def reconnected(self, node: NodeId, now: float) -> None:
        """Record that the connection to ``node`` was replaced. The next `tick` resends any messages that may be lost."""
        if node in self._current.nodes:
            self._rerouter.reconnected(now)

    def guessed(self, now: float) -> list[Effect]:
        """Send the steps that have become possible because a source has computed draft tokens."""
        return [] if self.over else self._pump(now)

    def pause_at(self, forks: Iterable[int], now: float) -> list[Effect]:
        """Set the positions at which prefill pauses so that other requests can reuse its state. Past ones are ignored."""
        was_paused = self._window.is_paused(self._current)
        self._window.pause_at(forks)
        effects = [] if self.over else self._pump(now)
        if was_paused:
            self._progress(now)
        return effects

    def heard(self, node: NodeId, at: float) -> None:
        """Record that traffic arrived from ``node`` at time ``at``."""
        self._contacts.liveness.heard(node, at)
        self._rerouter.hiccups.heard(node, at)

    def stop(self) -> list[Effect]:
        """Finish the request as if it had produced an end token, for example after a stop string."""
        return [] if self.over else self._done("stop")

    def cancel(self) -> list[Effect]:
        """End the session, because the client has left."""
        return [] if self.over else self._close()

    def tick(self, now: float) -> list[Effect]:
        """Handle timeouts."""
        if self.over:
            return []
        if paused_s := self._clock.discount_pause(now):
            self._contacts.liveness.discount_suspension(now)
            self._rerouter.hiccups.discount_suspension(paused_s)
            self._hedge_timer.paused(now, self._window.rows_ahead(self._current), self._clock.remaining_s(now))
        if now >= self._clock.ends_at:
            return self._fail(self._clock.timeout(self._stall_cause(), len(self.ids) - self._steps.prompt_len, now))
        if home := self._rerouter.restored_home_route(now):
            return self._return_to_home_route(home, now)
        if stuck := self._rerouter.stuck:
            return self._retry(stuck, now)
        return self._check_route(now)

    def deadline(self) -> float:
        """Return the time at which `tick` is next due, and remember that time.

        Call this just before waiting. If `tick` is called much later than the remembered time, the session assumes that
        this process was suspended.
        """
        due = math.inf if self.over else self.due()
        self._clock.expect_tick(due)
        return due

    def due(self) -> float:
        """Return the time at which `tick` is next due.

        Unlike `deadline`, this has no side effect, so the caller can use it to check whether its timer must fire
        earlier.
        """
        if stuck := self._rerouter.stuck:
            return min(self._clock.ends_at, stuck.again_at)
        return min(
            self._clock.ends_at,
            self._contacts.first_dead_at(self.nodes),
            self._caches.lookup.until if self._caches.lookup else math.inf,
            math.inf if self._current.dead else self.pipeline.waits_until,
            self._rerouter.hiccups.listen_at,
            self._rerouter.resend_at,
            self._hedge_timer.ask_at,
            self._hedge_timer.hedge_at,
        )

    @property
    def _current(self) -> Attempt:
        return self._attempts.current

    # --- messages -----------------------------------------------------------------------------------------------------

    def _reply(self, reply: Reply, now: float) -> list[Effect]:
        if reply.prepared:
            self._handover.prepared(reply.attempt)
            return self._migrate_prefill(now)
        if reply.is_draft_only:
            return self._pump(now) if self.pipeline.extend(reply) else []
        attempt = self._attempts.get(reply.attempt)
        if reply.end - len(reply.guess) > len(self.ids) or (self._steps.scoring and not self._steps.score(reply)):
            return []  # The reply covers tokens that were never sent, or leaves a gap in the prompt scores.
        if attempt is None and not any(choice.position == len(self.ids) for choice in reply.choices):
            return []
        taken = self._steps.take(reply)
        confirmed = self._steps.confirmed(reply)
        if confirmed > self._window.acked:
            self._advance(confirmed, attempt, reply, now)
        self._attempts.acknowledge(self._window.acked)
        if attempt is not None:
            attempt.first_trail = attempt.first_trail or (reply.trail if reply.choices else ())
            for hop, trace in zip(attempt.route, reply.trail, strict=False):
                if trace.standbys:
                    self._replicas.stand_by(hop.layers, trace.standbys)
        if attempt is self._current:
            self._steps.record_replication(reply)
        if not taken:
            return [*self._migrate_prefill(now), *self._pump(now)]
        return self._take(taken, attempt, reply, now)

    def _advance(self, confirmed: int, attempt: Attempt | None, reply: Reply, now: float) -> None:
        """Record that the exit stage has advanced to position ``confirmed``."""
        if attempt is not None and not is_wide(reply):
            prompt_rows = confirmed - self._window.acked if self._window.is_in_prefill else 0
            self._timings.computed(attempt.route, reply.trail, prompt_rows)
        if self._window.is_in_prefill and not reply.choices:
            self._clock.next_chunk(now, after_failover=bool(self._current.swaps))
        self._window.confirm(confirmed, attempt)
        self._clock.reset_stall_timer(now)
        if attempt is self._current and not (attempt.dead or reply.choices):
            self._rerouter.record_chunk(attempt, confirmed, now)
        self._progress(now)

    def _fill(self, need: Need, source: NodeId) -> list[Effect]:
        """Send the first hop the token ids that it is missing."""
        if need.origin is not None or need.upto > len(self.ids):
            return []
        return [Send(source, fill) for fill in self._steps.fill(need)]

    def _lost(self, lost: Lost, source: NodeId, now: float) -> list[Effect]:
        attempt = self._attempts.get_live(lost.attempt)
        route = attempt.route if attempt else ()
        hop = next((hop for hop in route if (hop.node_id, hop.layers) == (lost.node, lost.layers)), None)
        if hop is None:
            return []
        if lost.why is LossReason.GRAMMAR:
            return self._fail(GrammarFailed(f"the schema or grammar cannot be enforced: {lost.detail}"))
        if lost.passing and lost.why is LossReason.RESET:
            if attempt is self._current:
                self.reconnected(lost.node, now)
            return []
        # Older releases do not say whether their engine is restarting, so a running response assumes that it is.
        is_restarting = lost.why is LossReason.STALE and (lost.passing or self._steps.begun)
        if lost.why is LossReason.FULL:
            self._rerouter.record_refusal(lost.detail)
        has_state = lost.ahead or self._caches.has_chat_on(hop)
        self._rerouter.await_memory(lost.node, is_awaited=lost.passing and has_state)
        if lost.why is LossReason.ENGINE or is_restarting:
            self._rerouter.engine_lost(hop, lost.why, now)
        elif lost.passing:
            self._rerouter.record_temporary_shortage(now)
        elif lost.why is LossReason.FULL and attempt is self._current and joined(self.route, lost.node) != self.route:
            return self._merge(lost, now)
        return self._lose({lost.node}, lost.why, source, now)

    def _progressed(self, progress: Progress, source: NodeId, now: float) -> None:
        place = (source, progress.layers)
        if self._caches.fetches(place, now):
            self._clock.reset_stall_timer(now)
        attempt = self._attempts.get(progress.attempt)
        if attempt is None or progress.seq != attempt.oldest():
            return
        before = attempt.reports.get(place, progress)
        attempt.reports[place] = progress
        if attempt.dead:
            return
        is_in_engine = progress.phase in _IN_ENGINE
        has_ticked = progress.tick != before.tick
        if progress.have > before.have or (is_in_engine and has_ticked):
            self._clock.reset_stall_timer(now)
        if (before.phase, before.have) != (progress.phase, progress.have):
            self._progress(now)
        if not is_in_engine or attempt is not self._current:
            return
        rows = self._window.rows_ahead(attempt)
        if drafts := wide_draft_count(attempt):
            self._hedge_timer.verifying(drafts, rows, self._clock.remaining_s(now))
        if progress.backlog:
            hops = tuple(hop for hop in attempt.route if (hop.node_id, hop.layers) == place)
            backlog_s = self._replicas.expected_s(hops, progress.backlog)
            moved_at = now if has_ticked else self._hedge_timer.progress_at
            chunk_ends_at = moved_at + self._replicas.expected_s(hops, CHUNK_ROWS)
            self._hedge_timer.queued(backlog_s, chunk_ends_at, rows, self._clock.remaining_s(now))

    # --- tokens -------------------------------------------------------------------------------------------------------

    def _take(self, taken: list[Choice], attempt: Attempt | None, reply: Reply, now: float) -> list[Effect]:
        effects = [*self._verify(attempt or self._current), Emit(tuple(taken))]
        self._clock.reset_stall_timer(now)
        if attempt is not None and not attempt.dead:
            effects += self._adopt(attempt, reply, len(taken), now)
        elif attempt is not None:
            self._current.swaps = with_inexact(self._current.swaps, attempt)
        if self._steps.finished:
            return effects + self._done(self._steps.finished)
        self._clock.next_token(now)
        self._rerouter.next_token()
        self._hedge_timer.token()
        self._progress(now)
        effects += self._next_token(now)
        if self._caches.is_transcript_due(self._current, now):
            effects += self._caches.transcribe(self._contacts.reached(self._current.nodes), self._current.number, now)
        return effects

    def _adopt(self, winner: Attempt, reply: Reply, tokens: int, now: float) -> list[Effect]:
        """Make the attempt that delivered the token the current one, and end the other attempts."""
        self._learn(winner, reply, tokens, now)
        if self._request.guided:
            self._steps.guided = {winner.route[-1]: max(0, reply.end - len(reply.guess) - self._steps.prompt_len)}
        stall_ms = self._clock.failover_stall_ms(now)
        recoveries = [
            recovery_of(swap, winner, stall_ms, self._caches.misses(swap.layers, winner)) for swap in winner.swaps
        ]
        self.recoveries += recoveries
        self._rerouter.record_token(winner, self._window.acked, now)
        losers = self._attempts.nodes - winner.nodes - self._rerouter.hiccups.home - self._handover.nodes
        ends = self._contacts.end(sorted(losers), self._attempts.number)
        self._attempts.keep_only(winner, now, position=len(self.ids) - 1)
        return [*map(Recovered, recoveries), *ends]

    def _learn(self, winner: Attempt, reply: Reply, tokens: int, now: float) -> None:
        """Update the step costs used for hedging and speculative decoding."""
        # This is True for the prefill pass.
        prompt = self.computed <= self._steps.prompt_len + len(self._request.forced)
        elapsed = now - (winner.began if prompt or winner.answered is None else winner.answered.at)
        self._timings.add(winner.route, reply.trail, elapsed * 1000.0, tokens)
        winner.windows = len(reply.trail) == len(winner.route) and all(trace.windows for trace in reply.trail)
        if prompt:
            self._hedge_timer.learn_prompt(elapsed, self.computed - self.cached)
        elif not winner.replayed and not winner.swaps:
            if not is_wide(reply):
                self._hedge_timer.learn_step(elapsed)
            self.pipeline.learn(winner, reply, now)

    def _done(self, reason: str) -> list[Effect]:
        return [Finish(reason), *self._close()]

    def _fail(self, error: MeshdError) -> list[Effect]:
        self.over = True
        return [Fail(error), *self._contacts.end_all(self._attempts.number)]

    def _close(self) -> list[Effect]:
        """End the session on all nodes. Hops may cache the response only if every failover was bit-exact."""
        self.over = True
        is_exact = all(each.exact for each in self.recoveries)
        transcripts = self._caches.finish_chat(self._current) if is_exact else []
        return [*transcripts, *self._contacts.end_all(self._attempts.number)]

    # --- prefix cache lookup ------------------------------------------------------------------------------------------

    def _ask_caches(self, hops: Iterable[Hop], now: float) -> list[Effect]:
        number = self._attempts.next_number()
        self._progress(now)
        return [*self._contacts.watch(self.route, now), *self._caches.ask(hops, number)]

    def _reopen(self, lookup: PrefixLookup, found: Rerouted, bad: frozenset[NodeId], now: float) -> list[Effect]:
        """Continue the cache lookup on a new route after a hop was lost, to avoid a full prefill on every hop."""
        asks = self._ask_again(lookup, found.route, chained(self._current.swaps, found.swaps), bad, now)
        return [Failover(found.swaps, found.route, hedge=False), *asks]

    def _ask_again(
        self, lookup: PrefixLookup, route: Route, swaps: tuple[Swap, ...], nodes: frozenset[NodeId], now: float
    ) -> list[Effect]:
        """Continue the cache lookup on ``route``, querying the stages that are new or that run on one of ``nodes``."""
        self._rerouter.record_resend()
        self._attempts.plan(route, swaps, now)
        return self._ask_caches(lookup.reroute(route, nodes, now), now)

    def _end_lookup(self, lookup: PrefixLookup, now: float) -> list[Effect]:
        """Handle a cache lookup timeout by starting without the late replies.

        If a node is unresponsive, reroute or keep waiting instead, so that a cached chat is not prefilled again.
        """
        quiet = self._contacts.reached(self._contacts.quiet(lookup.unanswered, now))
        asked_at = lookup.until - lookup.wait_s
        if not quiet and not any(self._contacts.liveness.unheard_since(node, asked_at) for node in lookup.unanswered):
            return self._begin_warm(lookup, now)
        if quiet and (found := self._rerouter.beside(self.route, quiet, "silent", now)):
            return self._reopen(lookup, found, frozenset(quiet), now)
        lookup.prolong(now)
        return []

    def _begin_warm(self, lookup: PrefixLookup, now: float) -> list[Effect]:
        """Start prefill after the cached prefix. A stage that has cached less asks the previous stage for the missing inputs."""
        start, lacking = self._caches.reuse(lookup, self._window.most_ahead)
        self._window.skip_to(start)
        swaps = (*self._current.swaps, *lookup.inexact)
        self._rerouter.hiccups.record_success(self.route, swaps, start, with_token=False)
        return self._begin(self.route, swaps, now, replayed=lacking)

    # --- steps --------------------------------------------------------------------------------------------------------

    def _begin(self, route: Route, swaps: tuple[Swap, ...], now: float, *, replayed: int = 0) -> list[Effect]:
        """Start an attempt on ``route``, from the last position that the exit stage acknowledged."""
        self._caches.attempt_begins()
        self._rerouter.record_resend()
        self._attempts.begin(route, swaps, now, position=self._window.acked, replayed=replayed)
        effects = [*self._contact(route, now), *self._pump(now)]
        self._progress(now)  # This comes last because the hedge timeout depends on how many tokens were sent.
        return effects

    def _contact(self, route: Route, now: float) -> list[Effect]:
        """Send the request's token ids to the nodes that are new on ``route``, and start monitoring them."""
        introductions = self._caches.introduce(self._contacts.unwatched(route), self._attempts.number)
        return [*introductions, *self._contacts.watch(route, now)]

    def _pump(self, now: float) -> list[Effect]:
        """Send the next prefill, decode and speculative steps over the current route, as far as the window allows."""
        attempt = self._current
        if attempt.dead:
            return []
        voids = self._verify(attempt)
        known = self._window.send_known(attempt, now)
        if known and wide_draft_count(attempt):
            self._progress(now)
        guessed = [] if self._handover.is_ready else self._window.send_speculative(attempt, now)
        return [*voids, *known, *guessed]

    def _verify(self, attempt: Attempt) -> list[Effect]:
        """Verify the draft tokens. After a rejection, cancel the later speculative steps on all hops."""
        if not attempt.guesses or (seq := self.pipeline.verify(attempt)) is None or attempt.dead:
            return []
        void = Void(self.session, attempt.number, seq)
        return [Send(node, void) for node in sorted(self._contacts.reached(attempt.nodes))]

    def _next_token(self, now: float) -> list[Effect]:
        """Request the next token, first switching routes if a live migration is ready to complete."""
        # Switch only when no steps are in flight, because a reply from the old route would make that route the current
        # one again.
        if ready := self._handover.take(now, may_switch=not self._current.unacked):
            return self._begin(ready.route, ready.swaps, now)
        return [*self._pump(now), *self._prepare_better_route(now)]

    def _migrate_prefill(self, now: float) -> list[Effect]:
        """Move a prefill from a spare to a replica. The chunks in flight are abandoned, since the replica is faster."""
        old = self._current
        if old.dead or not (self._window.is_in_prefill and any(hop.from_disk for hop in old.route)):
            return []
        if ready := self._handover.take(now, may_switch=True):
            self._attempts.give_up_all()
            return self._begin(ready.route, (*old.swaps, *ready.swaps), now, replayed=self._window.acked)
        return self._prepare_better_route(now)

    def _prepare_better_route(self, now: float) -> list[Effect]:
        """Have the hops of a better route, if any, build their KV state while the old route keeps running."""
        found = self._handover.better_route(self._current, self.recoveries, self._window.acked, now)
        if found is None:
            return []
        number = self._attempts.next_number()
        self._handover.prepare(number, found, now)
        step = self._steps.step(number, found.route, self._window.acked, 0, PREPARE_TIMEOUT_S)
        return [*self._contact(found.route, now), Send(found.route[0].node_id, step)]

    # --- node failures ------------------------------------------------------------------------------------------------

    def _lose(self, nodes: set[NodeId], why: LossReason, reporter: NodeId, now: float) -> list[Effect]:
        """Mark all attempts through ``nodes`` dead; fail over if needed."""
        self._steps.guided = {hop: known for hop, known in self._steps.guided.items() if hop.node_id not in nodes}
        self._rerouter.lost(nodes, self.route, why, reporter, now)
        self._contacts.unwatch(nodes)
        self._attempts.lose(nodes)
        self._handover.lose(nodes)
        bad = frozenset(nodes & self._current.nodes)
        if not self._current.dead or self._rerouter.stuck or (self._caches.lookup and not bad):
            return []
        return self._replace(bad, why, reporter, now)

    def _replace(self, bad: frozenset[NodeId], why: LossReason, reporter: NodeId, now: float) -> list[Effect]:
        found = self._rerouter.around(self.route, bad, why, reporter, now)
        if not found.missing:
            return self._move(found, bad, now)
        if self._attempts.fall_back():  # An earlier, slow attempt is still running.
            self._progress(now)
            # Stages report failures only for the newest attempt that they have seen. If this older attempt is likely to
            # fail, resend it under a new number so that the failure gets reported.
            return self._resend(now) if self._rerouter.is_loss_likely(self._current) else self._pump(now)
        error = self._rerouter.wait(self.route, bad, why, found.missing, now)
        return self._fail(error) if error else []

    def _retry(self, stuck: BlockedFailover, now: float) -> list[Effect]:
        """Retry a failover that is waiting for layers, and fail the request if the wait has run out."""
        outcome = self._rerouter.retry(stuck, self.route, now)
        if outcome is None:
            return []
        return self._fail(outcome) if isinstance(outcome, MeshdError) else self._move(outcome, stuck.bad, now)

    def _move(self, found: Rerouted, bad: frozenset[NodeId], now: float) -> list[Effect]:
        """Switch to a route without the ``bad`` nodes, continuing the cache lookup if it is unfinished."""
        if lookup := self._caches.lookup:
            return self._reopen(lookup, found, bad, now)
        return self._fail_over(found, now)

    def _fail_over(self, found: Rerouted, now: float, *, hedge: bool = False) -> list[Effect]:
        """Start an attempt on a new route. With ``hedge``, the old attempt keeps running in parallel."""
        swaps = chained(self._current.swaps, found.swaps)
        # A request that waits for memory retries its route several times a second, which is reported only once.
        is_repeated = self._rerouter.stuck and (found.route, swaps) == (self.route, self._current.swaps)
        begun = self._begin(found.route, swaps, now, replayed=self._window.acked)
        return begun if is_repeated else [Failover(found.swaps, found.route, hedge=hedge), *begun]

    def _return_to_home_route(self, home: Rerouted, now: float) -> list[Effect]:
        """Abandon the current attempts, and return to the route that holds the request's KV state."""
        if lookup := self._caches.lookup:
            return self._ask_again(lookup, home.route, home.swaps, lookup.unanswered, now)
        left_behind = self.nodes - self._rerouter.hiccups.home - self.unheard.keys()
        self._attempts.give_up_all()
        self._handover.give_up()
        self._steps.guided.clear()
        # During prefill, later stages may keep KV state that is based on a replacement node's output. Keep reporting
        # such a replacement if it was not bit-exact.
        swaps = home.swaps if self._steps.begun else with_inexact(home.swaps, self._current)
        ends = self._contacts.end(sorted(left_behind), self._attempts.number)
        return [*ends, *self._begin(home.route, swaps, now)]

    def _merge(self, full: Lost, now: float) -> list[Effect]:
        """Retry after merging the stages on a node that is out of memory into a single stage.

        This saves memory because each separate stage takes as much as the merged one.
        """
        old = self._current
        old.dead = True
        exact = is_repeatable(self._replicas.arith(Hop(full.node, full.layers)))
        swap = Swap(full.layers, full.node, full.node, "full", exact)
        route = joined(old.route, full.node)
        begun = self._begin(route, old.swaps or (swap,), now, replayed=self._window.acked)
        return [Failover((swap,), route, hedge=False), *begun]

    # --- stalls -------------------------------------------------------------------------------------------------------

    def _progress(self, now: float) -> None:
        self._hedge_timer.progressed(now, self._window.rows_ahead(self._current), self._clock.remaining_s(now))

    def _stall_cause(self) -> str:
        """Describe why the request is stalled: a broken link on its route, or else the hop that has the oldest step."""
        if broken := black_hole_among({self._self, *self._current.nodes}, self._replicas.member):
            return broken
        hop = self._current.stalled_hop()[0] or self.route[0]
        return f"waiting for layers {hop.layers} at node {hop.node_id[:8]}"

    def _check_route(self, now: float) -> list[Effect]:
        """Handle an active route's timeouts: drop silent nodes, send delayed steps, poll for progress, and hedge."""
        if dead := self._contacts.dead(self.nodes, now):
            return self._lose(dead, LossReason.SILENT, self._self, now)
        if now >= self._rerouter.resend_at:
            return self._send_again(now)
        if (lookup := self._caches.lookup) and now >= lookup.until:
            return self._end_lookup(lookup, now)
        effects = self._pump(now) if now >= self.pipeline.waits_until else []
        if self._window.is_paused(self._current):
            is_over = now >= self._clock.computed_at + MAX_PREFILL_PAUSE_S
            effects += self.pause_at([fork for fork in self._window.forks if fork > self.computed or not is_over], now)
        if now >= self._hedge_timer.ask_at:
            effects += self._ask(now)
            effects += self._hedge_quiet(now)
            effects += self._migrate_prefill(now)
        if now >= self._hedge_timer.hedge_at:
            effects += self._suspect(now)
        return effects

    def _ask(self, now: float) -> list[Effect]:
        self._hedge_timer.asked(now)
        return [
            Send(node, Ask(self.session, attempt.number, seq))
            for attempt in self._attempts.live
            if (seq := attempt.oldest()) is not None
            for node in sorted(attempt.nodes)
        ]

    def _hedge_quiet(self, now: float) -> list[Effect]:
        """Start a second route in parallel that avoids the nodes that have missed a PING.

        During a long prefill, directly connected nodes are exempt, and are replaced only when they time out.
        """
        quiet = self._contacts.quiet(self._current.nodes, now)
        prefill_s = (self._steps.prompt_len - self.cached) * self._hedge_timer.row_s
        if self._window.is_in_prefill and prefill_s >= LONG_PREFILL_S:
            quiet -= self._contacts.reached(quiet)
        return self._hedge(quiet, "silent", now) if now >= self._hedge_timer.progress_at + MIN_HEDGE_DELAY_S else []

    def _hedge_frozen(self, node: NodeId, now: float) -> list[Effect]:
        """Start a second route in parallel that avoids a frozen engine, through a spare if there is no replica."""
        if self._current.dead or node not in self._current.nodes or not self._rerouter.frozen(node):
            return []
        return self._hedge({node}, "slow", now) or self._hedge({node}, "slow", now, spares=True)

    def _suspect(self, now: float) -> list[Effect]:
        """Find the stage at which the request is stalled, and then resend the step or try another route in parallel."""
        current = self._current
        self._hedge_timer.suspected(now, self._window.rows_ahead(current), self._clock.remaining_s(now))
        if current.dead:
            return []
        if quiet := self._contacts.quiet(current.nodes, now):
            return self._hedge(quiet, "silent", now)
        hop, before = current.stalled_hop()
        if hop is None:
            return self._resend(now)
        phase = current.phase(hop)
        if phase is Phase.NEEDING and self._hedge_timer.first:
            return []  # The stage is waiting for missing inputs, and will request them again by itself.
        if phase in (Phase.UNSEEN, Phase.NEEDING):
            return self._bridge(self._rerouter.blame(before, hop), now)
        report = current.reports.get((hop.node_id, hop.layers))
        # A restore is worth waiting for, because any other replica would recompute the whole conversation.
        hedge = [] if report and report.awaits_restore else self._hedge({hop.node_id}, "slow", now)
        return hedge or self._resend_earlier(now)

    def _resend_earlier(self, now: float) -> list[Effect]:
        """Resend an earlier attempt whose step was lost, once its hedge has been stalled for half of the available time.

        Doing so sooner would interrupt a hedge that is only slow.
        """
        if now - self._clock.computed_at < self._clock.remaining_s(now):
            return []
        for attempt in self._attempts.live[:-1]:
            if (hop := attempt.stalled_hop()[0]) and attempt.phase(hop) is Phase.UNSEEN:
                return self._resend(now, attempt)
        return []

    def _bridge(self, blamed: Sequence[Hop], now: float) -> list[Effect]:
        """Handle input data that never reached a stage.

        A parallel attempt replaces the first stage in ``blamed`` that has another replica. If there is none, the step
        is sent again.
        """
        for hop in blamed:
            if around := self._hedge({hop.node_id}, "slow", now):
                return around
        return self._resend(now)

    def _send_again(self, now: float) -> list[Effect]:
        """Resend the steps or cache queries that are in flight."""
        if lookup := self._caches.lookup:
            return self._ask_again(lookup, self.route, self._current.swaps, lookup.unanswered, now)
        return self._resend(now)

    def _resend(self, now: float, attempt: Attempt | None = None) -> list[Effect]:
        """Re-send the lost step of an attempt, by default the current one, over the same route as a new attempt."""
        old = attempt or self._current
        old.dead = True
        self._steps.guided.clear()
        return self._begin(old.route, old.swaps, now, replayed=old.replayed)

    def _hedge(self, slow: set[NodeId], reason: str, now: float, *, spares: bool = False) -> list[Effect]:
        """Start a parallel attempt that avoids the ``slow`` nodes.

        At the limit of attempts, it replaces an earlier hedge that also needs one of those nodes.
        """
        live = self._attempts.live
        is_at_limit = len(live) >= MAX_LIVE_ATTEMPTS
        replaceable = [hedge for hedge in live[1:-1] if hedge.nodes & slow]
        if self._current.dead or not slow or (is_at_limit and not replaceable):
            return []
        found = self._rerouter.beside(self.route, slow, reason, now, spares=spares)
        if found is None:
            return []
        if is_at_limit:
            replaceable[0].dead = True
        self.hedges += 1
        return self._fail_over(found, now, hedge=True)
