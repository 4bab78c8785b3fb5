"""The cached state of one session in a stage (`worker.state.State`).

The classes differ in which positions a session can roll back to:

* `LlamaState` has a plain KV cache, which can be truncated at any position.
* `SlidingWindowState` drops the tokens outside its window, except at a few checkpoints.
* `RecurrentState` has a state only at the session's end and at its checkpoints. After a rejected draft token,
  `DeferringState` rolls back for free, while `RecomputingState` recomputes the accepted tokens.

`checkpoints.py` decides where checkpoints are taken. The module is single-threaded.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Self, cast

from meshd.errors import Busy, NeedRows
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.kv.boundary_log import BoundaryLog
from meshd.inference.llama_engine.kv.cell_pool import PASS_ROWS
from meshd.inference.llama_engine.kv.checkpoints import (
    DECODE_CHECKPOINT_SPACING,
    DraftInputs,
    StateCheckpoint,
    WindowCheckpoints,
    checkpoint_for,
    still_needed,
)
from meshd.inference.llama_engine.kv.deferring import DeferringKv
from meshd.inference.llama_engine.kv.memory import KvMemory, WindowMemory
from meshd.inference.worker.stage import Item
from meshd.vocabulary import LayerRange


class LlamaState:
    """A session on a range of the stage's layers: its llama.cpp sequence and the hidden states it sent downstream."""

    defers = False  # If true, recurrent updates for draft tokens are deferred (`Pass.undoable`).
    redoes = False  # If true, the accepted draft tokens are recomputed after a rejection.

    def __init__(self, memory: KvMemory, layers: LayerRange) -> None:
        self.layers = layers
        self.have = 0
        self.sequence: int | None = None
        self.cached_at = 0  # This is higher for a more recently cached chat, and 0 for a running session.
        # If true, llama.cpp's recurrent state includes rejected draft tokens beyond the session's length, ``have``.
        # This happens only in a `RecomputingState`.
        self.overshot = False
        self.log = BoundaryLog(memory.logs)
        # Only recurrent models use the next two attributes, but the sequence id allocator reads them on every session.
        self.checkpoints: list[StateCheckpoint] = []
        self.first_draft_position: int | None = None
        self._memory = memory
        self._wanted = 0
        if memory.extra_log_bytes(layers, 1):
            memory.count_log(self)

    def own_sequence(self) -> int:
        """Return the session's sequence id, allocating one on first use. Raises Busy."""
        if self.sequence is None:
            self.sequence = self._memory.sequences.assign(self)
        return self.sequence

    def reserve(self, tokens: int) -> None:
        self._wanted = max(self._wanted, tokens)
        self.cached_at = 0
        # Record that a session starts in the middle of this stage's layers, so that the stage can later split its
        # layers there. Stateless calls never reserve memory, so they are not recorded.
        if self.layers.start > self._memory.plan.layers.start:
            self._memory.segments.entered = self.layers.start

    def retire(self) -> None:
        self.cached_at = next(self._memory.retirements)

    def is_reserved(self, tokens: int) -> bool:
        """Whether the worker's ledger has reserved the memory for ``tokens`` tokens."""
        return tokens <= self._wanted

    def bytes_for(self, tokens: int) -> int:
        tokens = max(tokens, self._wanted)
        return self._memory.charge_for(tokens) + self._memory.extra_log_bytes(self.layers, tokens)

    @property
    def nbytes(self) -> int:
        if self.sequence is None:
            return 0
        return self._memory.charge_for(self.have) + self._memory.extra_log_bytes(self.layers, self.have)

    def bytes_beside(self, tokens: int, more: int) -> int:
        is_shared = self.sequence is not None and self._memory.shares_prefix(self.sequence)
        return max(self._memory.charge_for(0), self.nbytes - is_shared * self._memory.shared_bytes(tokens, more))

    def truncate(self, n: int) -> None:
        if n < self.have:
            self.roll_back(n)

    def roll_back(self, n: int) -> None:
        """Truncate the session to ``n`` tokens, which also removes any tokens that a failed step left behind.

        If the session cannot resume at position ``n``, it rolls back further.
        """
        if self.sequence is not None:
            self._cut(self.sequence, n)

    def copy_from(self, source: Self, tokens: int) -> None:
        self._begin_with(source, tokens)
        self.log.share(source.log, self.have)
        if not self._wanted:  # A trimmed chat keeps its age.
            self.cached_at = source.cached_at

    # --- Hooks that subclasses override ---

    def reach(self, end: int) -> int:
        """Return the last position up to ``end`` from which the session can resume."""
        return min(end, self.have)

    def before_pass(self, item: Item, *, alone: bool) -> None:
        """Take any checkpoint that is due before ``item``. ``alone`` is true if no other session is in the pass."""

    def piece_end(self, _part: LayerRange, _start: int, end: int, /) -> int:
        """Return the position, at most ``end``, at which an exported chunk of the KV cache must end."""
        return end

    def before_piece(self) -> None:
        """Prepare to append a chunk of a replicated KV cache."""

    def restored(self, end: int) -> None:
        """Finish importing a replicated KV cache of ``end`` tokens. Raises Busy if the session cannot resume there."""
        self.have = end

    def _cut(self, sequence: int, n: int) -> None:
        self.have = n
        self._memory.segments.forget(sequence, n)

    def _begin_with(self, source: Self, tokens: int) -> None:
        """Initialise this empty session with the first ``tokens`` tokens of the session ``source``."""
        self._share(source, tokens)
        self.have = tokens

    def _share(self, source: LlamaState, tokens: int) -> None:
        if source.sequence is not None:
            sequence = self.own_sequence()
            for segment in self._memory.segments:
                segment.kv.share(source.sequence, sequence, tokens)

    # --- Boundary log: the hidden states sent to the next stage ---

    @property
    def log_bytes(self) -> int:
        """The RAM that the log takes outside the KV pool's budget, once the session has reached its reserved length."""
        return self._memory.extra_log_bytes(self.layers, max(self.have, self._wanted)) if self.have else 0

    @property
    def running_tokens(self) -> int:
        """The length that the session has reserved or reached, or 0 once it has ended."""
        return 0 if self.cached_at else max(self.have, self._wanted)

    def boundary(self, start: int, end: int) -> Array:
        """Return the hidden states ``[start, end)`` that were sent downstream. Raises NeedRows if any are missing."""
        if start >= self.have:
            raise NeedRows(self.have)
        rows = self.log.read(start, min(end, self.have))
        if rows is None:
            self.log.pin()
            raise NeedRows(start)
        if end > self.have:
            raise NeedRows(self.have)
        return rows


