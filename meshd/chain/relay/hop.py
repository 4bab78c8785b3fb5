"""The state machine of one hop: a node's work on one layer range of one session.

It orders the work (one computation at a time, steps in sequence), requests missing rows, and tracks the newest attempt.
It is independent of text, clocks, sockets and the route beyond the next hop. It never changes a route or abandons a
session: a hop that cannot continue only sends `Lost` to the entry node.

Invariants:

* A step is ignored unless its (attempt, seq) exceeds the last one's. A later attempt supersedes all queued work,
  because the entry node resends what it still needs.
* Repeated prompt rows are served from the boundary log (the hop's saved outputs). So work done during a brief outage,
  or while the next hop is replaced, is not lost.
* A step that starts beyond the held rows blocks the queue while a `Need` fetches the gap from its sender. Later steps
  wait too, so prompt chunks in flight are not sent twice.
* A `Need` from downstream is served from the boundary log, whatever its attempt, so a replacement can catch up while
  the old route runs. A short log is first refilled from upstream, recursively up to the entry node's token ids.
* ``have`` is out of date by at most one eviction, which the engine's NeedRows corrects. Draft rows count only after a
  step confirms them (`HeldSteps`).
* A speculative step runs only on top of exactly the drafts that it lists. It never fetches rows, because boundary logs
  may hold other drafts. The exit stage skips any such step that does not start with the token that it sampled.
* Nothing waits for the drafts that follow a reply (`Step.first_drafts`), so losing them only costs time.

Times are monotonic seconds.
"""

from __future__ import annotations

import math
import struct
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from msgspec import Struct, structs

from meshd.chain.effects import Abort, Compute, ReadLog, Send, TakeOver
from meshd.chain.effects import HopEffect as Effect
from meshd.chain.guide import Guide
from meshd.chain.messages import (
    MAX_STANDBYS,
    Fill,
    LossReason,
    Lost,
    Need,
    Phase,
    Progress,
    Reply,
    Skipped,
    Step,
    Trace,
    Void,
    drafts_accepted,
)
from meshd.chain.prefix_cache.thresholds import WAIT_TOKENS
from meshd.chain.transcript import Transcript
from meshd.inference.engine import Ran, Restore, Run
from meshd.inference.images import Spans, cut_after, cut_before
from meshd.inference.schedule import same_ids
from meshd.vocabulary import LayerRange, NodeId, Route

# --- held steps -------------------------------------------------------------------------------------------------------
# Speculative decoding leaves rows whose tokens may be wrong. The next step truncates them, but a hop that missed it (replaced,
# cut off, late) still holds them. So draft rows stay unconfirmed until their ids match a step's `recent`. Rows that differ or
# cannot be checked count as missing, and a Need fetches them again.
#
# Invariants: ``sure <= have``; the ids of all unconfirmed rows are known; rows before an accepted step's `final` are final.


class HeldSteps:
    """Tracks which token positions are in a stage's KV cache.

    The cache holds the first ``have`` positions. Those from ``sure`` onwards are draft tokens that have not been
    confirmed yet.
    """

    __slots__ = ("_draft_tokens", "have", "sure")

    def __init__(self) -> None:
        self.have = 0
        self.sure = 0
        # These are the last step's draft tokens, which end at position ``have``.
        self._draft_tokens: tuple[int, ...] = ()

    def reaches(self, step: Step) -> bool:
        """Return whether the KV cache is valid for all tokens before ``step``. Rejected draft tokens are discarded."""
        final = step.final
        known_from = final - len(step.recent)
        while self.sure < min(self.have, final):
            at = self.sure
            if at < known_from or step.recent[at - known_from] != self._draft_tokens[at - self.have]:
                self.lost(at)
                break
            self.sure += 1
        if not step.speculative:
            return self.have >= step.start
        assumed, first = step.guess[: step.start - final], final - (self.have - len(self._draft_tokens))
        same = not assumed or (first >= 0 and self._draft_tokens[first : first + len(assumed)] == assumed)
        return same and self.sure <= step.start <= self.have

    def confirmed(self, ids: bytes) -> int:
        """Return how many of the held positions match the committed ``ids`` (int32).

        This is needed because no later step confirms the last draft tokens of a response.
        """
        drafts = self._draft_tokens[len(self._draft_tokens) - (self.have - self.sure) :]
        return self.sure + same_ids(struct.pack(f"<{len(drafts)}i", *drafts), ids[4 * self.sure :])

    def ran(self, step: Step) -> None:
        """Record that the engine has computed the tokens of ``step``."""
        self.have, self._draft_tokens = step.end, step.guess
        self.sure = step.end - len(step.guess)

    def filled(self, end: int) -> None:
        """Record that the committed tokens up to position ``end`` are in the KV cache, and discard any later positions."""
        self.have = self.sure = end
        self._draft_tokens = ()

    def lost(self, have: int) -> None:
        """Record that the KV cache now holds at most ``have`` valid token positions."""
        if have < self.have:
            self._draft_tokens = self._draft_tokens[: max(0, have - (self.have - len(self._draft_tokens)))]
            self.have, self.sure = have, min(self.sure, have)


