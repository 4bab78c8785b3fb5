"""The main loop of an engine worker: it receives calls, schedules a tick (one batch), computes it and replies.

The loop owns the runs in progress, and connects `scheduler.py` (ordering), `kv/` (memory) and the stage (computation).
All engines share it. The synthetic test model runs it inside the daemon, so it must not import numpy (see
`stage.RowCodec`). `run_ahead.py` uses the idle time between tokens, `drafting.py` runs the model's draft head, and
`memory_limits.py` applies the daemon's limits.

Invariants: every call gets exactly one reply, which is a result or an error. A bad run never fails its batch, because
each run is retried alone if a batched step raises. A cancelled run is dropped before the next tick. If it holds only
draft tokens and is alone in its batch, it may be aborted in the middle of a pass.
"""

from __future__ import annotations

import sys
import time
import traceback
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import groupby
from typing import Protocol, cast

from msgspec import structs

from meshd.errors import BadFrame, BadTensor, Busy, ContextLengthExceeded, NeedRows, PeerError, RangeNotHeld
from meshd.inference.engine import Choice, Opening, Ran, Restore, Run, StorePiece, max_logit_rows
from meshd.inference.images import cut_before
from meshd.inference.prefix import usable_tokens
from meshd.inference.worker.calls import messages
from meshd.inference.worker.calls.link import Vitals, Withdrawn, WorkerCall, to_error_reply
from meshd.inference.worker.copying_stage import CopyingStage
from meshd.inference.worker.drafting import HeadDrafting
from meshd.inference.worker.kv import replication
from meshd.inference.worker.kv.ledger import KvLedger
from meshd.inference.worker.kv.prefix_cache import LastRow
from meshd.inference.worker.kv.sessions import Sessions
from meshd.inference.worker.memory_limits import MemoryLimits, PassAborted
from meshd.inference.worker.run_ahead import RunAhead
from meshd.inference.worker.scheduler import BLOCK_ROWS, Batcher, BatchLimits, BatchWindow, Slice, chunk_rows
from meshd.inference.worker.sleep import SLEEP_AFTER_S, RetainedKv
from meshd.inference.worker.stage import (
    Array,
    DraftingStage,
    InterruptibleStage,
    Item,
    OffloadingStage,
    PairingStage,
    PooledStage,
    RowCodec,
    Sampler,
    Stage,
)
from meshd.inference.worker.state import MarkableState, State
from meshd.links.codec import MAX_POSITION
from meshd.links.interface import Message
from meshd.vocabulary import LayerRange

_IDLE_POLL_S = 0.25  # An idle loop wakes at this interval, so that its liveness counter advances.
_EWMA_WEIGHT = 0.3  # The newest prefill chunk has this weight in the moving average of speed.
# For a prefill of at least this many tokens, a pipeline stage grows its KV pool in advance.
_LONG_PREFILL_TOKENS = 1024
# At most this many stateless calls (`Embed`, `Forward` and `LmHead`) may be queued.
_MAX_STATELESS = 16
# A stateless call may have at most this many tokens, if the model's context length is unknown.
_MAX_STATELESS_ROWS = 8192
_ADJUSTMENTS = (messages.ResizeKv.KIND, messages.LimitCaches.KIND, messages.SetCeiling.KIND, messages.StandBy.KIND)


class Answers(Protocol):
    """The interface through which a worker's loop receives calls and sends replies, such as a `WorkerLink`."""

    @property
    def waiting(self) -> int: ...
    def take(self, timeout_s: float, /) -> Sequence[WorkerCall | Withdrawn]: ...
    def take_early(self, wanted: Callable[[Message], bool], /) -> Sequence[WorkerCall]: ...
    def withdrawn(self, number: int, /) -> bool: ...
    def reply(self, number: int, message: Message | None = None) -> None: ...
    def fail(self, number: int, error: Exception) -> None: ...
    def corked(self) -> AbstractContextManager[None]: ...


@dataclass(slots=True)
class _Running:
    """A compute request (`Run`) in progress, together with the output collected for it so far."""

    run: Run
    rows: Array
    arrived: float
    began: float | None = None
    emitted: list[Array] = field(default_factory=list)
    choices: list[Choice] = field(default_factory=list)
    hidden: list[Array] = field(default_factory=list)  # The draft head needs the hidden state of each sampled token.
    compute_ms: float = 0.0
    batch: int = 1


