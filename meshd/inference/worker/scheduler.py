"""An engine's scheduler, which implements continuous batching with chunked prefill.

A *run* is a request to compute some tokens (rows) of one session, a *tick* is one batch, and a *slice* is the part of a
run that one tick computes. `Batcher` orders the queued runs, and `Batcher.take` returns one tick's slices and treats
them as computed. `BatchWindow` decides when a tick starts. `Rate` measures throughput. This module does no I/O, and
uses no tensors, session state, clocks or threads.

The scheduler follows these rules:

* All short runs (decode steps, draft verification and the ends of prompts) share one tick, because a step for eight
  sessions costs little more than a step for one.
* Long runs (prompts and replays) are split into chunks and share a budget of rows per tick, so a decoding session waits
  for at most one chunk. The faster the decode steps are, the smaller the chunks. Long runs get that budget in *every*
  tick, so decoding never starves them either.
* A slice stays within one turn of its conversation (`schedule.py`).
* Among the short runs, and among the long runs, the least recently served session goes first.
* A session's runs keep their order, and each tick computes at most one slice per session. A newer run does not overtake
  an older one. Each truncates the session at its own start, so computing both is correct.

A tick has at most ``max_batch`` slices, and at most ``prefill_rows`` rows from long runs. The slices of a run are
contiguous and in order, and end with its last row. `offer` raises `Busy` if the queue is full.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import OrderedDict, deque
from collections.abc import Collection, Hashable, Sequence
from dataclasses import dataclass, field
from typing import Final, Generic, TypeVar

from meshd.errors import Busy
from meshd.inference.images import Spans, cut_after

Tag = TypeVar("Tag", bound=Hashable)

# By default, prefill is computed in aligned blocks of this many tokens.
BLOCK_ROWS: Final = 32
# Prefill chunks are sized to delay other requests by about this long. With half the value, a slow device reads all
# weights twice as often, which was measured as 1.5 times the work.
STALL_MS: Final = 500.0
# While any session is decoding, a prefill chunk should take no longer than this many decode steps.
MAX_CHUNK_STEPS: Final = 1.5


@dataclass(frozen=True, slots=True)
class BatchLimits:
    """The size limits of one batch and of the run queue."""

    max_batch: int = 32
    short_rows: int = 16  # A run with at most this many rows left counts as a decode step.
    # A batch prefills at most this many tokens. In a three-stage pipeline, chunks of 128 to 256 were fastest.
    prefill_rows: int = 128
    # Chunks end on block boundaries where possible, because a split block is computed twice.
    block_rows: int = BLOCK_ROWS
    max_queue: int = 256
    max_queue_bytes: int = 256 << 20

    def __post_init__(self) -> None:
        if self.max_batch < 1 or self.prefill_rows < 1:
            raise ValueError("a tick needs room for a run and a row")


def chunk_rows(measured_ms_64: float, most: int, step_ms: float | None = None, block_rows: int = BLOCK_ROWS) -> int:
    """Return how many tokens one batch may prefill, up to ``most``, so that other requests wait about `STALL_MS`.

    ``measured_ms_64`` is the time to prefill 64 tokens through all loaded layers. ``step_ms`` is the time of a decode
    step, and is given only while a session is decoding. It limits a chunk to the duration of `MAX_CHUNK_STEPS` such
    steps.
    """
    within_ms = STALL_MS if step_ms is None else min(STALL_MS, MAX_CHUNK_STEPS * step_ms)
    affordable = int(64 * within_ms / max(measured_ms_64, 1e-3))
    return min(most, max(block_rows, affordable - affordable % block_rows))


@dataclass(frozen=True, slots=True)
class Slice(Generic[Tag]):
    """The part of a queued run that one batch computes.

    ``tag`` identifies the run. The batch computes its tokens ``[first, first + n)``, and returns output for the last
    ``emit`` of them.
    """

    tag: Tag
    first: int
    n: int
    emit: int
    last: bool


@dataclass(slots=True)
class _Waiting(Generic[Tag]):
    tag: Tag
    start: int
    n: int
    emit: int
    size_bytes: int
    turn_ends: Sequence[int]
    spans: Spans
    done: int = 0

    @property
    def left_in_turn(self) -> int:
        at = self.start + self.done
        turn = bisect_right(self.turn_ends, at)
        return min(self.left, self.turn_ends[turn] - at) if turn < len(self.turn_ends) else self.left

    @property
    def left(self) -> int:
        return self.n - self.done


@dataclass(slots=True)
class Batcher(Generic[Tag]):
    """A queue of compute requests (runs) that forms batches from them. The runs of one session stay in order."""

    limits: BatchLimits = field(default_factory=BatchLimits)
    # Sessions with queued runs are ordered least recently served first.
    _sessions: OrderedDict[Hashable, deque[_Waiting[Tag]]] = field(default_factory=OrderedDict)
    _owner: dict[Tag, Hashable] = field(default_factory=dict)
    _bytes: int = 0

    def __len__(self) -> int:
        return len(self._owner)

    def offer(
        self,
        tag: Tag,
        session: Hashable,
        *,
        start: int,
        n: int,
        emit: int,
        size_bytes: int = 0,
        turn_ends: Sequence[int] = (),
        spans: Spans = (),
    ) -> None:
        """Queue a run of ``n`` rows from position ``start``. Raises Busy if the queue is full.

        A run with no rows just waits for its turn. No slice crosses one of ``turn_ends``, or ends inside an image span
        with bidirectional attention.
        """
        if tag in self._owner:
            raise ValueError(f"{tag!r} is queued already")
        if not 0 <= emit <= n:
            raise ValueError(f"cannot emit {emit} of {n} rows")
        if len(self._owner) >= self.limits.max_queue:
            raise Busy(f"{len(self._owner)} runs wait for this stage already")
        if self._owner and self._bytes + size_bytes > self.limits.max_queue_bytes:
            raise Busy(f"{self._bytes >> 20} MB of rows wait for this stage already")
        self._owner[tag] = session
        self._bytes += size_bytes
        self._sessions.setdefault(session, deque()).append(_Waiting(tag, start, n, emit, size_bytes, turn_ends, spans))

    def remove(self, tag: Tag) -> bool:
        """Remove a cancelled or failed run from the queue. Returns False if it was not queued."""
        if tag not in self._owner:
            return False
        session = self._owner.pop(tag)
        runs = self._sessions[session]
        gone = next(run for run in runs if run.tag == tag)
        runs.remove(gone)
        self._bytes -= gone.size_bytes
        if not runs:
            del self._sessions[session]
        return True

    @property
    def decoding(self) -> int:
        """The number of sessions whose next queued run is short enough to count as a decode step."""
        return sum(runs[0].left <= self.limits.short_rows for runs in self._sessions.values())

    def of_session(self, session: Hashable) -> list[Tag]:
        """Return the tags of a session's queued runs, in order."""
        return [run.tag for run in self._sessions.get(session, ())]

    def take(self, prefill_rows: int | None = None, decoding: int | None = None) -> list[Slice[Tag]]:
        """Return the slices of the next batch: decode steps first, then prefill chunks.

        The result is empty if nothing is queued. ``prefill_rows`` and ``decoding`` (the number of decode steps) lower
        the limits for this batch.
        """
        most = self.limits.prefill_rows if prefill_rows is None else min(prefill_rows, self.limits.prefill_rows)
        heads = [(session, runs[0]) for session, runs in self._sessions.items()]
        # With a batch size of 1, serve only the least recently served session, so that decode and prefill take turns.
        if self.limits.max_batch == 1:
            del heads[1:]
        short = [(session, run) for session, run in heads if run.left <= self.limits.short_rows]
        long = [(session, run) for session, run in heads if run.left > self.limits.short_rows]
        # Reserve one slot for a prefill chunk. Otherwise a full batch of decode steps would starve every prompt.
        places = self.limits.max_batch - (1 if long else 0)
        if decoding is not None:
            places = min(places, decoding)
        slices = [self._advance(session, run, run.left_in_turn) for session, run in short[:places]]
        budget = most
        for session, run in long[: self.limits.max_batch - len(slices)]:
            rows = self._chunk(run, budget, whole=budget == most)
            if rows == 0:
                break
            slices.append(self._advance(session, run, rows))
            budget = max(0, budget - slices[-1].n)
        return slices

    def _chunk(self, run: _Waiting[Tag], budget: int, *, whole: bool) -> int:
        rows = min(run.left_in_turn, budget)
        if rows == run.left_in_turn:
            return rows
        end = run.start + run.done + rows
        on_grid = rows - end % self.limits.block_rows
        # End inside a block only if even the full budget cannot reach a block boundary. A leftover budget that is too
        # small stays unused.
        return on_grid if on_grid > 0 else (rows if whole else 0)

    def _advance(self, session: Hashable, run: _Waiting[Tag], rows: int) -> Slice[Tag]:
        first = run.done
        if run.spans:
            rows = min(run.n, cut_after(run.spans, run.start + first + rows) - run.start) - first
        run.done += rows
        wanted_from = run.n - run.emit
        emit = max(0, run.done - max(wanted_from, first))
        self._sessions.move_to_end(session)
        if run.left == 0:
            self.remove(run.tag)
        return Slice(run.tag, first, rows, emit, last=run.left == 0)