class SlidingWindowState(LlamaState):
    """A session with a sliding-window cache. Rolling back beyond its window falls back to a checkpoint."""

    def __init__(self, memory: WindowMemory, layers: LayerRange) -> None:
        super().__init__(memory, layers)
        self._window = memory.window
        self._cache = memory.cache
        self._kept = WindowCheckpoints()

    def reach(self, end: int) -> int:
        return self._window_reach(min(end, self.have))

    def before_pass(self, item: Item, *, alone: bool) -> None:  # noqa: ARG002  # These checkpoints are free in a batch.
        self._kept.before_pass(item.start, item.prompt_len)
        self._slide()

    def mark(self, _evict: Callable[[], bool] = bool, /) -> None:
        self._cache.mark(self.own_sequence(), self.have)

    def keep_window(self) -> None:
        self._kept.before_pass(self.have, self.have)

    def piece_end(self, part: LayerRange, start: int, end: int, /) -> int:
        if self.sequence is None or not self._window.bytes_in(part):
            return end
        return self._cache.stretch_end(self.sequence, start, end)

    def before_piece(self) -> None:
        self._slide()

    def restored(self, end: int) -> None:
        if self._window_reach(end) < end:
            raise Busy("full: the sliding windows of the replicated KV cache were evicted")
        super().restored(end)

    def _cut(self, sequence: int, n: int) -> None:
        n = self._window_reach(n)
        self._kept = self._kept.up_to(n)
        super()._cut(sequence, n)

    def _begin_with(self, source: Self, tokens: int) -> None:
        reached = source._window_reach(tokens)
        self._kept = source._kept.up_to(reached)
        self._kept.branch = tokens if reached < tokens else 0
        super()._begin_with(source, reached)

    def _slide(self) -> None:
        """Drop the keys and values that have left the sliding window, except those of checkpoints."""
        self._cache.slide(self.own_sequence(), self._kept.positions)

    def _window_reach(self, end: int) -> int:
        """Return the last position with a complete sliding window to resume from: ``end``, an earlier checkpoint, or 0."""
        if self.sequence is None or not self._window.bytes_in(self.layers):
            return end
        places = (at for at in (end, *self._kept.positions, *self._cache.marks_of(self.sequence)) if at <= end)
        return max((at for at in places if self._cache.holds(self.sequence, at)), default=0)


