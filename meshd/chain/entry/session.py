"""The entry's state machine for one request: ids, position, route, failover and hedging. Pure.

Feed it messages and evidence, execute the effects, and call `tick` at `deadline`. It is independent of sockets, clocks, text and
route planning (`recovery.Replicas`).

Invariants:

* The first reply for a position wins, from any attempt. No hop's state depends on a token before the entry sends it (drafts are
  marked), so late and duplicate messages are harmless.
* Attempt numbers only grow. A route that wins after a later one started continues under a new number.
* A route is hedged after max(0.6 s, 8 x the expected time) without progress, or after 0.6 s if PINGs go unanswered. At most two
  hedges run, and no node is tried twice for one token. Other prefills add to that time while the engine ticks.
* A node is lost after 1.5 s of silence, or at once on a broken link or a refusal. A long prefill waits for that verdict:
  a hedge would save it a second, and after a hiccup cost it a replay and one of its stages.
* A lost node that is heard again is used again at once. Without another route, the request waits for that (`hiccups.py`).
* Hops report only on the newest attempt they saw. A fallback to an older attempt with an unreachable hop is re-sent under a new
  number; otherwise its loss is never reported.
* Progress is a reply or a changed answer to `Ask`, so a long replay is not a stall.
* A request ends at its deadline or, without one, after `GenerationRequest.stall_s` without computation. Waiting for an engine
  that works on other sessions is not a stall, nor is the time that a spare may take to start.
* A pause of this process counts neither as a peer's silence nor as a stall.
* If every replica is full, the step is sent again to wait in a hop's queue (`hops.py`). Where a hop does not let it wait, a new
  request is tried for `PLACE_S`, and an answer that has begun for ``stall_s``.
* A node that has taken over a second hop runs both, as that needs no replay. If it lacks the memory, they become one.
* A spare runs only layers that no replica can. Once one can, the answer moves there as it does away from a node that drains.
* The prefill pauses at a fork (`shared_prefill.py`) for about `FORK_S` at most.
* Guesses (`pipeline.py`) count as sent only once they have come true. A new attempt begins without any.
* The session ends with exactly one Finish or Fail, and sends `End` to every node it contacted.

Times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, replace
from typing import Final

from meshd.chain.drafts.pipeline import Pipeline, Speculation, is_wide, wide_guesses
from meshd.chain.effects import Emit, Fail, Failover, Finish, Recovered, Send, Watch
from meshd.chain.effects import SessionEffect as Effect
from meshd.chain.entry.hiccups import Hiccups
from meshd.chain.entry.timing import HEDGE_S, HedgeTimer, HopTimings
from meshd.chain.messages import (
    Ask,
    ChainMessage,
    End,
    LossReason,
    Lost,
    Need,
    Opened,
    Phase,
    Progress,
    Reply,
    Skipped,
    Transcribe,
    Void,
)
from meshd.chain.recovery import HopLiveness, ReplacementPolicy, Replicas, Rerouted, Swap, chained, joined
from meshd.chain.request import GenerationRequest, HopReport, Recovery
from meshd.chain.routing.splits import Pace
from meshd.chain.steps import ASKED_S, ASKED_TOKENS, WINDOW_ROWS, Attempt, PrefixLookup, StepBuilder, scored_rows
from meshd.chain.transcript import BLOCK_TOKENS
from meshd.errors import Busy, DeadlineExceeded, GrammarFailed, MeshdError, StageUnavailable
from meshd.inference.engine import Choice, is_repeatable
from meshd.inference.pictures import cut_after, cut_before
from meshd.links.codec import MAX_POSITION
from meshd.models.dtypes import CHUNK_ROWS
from meshd.vocabulary import Hop, LayerRange, NodeId, Route, SessionId

MAX_LIVE: Final = 3  # attempts under way at once
PENDING_S: Final = 1.0  # layers that are about to be proven are waited for
RETRY_S: Final = 0.05
PLACE_S: Final = 2.0  # longer than a hop takes to free the slot of a session with a silent entry
PLACE_AGAIN_S: Final = 0.4
TRANSCRIBE_S: Final = 0.25  # hops learn the answer's tokens this often; a resume recomputes the rest
FORK_S: Final = 0.9  # before the hops take a silent session for abandoned
LONG_PREFILL_S: Final = 10.0
PREPARE_S: Final = 10.0
PAUSED_S: Final = 0.5  # a tick that comes this late was held up by this process itself
LONGEST_S: Final = 86_400.0  # a step waits at a hop for no longer than this, whatever its request's deadline
_UNREACHED: Final = (LossReason.SILENT, LossReason.RESET, LossReason.REFUSED)  # the network may be at fault
_IN_ENGINE: Final = (Phase.QUEUED, Phase.COMPUTING)


@dataclass(slots=True)
class _Prepared:
    """A replacement route that is being warmed up, because a current hop drains or need no longer run from a disk."""

    number: int
    route: Route
    swaps: tuple[Swap, ...]
    until: float
    ready: bool = False


@dataclass(frozen=True, slots=True)
class _Stuck:
    """A failover that waits for a node to be proven, to start a spare, to have a free slot, or to be heard again."""

    bad: frozenset[NodeId]
    reason: str
    until: float
    again_at: float
    pending: bool = True  # see `StageUnavailable`


class Session:
    """The state machine of one request at its entry.

    Call `start` first, once. ``context`` returns the room's context length, which another model may shorten.

    ``spare_start_s`` returns how long the spares may take that are starting for some layers.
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
        context: Callable[[], int] = lambda: MAX_POSITION,
        spare_start_s: Callable[[Collection[LayerRange]], float] = lambda _missing: 0.0,
    ) -> None:
        self.session = session
        self.recoveries: list[Recovery] = []  # replacements that have delivered a token
        self.hedges = 0  # how many were started
        self.cached = 0  # positions that no hop of the first route had to compute
        self.over = False  # it has finished, failed or been cancelled
        self._self = self_id
        self._request = request
        self._replicas = replicas
        self._context = context
        self._spare_start_s = spare_start_s

        # What is sent.
        self._steps = StepBuilder(session, self_id, request, digest, num_layers)
        self.pipeline = Pipeline(self._steps, speculation or Speculation())
        self._chunk_rows = (  # the most prompt rows in one step
            min(chunk_rows, scored_rows(request.sampling.logprobs)) if request.score_prompt else chunk_rows
        )
        self._window_rows = window_rows
        self._forks: list[int] = []  # where the prefill pauses
        self._acked = 0  # positions that the exit has confirmed
        self._computed_on: Route = ()  # where the exit computed the most

        # Attempts. Each is one route under one number.
        self._number = 0  # the latest number that was given out
        self._attempts: dict[int, Attempt] = {}  # by number; the winner of a token ends the others
        self._current = Attempt(0, route, 0, now, dead=True)  # the one that gets new steps
        self._prepared: _Prepared | None = None  # the route that takes over from a draining hop
        self._prepare_at = now  # none is prepared before then

        # The hops.
        self._liveness = HopLiveness(self_id, replicas.far_ms)
        self._timings = HopTimings()
        self._touched: dict[NodeId, None] = {}  # an ordered set of the nodes that are owed an `End`
        self._ticket = 0  # counts watches, so that the report of an earlier one is recognised
        self._tickets: dict[NodeId, int] = {}  # each node's current watch

        # Failover.
        self._replacements = ReplacementPolicy(self_id, replicas)
        self._hiccups = Hiccups(replicas, route)
        self._resend_at = math.inf  # set when messages may have been lost with a connection
        self._resent = False  # the pending token's step was sent again once already
        self._refused: set[NodeId] = set()  # unreachable from here; awaiting their neighbour's report
        self._stuck: _Stuck | None = None  # set while no route is left, but one is expected
        self._place_by = math.inf  # full nodes are retried for this token until then
        self._passing = False  # a hop has said since the last retry that its shortage will pass

        # The prefix cache.
        self._opening: PrefixLookup | None = None  # set while the hops are asked what they have
        self._warm: frozenset[tuple[NodeId, LayerRange]] = frozenset()  # the hops that began with ``cached`` positions
        self._transcribed: dict[NodeId, int] = {}  # how many ids each hop has
        # A scored prompt has other chunks, which may round differently. Without a transcript its state is never reused.
        self._transcribe_at = math.inf if request.score_prompt else now + TRANSCRIBE_S

        # Time.
        self._expires = math.inf if request.deadline_s is None else now + request.deadline_s
        self._computed_at = now  # when something was last computed for this request
        self._began = now  # when the pending token was first requested
        self._hedge_timer = HedgeTimer(now)
        self._due = math.inf  # the last `deadline`; a tick much later than that reveals a pause of this process

    # --- what the shell calls -----------------------------------------------------------------------------------------

    @property
    def route(self) -> Route:
        """The route that runs now."""
        return self._current.route

    @property
    def nodes(self) -> frozenset[NodeId]:
        """The nodes that the request waits for: those of all live attempts, or else those of its last route."""
        live = frozenset(node for attempt in self._attempts.values() if not attempt.dead for node in attempt.nodes)
        return live or frozenset(self._current.nodes)

    @property
    def unheard(self) -> dict[NodeId, float]:
        """The lost nodes that the shell should keep dialling, each with the time of its loss."""
        return self._hiccups.unheard

    @property
    def ids(self) -> list[int]:
        """Prompt and answer so far."""
        return self._steps.ids

    @property
    def scores(self) -> tuple[Choice, ...]:
        """The scores of the prompt's tokens, for `Tokens.prompt`."""
        return self._steps.scores

    @property
    def computed(self) -> int:
        """How many positions the exit has confirmed, the cached ones included."""
        return self._acked

    @property
    def computed_at(self) -> float:
        """When the request was last seen not to stall."""
        return self._computed_at

    @property
    def has_begun(self) -> bool:
        """Whether the lookup in the hops' caches is over."""
        return bool(self._attempts)

    @property
    def unfinished(self) -> Route:
        """The route that computed part of the prompt, while the prefill is incomplete; else ()."""
        return self._computed_on if self._acked < self._steps.prompt_len else ()

    @property
    def attempts(self) -> int:
        """How many routes were tried."""
        return self._number

    def report(self) -> tuple[HopReport, ...]:
        """The mean timings of each hop of the route that runs."""
        hops = self._timings.report(self._current.route)
        return tuple(
            replace(hop, cached_tokens=self.cached) if (hop.node_id, hop.layers) in self._warm else hop for hop in hops
        )

    def paces(self, head_layers: float) -> dict[NodeId, Pace]:
        """Return the measured time per layer of each node on the current route."""
        return self._timings.paces(self._current.route, head_layers)

    def start(self, now: float) -> list[Effect]:
        """Send the first steps."""
        if self._steps.finished:
            return self._done(self._steps.finished)
        route = self._current.route
        self._hedge_timer.row_s = self._replicas.expected_s(route, 64) / 64.0
        self._hedge_timer.step_s = self._replicas.expected_s(route, 1)
        return self._open(route, now) if self._is_worth_a_lookup(route) else self._begin(route, (), now)

    def _is_worth_a_lookup(self, route: Route) -> bool:
        """Whether to ask the hops what they have cached of the prompt.

        A short chat is mostly its template's beginning, of which only a whole replica can reuse less than a block.
        """
        is_long = len(self.ids) >= ASKED_TOKENS or bool(self._steps.answers)
        is_slow_chat = self._steps.chat and self._hedge_timer.row_s * len(self.ids) >= ASKED_S
        may_reuse = self._request.sticky and not self._steps.scoring
        return may_reuse and (is_long or (is_slow_chat and len(route) == 1))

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
            case Opened():
                effects = self._opened(message, source, now)
            case Progress():
                effects = self._progressed(message, source, now)
            case Skipped() if message.attempt == self._current.number:
                self._current.skip(message.seq)
                effects = self._pump(now)
            case _:
                effects = []
        return effects

    def unreachable(
        self, node: NodeId, why: LossReason, now: float, *, ticket: int = 0, attempt: int = 0
    ) -> list[Effect]:
        """Handle a failed link to ``node``, reported by a watch (``ticket``) or a step (``attempt``)."""
        if self.over or (ticket and self._tickets.get(node) != ticket):
            return []
        if attempt and (attempt not in self._attempts or self._attempts[attempt].dead):
            return []
        if why is LossReason.REFUSED and node != self.route[0].node_id:
            # It may be unreachable only from here. Hedge until its neighbour reports.
            self._refused.add(node)
            if self._opening is not None and self._opening.leave_out(node):
                return self._begin_warm(self._opening, now)
            return self._hedge({node} & self._current.nodes, "reset", now)
        return self._lose({node}, why, self._self, now)

    def reconnected(self, node: NodeId, now: float) -> None:
        """Record that a stuck connection of ``node`` was replaced. `tick` sends again what may be lost, once for all reports."""
        if node in self._current.nodes:
            self._resend_at = now

    def guessed(self, now: float) -> list[Effect]:
        """Send the steps that have become possible because a source has computed draft tokens."""
        return [] if self.over else self._pump(now)

    def pause_at(self, forks: Iterable[int], now: float) -> list[Effect]:
        """Set the positions at which the prefill waits for other requests to take its state. Those it has sent are ignored."""
        was_paused = self._is_paused
        self._forks = [fork for fork in forks if fork < self._steps.prompt_len]
        effects = [] if self.over else self._pump(now)
        if was_paused:
            self._progress(now)
        return effects

    def heard(self, node: NodeId, at: float) -> None:
        """Record that the link to ``node`` carried something at ``at``."""
        self._liveness.heard(node, at)
        self._hiccups.heard(node, at)

    def stop(self) -> list[Effect]:
        """Finish as an end token would, because the client has what it wants (a stop string)."""
        return [] if self.over else self._done("stop")

    def cancel(self) -> list[Effect]:
        """End the session, because the client has left."""
        if self.over:
            return []
        self.over = True
        return self._close()

    def tick(self, now: float) -> list[Effect]:
        """Handle timeouts."""
        if self.over:
            return []
        if now >= self._due + PAUSED_S:
            self._liveness.excuse(now)
            self._hiccups.excuse(now - self._due)
            self._computed_at = min(now, self._computed_at + now - self._due)
            self._progress(now)
        if now >= self._ends_at:
            return self._fail(DeadlineExceeded(self._lateness(now)))
        if home := self._way_home(now):
            return self._go_home(home, now)
        return self._retry(self._stuck, now) if self._stuck else self._check_route(now)

    def _check_route(self, now: float) -> list[Effect]:
        """Handle the timeouts of a route that runs: lose silent nodes, send what has waited, ask for progress, and hedge."""
        dead = {node for node in self.nodes if now >= self._liveness.dead_at(node)}
        if dead:
            return self._lose(dead, LossReason.SILENT, self._self, now)
        if now >= self._resend_at:
            return self._send_again(now)
        if self._opening and now >= self._opening.until:
            return self._end_lookup(self._opening, now)
        effects = self._pump(now) if now >= self.pipeline.waits_until else []
        if self._is_paused:
            is_over = now >= self._computed_at + FORK_S
            effects += self.pause_at([fork for fork in self._forks if fork > self._acked or not is_over], now)
        if now >= self._hedge_timer.ask_at:
            effects += self._ask(now)
            quiet = {node for node in self._current.nodes if self._liveness.quiet(node, now)}
            if self._is_in_long_prefill:
                quiet = {node for node in quiet if not self._liveness.reached(node)}
            if quiet and now >= self._hedge_timer.progress_at + HEDGE_S:
                effects += self._hedge(quiet, "silent", now)
        if now >= self._hedge_timer.hedge_at:
            effects += self._suspect(now)
        return effects

    def deadline(self) -> float:
        """When `tick` next has something to do. Ask just before waiting: a tick much later than this means a pause."""
        self._due = math.inf if self.over else self.due()
        return self._due

    def due(self) -> float:
        """Return `deadline` without recording it, to check whether a running wait must be shortened."""
        due = self._ends_at
        if self._stuck:
            return min(due, self._stuck.again_at)
        silent = min((self._liveness.dead_at(node) for node in self.nodes), default=math.inf)
        opening = self._opening.until if self._opening else math.inf
        window = math.inf if self._current.dead else self.pipeline.waits_until
        hiccups = min(self._hiccups.listen_at, self._resend_at)
        return min(due, silent, opening, window, hiccups, self._hedge_timer.ask_at, self._hedge_timer.hedge_at)

    # --- messages -----------------------------------------------------------------------------------------------------

    def _reply(self, reply: Reply, now: float) -> list[Effect]:
        if reply.prepared:
            if self._prepared and self._prepared.number == reply.attempt:
                self._prepared.ready = True
            return []
        attempt = self._attempts.get(reply.attempt)
        if reply.end - len(reply.guess) > len(self.ids) or (self._steps.scoring and not self._steps.score(reply)):
            return []  # covers rows that were never sent, or leaves a gap in the scores
        if attempt is None and not any(choice.position == len(self.ids) for choice in reply.choices):
            return []
        taken = self._steps.take(reply)
        confirmed = self._steps.confirmed(reply)
        if confirmed > self._acked:
            self._advance(confirmed, attempt, reply, now)
        for one in self._attempts.values():
            one.acknowledge(self._acked)
        if attempt is not None:
            attempt.first_trail = attempt.first_trail or (reply.trail if reply.choices else ())
            for hop, trace in zip(attempt.route, reply.trail, strict=False):
                if trace.standbys:
                    self._replicas.stand_by(hop.layers, trace.standbys)
        if not taken:
            return self._pump(now)
        return self._take(taken, attempt, reply, now)

    def _advance(self, confirmed: int, attempt: Attempt | None, reply: Reply, now: float) -> None:
        """Record that the exit has computed further, up to the position ``confirmed``."""
        if attempt is not None and not is_wide(reply):
            prompt_rows = confirmed - self._acked if self._acked < self._steps.prompt_len else 0
            self._timings.computed(attempt.route, reply.trail, prompt_rows)
        self._acked = confirmed
        self._computed_at = now
        self._computed_on = attempt.route if attempt else self._computed_on
        if attempt is self._current and not (attempt.dead or reply.choices):
            self._replacements.came_through(attempt.nodes)  # a prefill may outlast a hiccup of every replica
            self._hiccups.came_through(attempt.route, attempt.swaps, with_token=False)
        self._progress(now)

    def _fill(self, need: Need, source: NodeId) -> list[Effect]:
        """Send hop 0 its missing ids."""
        if need.origin is not None or need.upto > len(self.ids):
            return []
        return [Send(source, fill) for fill in self._steps.fill(need)]

    def _lost(self, lost: Lost, source: NodeId, now: float) -> list[Effect]:
        attempt = self._attempts.get(lost.attempt)
        if (
            attempt is None
            or attempt.dead
            or Hop(lost.node, lost.layers) not in {Hop(hop.node_id, hop.layers) for hop in attempt.route}
        ):
            return []
        if lost.why is LossReason.GRAMMAR:
            return self._fail(GrammarFailed(f"the schema or grammar cannot be enforced: {lost.detail}"))
        if lost.passing and lost.why is LossReason.RESET:
            if attempt is self._current:
                self.reconnected(lost.node, now)
            return []
        if lost.passing:
            self._passing, self._computed_at = True, now
        elif lost.why is LossReason.FULL and attempt is self._current and joined(self.route, lost.node) != self.route:
            return self._merge(lost, now)
        return self._lose({lost.node}, lost.why, source, now)

    def _progressed(self, progress: Progress, source: NodeId, now: float) -> list[Effect]:
        if self._opening is not None and (source, progress.layers) in self._opening.places:  # it is fetching state
            self._opening.until, self._computed_at = now + self._opening.wait_s, now
        attempt = self._attempts.get(progress.attempt)
        if attempt is None or progress.seq != attempt.oldest():
            return []
        place = (source, progress.layers)
        before = attempt.reports.get(place)
        attempt.reports[place] = progress
        if attempt.dead:
            return []
        before = before or progress
        is_in_engine = progress.phase in _IN_ENGINE
        has_ticked = progress.tick != before.tick
        if progress.have > before.have or (is_in_engine and has_ticked):
            self._computed_at = now
        if (before.phase, before.have) != (progress.phase, progress.have):
            self._progress(now)
        if progress.backlog and is_in_engine and attempt is self._current:
            hops = tuple(hop for hop in attempt.route if (hop.node_id, hop.layers) == place)
            backlog_s = self._replicas.expected_s(hops, progress.backlog)
            moved_at = now if has_ticked else self._hedge_timer.progress_at
            chunk_ends_at = moved_at + self._replicas.expected_s(hops, CHUNK_ROWS)
            self._hedge_timer.queued(backlog_s, chunk_ends_at, self._rows_ahead(), self._remaining_s(now))
        return []

    # --- tokens -------------------------------------------------------------------------------------------------------

    def _take(self, taken: list[Choice], attempt: Attempt | None, reply: Reply, now: float) -> list[Effect]:
        effects = [*self._verify(attempt or self._current), Emit(tuple(taken))]
        self._computed_at = now
        if attempt is not None and not attempt.dead:
            effects += self._adopt(attempt, reply, len(taken), now)
        elif attempt is not None:
            self._current.swaps = _with_inexact(self._current.swaps, attempt)
        if self._steps.finished:
            return effects + self._done(self._steps.finished)
        self._began = now
        self._replacements.next_token()
        self._place_by = math.inf
        self._resent = False
        self._refused.clear()
        self._hedge_timer.token()
        self._progress(now)
        return effects + self._next_token(now) + self._transcribe(now)

    def _transcribe(self, now: float) -> list[Effect]:
        """Send the transcript's new tokens to the current route's nodes that replicate their KV state."""
        if now < self._transcribe_at or self._current.swaps or self._current.dead:
            return []
        self._transcribe_at, replicas = now + TRANSCRIBE_S, self._replicas
        keeping = (node for node in self._current.nodes if self._liveness.reached(node) and replicas.copies(node))
        return self._send_transcripts(
            node for node in keeping if not self._steps.answers or replicas.follows_turns(node)
        )

    def _send_transcripts(self, nodes: Iterable[NodeId]) -> list[Effect]:
        effects: list[Effect] = []
        for node in sorted(nodes):
            tokens = self._steps.transcript(self._transcribed.get(node, 0))
            effects.append(Send(node, Transcribe(self.session, self._current.number, tokens)))
            self._transcribed[node] = tokens.end
        return effects

    def _adopt(self, winner: Attempt, reply: Reply, tokens: int, now: float) -> list[Effect]:
        """Make the attempt that delivered the token the current one, and end the other attempts."""
        self._learn(winner, reply, tokens, now)
        if self._request.guided:
            self._steps.guided = {winner.route[-1]: max(0, reply.end - len(reply.guess) - self._steps.prompt_len)}
        effects: list[Effect] = [Recovered(self._recovery(swap, winner, now)) for swap in winner.swaps]
        self.recoveries += [effect.recovery for effect in effects if isinstance(effect, Recovered)]
        for swap in winner.swaps:
            if swap.reason == "slow" or (swap.reason == "silent" and swap.source in self.unheard):
                self._replicas.penalise(swap.source, reporter=self._self, now=now)
        self._hiccups.came_through(winner.route, winner.swaps, with_token=True)
        losers = {node for one in self._attempts.values() for node in one.nodes} - winner.nodes - self._hiccups.home
        losers -= {hop.node_id for hop in self._prepared.route} if self._prepared else set()
        effects += self._ends(sorted(losers))
        if winner.number < max(self._attempts):  # hops that saw a later attempt ignore this number
            self._number += 1
            winner = Attempt(self._number, winner.route, len(self.ids) - 1, now, windows=winner.windows)
        winner.swaps = ()
        winner.replayed = 0
        self._current = winner
        self._attempts = {winner.number: winner}
        self._stuck = None
        self._replacements.came_through(winner.nodes)
        return effects

    def _recovery(self, swap: Swap, winner: Attempt, now: float) -> Recovery:
        filled = copied = 0
        for hop, trace in zip(winner.route, winner.first_trail, strict=False):
            if hop.node_id == swap.to and hop.layers.start <= swap.layers.start < hop.layers.end:
                filled, copied = trace.filled, trace.copied
        stall_ms = (now - self._began) * 1000.0
        return Recovery(
            swap.layers, swap.source, swap.to, swap.reason, stall_ms, filled, swap.exact, copied, swap.from_disk
        )

    def _learn(self, winner: Attempt, reply: Reply, tokens: int, now: float) -> None:
        """Update the step costs used for hedging and speculative decoding."""
        prompt = self._acked <= self._steps.prompt_len + len(self._request.forced)  # the prompt's own pass
        elapsed = now - (winner.began if prompt or winner.answered is None else winner.answered.at)
        self._timings.add(winner.route, reply.trail, elapsed * 1000.0, tokens)
        winner.windows = len(reply.trail) == len(winner.route) and all(trace.windows for trace in reply.trail)
        if prompt:
            self._hedge_timer.learn_prompt(elapsed, self._acked - self.cached)
        elif not winner.replayed and not winner.swaps:
            if not is_wide(reply):
                self._hedge_timer.learn_step(elapsed)
            self.pipeline.learn(winner, reply, now)

    def _done(self, reason: str) -> list[Effect]:
        self.over = True
        return [Finish(reason), *self._close()]

    def _fail(self, error: MeshdError) -> list[Effect]:
        self.over = True
        return [Fail(error), *self._ends(self._touched)]

    def _close(self) -> list[Effect]:
        """End the session everywhere. The hops of a chat learn its last tokens first, so that they can cache its answer."""
        cacheable = self._steps.chat and self._steps.begun and all(each.exact for each in self.recoveries)
        nodes = self._current.nodes if cacheable and not (self._current.swaps or self._current.dead) else ()
        return [*self._send_transcripts(filter(self._replicas.follows_turns, nodes)), *self._ends(self._touched)]

    def _ends(self, nodes: Iterable[NodeId]) -> list[Effect]:
        nodes = list(nodes)
        for node in nodes:
            self._touched.pop(node, None)
            self._liveness.drop(node)
            self._tickets.pop(node, None)
        return [Send(node, End(self.session, self._number)) for node in nodes]

    # --- steps --------------------------------------------------------------------------------------------------------

    def _open(self, route: Route, now: float) -> list[Effect]:
        """Query all hops' prefix caches at once. The common prefix is neither sent nor computed."""
        self._opening = PrefixLookup(route, now, self._hedge_timer.row_s * len(self.ids))
        return self._ask_caches(route, now)

    def _reopen(self, opening: PrefixLookup, found: Rerouted, bad: frozenset[NodeId], now: float) -> list[Effect]:
        """Continue a prefix cache lookup on a new route after a hop was lost.

        Without it, every hop would read the whole prompt.
        """
        asks = self._ask_again(opening, found.route, chained(self._current.swaps, found.swaps), bad, now)
        return [Failover(found.swaps, found.route, hedge=False), *asks]

    def _ask_again(
        self, opening: PrefixLookup, route: Route, swaps: tuple[Swap, ...], nodes: frozenset[NodeId], now: float
    ) -> list[Effect]:
        """Move a lookup to ``route``, and query its new hops and those at ``nodes``."""
        self._stuck = None
        self._resend_at = math.inf
        self._current = Attempt(0, route, 0, now, swaps, dead=True)
        return self._ask_caches(opening.reroute(route, nodes, now), now)

    def _end_lookup(self, opening: PrefixLookup, now: float) -> list[Effect]:
        """Begin without the answers that are late, unless a node is silent: that is no reason to read a cached chat again."""
        quiet = {
            node for node in opening.unanswered if self._liveness.quiet(node, now) and self._liveness.reached(node)
        }
        asked_at = opening.until - opening.wait_s
        if not quiet and not any(self._liveness.unheard_since(node, asked_at) for node in opening.unanswered):
            return self._begin_warm(opening, now)
        if quiet and (found := self._beside(quiet, "silent", now)):
            return self._reopen(opening, found, frozenset(quiet), now)
        opening.until = now + opening.wait_s
        return []

    def _ask_caches(self, hops: Iterable[Hop], now: float) -> list[Effect]:
        self._number += 1
        self._progress(now)
        effects = self._watch(self.route, now)
        for hop in hops:
            with_answer = self._replicas.copies(hop.node_id)
            effects.append(Send(hop.node_id, self._steps.open(self._number, hop, with_answer=with_answer)))
            self._transcribed[hop.node_id] = len(self.ids) if with_answer else self._steps.prompt_len
        return effects

    def _opened(self, opened: Opened, source: NodeId, now: float) -> list[Effect]:
        kept_tokens = min(opened.have, len(self.ids) - 1)
        if self._opening is not None and opened.foreign is not None:
            self._opening.inexact.append(Swap(opened.layers, opened.foreign, source, "reset", exact=False))
        if self._opening is None or not self._opening.heard((source, opened.layers), kept_tokens):
            return []
        return self._begin_warm(self._opening, now)

    def _begin_warm(self, opening: PrefixLookup, now: float) -> list[Effect]:
        """Start after the cached prefix. A hop that has less is filled as usual."""
        everywhere = cut_before(self._steps.spans, opening.cached_tokens)
        self._acked = everywhere
        if not self._steps.begun:
            self._acked = cut_before(self._steps.spans, opening.start(self._window_rows + self._chunk_rows))
        self.cached = min(everywhere, self._steps.prompt_len)
        self._warm = frozenset(opening.places)
        swaps = (*self._current.swaps, *opening.inexact)
        self._hiccups.came_through(self._current.route, swaps, with_token=False)
        return self._begin(self._current.route, swaps, now, replayed=self._acked - everywhere)

    def _begin(self, route: Route, swaps: tuple[Swap, ...], now: float, *, replayed: int = 0) -> list[Effect]:
        """Start an attempt on ``route``, from the last position that the exit acknowledged."""
        if self._opening is None:  # after a fault, any hop may have lost them
            self._transcribed.clear()
        self._opening = None
        self._stuck = None
        self._resend_at = math.inf
        self._number += 1
        self._current = Attempt(self._number, route, self._acked, now, swaps, replayed)
        self._attempts[self._number] = self._current
        effects = [*self._introduce(route), *self._watch(route, now), *self._pump(now)]
        self._progress(now)  # last: the time to wait follows from the rows that were sent
        return effects

    def _introduce(self, route: Route) -> list[Effect]:
        """Tell the new nodes of a route the tokens of a prompt that is cached or has marks.

        Its state may be there under an earlier session.
        """
        is_of_use = self.cached or self._steps.marks
        new = sorted({hop.node_id for hop in route} - self._tickets.keys()) if is_of_use else []
        return [
            Send(node, Transcribe(self.session, self._number, self._steps.transcript(0)))
            for node in new
            if self._replicas.copies(node) and self._replicas.follows_turns(node)
        ]

    def _watch(self, route: Route, now: float) -> list[Effect]:
        effects: list[Effect] = []
        for hop in route:
            self._touched[hop.node_id] = None
            if self._liveness.watch(hop.node_id, now, direct=hop is route[0]):
                self._ticket += 1
                self._tickets[hop.node_id] = self._ticket
                effects.append(Watch(hop.node_id, self._ticket))
        return effects

    def _pump(self, now: float) -> list[Effect]:
        """Send the next prefill, decode and speculative steps over the current route, as far as the window allows."""
        attempt = self._current
        if attempt.dead:
            return []
        effects = self._verify(attempt)
        fork = min((fork for fork in self._forks if fork >= attempt.sent), default=MAX_POSITION)
        end = min(len(self.ids), fork)
        while attempt.sent < min(end, self._acked + self._window_rows) and self.pipeline.window(attempt, now):
            n = min(self._chunk_rows - attempt.sent % self._chunk_rows, end - attempt.sent)
            if attempt.sent < fork - BLOCK_TOKENS:  # a recurrent state is saved where a step begins
                n = min(n, fork - BLOCK_TOKENS - attempt.sent)
            n = cut_after(self._steps.spans, attempt.sent + n) - attempt.sent
            effects.append(self._step(attempt, attempt.sent, n, now))
            if wide_guesses(attempt):
                self._progress(now)
        while not (self._prepared and self._prepared.ready) and (guess := self.pipeline.follow(attempt)):
            effects.append(self._step(attempt, attempt.sent + len(attempt.guesses) - len(guess), 0, now))
        return effects

    @property
    def _is_paused(self) -> bool:
        return not self._current.dead and self._current.sent == self._acked and self._acked in self._forks

    def _step(self, attempt: Attempt, start: int, n: int, now: float) -> Send:
        remaining_s = min(LONGEST_S, self._expires - now)
        guess, drafts = tuple(attempt.guesses), self.pipeline.drafts_wanted(attempt)
        step = self._steps.step(attempt.number, attempt.route, start, n, remaining_s, guess=guess, drafts=drafts)
        attempt.record(step, now)
        return Send(attempt.route[0].node_id, step)

    def _verify(self, attempt: Attempt) -> list[Effect]:
        """After a wrong guess, void the steps behind it at all hops at once."""
        if not attempt.guesses or (seq := self.pipeline.verify(attempt)) is None or attempt.dead:
            return []
        void = Void(self.session, attempt.number, seq)
        return [Send(node, void) for node in sorted(attempt.nodes) if self._liveness.reached(node)]

    def _next_token(self, now: float) -> list[Effect]:
        """Request the next token, over the prepared route if it is ready."""
        prepared = self._prepared
        # A step that is still under way would win against the new route.
        if prepared and (not self._current.unacked if prepared.ready else now >= prepared.until):
            self._prepared = None
            self._prepare_at = now + 1.0
            if prepared.ready:
                return self._begin(prepared.route, prepared.swaps, now)
        effects = self._pump(now)
        may_prepare = self._prepared is None and now >= self._prepare_at and not self._current.dead
        if may_prepare and (better := self._better_route(now)):
            effects += self._prepare(better, now)
        return effects

    def _better_route(self, now: float) -> Rerouted | None:
        """Return a route that leaves draining nodes or spares behind, or None.

        An answer that has kept its tokens through a death stays on the disk, rather than move to another arithmetic.
        """
        if draining := {node for node in self._current.nodes if self._replicas.draining(node)}:
            self._prepare_at = now + 1.0
            return self._replacements.before(self.route, draining, now)
        if any(hop.from_disk for hop in self.route):
            self._prepare_at = now + 0.25
            kept_its_tokens = bool(self.recoveries) and all(each.exact for each in self.recoveries)
            return self._replacements.into_memory(self.route, now, exactly=kept_its_tokens)
        return None

    def _prepare(self, found: Rerouted, now: float) -> list[Effect]:
        """Have the replacement hops build their KV state while the old route keeps running."""
        self._number += 1
        self._prepared = _Prepared(self._number, found.route, found.swaps, now + PREPARE_S)
        step = self._steps.step(self._number, found.route, self._acked, 0, PREPARE_S)
        return [*self._introduce(found.route), *self._watch(found.route, now), Send(found.route[0].node_id, step)]

    # --- trouble ------------------------------------------------------------------------------------------------------

    def _lose(self, nodes: set[NodeId], why: LossReason, reporter: NodeId, now: float) -> list[Effect]:
        """Mark all attempts through ``nodes`` dead; fail over if needed."""
        self._steps.guided = {hop: known for hop, known in self._steps.guided.items() if hop.node_id not in nodes}
        for node in nodes:
            self._replacements.lost(node, why, reporter, now)
            if why in _UNREACHED:
                self._hiccups.lost(node, now, is_hearsay=reporter != self._self, was_silent=why is LossReason.SILENT)
            else:
                self._hiccups.failed(node)
            self._liveness.drop(node)
            self._tickets.pop(node, None)
        for attempt in self._attempts.values():
            attempt.dead = attempt.dead or bool(attempt.nodes & nodes)
        if self._prepared and nodes & {hop.node_id for hop in self._prepared.route}:
            self._prepared = None
        bad = frozenset(nodes & self._current.nodes)
        if self._stuck:
            self._stuck = replace(self._stuck, bad=self._stuck.bad | bad)
        if not self._current.dead or self._stuck or (self._opening and not bad):
            return []
        return self._replace(bad, _REASONS[why], reporter, now)

    def _replace(self, bad: frozenset[NodeId], reason: str, reporter: NodeId, now: float) -> list[Effect]:
        found = self._replacements.around(self.route, bad, reason, reporter, now)
        if not found.missing:
            return self._move(found, bad, now)
        older = [attempt for attempt in self._attempts.values() if not attempt.dead]
        if older:  # fall back to a slow route that still runs
            self._current = older[-1]
            self._progress(now)
            # Hops that saw a later attempt no longer report on this one. Re-send it if a loss is likely.
            return self._resend(now) if self._current.nodes & self._refused else self._pump(now)
        if self._replacements.full(self.route, bad, now):
            return self._all_full(bad, reason, found.missing, now)
        if any(map(self._replicas.pending, found.missing)) or self._replacements.awaits_spares(found.missing):
            self._stuck = _Stuck(bad, reason, now + PENDING_S, now + RETRY_S)
            return []
        if self._hiccups.hopes(found.missing, now):
            self._stuck = _Stuck(bad, reason, now, now + RETRY_S, pending=False)
            return []
        return self._fail(StageUnavailable(list(found.missing)))

    def _move(self, found: Rerouted, bad: frozenset[NodeId], now: float) -> list[Effect]:
        """Go on over a route without the ``bad`` nodes, with the lookup if that is not over."""
        if self._opening:
            return self._reopen(self._opening, found, bad, now)
        return self._fail_over(found.route, found.swaps, now)

    def _way_home(self, now: float) -> Rerouted | None:
        """Forgive the nodes that are back from a hiccup, and return the route to go back to with them, if any."""
        has_route = self._stuck is None
        back = self._hiccups.returned(now, has_route=has_route)
        self._replacements.returned(back)
        return self._hiccups.way_home(back, has_route=has_route)

    def _go_home(self, home: Rerouted, now: float) -> list[Effect]:
        """Give up the present attempts for the route that has the request's state."""
        if self._opening:
            return self._ask_again(self._opening, home.route, home.swaps, self._opening.unanswered, now)
        left_behind = self.nodes - self._hiccups.home
        for attempt in self._attempts.values():
            attempt.dead = True
        self._prepared = None
        self._steps.guided.clear()
        # Later hops may keep rows of the prompt that came from a replacement.
        swaps = home.swaps if self._steps.begun else _with_inexact(home.swaps, self._current)
        return [*self._ends(sorted(left_behind - self.unheard.keys())), *self._begin(home.route, swaps, now)]

    def _send_again(self, now: float) -> list[Effect]:
        """Repeat the steps or queries that are under way."""
        if self._opening:
            return self._ask_again(self._opening, self.route, self._current.swaps, self._opening.unanswered, now)
        return self._resend(now)

    def _fail_over(self, route: Route, swaps: tuple[Swap, ...], now: float, *, hedge: bool = False) -> list[Effect]:
        """Start an attempt over a changed route. As a ``hedge`` it runs beside the old one."""
        begun = self._begin(route, chained(self._current.swaps, swaps), now, replayed=self._acked)
        return [Failover(swaps, route, hedge=hedge), *begun]

    def _merge(self, full: Lost, now: float) -> list[Effect]:
        """Retry with a full node's hops merged into one, since each takes as much memory as all together."""
        old = self._current
        exact = is_repeatable(self._replicas.arith(Hop(full.node, full.layers)))
        swap = Swap(full.layers, full.node, full.node, "full", exact)
        old.dead, route = True, joined(old.route, full.node)
        begun = self._begin(route, old.swaps or (swap,), now, replayed=self._acked)
        return [Failover((swap,), route, hedge=False), *begun]

    def _all_full(
        self, bad: frozenset[NodeId], reason: str, missing: tuple[LayerRange, ...], now: float
    ) -> list[Effect]:
        """Handle a failover for which all replicas are full: send the step again soon, to wait in a hop's queue."""
        steps = self._steps
        if steps.begun and not self._passing:
            steps.shorten(self._context())
            if steps.finished:
                return self._done(steps.finished)
        patience_s = max(PLACE_S, self._request.stall_s - PLACE_S) if steps.begun else PLACE_S
        self._place_by = min(math.inf if self._passing else self._place_by, now + patience_s)
        again_s = RETRY_S if self._passing and not steps.queues else PLACE_AGAIN_S
        steps.queues, self._passing = True, False
        if now + again_s > self._place_by and not self._hiccups.hopes(missing, now):
            return self._fail(self._unavailable(missing, bad, now, pending=False))
        self._stuck = _Stuck(bad, reason, self._place_by, now + again_s)
        return []

    def _retry(self, stuck: _Stuck, now: float) -> list[Effect]:
        """Retry a failover that is waiting for layers, and fail the request if the wait has run out."""
        if now < stuck.again_at:
            return []
        self._replacements.forgive_full()
        found = self._replacements.around(self.route, stuck.bad, stuck.reason, self._self, now)
        if not found.missing:
            return self._move(found, stuck.bad, now)
        may_come = self._hiccups.hopes(found.missing, now) or self._replacements.awaits_spares(found.missing)
        if now >= stuck.until and not may_come:
            return self._fail(self._unavailable(found.missing, stuck.bad, now, pending=stuck.pending))
        if stuck.until <= now < stuck.until + self._spare_start_s(found.missing):
            self._computed_at = now
        self._stuck = replace(stuck, again_at=now + RETRY_S)
        return []

    def _unavailable(
        self, missing: tuple[LayerRange, ...], bad: frozenset[NodeId], now: float, *, pending: bool
    ) -> MeshdError:
        if not self._replacements.full(self.route, bad, now):
            return StageUnavailable(list(missing), pending=pending)
        if self._steps.begun:
            return StageUnavailable(list(missing), why="no replica has room to go on with this answer")
        return Busy(f"no room for another session at layers {', '.join(map(str, missing))}")

    def _ask(self, now: float) -> list[Effect]:
        self._hedge_timer.asked(now)
        return [
            Send(node, Ask(self.session, attempt.number, seq))
            for attempt in self._attempts.values()
            if not attempt.dead and (seq := attempt.oldest()) is not None
            for node in sorted(attempt.nodes)
        ]

    def _suspect(self, now: float) -> list[Effect]:
        """Find the hop that causes a stall, then hedge or re-send."""
        self._hedge_timer.suspected(now, self._rows_ahead(), self._remaining_s(now))
        if self._current.dead:
            return []
        quiet = {node for node in self._current.nodes if self._liveness.quiet(node, now)}
        if quiet:
            return self._hedge(quiet, "silent", now)
        hop, before = self._current.held_up()
        if hop is None:
            return self._resend(now)
        phase = self._current.phase(hop)
        if phase is Phase.NEEDING and self._hedge_timer.first:
            return []  # it repeats its Need by itself
        if phase in (Phase.UNSEEN, Phase.NEEDING):
            return self._bridge(before, hop, now)
        return self._hedge({hop.node_id}, "slow", now)

    def _bridge(self, before: Hop | None, hop: Hop, now: float) -> list[Effect]:
        """Handle rows that never reached ``hop``: re-send once (lost message), then hedge (broken link)."""
        if self._resent:
            around = self._hedge({hop.node_id}, "slow", now)
            if not around and before is not None:
                around = self._hedge({before.node_id}, "slow", now)
            if around:
                return around
        self._resent = True
        return self._resend(now)

    def _resend(self, now: float) -> list[Effect]:
        """Re-send a lost step over the same route as a new attempt."""
        old = self._current
        old.dead = True
        self._steps.guided.clear()
        return self._begin(old.route, old.swaps, now, replayed=old.replayed)

    def _hedge(self, slow: set[NodeId], reason: str, now: float) -> list[Effect]:
        live = [attempt for attempt in self._attempts.values() if not attempt.dead]
        if self._current.dead or not slow or len(live) >= MAX_LIVE:
            return []
        found = self._beside(slow, reason, now)
        if found is None:
            return []
        self.hedges += 1
        return self._fail_over(found.route, found.swaps, now, hedge=True)

    def _beside(self, slow: set[NodeId], reason: str, now: float) -> Rerouted | None:
        """Return a route without the ``slow`` nodes, or None. Silent ones that it leaves out are listened for."""
        found = self._replacements.beside(self.route, slow, reason, now)
        for swap in found.swaps if found and reason == "silent" else ():
            self._hiccups.lost(swap.source, now, is_hearsay=False, was_silent=True)
        return found

    # --- time ---------------------------------------------------------------------------------------------------------

    def _progress(self, now: float) -> None:
        self._hedge_timer.guesses = wide_guesses(self._current)
        self._hedge_timer.progressed(now, self._rows_ahead(), self._remaining_s(now))

    def _rows_ahead(self) -> int:
        """Return the number of rows in flight or to be replayed, beyond the single row of a decode step."""
        under_way = min(self._current.unacked[-1].end, len(self.ids)) - self._acked if self._current.unacked else 0
        if under_way:  # a small window does not make a prompt's chunks quicker
            under_way = max(under_way, min(self._steps.prompt_len - self._acked, WINDOW_ROWS))
        return max(0, under_way - 1) + self._current.replayed

    @property
    def _is_in_long_prefill(self) -> bool:
        prefill_s = (self._steps.prompt_len - self.cached) * self._hedge_timer.row_s
        return self._acked < self._steps.prompt_len and prefill_s >= LONG_PREFILL_S

    @property
    def _ends_at(self) -> float:
        """Return the time at which the request times out if it makes no more progress."""
        return self._expires if self._request.deadline_s is not None else self._computed_at + self._request.stall_s

    def _remaining_s(self, now: float) -> float:
        return self._ends_at - now

    def _lateness(self, now: float) -> str:
        where = self._current.held_up()[0] or self.route[0]
        waiting = f"waiting for layers {where.layers} at node {where.node_id[:8]}"
        if now < self._expires:
            return f"no progress for {now - self._computed_at:.1f} s: {waiting}"
        delivered = len(self.ids) - self._steps.prompt_len
        return f"the request's deadline came after {delivered} of {self._request.max_tokens} tokens: {waiting}"


def _with_inexact(swaps: tuple[Swap, ...], given_up: Attempt) -> tuple[Swap, ...]:
    """Return ``swaps``, and those of an attempt that was given up which may have changed the answer all the same."""
    return (*swaps, *(swap for swap in given_up.swaps if not swap.exact and swap not in swaps))


_REASONS: Final = {
    LossReason.RESET: "reset",
    LossReason.REFUSED: "reset",
    LossReason.STALE: "reset",
    LossReason.ENGINE: "reset",
    LossReason.ROWS: "reset",
    LossReason.SILENT: "silent",
    LossReason.FULL: "full",
}
