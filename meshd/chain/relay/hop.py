"""The state machine of one hop: what a node does for one layer range of one session. Pure.

Owns the order of work (one computation at a time, steps in order), the requests for missing rows, and the newest attempt. It is
independent of the route beyond the next hop, text, clocks and sockets. It never changes a route or abandons a session: a hop that
cannot continue only sends `Lost` to the entry.

Invariants:

* A step is ignored unless its (attempt, seq) exceeds the last one's. A later attempt supersedes all queued work, because the
  entry re-sends what it still needs.
* Prompt rows that come again are not computed again: their results are in the boundary log. So a hop's work during a hiccup, or
  while the next one is replaced, is not lost.
* A step that starts beyond the held rows blocks the queue while a `Need` fetches the gap from its sender. Later steps wait too,
  so prompt chunks in flight are not sent twice.
* A `Need` from downstream is answered from the boundary log, whatever its attempt. So a replacement can be filled while the old
  route runs. A short log is first filled from upstream, recursively up to the entry's ids.
* ``have`` is out of date by at most one eviction, which the engine's NeedRows corrects. Draft rows count only after a step
  confirms them (`HeldSteps`).
* A speculative step runs only on the very guesses that it names, and never fetches rows: boundary logs may hold other guesses.
  The exit knows which token it drew, so it runs no step that begins with another.
* Nothing here waits for the guesses that follow a reply (`Step.first_drafts`), so their loss costs only time.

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
    guesses_held,
)
from meshd.chain.transcript import Transcript
from meshd.inference.engine import Ran, Restore, Run
from meshd.inference.pictures import Spans, cut_after, cut_before
from meshd.inference.schedule import same_ids
from meshd.vocabulary import LayerRange, NodeId, Route

# --- held steps -------------------------------------------------------------------------------------------------------
# Speculative decoding leaves rows whose tokens may be wrong. The next step truncates them, but a hop that missed it (replaced,
# cut off, late) still holds them. So draft rows stay unconfirmed until their ids match a step's `recent`. Rows that differ or
# cannot be checked count as missing, and a Need fetches them again.
#
# Invariants: ``sure <= have``; the ids of all unconfirmed rows are known; rows before an accepted step's `final` are final.


class HeldSteps:
    """Tracks the positions ``[0, have)`` that a hop's engine holds; those from ``sure`` on are unconfirmed."""

    __slots__ = ("_guess", "have", "sure")

    def __init__(self) -> None:
        self.have = 0
        self.sure = 0
        self._guess: tuple[int, ...] = ()  # ids of the last step's guesses; they end at ``have``

    def reaches(self, step: Step) -> bool:
        """True if all rows before the step's start are held and correct. Discards wrong ones."""
        final = step.final
        known_from = final - len(step.recent)
        while self.sure < min(self.have, final):
            at = self.sure
            if at < known_from or step.recent[at - known_from] != self._guess[at - self.have]:
                self.lost(at)
                break
            self.sure += 1
        if not step.speculative:
            return self.have >= step.start
        assumed, first = step.guess[: step.start - final], final - (self.have - len(self._guess))
        same = not assumed or (first >= 0 and self._guess[first : first + len(assumed)] == assumed)
        return same and self.sure <= step.start <= self.have

    def confirmed(self, ids: bytes) -> int:
        """Return how many of the held positions agree with the final ``ids`` (int32).

        No step follows an answer's last window to confirm it.
        """
        drafts = self._guess[len(self._guess) - (self.have - self.sure) :]
        return self.sure + same_ids(struct.pack(f"<{len(drafts)}i", *drafts), ids[4 * self.sure :])

    def ran(self, step: Step) -> None:
        """Record that the step's rows were computed."""
        self.have, self._guess = step.end, step.guess
        self.sure = step.end - len(step.guess)

    def filled(self, end: int) -> None:
        """Record a computed fill: its rows are final, and later rows are gone."""
        self.have = self.sure = end
        self._guess = ()

    def lost(self, have: int) -> None:
        """Truncate to at most ``have`` positions."""
        if have < self.have:
            self._guess = self._guess[: max(0, have - (self.have - len(self._guess)))]
            self.have, self.sure = have, min(self.sure, have)