# --- the batch window -------------------------------------------------------------------------------------------------
# A step for eight sessions costs little more than a step for one, but their steps do not arrive together. Starting on
# the first arrival would always leave seven for the next tick, so the engine waits for up to a fraction of a step:
#
# 1. If this node is the only stage, it waits for the sessions of the last ticks, up to twice their usual delay.
# 2. If sessions return through other stages, it waits only for the rest of a batch that has begun to arrive.
# 3. If only one session is decoding, it never waits.
#
# If all sessions arrive together after this stage has idled for a step or more, there is a pipeline bubble. The tick
# then takes half of them, so the next stage starts while this one computes the rest. From then on, two micro-batches
# alternate and no stage idles. With unequal micro-batches, each stage would wait for the other half of the time, so the
# larger one defers some steps to the smaller one. Times are in seconds.

# If this node is the only pipeline stage, a batch waits at most this fraction of a decode step's duration for more
# sessions to join.
DIRECT_WAIT_FRACTION: Final = 0.1
# In a pipeline of several stages, a batch waits at most this fraction of a decode step's duration for more sessions to
# join. Waiting pays off because a batch that has split stays split, and each part costs nearly as much as the whole.
#
# With SmolLM2 on two stages and two cores, 8 sessions of 48 tokens took 150 batches with this value at 0.1 and
# `ARRIVAL_GAP_FRACTION` at 0.03. They took 115 with the current values (the minimum is 96), for 1.16 times the
# throughput. A single-stage route gained nothing from waiting longer.
PIPELINE_WAIT_FRACTION: Final = 0.25
# A batch stops waiting once no new step has arrived for this fraction of a decode step's duration.
ARRIVAL_GAP_FRACTION: Final = 0.12
HISTORY_TICKS: Final = 3  # The expected batch size is estimated from this many recent batches.
DECODE_IDLE_STEPS: Final = 4.0  # Decoding counts as finished when no batch has run for this many step durations.
# The newest sample has this weight in the moving averages of step time and round-trip time.
EWMA_WEIGHT: Final = 0.2
# The time of the last reply, from which round trips are measured, is kept for at most this many sessions.
_MAX_TRACKED_SESSIONS: Final = 1024