# --- one session ------------------------------------------------------------------------------------------------------

MAX_QUEUED_STEPS: Final = 64
# At most this many requests (`Need`) from later stages can wait for inputs that this stage must fetch first.
MAX_PENDING_NEEDS: Final = 8
FILL_ROWS: Final = 256  # One `Fill` message carries at most this many token positions.
# One `Need` message requests the inputs of at most this many tokens, since they are all sent at once and must fit in
# the send queue.
NEED_ROWS: Final = 16 * FILL_ROWS
# One `Need` message requests at most this many bytes, and the next is not sent while the backlog is larger than this. A
# single `Fill` message may exceed the limit.
NEED_BYTES: Final = 32 << 20
# The initial timeout for fetching missing hidden states assumes this bandwidth, which is typical of poor Wi-Fi.
_SLOW_BYTES_PER_S: Final = 2 << 20
# A request for missing inputs (`Need`) is resent after this long without a reply, and then with exponential backoff.
NEED_RETRY_S: Final = 1.0


def fill_pieces(need: Need, spans: Spans) -> list[tuple[int, int]]:
    """Return the start position and token count of each `Fill` message that responds to ``need``.

    Boundaries are aligned to multiples of `FILL_ROWS`, because splitting a prefill block would change its
    floating-point rounding.
    """
    grid = range(need.have - need.have % FILL_ROWS + FILL_ROWS, need.upto, FILL_ROWS)
    edges = {need.have, *(min(cut_after(spans, edge), need.upto) for edge in grid), need.upto}
    return [(start, end - start) for start, end in pairwise(sorted(edges))]


def _continuation(step: Step, ran: Ran) -> tuple[int, int] | None:
    """Return the position after ``step`` and the token sampled for it; None if one of its draft tokens was wrong."""
    if not ran.choices or not drafts_accepted(step.guess, ran.choices):
        return None
    return ran.choices[-1].position, ran.choices[-1].token


class _Queued(Struct, frozen=True):
    step: Step
    source: NodeId
    arrived: float
    expires: float


@dataclass(slots=True)
class _RowRequest:
    """The progress of a request to the previous stage or the entry node for the inputs of missing tokens.

    The next reply (`Fill`) must start at token position ``next``, and the positions before ``asked`` have been
    requested. ``since`` is the time of the last reply, or of the first request.
    """

    key: tuple[int, int]
    source: NodeId
    origin: LayerRange | None
    next: int
    asked: int
    upto: int
    since: float
    again_at: float
    wait_s: float