# --- one session ------------------------------------------------------------------------------------------------------

MAX_QUEUE: Final = 64  # steps that wait at one hop
MAX_OWED: Final = 8  # needs from downstream that wait for a fill from upstream
FILL_ROWS: Final = 256  # rows in one Fill
NEED_ROWS: Final = 16 * FILL_ROWS  # per Need: its fills are sent at once and must fit the send queue
NEED_BYTES: Final = 32 << 20  # of one Need, and of the fills that wait when the next is sent; one fill may have more
_SLOW_BYTES_PER_S: Final = 2 << 20  # of poor Wi-Fi: a Need is not repeated while its first fill may be under way there
NEED_AGAIN_S: Final = 1.0  # first retry of an unanswered Need; exponential backoff


def fill_pieces(need: Need, spans: Spans) -> list[tuple[int, int]]:
    """The start and length of each fill. They end on a fixed grid, because a block that is cut would round differently."""
    grid = range(need.have - need.have % FILL_ROWS + FILL_ROWS, need.upto, FILL_ROWS)
    edges = {need.have, *(min(cut_after(spans, edge), need.upto) for edge in grid), need.upto}
    return [(start, end - start) for start, end in pairwise(sorted(edges))]


def _continuation(step: Step, ran: Ran) -> tuple[int, int] | None:
    """Return the position after ``step`` and the token sampled for it; None if one of its draft tokens was wrong."""
    if not ran.choices or not guesses_held(step.guess, ran.choices):
        return None
    return ran.choices[-1].position, ran.choices[-1].token


class _Queued(Struct, frozen=True):
    step: Step
    source: NodeId
    arrived: float
    expires: float