class RecurrentState(LlamaState):
    """A session with recurrent layers, which rolls back to checkpoints. Its subclasses handle draft tokens."""

    def reach(self, end: int) -> int:
        if end >= self.have and not self.overshot:
            return self.have
        return self._checkpointed(end)

    def restored(self, end: int) -> None:
        super().restored(end)
        self._keep(StateCheckpoint(end, turn=0))

    def mark(self, evict: Callable[[], bool] = bool, /) -> None:
        while self._memory.sequences.is_crowded(self) and evict():
            pass
        if self._is_up_to_date:
            self._keep(StateCheckpoint(self.have, turn=0, marked=True))

    def sequence_at(self, position: int) -> int:
        """Return the id of the sequence that holds the recurrent state at ``position``.

        ``position`` must be a value that `reach` has returned.
        """
        return next((each.sequence for each in self.checkpoints if each.position == position), self.own_sequence())

    @property
    def _is_up_to_date(self) -> bool:
        """Whether llama.cpp's recurrent state covers exactly the session's current tokens."""
        return not self.overshot

    def _cut(self, sequence: int, n: int) -> None:
        self.checkpoints = [each for each in self.checkpoints if each.position <= n]
        super()._cut(sequence, self._checkpointed(n))
        if self.checkpoints:
            for segment in self._memory.segments:
                segment.kv.pool.resume(self.checkpoints[-1].sequence, sequence)

    def _begin_with(self, source: Self, tokens: int) -> None:
        self._share(source, source.have)
        self.have = tokens
        self.checkpoints = list(source.checkpoints)
        if tokens < source.have or source.overshot:
            self.roll_back(tokens)

    def _checkpointed(self, end: int) -> int:
        """Return the position of the last checkpoint at or before ``end``, or 0 if there is none."""
        return max((each.position for each in self.checkpoints if each.position <= end), default=0)

    def _keep_if_due(self, position: int, item: Item, *, alone: bool, guesses: bool) -> None:
        """Save the current recurrent state, which is at ``position``, if a checkpoint is due before the step ``item``.

        A session that shares its batch (``alone`` is false) is checkpointed less often. Each checkpoint moves its state
        to another cell, after which llama.cpp must make the batch's states contiguous again.
        """
        lone_answer = alone and item.start >= item.whole_prompt_len
        spacing = DECODE_CHECKPOINT_SPACING if lone_answer else PASS_ROWS
        if due := checkpoint_for(self.checkpoints, position, item.prompt_len, spacing=spacing, guesses=guesses):
            self._keep(due)

    def _keep(self, checkpoint: StateCheckpoint) -> None:
        """Save the current recurrent state in ``checkpoint``, if a sequence number can be found for it."""
        if self._memory.sequences.add(self, checkpoint):
            for segment in self._memory.segments:
                segment.kv.pool.checkpoint(self.own_sequence(), checkpoint.sequence)


class DeferringState(RecurrentState):
    """A session that postpones its recurrent state updates, so that rejected draft tokens are rolled back for free."""

    defers = True

    def reach(self, end: int) -> int:
        end = min(end, self.have)
        return end if self._can_undo_to(end) else super().reach(end)

    def before_pass(self, item: Item, *, alone: bool) -> None:
        # An aborted pass can leave the segments' states at different positions, and no checkpoint is possible then.
        position, *others = {item.start if start is None else start for start in self._first_deferred}
        if not others:
            self._keep_if_due(position, item, alone=alone, guesses=False)

    @property
    def _caches(self) -> list[DeferringKv]:
        return [cast(DeferringKv, segment.kv) for segment in self._memory.segments.of(self.layers)]

    @property
    def _first_deferred(self) -> list[int | None]:
        """The position of each segment's first deferred update, or None for a segment that defers none."""
        return [updates.start if (updates := kv.deferred(self.sequence)) else None for kv in self._caches]

    @property
    def _is_up_to_date(self) -> bool:
        return all(start in (None, self.have) for start in self._first_deferred)

    def _cut(self, sequence: int, n: int) -> None:
        if self._can_undo_to(n):
            self.have = n
            for kv in self._caches:
                kv.undo(sequence, n)
        else:
            super()._cut(sequence, n)

    def _can_undo_to(self, end: int) -> bool:
        return all(start is not None and end >= max(1, start) for start in self._first_deferred)


class RecomputingState(RecurrentState):
    """A session with recurrent layers that handles a rejected draft token by recomputing the accepted ones.

    It saves the inputs of its draft tokens. A rejection sets ``overshot``, and the next step then replays those inputs
    from the previous checkpoint.
    """

    redoes = True

    def __init__(self, memory: KvMemory, layers: LayerRange) -> None:
        super().__init__(memory, layers)
        self._drafted = DraftInputs()

    def before_pass(self, item: Item, *, alone: bool) -> None:
        self.first_draft_position = item.final if item.has_draft_tokens else None
        self.checkpoints = still_needed(self.checkpoints, min(item.final, item.start))
        self._keep_if_due(item.start, item, alone=alone, guesses=item.has_draft_tokens)
        if item.has_draft_tokens and item.start >= item.prompt_len:
            self._drafted.add(item.start, item.rows)

    def rewind(self, end: int) -> tuple[int, Array | None]:
        """Roll back to the last checkpoint up to ``end``, and return its position and the input rows to replay.

        The rows are None if their checkpoint was evicted for another session.
        """
        start = self._checkpointed(end)
        rows = self._drafted.between(start, end)
        self.roll_back(start)
        return start, rows

    def _cut(self, sequence: int, n: int) -> None:
        self._drafted = self._drafted.up_to(n)
        self.overshot = self._drafted.between(self._checkpointed(n), n) is not None
        if self.overshot:
            self.checkpoints = [each for each in self.checkpoints if each.position <= n]
            self.have = n
        else:
            super()._cut(sequence, n)

    def _begin_with(self, source: Self, tokens: int) -> None:
        self._drafted = source._drafted.up_to(tokens)
        super()._begin_with(source, tokens)