class HopSession:
    """The state machine of one layer range of one session at this node."""

    def __init__(self, self_id: NodeId, step: Step, source: NodeId, tickets: Iterator[int]) -> None:
        """Create the stage's state from its first step.

        ``tickets`` yields ids for engine calls. They are unique on this node, so a late result for an earlier stage of
        the session cannot be mistaken for this stage's.
        """
        self.session = step.session
        self.layers = step.layers
        self.stage = step.plan.route[0]  # This identifies the local engine that runs the hop.
        self.entry = step.plan.entry
        self.upstream = source  # Replies go through this node if the entry node is unreachable.
        self.attempt = -1  # This is the newest attempt seen.
        self.unused_since = math.inf  # A stage that runs from disk was taken off the route at this time.
        self.windows = False  # This is True if the engine is batch-invariant (`Trace.windows`).
        self.row_bytes = 0  # This is the maximum size of one token's hidden state.
        self.others = 0  # This counts the node's other sessions (`Trace.others`).
        self.transcript = Transcript()  # The session's tokens are the key under which its state is cached.
        self.standbys: Route = ()  # These nodes hold the replicated KV cache. Changes are reported to the entry node.
        self.replicated = 0  # The standbys could restore this many positions of all the stage's layers.
        # This many tokens may be restorable from a replicated KV cache. The value is reset after the first attempt to
        # restore them.
        self.restorable_tokens = 0
        # If set, the session's token ids are on their way, and may identify a cached prefix. The stage then delays its
        # first request for missing inputs until they arrive, or until that request would be resent.
        self.expects_transcript = False
        self._announced: Route = ()  # These standbys were last reported to the entry node.
        # This is the id of the pending engine call that restores a replicated KV cache, if any.
        self._restoring: int | None = None
        self.is_restored = False  # Some of the hop's state was restored instead of computed.
        self._is_restored_again = False  # An evicted KV cache has been looked for since the last forward pass.
        self._copied = 0  # This counts the positions restored from a replicated KV cache since the last reply.
        # The last stage keeps the current sampling constraint and the response's token ids here.
        self._guide: Guide | None = None
        self._self = self_id
        self._held = HeldSteps()  # This tracks the positions that the engine has computed.
        # This is the first position that was computed by a step rather than taken from the cache.
        self._stepped_from = math.inf
        self._origin = step.plan.origin  # These are the previous hop's layers, or None for the first hop.
        self._next: NodeId | None = None  # This is the next hop's node, or None on the exit stage.
        self._last = (-1, -1)  # This is the (attempt, seq) of the newest non-empty step received.
        self._voided = (-1, -1)  # Speculative steps up to this (attempt, seq) are dropped.
        # The exit stage keeps the position and id of its last sampled token here.
        self._sampled: tuple[int, int] | None = None
        self._latest = step  # This holds the most recent step that contained any tokens.
        self._queue: deque[_Queued] = deque()  # These steps are waiting to run.
        # These are the received inputs for missing tokens. They are computed before the queued steps.
        self._fills: deque[Fill] = deque()
        # This holds the id of the running engine call and the work that it is computing.
        self._running: tuple[int, _Queued | Fill] | None = None
        # This holds the id of a pending engine call for MTP draft tokens, and the step that requested them.
        self._drafting: tuple[int, _Queued] | None = None
        # These inputs for missing tokens are part of the running forward pass, which may also include a step's tokens.
        self._filling: Fill | None = None
        # This is the outstanding request to the previous stage or the entry node for missing inputs.
        self._want: _RowRequest | None = None
        # These requests from later stages are waiting for hidden states that this stage has not computed yet.
        self._owed: list[tuple[Need, NodeId]] = []
        # This maps the id of each pending read of saved hidden states to the request and node that it serves.
        self._reads: dict[int, tuple[Need, NodeId]] = {}
        self._tickets = tickets
        self._filled = 0  # This counts the tokens replayed since the last reply.
        # The attempt and node of the last reported link failure are kept, so that it is not reported twice.
        self._reported_loss: tuple[int, NodeId] | None = None

    @property
    def have(self) -> int:
        """The number of positions that this hop's engine holds, including draft tokens."""
        return self._held.have

    @property
    def final(self) -> int:
        """The number of tokens in the KV cache, excluding unconfirmed draft tokens."""
        return self._held.sure

    @property
    def reusable(self) -> int:
        """The number of positions that a later request can reuse as a cached prefix, once this request has ended."""
        if not self.transcript.chat:
            return min(self.final, self.transcript.prompt_len)
        step = self._running_step
        if step is None and self.computing:
            return self.final
        return min(self._held.confirmed(self.transcript.ids), step.start if step else self.have)

    @property
    def reserved(self) -> int:
        """The number of KV cache tokens that the latest step asked the engine to reserve."""
        return self._latest.reserve_tokens

    @property
    def last_attempt(self) -> int:
        """The attempt that has last used this stage, or that has created it to prepare a migration."""
        return self._latest.attempt

    def may_exceed(self, tokens: int) -> bool:
        """Return whether the session may grow beyond this many tokens."""
        return not 0 < self._latest.plan.max_length <= tokens

    @property
    def neighbours(self) -> set[NodeId]:
        """The session's nodes that are known to this stage: the entry node, the previous stage and the rest of the route."""
        return {self.entry, self.upstream, *(hop.node_id for hop in self._latest.plan.route)}

    @property
    def runs_only_here(self) -> bool:
        """Whether this node runs the previous stage, if there is one, and all later stages."""
        nodes = {hop.node_id for hop in self._latest.plan.route}
        return nodes | ({self.upstream} if self.layers.start else set()) == {self.stage.node_id}

    @property
    def computing(self) -> bool:
        """Whether the engine is working on a call from this hop."""
        return self._running is not None or self._restoring is not None

    @property
    def takes_over(self) -> bool:
        """Whether the hop is waiting for its replicated KV cache to be restored (`TakeOver`)."""
        return self._restoring is not None

    def is_ahead(self, *, keeps_rows: bool) -> bool:
        """Return whether any other node would recompute many tokens whose KV state this one has.

        ``keeps_rows`` is False if the engine is about to discard what it has computed. State that waits to be restored
        stays in either case.
        """
        computed = self.final if keeps_rows else 0
        return (self._latest.start if self.takes_over else computed) - self.replicated >= WAIT_TOKENS

    @property
    def _running_step(self) -> Step | None:
        return self._running[1].step if self._running and isinstance(self._running[1], _Queued) else None

    # --- messages -----------------------------------------------------------------------------------------------------

    def step(self, step: Step, source: NodeId, now: float) -> list[Effect]:
        """Queue a step. A step with no tokens only makes this stage build its KV cache up to the step's start."""
        key = step.key
        if key <= self._last or any(item.step.key == key for item in self._queue):
            return []
        if self._is_void(step):
            return []
        if step.guide is not None and len(step.plan.route) == 1:
            guide = step.guide
            # Constrained sampling needs the response's recent token ids. A speculative step leaves them out of its
            # ``guide``, so take them from the step's other fields.
            if step.speculative:
                guide = structs.replace(guide, ids=(*step.recent, *step.guess[: step.start - step.final + 1]))
            self._guide = guide.after(self._guide)
            if self._guide is None:
                return []
            step = structs.replace(step, guide=self._guide)
        item = _Queued(step, source, now, now + step.remaining_ms / 1000.0)
        if step.n == 0:
            if self._held.reaches(step):
                return self._pass_on(item, Ran(), now)
        else:
            if step.attempt > self.attempt:
                self.supersede(step.attempt)
            self._last = key
            self._adopt(item)
        if len(self._queue) >= MAX_QUEUED_STEPS:
            return [self._lost(step.attempt, LossReason.FULL, "too many steps are queued at this hop")]
        self._queue.append(item)
        return self._start_next(now)

    def transcript_arrived(self, restorable_tokens: int, now: float) -> list[Effect]:
        """Start the work that has waited for the session's token ids (`expects_transcript`)."""
        self.expects_transcript = False
        self.restorable_tokens = restorable_tokens
        self._want = None
        return [*self._serve_pending_needs(now), *self._start_next(now)]

    def void(self, void: Void, now: float, *, abort: bool) -> list[Effect]:
        """Drop the speculative steps that follow a rejected draft. With ``abort``, also cancel a running one."""
        self._voided = max(self._voided, (void.attempt, void.seq))
        self._queue = deque(item for item in self._queue if not self._is_void(item.step))
        step = self._running_step
        if not (abort and self._running and step and self._is_void(step)):
            return []
        aborted, self._running = Abort(self.session, self._running[0]), None
        self._held.lost(step.start)
        return [aborted, *self._serve_pending_needs(now), *self._start_next(now)]

    def begun(self, have: int) -> None:
        """Record that the engine opened this session with ``have`` cached prompt positions."""
        self._held.filled(have)

    def fill(self, fill: Fill, now: float) -> list[Effect]:
        """Queue the missing inputs that this stage requested. Replies to outdated requests are ignored."""
        want = self._want
        if want is None or (fill.attempt, fill.seq) != want.key or fill.start != want.next:
            return []
        want.next = fill.end
        # Adapt the timeout, so that a slow link does not cause repeated retransmissions.
        want.wait_s = max(NEED_RETRY_S, 2.0 * (now - want.since))
        want.since, want.again_at = now, now + want.wait_s
        self._fills.append(fill)
        return [*self._ask_for_more(now), *self._start_next(now)]

    def need(self, need: Need, source: NodeId) -> list[Effect]:
        """Handle the next stage's request for hidden states that it is missing."""
        return [self._read(need, source)]

    @property
    def prefill_rows(self) -> int:
        """The number of prompt tokens that the engine is currently computing for this hop."""
        running = self._running_step
        return running.n if running and running.start < running.plan.prompt_len else 0

    def progress(self, attempt: int, seq: int) -> Progress:
        """Return a progress report for the step that ``attempt`` and ``seq`` identify."""
        key = (attempt, seq)
        if (running := self._running_step) and running.key == key:
            phase = Phase.COMPUTING
        elif self._queue and self._queue[0].step.key == key:
            phase = Phase.COMPUTING if self.computing or self._fills else Phase.NEEDING if self._want else Phase.QUEUED
        elif any(item.step.key == key for item in self._queue):
            phase = Phase.QUEUED
        else:
            phase = Phase.SENT if key <= self._last else Phase.UNSEEN
        return Progress(self.session, attempt, seq, self.layers, phase, self.have)

    # --- engine results -----------------------------------------------------------------------------------------------

    def computed(self, ticket: int, ran: Ran, now: float) -> list[Effect]:
        """Handle the result of the forward pass identified by ``ticket``, and start the next queued work."""
        item = self._finished(ticket)
        if item is None:
            return []
        self._is_restored_again = False
        if self._filling is not None:
            self._held.filled(self._filling.end)
            self._filled += self._filling.n
            if self._want and self.have >= self._want.upto:
                self._want = None
        if isinstance(item, Fill):
            return [*self._ask_for_more(now), *self._serve_pending_needs(now), *self._start_next(now)]
        self._held.ran(item.step)
        self._stepped_from = min(self._stepped_from, item.step.start)
        self._sampled = _continuation(item.step, ran)
        return self._done(item, ran, now)

    def _done(self, item: _Queued, ran: Ran, now: float) -> list[Effect]:
        """Send a step's result to the next stage or the entry node, and start the next queued work."""
        effects: list[Effect] = []
        if self._queue and self._queue[0] is item:  # Otherwise the step was superseded while it ran.
            self._queue.popleft()
            effects = [*self._pass_on(item, ran, now), *self._continue_drafting(item, ran)]
        return [*effects, *self._serve_pending_needs(now), *self._start_next(now)]

    def guessed(self, ticket: int, ran: Ran) -> list[Effect]:
        """Send the MTP head's additional draft tokens to the entry node, and keep drafting unless a step has arrived."""
        if self._drafting is None or self._drafting[0] != ticket or not ran.drafts:
            return []
        _, item = self._drafting
        step = item.step
        reply = Reply(step.session, step.attempt, step.seq, step.end, drafts=ran.drafts)
        return [Send(self.entry, reply, item.source), *([] if self.computing else self._continue_drafting(item, ran))]

    def _continue_drafting(self, item: _Queued, ran: Ran) -> list[Effect]:
        """Ask the engine's MTP head, if any, for the draft tokens that the step requested beyond those in ``ran``."""
        step, plan = item.step, item.step.plan
        wanted = step.drafts if self._queue else max(step.drafts, step.idle_drafts)
        drafts = min(wanted, len(ran.drafts) + step.draft_width)
        self._drafting = None
        if not ran.draft_ms or drafts <= len(ran.drafts):
            return []
        ticket = next(self._tickets)
        self._drafting = (ticket, item)
        run = Run(
            self.session, self.layers, step.end, 0, 0, plan.prompt_len, b"", sampling=plan.sampling, drafts=drafts
        )
        return [Compute(self.session, self.layers, ticket, run)]

    def restored(self, ticket: int, have: int, now: float) -> list[Effect]:
        """Continue after the engine restored ``have`` positions from the replicated KV cache (0 on failure).

        The remaining positions are requested from upstream.
        """
        if ticket != self._restoring:
            return []
        self._restoring = None
        if have:
            have = cut_before(self._latest.plan.spans, have)
            self._copied += max(0, have - self.have)
            self._held.filled(have)
            self.is_restored = True
        return [*self._serve_pending_needs(now), *self._start_next(now)]

    def needs(self, ticket: int, have: int, now: float, *, may_restore: bool = False) -> list[Effect]:
        """Handle a forward pass that the engine refused because its KV cache holds only ``have`` of the preceding tokens.

        With ``may_restore``, a KV cache that was evicted as a whole is looked for on the standbys before it is recomputed.
        That is tried only once between two forward passes, so that the hop always makes progress.
        """
        item = self._finished(ticket)
        if item is None:
            return []
        if may_restore and not have and not self._is_restored_again:
            self.restorable_tokens, self._is_restored_again = self.final, True
            self._want = None
        self._held.lost(have)
        if self._filling is not None:
            self._fills.clear()
            if self._want:
                self._want.next = have
                return self._ask_upstream(self._want, now)
        return [*self._serve_pending_needs(now), *self._start_next(now)]

    def failed(
        self, ticket: int, why: LossReason, detail: str, now: float, *, passing: bool = False, ahead: bool = False
    ) -> list[Effect]:
        """Report to the entry node that a forward pass or a restore has failed, so that it replaces this stage.

        If the cause is invalid input (``ROWS``) from the previous stage, that stage is reported as failed instead.
        """
        item = self._finished(ticket)
        if ticket == self._restoring:
            self._restoring, item = None, next(iter(self._queue), None)
        if item is None:
            return []
        sender = self._sender(item)
        if why is LossReason.ROWS and sender is None:
            why = LossReason.ENGINE
        if why is LossReason.ENGINE:
            self._held.lost(0)
        attempt = item.attempt if isinstance(item, Fill) else item.step.attempt
        if attempt < self.attempt:
            return self._start_next(now)
        self._queue.clear()
        self._fills.clear()
        self._owed.clear()
        self._want = None
        if why is LossReason.ROWS and sender is not None:
            return [Send(self.entry, Lost(self.session, attempt, *sender, why, detail), self.upstream)]
        return [self._lost(attempt, why, detail, passing=passing, ahead=passing and ahead)]

    def preempted(self, *, ahead: bool) -> list[Effect]:
        """Report to the entry node that a higher-priority session has preempted this hop."""
        # The stage was only building its KV cache for a planned migration, so there is no running route to notify.
        if self.attempt < 0:
            return []
        detail = "preempted by an earlier request"
        return [self._lost(self.attempt, LossReason.FULL, detail, passing=True, ahead=ahead)]

    def log_read(self, ticket: int, rows: bytes, now: float) -> list[Effect]:
        """Send the saved hidden states that the engine has read back.

        They either serve a later stage's `Need` request, or are the result of a step that was sent twice.
        """
        if isinstance(item := self._finished(ticket), _Queued):
            return self._done(item, Ran(rows=rows), now)
        asked = self._reads.pop(ticket, None)
        if asked is None:
            return []
        need, source = asked
        size = len(rows) // (need.upto - need.have)
        return [
            Send(source, Fill(need.session, need.attempt, need.seq, need.layers, start, n, rows[a : a + n * size]))
            for start, n in fill_pieces(need, self._latest.plan.spans)
            for a in [(start - need.have) * size]
        ]

    def log_missing(self, ticket: int, have: int, now: float) -> list[Effect]:
        """Handle a read of saved hidden states that failed because eviction left only ``have`` tokens.

        The missing tokens are recomputed from the previous stage's outputs, and then the `Need` request is served.
        """
        if self._finished(ticket):
            return self._recompute_step(now)
        asked = self._reads.pop(ticket, None)
        if asked is None:
            return []
        need, source = asked
        if len(self._owed) < MAX_PENDING_NEEDS:
            self._owed.append((need, source))
        if self.computing:
            return []  # Wait for the running forward pass, whose result shows how many tokens the engine really holds.
        self._held.lost(have)
        return self._serve_pending_needs(now)

    def log_failed(self, ticket: int, why: LossReason, detail: str, now: float) -> list[Effect]:
        """Handle an error in reading saved hidden states, by reporting this stage as failed for the requesting attempt.

        The KV cache is unaffected. The hidden states are not recomputed, because reading them would keep failing in the
        same way.
        """
        if self._finished(ticket):
            return self._recompute_step(now)
        asked = self._reads.pop(ticket, None)
        return [] if asked is None else [self._lost(asked[0].attempt, why, detail)]

    def _recompute_step(self, now: float) -> list[Effect]:
        """Recompute a step that was sent twice, because its saved output is no longer available."""
        self._stepped_from = math.inf
        return [*self._serve_pending_needs(now), *self._start_next(now)]

    # --- links and timers ---------------------------------------------------------------------------------------------

    def unreachable(self, node: NodeId, why: LossReason, attempt: int | None = None) -> list[Effect]:
        """Handle a failed link to ``node``. ``attempt`` is set if it failed while sending a step of that attempt."""
        mark = self.attempt if attempt is None else attempt
        if node != self._next or mark < self.attempt or self._reported_loss == (mark, node):
            return []
        self._reported_loss = (mark, node)
        return self._next_lost(node, mark, why)

    def reconnected(self, node: NodeId) -> list[Effect]:
        """Report a replaced connection to ``node``, so that the entry node resends any lost messages."""
        return self._next_lost(node, self.attempt, LossReason.RESET, passing=True)

    def _next_lost(self, node: NodeId, attempt: int, why: LossReason, *, passing: bool = False) -> list[Effect]:
        """Report ``node`` as lost to the entry node, if it runs the next hop."""
        if node != self._next:
            return []
        lost = Lost(self.session, attempt, node, self._latest.plan.route[1].layers, why, passing=passing)
        return [Send(self.entry, lost, self.upstream)]

    def tick(self, now: float) -> list[Effect]:
        """Resend the request for missing inputs (`Need`) if it has timed out."""
        want = self._want
        if want is None or now < want.again_at:
            return []
        if self._fills or self.computing:
            want.again_at = now + want.wait_s
            return []
        want.wait_s *= 2
        want.next = self.have
        return self._ask_upstream(want, now)

    def deadline(self) -> float:
        """Return the time at which `tick` must next be called."""
        return self._want.again_at if self._want else math.inf

    def supersede(self, attempt: int) -> None:
        """Drop the queued work of earlier attempts, but keep the computed state."""
        if self.attempt >= 0:  # Only the first attempt waits, so that resends cannot prolong the wait.
            self.expects_transcript = False
        self.attempt = attempt
        self._announced = ()
        self._queue.clear()
        self._fills.clear()
        self._owed.clear()
        self._want = None
        self._filled = 0

    # --- internals ----------------------------------------------------------------------------------------------------

    def _adopt(self, item: _Queued) -> None:
        """Update this stage's record of the previous and next nodes from a non-empty step."""
        self._latest = item.step
        self.upstream = item.source
        self._origin = item.step.plan.origin
        route = item.step.plan.route
        self._next = route[1].node_id if len(route) > 1 else None

    def _start_next(self, now: float) -> list[Effect]:
        """Start the next queued computation if this stage is idle, or request the inputs that it still needs."""
        if self.computing:
            return []
        if self._fills:
            fill = self._fills.popleft()
            return [self._compute_step(self._queue[0], fill) if self._joins_step(fill) else self._compute_fill(fill)]
        effects: list[Effect] = []
        while self._queue:
            item = self._queue[0]
            if now >= item.expires:
                self._queue.popleft()
                if self._want and self._want.key == item.step.key:
                    self._want = None
            elif item.step.speculative and not self._continues(item.step):
                self._queue.popleft()
                effects.append(Send(self.entry, Skipped(self.session, *item.step.key), item.source))
            elif not self._held.reaches(item.step):
                if self._want is None and self.restorable_tokens > self.have:
                    effects.append(self._take_over(item.step))
                elif self._want is None:
                    effects += self._want_rows(item.step.key, item.source, item.step.plan.origin, item.step.start, now)
                break
            elif item.step.n == 0 or (self._is_repeated(item.step) and len(item.step.plan.route) == 1):
                self._queue.popleft()
                effects += self._pass_on(item, Ran(), now)
            else:
                effects.append(self._read_result(item) if self._is_repeated(item.step) else self._compute_step(item))
                break
        return effects

    def _is_repeated(self, step: Step) -> bool:
        """Return whether this hop has already computed the step's prompt tokens, and need not sample from them."""
        draws = len(step.plan.route) == 1 and step.emit > 0
        is_held = self._stepped_from <= step.start and step.end <= min(self.final, step.plan.prompt_len)
        return is_held and not draws

    def _read_result(self, item: _Queued) -> ReadLog:
        ticket = next(self._tickets)
        self._running = (ticket, item)
        self._filling = None
        return ReadLog(self.session, self.layers, ticket, item.step.start, item.step.end)

    def _joins_step(self, fill: Fill) -> bool:
        """Return whether to compute replayed tokens and the waiting step in a single forward pass.

        This is done for a stage that runs from disk, where every pass reads all weights again. The inputs are concatenated,
        which is impossible if image embeddings follow the replayed token ids.
        """
        if not (self.stage.from_disk and self._queue) or self._fills:
            return False
        step = self._queue[0].step
        is_awaited = (fill.attempt, fill.seq) == step.key and fill.end == step.start
        has_embeddings = self.layers.start == 0 and len(fill.rows) > 4 * fill.n
        return is_awaited and step.n > 0 and not (step.speculative or step.plan.spans or has_embeddings)

    def _is_void(self, step: Step) -> bool:
        return step.speculative and step.key <= self._voided

    def _continues(self, step: Step) -> bool:
        """Return whether a speculative step builds on the tokens that this stage has computed, and so may run."""
        drawn = len(step.plan.route) > 1 or self._sampled == (step.start, step.guess[-step.n])
        return drawn and self._held.reaches(step)

    def _take_over(self, step: Step) -> TakeOver:
        self._restoring, self.restorable_tokens = next(self._tickets), 0
        ask = Restore(
            self.session,
            self.layers,
            self.session,
            self.final,
            step.start,
            step.plan.prompt_len,
            step.reserve_tokens,
            answers=step.plan.answers,
        )
        return TakeOver(self.session, self.layers, self._restoring, ask)

    def _compute_step(self, item: _Queued, fill: Fill | None = None) -> Compute:
        step, plan = item.step, item.step.plan
        last = step.layers.end == plan.num_layers
        run = Run(
            session=plan.session,
            layers=step.layers,
            start=step.start,
            n=step.n,
            emit=step.emit if last else step.n,
            prompt_len=plan.prompt_len,
            rows=step.rows,
            reserve_tokens=step.reserve_tokens,
            sampling=plan.sampling if last else None,
            history=step.history if last else (),
            guessed=len(step.guess),
            answers=plan.answers if step.start < plan.prompt_len else (),
            marks=self.transcript.marks if fill or step.start < plan.prompt_len else (),
            spans=plan.spans,
            window=step.guess[1 - step.emit :] if last and step.emit > 1 else (),
            drafts=step.first_drafts,
            replay_from=step.replay_from,
        )
        if last and (guide := step.guide) is not None:
            run = structs.replace(
                run, constraint=guide.constraint, prompt_tail=step.history, history=guide.ids, targets=guide.targets
            )
        if fill is not None:
            run = structs.replace(
                run, start=fill.start, n=fill.n + step.n, rows=fill.rows + step.rows, answers=plan.answers
            )
        return self._start(item, run, fill)

    def _compute_fill(self, fill: Fill) -> Compute:
        shape = self._queue[0].step if self._queue else self._latest
        run = Run(
            session=fill.session,
            layers=fill.layers,
            start=fill.start,
            n=fill.n,
            emit=0,
            prompt_len=shape.plan.prompt_len,
            rows=fill.rows,
            reserve_tokens=shape.reserve_tokens,
            answers=shape.plan.answers,
            marks=self.transcript.marks,
            spans=shape.plan.spans,
        )
        return self._start(fill, run, fill)

    def _start(self, item: _Queued | Fill, run: Run, filling: Fill | None) -> Compute:
        ticket = next(self._tickets)
        self._running = (ticket, item)
        self._filling = filling
        return Compute(self.session, self.layers, ticket, run)

    def _finished(self, ticket: int) -> _Queued | Fill | None:
        if self._running is None or self._running[0] != ticket:
            return None
        item = self._running[1]
        self._running = None
        return item

    def _pass_on(self, item: _Queued, ran: Ran, now: float) -> list[Effect]:
        """Send the result to the next hop, or to the entry node if this is the exit stage."""
        step = item.step
        news = self.standbys if self.standbys != self._announced else ()
        # Spares are left out, or the entry node would expect the state in memory once their nodes load these layers.
        standbys = tuple((hop.node_id, hop.layers) for hop in news if not hop.from_disk)[:MAX_STANDBYS]
        self._announced = self.standbys
        hold_ms = (now - item.arrived) * 1000.0
        trace = Trace(
            ran.compute_ms, hold_ms, self._filled, self.windows, self._copied, standbys, self.others, self.replicated
        )
        trail = (*step.trail, trace)
        # The entry node reads the counts of replayed and restored tokens only from replies that carry a sampled token,
        # so they accumulate until such a step.
        if step.emit:
            self._filled = self._copied = 0
        if len(step.plan.route) == 1:
            reply = Reply(
                step.session,
                step.attempt,
                step.seq,
                step.end,
                choices=ran.choices,
                trail=trail,
                prepared=step.n == 0,
                guess=step.guess,
                drafts=ran.drafts,
                draft_ms=ran.draft_ms,
                drafts_follow=step.draft_width > 0,
            )
            return [Send(self.entry, reply, item.source)]
        onward = structs.replace(
            step,
            plan=step.plan.onward,
            remaining_ms=max(0, int((item.expires - now) * 1000.0)),
            trail=trail,
            rows=ran.rows,
        )
        return [Send(step.plan.route[1].node_id, onward)]

    def _sender(self, item: _Queued | Fill) -> tuple[NodeId, LayerRange] | None:
        """Return the node and layers of the hop that sent ``item``; None if the entry sent it."""
        if isinstance(item, Fill):
            source, origin = (self._want.source, self._want.origin) if self._want else (self.upstream, self._origin)
        else:
            source, origin = item.source, item.step.plan.origin
        return None if origin is None else (source, origin)

    def _lost(self, attempt: int, why: LossReason, detail: str, *, passing: bool = False, ahead: bool = False) -> Send:
        lost = Lost(self.session, attempt, self._self, self.layers, why, detail, passing, ahead)
        return Send(self.entry, lost, self.upstream)

    def _want_rows(
        self, key: tuple[int, int], source: NodeId, origin: LayerRange | None, upto: int, now: float
    ) -> list[Effect]:
        first_bytes = min(upto - self.have, FILL_ROWS) * self.row_bytes if origin else 0
        wait_s = max(NEED_RETRY_S, first_bytes / _SLOW_BYTES_PER_S)
        self._want = _RowRequest(key, source, origin, self.have, self.have, upto, now, now + wait_s, wait_s)
        return [] if self.expects_transcript else self._ask_upstream(self._want, now)

    def _ask_for_more(self, now: float) -> list[Effect]:
        """Request the next batch of missing inputs, provided that the local backlog is small enough.

        Inputs arrive faster than they are computed, so those of a long session would otherwise accumulate in memory.
        """
        want = self._want
        has_space = sum(len(fill.rows) for fill in self._fills) <= NEED_BYTES
        if want is None or not has_space or not want.asked <= want.next < want.upto:
            return []
        return self._ask_upstream(want, now)

    def _ask_upstream(self, want: _RowRequest, now: float) -> list[Effect]:
        self.expects_transcript = False
        want.again_at = now + want.wait_s
        if want.next >= want.upto:  # The missing rows have become available in the meantime.
            self._want = None
            return self._start_next(now)
        fills = max(1, NEED_BYTES // max(1, FILL_ROWS * self.row_bytes))
        rows = min(NEED_ROWS, fills * FILL_ROWS)
        want.asked = min(want.upto, cut_after(self._latest.plan.spans, want.next - want.next % FILL_ROWS + rows))
        return [Send(want.source, Need(self.session, *want.key, self.layers, want.next, want.origin, want.asked))]

    def _read(self, need: Need, source: NodeId) -> ReadLog:
        ticket = next(self._tickets)
        self._reads[ticket] = (need, source)
        return ReadLog(self.session, self.layers, ticket, need.have, need.upto)

    def _serve_pending_needs(self, now: float) -> list[Effect]:
        """Serve the pending `Need` requests whose tokens are now computed, and fetch the inputs for the others."""
        if not self._owed:
            return []
        effects: list[Effect] = []
        for need, source in self._owed:
            if need.upto <= self.have:
                effects.append(self._read(need, source))
        self._owed = [(need, source) for need, source in self._owed if need.upto > self.have]
        if self._owed and self._want is None:
            need = self._owed[0][0]
            # Discard unconfirmed draft tokens from the KV cache, because the recomputed tokens must not attend to them.
            self._held.lost(self._held.sure)
            effects += self._want_rows((need.attempt, need.seq), self.upstream, self._origin, need.upto, now)
        return effects