class BatchWindow:
    """Decides how long to wait for more decode steps before starting a batch, based on recent arrival times."""

    def __init__(self) -> None:
        # Each item holds the sessions that decoded in one recent batch.
        self._ticks: deque[frozenset[Hashable]] = deque(maxlen=HISTORY_TICKS)
        self._answered: dict[Hashable, float] = {}
        self._return_s: float | None = None
        self._step_s: float | None = None
        self._ended = float("-inf")
        # These are the arrival times of the first and the latest decode step since the last batch.
        self._first = self._newest = float("-inf")
        self._waits_since: float | None = None  # This is when the wait for the next batch began.
        self._left_behind = False

    @property
    def step_s(self) -> float | None:
        """The average duration of a batch that only decodes, or None if there has not been one yet."""
        return self._step_s

    def has_decoders(self, now: float) -> bool:
        """True while any session is decoding, even if none has a step queued now."""
        return any(self._ticks) and self._step_s is not None and now - self._ended <= DECODE_IDLE_STEPS * self._step_s

    def arrived(self, session: Hashable, at: float) -> None:
        """Record a decode step's arrival."""
        self._first = at if self._first <= self._ended else self._first
        self._newest = at
        answered = self._answered.pop(session, None)
        if answered is not None:
            self._return_s = _ewma(self._return_s, max(0.0, at - answered))

    def ticked(self, sessions: Collection[Hashable], now: float, took_s: float, *, alone: bool) -> None:
        """Record a finished batch in which ``sessions`` decoded. ``alone`` is true if it contained no prefill chunk."""
        self._ticks.append(frozenset(sessions))
        self._ended, self._waits_since = now, None
        # Some steps were deferred to even out two micro-batches. Treat them as new arrivals, so that they wait for the
        # smaller micro-batch instead of running alone.
        if self._left_behind and self._step_s is not None:
            self._first = self._newest = now + ARRIVAL_GAP_FRACTION * self._step_s
        self._left_behind = False
        if sessions and alone:
            self._step_s = _ewma(self._step_s, took_s)
        for session in sessions:
            self._answered[session] = now
        # Finished sessions never return, so drop the oldest entries.
        while len(self._answered) > _MAX_TRACKED_SESSIONS:
            del self._answered[next(iter(self._answered))]

    def share(self, now: float, waiting: int) -> int:
        """Return how many of the ``waiting`` decode steps go into the batch that begins ``now``."""
        if self._step_s is None or self._return_s is None or waiting < 2:
            return waiting
        idle = now - self._ended >= self._step_s <= self._return_s
        if idle and waiting >= len(frozenset[Hashable]().union(*self._ticks)):
            return -(-waiting // 2)
        *_, before, last = frozenset[Hashable](), *self._ticks
        alternate = (
            last and before and last.isdisjoint(before) and self._return_s > PIPELINE_WAIT_FRACTION * self._step_s
        )
        taken = min(waiting, -(-(waiting + len(last)) // 2)) if alternate else waiting
        self._left_behind = taken < waiting
        return taken

    def wait_s(self, now: float, waiting: int) -> float:
        """Return how long to wait for more decode steps when ``waiting`` are queued. 0 means that the batch starts now."""
        if self._step_s is None or self._return_s is None:
            return 0.0
        most_s = DIRECT_WAIT_FRACTION * self._step_s
        if self._return_s <= most_s:
            expected = len(frozenset[Hashable]().union(*self._ticks))
            until = self._ended + min(most_s, 2.0 * self._return_s)
        else:
            most_s = PIPELINE_WAIT_FRACTION * self._step_s
            expected = max(map(len, self._ticks))
            until = min(self._newest + ARRIVAL_GAP_FRACTION * self._step_s, self._first + most_s) if waiting else now
        if waiting >= expected or until <= now:
            return 0.0
        # New arrivals extend `until`, so the total wait is capped.
        self._waits_since = now if self._waits_since is None else self._waits_since
        return max(0.0, min(until, self._waits_since + most_s) - now)


def _ewma(old: float | None, new: float) -> float:
    return new if old is None else old + EWMA_WEIGHT * (new - old)


# --- throughput -------------------------------------------------------------------------------------------------------
# The rate is updated and read for every token, so neither cost depends on the window's size. Times are monotonic
# seconds.

# Throughput is averaged over this many seconds.
WINDOW_S: Final = 5.0


class Rate:
    """Measures events per second over a sliding time window."""

    __slots__ = ("_added", "_sum")

    def __init__(self) -> None:
        self._added: deque[tuple[float, int]] = deque()
        self._sum = 0

    def add(self, count: int, now: float) -> None:
        if count:
            self._added.append((now, count))
            self._sum += count
        self._forget(now)

    def per_s(self, now: float) -> float:
        """Return the mean count per second over the window."""
        self._forget(now)
        return self._sum / WINDOW_S

    def _forget(self, now: float) -> None:
        while self._added and now > self._added[0][0] + WINDOW_S:
            self._sum -= self._added.popleft()[1]