@dataclass(slots=True)
class _Want:
    """The progress of a request to the previous hop or the entry for missing rows.

    The next fill must start at ``next``. Rows before ``asked`` were requested. ``since``: time of the last fill or first request.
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
        """Create the hop from its first step.

        ``tickets`` are unique per node, so results for a session's earlier hop never match this one.
        """
        self.session = step.session
        self.layers = step.layers
        self.stage = step.plan.route[0]  # tells which of this node's engines computes it
        self.entry = step.plan.entry
        self.upstream = source  # fallback path for replies
        self.attempt = -1  # the newest one seen
        self.windows = False  # reported to the entry as `Trace.windows`
        self.row_bytes = 0  # of the model's hidden state, at most
        self.others = 0  # and as `Trace.others`
        self.transcript = Transcript()  # the session's ids, under which its state is cached
        self.standbys: Route = ()  # where its copies are; the entry learns of each change
        self.copy_ends = 0  # how many positions a `TakeOver` may find, until that was tried
        self._announced: Route = ()  # the standbys that the entry was last told of
        self._restoring: int | None = None  # the ticket of a `TakeOver`
        self._copied = 0  # positions restored from a copy since the last reply
        self._guide: Guide | None = None  # at the exit: the latest one, whole
        self._self = self_id
        self._held = HeldSteps()  # the positions that the engine has computed
        self._stepped_from = math.inf  # the first position that it has computed in a step, rather than found cached
        self._origin = step.plan.origin  # the layers of the hop before; None if the entry sends the ids
        self._next: NodeId | None = None  # the node of the next hop; None at the exit
        self._last = (-1, -1)  # the attempt and number of the newest step with rows that has arrived
        self._voided = (-1, -1)  # speculative steps up to this one are dropped
        self._drawn: tuple[int, int] | None = None  # at the exit: the position and id that continue its last step
        self._latest = step  # the latest step with rows
        self._queue: deque[_Queued] = deque()  # steps that wait for their turn
        self._fills: deque[Fill] = deque()  # missing rows that have arrived and are computed first
        self._running: tuple[int, _Queued | Fill] | None = None  # what the engine computes, with its ticket
        self._guessing: tuple[int, _Queued] | None = None  # the ticket of a run for further guesses, and their step
        self._filling: Fill | None = None  # the missing rows in that run, which a step may have before its own
        self._want: _Want | None = None  # rows that are awaited from upstream
        self._owed: list[tuple[Need, NodeId]] = []  # rows that others need and that are not here yet
        self._reads: dict[int, tuple[Need, NodeId]] = {}  # running reads of the boundary log, by ticket
        self._tickets = tickets
        self._filled = 0  # rows computed again since the last reply
        self._reported_loss: tuple[int, NodeId] | None = None  # the attempt and node of the last `Lost`

    @property
    def have(self) -> int:
        """How many positions this hop's engine holds, guesses included."""
        return self._held.have

    @property
    def final(self) -> int:
        """The number of positions that are not drafts."""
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
        """The tokens that its latest step asked the engine to reserve."""
        return self._latest.reserve_tokens

    @property
    def neighbours(self) -> set[NodeId]:
        """The nodes of the session that this hop knows: the entry, the hop before it, and those after it."""
        return {self.entry, self.upstream, *(hop.node_id for hop in self._latest.plan.route)}

    @property
    def computing(self) -> bool:
        """True while the engine has a run of this hop."""
        return self._running is not None or self._restoring is not None

    @property
    def takes_over(self) -> bool:
        """True while it waits for a `TakeOver`."""
        return self._restoring is not None

    @property
    def _running_step(self) -> Step | None:
        return self._running[1].step if self._running and isinstance(self._running[1], _Queued) else None

    # --- messages -----------------------------------------------------------------------------------------------------

    def step(self, step: Step, source: NodeId, now: float) -> list[Effect]:
        """Queue a step. With n = 0 it only prepares the hop."""
        key = step.key
        if key <= self._last or any(item.step.key == key for item in self._queue):
            return []
        if self._is_void(step):
            return []
        if step.guide is not None and len(step.plan.route) == 1:
            guide = step.guide
            if step.speculative:  # it names the ids up to its first row anyway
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
        if len(self._queue) >= MAX_QUEUE:
            return [self._lost(step.attempt, LossReason.FULL, "too many steps are queued at this hop")]
        self._queue.append(item)
        return self._go(now)

    def void(self, void: Void, now: float, *, abort: bool) -> list[Effect]:
        """Drop the speculative steps that follow a wrong guess; with ``abort``, also one that the engine has."""
        self._voided = max(self._voided, (void.attempt, void.seq))
        self._queue = deque(item for item in self._queue if not self._is_void(item.step))
        step = self._running_step
        if not (abort and self._running and step and self._is_void(step)):
            return []
        aborted, self._running = Abort(self.session, self._running[0]), None
        self._held.lost(step.start)
        return [aborted, *self._settle_owed(now), *self._go(now)]

    def begun(self, have: int) -> None:
        """Record that the engine began this session with ``have`` final positions of its prompt, before any step."""
        self._held.filled(have)

    def fill(self, fill: Fill, now: float) -> list[Effect]:
        """Accept requested rows; ignore stale fills."""
        want = self._want
        if want is None or (fill.attempt, fill.seq) != want.key or fill.start != want.next:
            return []
        want.next = fill.end
        # Adapt the timeout, or a slow link would carry the rest repeatedly.
        want.wait_s = max(NEED_AGAIN_S, 2.0 * (now - want.since))
        want.since, want.again_at = now, now + want.wait_s
        self._fills.append(fill)
        return [*self._ask_for_more(now), *self._go(now)]

    def need(self, need: Need, source: NodeId) -> list[Effect]:
        """Serve the next hop's request for missing rows."""
        return [self._read(need, source)]

    @property
    def prefill_rows(self) -> int:
        """The rows of a prompt that this hop has in the engine now."""
        running = self._running_step
        return running.n if running and running.start < running.plan.prompt_len else 0

    def progress(self, attempt: int, seq: int) -> Progress:
        """Return the step's phase."""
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

    # --- the engine's answers -----------------------------------------------------------------------------------------

    def computed(self, ticket: int, ran: Ran, now: float) -> list[Effect]:
        """Handle the finished run of ``ticket``: pass its result on, and start what can run next."""
        item = self._finished(ticket)
        if item is None:
            return []
        if self._filling is not None:
            self._held.filled(self._filling.end)
            self._filled += self._filling.n
            if self._want and self.have >= self._want.upto:
                self._want = None
        if isinstance(item, Fill):
            return [*self._ask_for_more(now), *self._settle_owed(now), *self._go(now)]
        self._held.ran(item.step)
        self._stepped_from = min(self._stepped_from, item.step.start)
        self._drawn = _continuation(item.step, ran)
        return self._done(item, ran, now)

    def _done(self, item: _Queued, ran: Ran, now: float) -> list[Effect]:
        """Pass a step's result on, and start what can run next."""
        effects: list[Effect] = []
        if self._queue and self._queue[0] is item:  # else: superseded while it ran
            self._queue.popleft()
            effects = [*self._pass_on(item, ran, now), *self._guess_on(item, ran)]
        return [*effects, *self._settle_owed(now), *self._go(now)]

    def guessed(self, ticket: int, ran: Ran) -> list[Effect]:
        """Send the draft head's further guesses to the entry. It goes on guessing unless a step has come."""
        if self._guessing is None or self._guessing[0] != ticket or not ran.drafts:
            return []
        _, item = self._guessing
        step = item.step
        reply = Reply(step.session, step.attempt, step.seq, step.end, drafts=ran.drafts)
        return [Send(self.entry, reply, item.source), *([] if self.computing else self._guess_on(item, ran))]

    def _guess_on(self, item: _Queued, ran: Ran) -> list[Effect]:
        """Ask the draft head for the next guesses that a step wants beyond those of ``ran``, if the engine has one."""
        step, plan = item.step, item.step.plan
        drafts = min(step.drafts, len(ran.drafts) + step.draft_width)
        self._guessing = None
        if not ran.draft_ms or drafts <= len(ran.drafts):
            return []
        ticket = next(self._tickets)
        self._guessing = (ticket, item)
        run = Run(
            self.session, self.layers, step.end, 0, 0, plan.prompt_len, b"", sampling=plan.sampling, drafts=drafts
        )
        return [Compute(self.session, self.layers, ticket, run)]

    def restored(self, ticket: int, have: int, now: float) -> list[Effect]:
        """Continue after the engine has restored ``have`` positions from the session's copy; 0 means that it failed.

        A `Need` fills the rest.
        """
        if ticket != self._restoring:
            return []
        self._restoring = None
        if have:
            have = cut_before(self._latest.plan.spans, have)
            self._copied += max(0, have - self.have)
            self._held.filled(have)
        return [*self._settle_owed(now), *self._go(now)]

    def needs(self, ticket: int, have: int, now: float) -> list[Effect]:
        """Handle a run that the engine refused because its state ends at ``have``, before the run's start."""
        item = self._finished(ticket)
        if item is None:
            return []
        self._held.lost(have)
        if self._filling is not None:
            self._fills.clear()
            if self._want:
                self._want.next = have
                return self._ask_upstream(self._want, now)
        return [*self._settle_owed(now), *self._go(now)]

    def failed(self, ticket: int, why: LossReason, detail: str, now: float, *, passing: bool = False) -> list[Effect]:
        """Report an engine failure: this hop is lost to the current attempt.

        ``ROWS`` blames the previous hop for invalid rows instead, unless they came from the entry.
        """
        item = self._finished(ticket)
        if item is None:
            return []
        sender = self._sender(item)
        if why is LossReason.ROWS and sender is None:
            why = LossReason.ENGINE
        if why is LossReason.ENGINE:
            self._held.lost(0)
        attempt = item.attempt if isinstance(item, Fill) else item.step.attempt
        if attempt < self.attempt:
            return self._go(now)
        self._queue.clear()
        self._fills.clear()
        self._owed.clear()
        self._want = None
        if why is LossReason.ROWS and sender is not None:
            return [Send(self.entry, Lost(self.session, attempt, *sender, why, detail), self.upstream)]
        return [self._lost(attempt, why, detail, passing=passing)]

    def preempted(self) -> list[Effect]:
        """Tell the entry that this hop's state goes to an earlier session."""
        if self.attempt < 0:  # it was only being prepared
            return []
        return [self._lost(self.attempt, LossReason.FULL, "preempted by an earlier request", passing=True)]

    def log_read(self, ticket: int, rows: bytes, now: float) -> list[Effect]:
        """Send rows of the boundary log as fills, or as the result of a repeated step."""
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
        """Handle a boundary log that eviction cut to ``have`` rows: refill it from upstream, then answer the `Need`."""
        if self._finished(ticket):
            return self._compute_anew(now)
        asked = self._reads.pop(ticket, None)
        if asked is None:
            return []
        need, source = asked
        if len(self._owed) < MAX_OWED:
            self._owed.append((need, source))
        if self.computing:
            return []  # its outcome shows where the log really ends
        self._held.lost(have)
        return self._settle_owed(now)

    def log_failed(self, ticket: int, why: LossReason, detail: str, now: float) -> list[Effect]:
        """Report this hop as lost to the attempt that needs its unreadable log.

        The held rows are unaffected. Refilling the log would fail the same way for ever.
        """
        if self._finished(ticket):
            return self._compute_anew(now)
        asked = self._reads.pop(ticket, None)
        return [] if asked is None else [self._lost(asked[0].attempt, why, detail)]

    def _compute_anew(self, now: float) -> list[Effect]:
        """Compute a repeated step after all, because the log lacks its result."""
        self._stepped_from = math.inf
        return [*self._settle_owed(now), *self._go(now)]

    # --- the world ----------------------------------------------------------------------------------------------------

    def unreachable(self, node: NodeId, why: LossReason, attempt: int | None = None) -> list[Effect]:
        """Handle a link to ``node`` that broke or could not be made (``attempt``: while a step of that attempt was being
        sent).
        """
        mark = self.attempt if attempt is None else attempt
        if node != self._next or mark < self.attempt or self._reported_loss == (mark, node):
            return []
        self._reported_loss = (mark, node)
        return self._next_lost(node, mark, why)

    def reconnected(self, node: NodeId) -> list[Effect]:
        """Handle a replaced connection to ``node``: the entry sends again what may be lost with it."""
        return self._next_lost(node, self.attempt, LossReason.RESET, passing=True)

    def _next_lost(self, node: NodeId, attempt: int, why: LossReason, *, passing: bool = False) -> list[Effect]:
        """Report ``node`` to the entry, if the next hop is there."""
        if node != self._next:
            return []
        lost = Lost(self.session, attempt, node, self._latest.plan.route[1].layers, why, passing=passing)
        return [Send(self.entry, lost, self.upstream)]

    def tick(self, now: float) -> list[Effect]:
        """Retry an unanswered Need."""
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
        """When `tick` next has something to do."""
        return self._want.again_at if self._want else math.inf

    def supersede(self, attempt: int) -> None:
        """Drop the work that waits for earlier attempts. What is computed stays."""
        self.attempt = attempt
        self._announced = ()
        self._queue.clear()
        self._fills.clear()
        self._owed.clear()
        self._want = None
        self._filled = 0

    # --- inside -------------------------------------------------------------------------------------------------------

    def _adopt(self, item: _Queued) -> None:
        """Take the upstream and next hop from a step with rows."""
        self._latest = item.step
        self.upstream = item.source
        self._origin = item.step.plan.origin
        route = item.step.plan.route
        self._next = route[1].node_id if len(route) > 1 else None

    def _go(self, now: float) -> list[Effect]:
        """Start the next queued fill or step if this hop is not computing, or request the rows that the step lacks."""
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
                if self._want is None and self.copy_ends > self.have:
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
        """Whether this hop has computed a step's rows of the prompt before, and need draw no token from them."""
        draws = len(step.plan.route) == 1 and step.emit > 0
        is_held = self._stepped_from <= step.start and step.end <= min(self.final, step.plan.prompt_len)
        return is_held and not draws

    def _read_result(self, item: _Queued) -> ReadLog:
        ticket = next(self._tickets)
        self._running = (ticket, item)
        self._filling = None
        return ReadLog(self.session, self.layers, ticket, item.step.start, item.step.end)

    def _joins_step(self, fill: Fill) -> bool:
        """Whether a fill goes into one run with the step that waits for it. From the disk, each run reads all weights."""
        if not (self.stage.from_disk and self._queue) or self._fills:
            return False
        step = self._queue[0].step
        is_awaited = (fill.attempt, fill.seq) == step.key and fill.end == step.start
        return is_awaited and step.n > 0 and not (step.speculative or step.plan.spans)

    def _is_void(self, step: Step) -> bool:
        return step.speculative and step.key <= self._voided

    def _continues(self, step: Step) -> bool:
        """Whether a speculative step may run."""
        drawn = len(step.plan.route) > 1 or self._drawn == (step.start, step.guess[-step.n])
        return drawn and self._held.reaches(step)

    def _take_over(self, step: Step) -> TakeOver:
        self._restoring, self.copy_ends = next(self._tickets), 0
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
        """Send the result to the next hop or, at the exit, to the entry."""
        step = item.step
        news = self.standbys[:MAX_STANDBYS] if self.standbys != self._announced else ()
        standbys, self._announced = tuple((hop.node_id, hop.layers) for hop in news), self.standbys
        hold_ms = (now - item.arrived) * 1000.0
        trace = Trace(ran.compute_ms, hold_ms, self._filled, self.windows, self._copied, standbys, self.others)
        trail = (*step.trail, trace)
        if step.emit:  # the entry reads the counts from the reply that brings a token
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

    def _lost(self, attempt: int, why: LossReason, detail: str, *, passing: bool = False) -> Send:
        return Send(
            self.entry, Lost(self.session, attempt, self._self, self.layers, why, detail, passing), self.upstream
        )

    def _want_rows(
        self, key: tuple[int, int], source: NodeId, origin: LayerRange | None, upto: int, now: float
    ) -> list[Effect]:
        first_bytes = min(upto - self.have, FILL_ROWS) * self.row_bytes if origin else 0
        wait_s = max(NEED_AGAIN_S, first_bytes / _SLOW_BYTES_PER_S)
        self._want = _Want(key, source, origin, self.have, self.have, upto, now, now + wait_s, wait_s)
        return self._ask_upstream(self._want, now)

    def _ask_for_more(self, now: float) -> list[Effect]:
        """Ask upstream for the next missing rows, once few enough wait here.

        Rows travel faster than they are computed, so a long session would otherwise pile up here.
        """
        want = self._want
        has_space = sum(len(fill.rows) for fill in self._fills) <= NEED_BYTES
        if want is None or not has_space or not want.asked <= want.next < want.upto:
            return []
        return self._ask_upstream(want, now)

    def _ask_upstream(self, want: _Want, now: float) -> list[Effect]:
        want.again_at = now + want.wait_s
        if want.next >= want.upto:  # the rows turned out to be held in the meantime
            self._want = None
            return self._go(now)
        fills = max(1, NEED_BYTES // max(1, FILL_ROWS * self.row_bytes))
        rows = min(NEED_ROWS, fills * FILL_ROWS)
        want.asked = min(want.upto, cut_after(self._latest.plan.spans, want.next - want.next % FILL_ROWS + rows))
        return [Send(want.source, Need(self.session, *want.key, self.layers, want.next, want.origin, want.asked))]

    def _read(self, need: Need, source: NodeId) -> ReadLog:
        ticket = next(self._tickets)
        self._reads[ticket] = (need, source)
        return ReadLog(self.session, self.layers, ticket, need.have, need.upto)

    def _settle_owed(self, now: float) -> list[Effect]:
        """Answer the pending `Need` requests whose rows are here now; ask upstream for the other rows."""
        if not self._owed:
            return []
        effects: list[Effect] = []
        for need, source in self._owed:
            if need.upto <= self.have:
                effects.append(self._read(need, source))
        self._owed = [(need, source) for need, source in self._owed if need.upto > self.have]
        if self._owed and self._want is None:
            need = self._owed[0][0]
            self._held.lost(self._held.sure)  # fills must not build on drafts
            effects += self._want_rows((need.attempt, need.seq), self.upstream, self._origin, need.upto, now)
        return effects