class Loop:
    """A worker's main loop.

    ``clock`` returns monotonic seconds, and ``ms_64`` is the last measured time to prefill 64 tokens. ``fewest_rows``
    is the minimum prefill chunk, because a smaller one would be no faster. ``bulk_rows`` is the minimum while no
    session is decoding. ``may_run_ahead`` is called after every step that sampled one token, and when a precomputed
    step is discarded. ``kept`` is what the worker retained while it slept.
    """

    def __init__(
        self,
        stage: Stage,
        answers: Answers,
        config: messages.WorkerConfig,
        vitals: Vitals,
        clock: Callable[[], float] = time.perf_counter,
        *,
        codec: RowCodec,
        sampler: Sampler,
        ms_64: float = 0.0,
        fewest_rows: int = 0,
        bulk_rows: int = 0,
        row_exact: bool = False,
        copying: bool = False,
        may_run_ahead: Callable[[], bool] = lambda: True,
        kept: RetainedKv | None = None,
    ) -> None:
        self._stands_by = True  # `Engine.stand_by` sets whether the worker may sleep when idle.
        self._stage = stage
        self._from_disk = config.from_disk
        self._idle_since: float | None = None
        self._answers = answers
        self._context = config.context
        self._prefill_rows = config.prefill_rows  # One batch prefills at most this many tokens.
        self._ms_64 = ms_64  # This is a moving average of the time to prefill 64 tokens.
        self._fewest_rows = fewest_rows
        self._bulk_rows = bulk_rows
        self._row_exact = row_exact
        self._vitals = vitals
        self._gpus = stage.gpus if isinstance(stage, OffloadingStage) else None
        self._report_gpus()
        self._clock = clock
        # A layer range that ends at this number includes the output head, and so can sample tokens.
        self._ends = stage.num_layers
        self._codec = codec
        self._sampler = sampler
        self._head: HeadDrafting | None = None
        if config.draft_head_leaves:
            self._head = HeadDrafting(cast(DraftingStage, stage).drafter, stage.vocab_size, config.draft_head_leaves)
        self._batcher: Batcher[int] = Batcher(
            BatchLimits(
                max_batch=config.max_batch,
                prefill_rows=max(config.prefill_rows, bulk_rows),
                block_rows=stage.block_rows,
                max_queue=config.max_queue,
            )
        )
        self._window = BatchWindow()  # The window decides how long to wait for more decode steps.
        # Runs in progress are keyed by call id. Steps that are computed before being requested have negative ids.
        self._runs: dict[int, _Running] = {}
        self._stateless: deque[WorkerCall] = deque()  # These queued calls have no session.
        self._facts = (config.digest, stage.arith)  # A cached prefix must match this model and arithmetic.
        pool = stage if isinstance(stage, PooledStage) else None
        # The prefix cache is disabled if the stage's states cannot be truncated to a prefix.
        cache_limit = config.prefix_bytes if stage.packs or stage.checkpoints else 0
        self._ledger = KvLedger(config.kv_budget_bytes, cache_limit=cache_limit, pool=pool, borrows=config.from_disk)
        self._sessions: Sessions[State] = Sessions(self._ledger, new=stage.state, ttl_s=config.prefix_ttl_s)
        self._ahead = RunAhead(stage, self._sessions, allowed=may_run_ahead, withdraw=self._withdraw)
        self._copies: replication.WorkerReplication | None = None
        if copying:
            blocks, file = (kept.blocks, kept.file) if kept else (None, None)
            self._copies = replication.WorkerReplication(
                cast(CopyingStage, stage), self._sessions, config, blocks=blocks, file=file, on_progress=vitals.advance
            )
        self.memory = MemoryLimits(stage, self._ledger, self._sessions, vitals, head=self._head, copies=self._copies)
        if isinstance(stage, InterruptibleStage):
            stage.between_reads = partial(self._between_reads, stage)
            stage.between_moves = partial(self._between_moves, stage)
            stage.should_abort = partial(self._poll_in_prefill, stage)
        if kept is not None:
            self._resume(kept)

    def turn(self) -> None:
        """Run the loop once: accept new calls, compute one batch, and reply. Raises EOFError when the daemon is gone."""
        self._listen()
        self.expire()
        if self._head is not None:
            self.memory.divide_ceiling(self._clock(), is_busy=self.busy)
        self.work()

    @property
    def busy(self) -> bool:
        """Whether any call is waiting to be computed."""
        return bool(self._runs or self._stateless)

    def is_sleep_due(self) -> bool:
        """Return whether the worker has had no sessions and no work for long enough to unload its stage.

        The time counts from the first call of this method that found the worker idle. Only sleep frees the compute
        buffers, so it comes sooner if evicting every cache would leave the machine short of memory.
        """
        if self.busy or self._sessions or not self._stands_by:
            return False
        if self._idle_since is None:
            self._idle_since = self._clock()
        is_short = self._ledger.ceiling is not None and self._ledger.ceiling.cache_bytes < 0
        return self._clock() - self._idle_since > (_IDLE_POLL_S if is_short else SLEEP_AFTER_S)

    @property
    def kept(self) -> RetainedKv:
        """The memory limits and replicated KV that the worker retains while it sleeps with its stage unloaded."""
        kept = RetainedKv(self._ledger.budget_bytes, self.memory.cache_limit)
        if self._copies is not None:
            kept.file = self._copies.file
            kept.blocks = self._copies.store.blocks
            kept.copies = self._copies.store.standing
        return kept

    def _resume(self, kept: RetainedKv) -> None:
        """Restore the cache limits and replicated KV that the worker retained while it slept."""
        if self._copies is not None:
            self._copies.store.adopt(kept.copies)
        self.memory.limit_caches(kept.limit)

    def receive(self, arrivals: Sequence[WorkerCall | Withdrawn]) -> None:
        """Queue the calls that need computation, and reply to the others at once."""
        # Ceilings go first. Another call may be slow, and may take a newer ceiling that these must not replace.
        arrivals = sorted(arrivals, key=lambda each: isinstance(each, Withdrawn) or not _is_ceiling(each.message))
        for are_runs, alike in groupby(arrivals, _is_run):
            # A step that was precomputed is answered immediately. Buffer those replies, and send them in one write.
            with self._answers.corked() if are_runs else nullcontext():
                for arrival in alike:
                    if isinstance(arrival, Withdrawn):
                        self._withdraw(arrival.number)
                    else:
                        self._accept(arrival)
        self._queue_ahead()

    def fail_all(self, error: Exception) -> None:
        """Fail every queued call with ``error``."""
        for number in [*self._runs, *(call.number for call in self._stateless)]:
            self._fail(number, error)

    def wait_s(self) -> float:
        """Return how many seconds to wait for more decode steps before starting the next batch."""
        return self._window.wait_s(self._clock(), self._batcher.decoding) if self._runs else 0.0

    def _between_reads(self, stage: InterruptibleStage) -> None:
        self.export_within_pass()
        if self._from_disk:
            self._take_ceilings(stage)

    def _between_moves(self, stage: InterruptibleStage) -> None:
        self._take_ceilings(stage)
        self.memory.shed_during_move()

    def _poll_in_prefill(self, stage: InterruptibleStage) -> bool:
        """Take the new ceilings, and return whether the running pass must be aborted to follow them."""
        self._take_ceilings(stage)
        return self.memory.is_aborting

    def _take_ceilings(self, stage: InterruptibleStage) -> None:
        for call in self._answers.take_early(_is_ceiling):
            self.memory.set_ceiling_within_pass(messages.SetCeiling.read_untrusted(call.message).ceiling, stage)
            self._vitals.publish()
            self._answers.reply(call.number)

    def export_within_pass(self) -> None:
        """Serve the KV export calls that do not need to wait for the current forward pass.

        A pass that streams weights from disk is slow and mostly waits for I/O. Exporting the KV cache meanwhile lets
        the request migrate back to an in-memory engine sooner.
        """
        if self._from_disk and self._copies is not None:
            self.receive(self._answers.take_early(self._copies.is_safe_within_pass))

    def expire(self) -> None:
        """Remove expired sessions and cached prefixes."""
        self._sessions.expire(self._clock(), {running.run.session for running in self._runs.values()})

    def work(self) -> None:
        """Compute one batch, and reply to the calls that it completes."""
        has_work = self.busy or bool(self._sessions)
        self._vitals.begin()
        try:
            tokens = self._tick()
            if self._stateless:
                self._compute_stateless(self._stateless.popleft())
            self._queue_ahead()
        finally:
            self._vitals.finish()
        if has_work:
            self._idle_since = None
        # Free the replicated KV caches that have been restored, because their memory is more useful for caching
        # weights.
        if tokens and self._from_disk and self._copies is not None:
            self._copies.store.drop_restored()
        if self.memory.is_ceiling_pending:
            self.memory.follow_ceiling(self._clock(), is_busy=self.busy)
        self._report(tokens)

    def _listen(self) -> None:
        """Accept calls until the batch window closes."""
        idle = not self.busy
        arrivals = self._answers.take(_IDLE_POLL_S if idle else 0.0)
        if idle and not arrivals:
            self._rest()
        while True:
            self.receive(arrivals)
            wait_s = self.wait_s()
            arrivals = self._answers.take(wait_s) if wait_s > 0.0 else ()
            if not arrivals:
                return

    def _tick(self) -> int:
        """Compute the next batch, and return the number of decode tokens in it."""
        began, window = self._clock(), self._window
        waiting = self._batcher.decoding
        others_decode = bool(waiting) or window.has_decoders(began)
        step_ms = window.step_s * 1e3 if others_decode and window.step_s else None
        has_other_stages = any(len(running.run.layers) < self._ends for running in self._runs.values())
        decoding = window.share(began, waiting) if has_other_stages else waiting
        most = chunk_rows(self._ms_64, self._prefill_rows, step_ms, self._stage.block_rows)
        short_chunks_help = others_decode and not (self._gpus and self._gpus.uploads_weights)
        fewest = self._fewest_rows if short_chunks_help else max(self._fewest_rows, self._bulk_rows)
        slices = self._batcher.take(max(most, fewest), decoding)
        if not slices:
            return 0
        short = self._batcher.limits.short_rows
        decoders = [self._runs[piece.tag].run.session for piece in slices if piece.n <= short and piece.last]
        tokens = self._compute(slices)
        now = self._clock()
        window.ticked(decoders, now, now - began, alone=len(decoders) == len(slices))
        return tokens

    def _rest(self) -> None:
        """Do idle-time maintenance, and release the memory of finished sessions."""
        self._ahead.discard_all()
        if not self._sessions and self._stage.rest():
            while self._ledger.evict_cached():  # The stage has invalidated all cached states.
                pass
        self.memory.release_idle()
        self._report_gpus()

    def _report(self, tokens: int) -> None:
        vitals = self._vitals
        vitals.tick += 1
        vitals.queue = len(self._batcher) + len(self._stateless) + self._answers.waiting
        vitals.sessions = len(self._sessions)
        self.memory.report()
        vitals.evicted = self._sessions.evicted
        vitals.draft_warning = self._head.warning if self._head else ""
        vitals.generated(tokens)
        self._report_gpus()

    def _report_gpus(self) -> None:
        if self._gpus is not None:
            self._vitals.placement = self._gpus.placement
            self._vitals.gpu_warning = self._gpus.warning

    # --- incoming calls -----------------------------------------------------------------------------------------------

    def _accept(self, call: WorkerCall) -> None:
        try:
            match call.message.kind:
                case Run.KIND:
                    self._accept_run(call)
                case Opening.KIND:
                    self._open(call)
                case messages.DropSession.KIND:
                    self._drop(call)
                case kind if kind in _ADJUSTMENTS:
                    self._answers.reply(call.number, self._adjust(call.message))
                case messages.ReadBoundary.KIND:
                    self._boundary(call)
                case messages.Embed.KIND | messages.Forward.KIND | messages.LmHead.KIND:
                    if len(self._stateless) >= _MAX_STATELESS:
                        raise Busy(f"{_MAX_STATELESS} stateless calls wait already")
                    self._stateless.append(call)
                case kind if kind in replication.KINDS and self._copies is not None:
                    self._copy(call, self._copies)
                case kind if kind in messages.PAIRING_KINDS:
                    self._answers.reply(call.number, cast(PairingStage, self._stage).pair(call.message))
                case kind:
                    raise PeerError(f"an engine worker does not know {kind!r}")
        except EOFError:
            raise
        except Exception as error:  # noqa: BLE001  # A failed call must not affect the others.
            self._fail(call.number, error)

    def _accept_run(self, call: WorkerCall) -> None:
        run = Run.read_untrusted(call.message)
        if run.is_draft_only:
            session = self._sessions.get(run.session, run.layers)
            ran = self._head.continue_drafting(run, session.state) if self._head and session else Ran()
            self._answers.reply(call.number, ran.message())
            return
        # On a GPU, prefill earlier responses like any other text. Its results are not bit-exact anyway, and treating
        # them as decode steps would split the prompt into short passes.
        if self._gpus is not None:
            run = structs.replace(run, answers=())
        self._check_held(run.layers)
        if self._context and run.start + run.n > self._context:
            raise ContextLengthExceeded(f"position {run.start + run.n} is past the model's context of {self._context}")
        if run.sampling is not None and run.layers.end != self._ends:
            raise BadTensor(f"tokens are sampled at the model's end, not after {run.layers}")
        if (whole_from := cut_before(run.spans, run.start)) < run.start:
            raise NeedRows(whole_from)
        rows = self._rows(run.layers, run.rows, run.n)
        known, charged_ms, batch = self._ahead.take(run)
        if known is None:
            known = self._known(run, rows)
        running = _Running(run, rows, call.arrived, compute_ms=charged_ms, batch=batch)
        if known is not None:
            self._runs[call.number] = running
            self._append_output(running, known, run.start + 1)
            self._answer(call.number, running)
            return
        self._queue(call.number, running)
        if run.n <= self._batcher.limits.short_rows:
            self._window.arrived(run.session, call.arrived)

    def _queue_ahead(self) -> None:
        for step in self._ahead.next_steps_ahead():
            try:
                self._queue(step.number, _Running(step.run, self._codec.ids_untrusted(step.run.rows, 1), self._clock()))
            except (Busy, BadTensor) as error:
                self._fail(step.number, error)

    def _queue(self, number: int, running: _Running) -> None:
        run = running.run
        keeps_marks = run.marks and isinstance(self._stage.state(run.layers), MarkableState)
        self._batcher.offer(
            number,
            run.session,
            start=run.start,
            n=run.n,
            emit=run.emit,
            size_bytes=len(run.rows),
            turn_ends=sorted([*(end for _, end in run.answers), *(run.marks if keeps_marks else ())]),
            spans=run.spans,
        )
        self._runs[number] = running

    def _known(self, run: Run, rows: Array) -> Array | None:
        """Return the saved output if ``run`` repeats a token that was already computed from the same input, or else None."""
        last = self._sessions.recall(run.session, run.layers, run.start) if run.n == run.emit == 1 else None
        session = self._sessions.get(run.session, run.layers)
        if (
            session
            and session.latest
            and run.n == run.emit == 1
            and session.latest[0] == run.start == session.state.have - 1
        ):
            # Reuse the output of a step that is resent after a failover. Recomputing it would roll a recurrent state
            # back to its last checkpoint.
            last = session.latest[1]
        if last is None or last.drawn != (run.sampling is not None) or last.row != self._codec.to_bytes(rows):
            return None
        return last.output

    def _rows(self, layers: LayerRange, body: bytes, n: int) -> Array:
        if layers.start == 0:
            return self._codec.ids_untrusted(body, n)
        return self._codec.residual_untrusted(body, n)

    def _check_held(self, layers: LayerRange) -> None:
        held = self._stage.layers
        if not held.covers(layers):
            raise RangeNotHeld(f"layers {layers} are not loaded, {held} are", held=held)

    def _open(self, call: WorkerCall) -> None:
        opening = Opening.read_untrusted(call.message)
        self._check_held(opening.layers)
        self._ahead.discard(opening.session)
        is_only_hop = opening.layers.start == 0 and opening.layers.end == self._ends
        prefix = opening.prefix(self._facts, self._stage.block_rows)
        prefix = replace(prefix, row_exact=self._row_exact and (is_only_hop or opening.cuts_anywhere))
        most = usable_tokens(opening.ids)
        # The prompt's last token must always be recomputed. This stage cannot resume inside a prefill block, so round
        # the reusable length down to a block boundary.
        if not self._stage.splits_blocks:
            most = prefix.computed(most).tokens
        have, lost = self._sessions.begin(
            opening.session,
            opening.layers,
            prefix,
            most=most,
            tokens=opening.reserve_tokens,
            now=self._clock(),
        )
        self._answers.reply(call.number, messages.Positions(have, lost).message())
        unread = prefix.tokens - have
        if opening.reserve_tokens and unread >= _LONG_PREFILL_TOKENS and not (is_only_hop or self._from_disk):
            self._expect(opening, unread)

    def _expect(self, opening: Opening, unread: int) -> None:
        """Grow the KV pool now for a prefill of ``unread`` tokens, if that needs no eviction.

        All stages of a pipeline then grow their pools in parallel, instead of one after the other.
        """
        if self._stage.state(opening.layers).bytes_for(unread) <= self._ledger.free_bytes:
            self._ledger.expect(opening.layers, unread)

    def _drop(self, call: WorkerCall) -> None:
        ask = messages.DropSession.read_untrusted(call.message)
        session, computed = ask.session, ask.computed
        for number in self._batcher.of_session(session):
            self._fail(number, NeedRows(0))
        self._ahead.discard(session)
        self._ledger.now = self._clock()
        prefixes = computed.prefixes(self._facts, self._stage.block_rows) if computed else None
        self._sessions.drop(session, prefixes, moved=ask.moved)
        self._sampler.drop(session)
        if self._head is not None:
            self._head.drop(session)
        self._answers.reply(call.number)

    def _adjust(self, message: Message) -> Message | None:
        """Apply one of the `_ADJUSTMENTS`, and return its reply if it has one."""
        match message.kind:
            case messages.ResizeKv.KIND:
                tokens = self.memory.resize(messages.ResizeKv.read_untrusted(message).kv_bytes)
                return messages.Positions(tokens).message()
            case messages.LimitCaches.KIND:
                self.memory.limit_caches(messages.LimitCaches.read_untrusted(message))
                self._report(0)
                self._vitals.publish()
            case messages.SetCeiling.KIND:
                self.memory.ceiling = messages.SetCeiling.read_untrusted(message).ceiling
                self.memory.follow_ceiling(self._clock(), is_busy=self.busy)
                self._report(0)
                self._vitals.publish()
            case _:
                self._stands_by = messages.StandBy.read_untrusted(message).standing
        return None

    def _copy(self, call: WorkerCall, kept: replication.WorkerReplication) -> None:
        if call.message.kind == Restore.KIND:
            self._ahead.discard_all()
        self._answers.reply(call.number, kept.answer(call.message, self._clock()))
        # The stored KV may need memory that cached weights occupy. Evict them now, because no later step may come to do
        # it.
        if self._from_disk and call.message.kind == StorePiece.KIND:
            self._ledger.settle()

    def _boundary(self, call: WorkerCall) -> None:
        ask = messages.ReadBoundary.read_untrusted(call.message)
        found = self._sessions.get(ask.session, ask.layers)
        if found is None:
            raise NeedRows(0)
        rows = self._stage.boundary(found.state, ask.start, ask.start + ask.n)
        self._answers.reply(call.number, messages.Rows(self._codec.to_bytes(rows)).message())

    def _withdraw(self, number: int) -> None:
        self._batcher.remove(number)
        self._runs.pop(number, None)
        self._stateless = deque(call for call in self._stateless if call.number != number)

    def _fail(self, number: int, error: Exception) -> None:
        self._withdraw(number)
        # A precomputed step has no caller yet. The run that later requests it will hit the same error.
        if _is_ahead(number):
            return
        if isinstance(error, NeedRows):
            self._vitals.need_rows += 1
        elif isinstance(error, Busy):
            self._vitals.busy += 1
        else:
            self._vitals.failed += 1
        self._answers.fail(number, to_error_reply(error))

    # --- computation --------------------------------------------------------------------------------------------------

    def _compute(self, slices: list[Slice[int]]) -> int:
        """Compute one batch, and return the number of decode tokens in it."""
        alike: dict[tuple[LayerRange, bool], list[Slice[int]]] = {}
        for piece in slices:
            run = self._runs[piece.tag].run
            alike.setdefault((run.layers, run.sampling is not None), []).append(piece)
        return sum(self._step(layers, draws, pieces) for (layers, draws), pieces in alike.items())

    def _step(self, layers: LayerRange, draws: bool, pieces: list[Slice[int]], *, may_abort: bool = True) -> int:
        ready: list[tuple[Slice[int], Item]] = []
        for piece in pieces:
            try:
                ready.append((piece, self._item(piece, alone=len(pieces) == 1)))
            except Exception as error:  # noqa: BLE001  # A failed call must not affect the others.
                self._fail(piece.tag, error)
        if not ready:
            return 0
        self._ledger.settle()
        began = self._clock()
        try:
            with self.memory.abortable() if may_abort and self._stage.packs else nullcontext():
                outputs = self._stage.step(layers, [item for _, item in ready], logits=draws)
        except PassAborted as aborted:
            has_freed = self.memory.free_after_abort(aborted, self._clock())
            self._report(0)
            self._vitals.publish()
            return self._step(layers, draws, [piece for piece, _ in ready], may_abort=has_freed)
        except Exception as error:  # noqa: BLE001  # Each run is retried alone, so only the bad one fails.
            if len(ready) == 1:
                piece, item = ready[0]
                if not (item.unwanted and item.unwanted()):
                    self._fail(piece.tag, error)
                return 0
            if not isinstance(error, Busy):  # A batch may simply need more memory than its runs do one by one.
                traceback.print_exception(error, file=sys.stderr)
            return sum(self._step(layers, draws, [piece]) for piece, _ in ready)
        took_ms = (self._clock() - began) * 1e3
        rows = sum(item.n for _, item in ready)
        if rows >= BLOCK_ROWS:
            self._ms_64 += _EWMA_WEIGHT * (took_ms * 64 / rows - self._ms_64)
        tokens = 0
        with self._answers.corked():
            for (piece, item), output in zip(ready, outputs, strict=True):
                tokens += max(0, item.start + item.n - max(item.start, item.whole_prompt_len))
                try:
                    self._emit(piece, output, began, took_ms, len(ready))
                except Exception as error:  # noqa: BLE001  # A failed call must not affect the others.
                    self._fail(piece.tag, error)
        return tokens

    def _item(self, piece: Slice[int], *, alone: bool) -> Item:
        running = self._runs[piece.tag]
        run = running.run
        start = run.start + piece.first
        # Reserve KV memory for all remaining tokens, so that a prefill cannot run out of memory after its first chunk.
        session = self._sessions.open(
            run.session,
            run.layers,
            start=start,
            n=run.n - piece.first,
            reserve_tokens=max(run.prompt_len, run.reserve_tokens),
            now=self._clock(),
        )
        if start in run.marks and isinstance(session.state, MarkableState):
            session.state.mark(self._ledger.evict_cached)
        rows = running.rows[piece.first : piece.first + piece.n]
        turn_prompt_len = run.schedule.turn_prompt_len(start)
        session.final, session.latest = run.start + run.n - run.guessed if run.guessed else MAX_POSITION, None
        facts = run.prompt_len, run.spans, session.final
        # Only a step that consists of draft tokens and is alone in its batch may be aborted. An abort rolls back the
        # whole batch, which would waste other requests' work.
        may_abort = alone and 0 < run.n <= run.guessed
        unwanted = (lambda: self._answers.withdrawn(piece.tag)) if may_abort else None
        return Item(session.state, start, piece.n, piece.emit, turn_prompt_len, rows, *facts, unwanted, run.replay_from)

    def _emit(self, piece: Slice[int], output: Array, began: float, took_ms: float, batch: int) -> None:
        running = self._runs[piece.tag]
        run = running.run
        self._sessions.touch(run.session, run.layers, self._clock())
        self._vitals.rows += piece.n
        if _is_ahead(piece.tag):
            del self._runs[piece.tag]
            self._ahead.computed(run.session, output, took_ms, batch)
            return
        running.began = began if running.began is None else running.began
        running.compute_ms += took_ms
        running.batch = max(running.batch, batch)
        end = piece.first + piece.n
        if piece.emit:
            row = running.rows[end - 1 : end]
            self._sessions.remember(
                run.session, run.layers, run.start + end - 1, lambda: self._last_row(row, output[-1:], run)
            )
            if not self._stage.packs and (session := self._sessions.get(run.session, run.layers)):
                session.latest = run.start + end - 1, self._last_row(row, output[-1:], run)
            self._append_output(running, output, run.start + end)
        if piece.last:
            self._answer(piece.tag, running)

    def _last_row(self, row: Array, output: Array, run: Run) -> LastRow:
        """Return a copy of a token's input and output, because the arguments are views into a whole batch's arrays."""
        came = self._codec.to_bytes(row)
        return LastRow(came, output.copy(), run.sampling is not None, len(came) + self._codec.size_bytes(output))

    def _append_output(self, running: _Running, output: Array, end: int) -> None:
        """Add ``output``, whose tokens end just before position ``end``, to a run's result. Sample from it if requested."""
        run = running.run
        if self._head is not None and run.sampling is not None:
            output, hidden = self._head.split(output)
            running.hidden += list(hidden)
        if run.sampling is not None or run.constraint is not None:
            running.choices += self._sampler.choices(run, output, end - len(output) + 1, running.choices)
        else:
            running.emitted.append(output)

    def _answer(self, number: int, running: _Running) -> None:
        rows = b"".join(map(self._codec.to_bytes, running.emitted))
        waited_ms = ((running.began or running.arrived) - running.arrived) * 1e3
        drafts: tuple[int, ...] = ()
        draft_ms = 0.0
        run = running.run
        if self._head is not None and running.hidden and (session := self._sessions.get(run.session, run.layers)):
            drafts, draft_ms = self._head.guess(run, running.choices, running.hidden, session.state)
        ran = Ran(rows, tuple(running.choices), running.compute_ms, waited_ms, running.batch, drafts, draft_ms)
        self._vitals.runs += 1
        del self._runs[number]
        if not self._batcher.of_session(running.run.session):
            self._ahead.answered(running.run, ran)
        self._answers.reply(number, ran.message())

    def _compute_stateless(self, call: WorkerCall) -> None:
        try:
            compute = {
                messages.Embed.KIND: self._embed,
                messages.Forward.KIND: self._forward,
                messages.LmHead.KIND: self._lm_head,
            }
            rows = compute[call.message.kind](call.message)
            self._answers.reply(call.number, messages.Rows(self._codec.to_bytes(rows)).message())
        except Exception as error:  # noqa: BLE001  # A failed call must not affect the others.
            self._fail(call.number, error)

    def _embed(self, message: Message) -> Array:
        ask = messages.Embed.read_untrusted(message)
        _check_rows(ask.n, self._context or _MAX_STATELESS_ROWS)
        return self._stage.embed(self._codec.ids_untrusted(ask.rows, ask.n))

    def _forward(self, message: Message) -> Array:
        ask = messages.Forward.read_untrusted(message)
        _check_rows(ask.n, self._context or _MAX_STATELESS_ROWS)
        self._check_held(ask.layers)
        if ask.embedded:
            return self._stage.forward(ask.layers, self._codec.residual_untrusted(ask.rows, ask.n))
        return self._stage.forward(ask.layers, self._rows(ask.layers, ask.rows, ask.n))

    def _lm_head(self, message: Message) -> Array:
        if self._stage.layers.end != self._ends:
            raise RangeNotHeld("the model's head is not loaded here", held=self._stage.layers)
        ask = messages.LmHead.read_untrusted(message)
        _check_rows(ask.n, max_logit_rows(self._stage.vocab_size))
        return self._stage.lm_head(self._codec.residual_untrusted(ask.rows, ask.n))


def _is_ceiling(message: Message) -> bool:
    return message.kind == messages.SetCeiling.KIND


def _is_run(arrival: WorkerCall | Withdrawn) -> bool:
    return isinstance(arrival, WorkerCall) and arrival.message.kind == Run.KIND


def _is_ahead(number: int) -> bool:
    """Whether a run id belongs to a step that is computed before being requested, and so gets no reply."""
    return number < 0


def _check_rows(n: int, most: int) -> None:
    if n > most:
        raise BadFrame(f"n: {n} rows, where at most {most} are allowed")
