"""The memory of a stage's sessions: what each is charged, and how far the pools of cells may grow. Single-threaded."""

from __future__ import annotations

import math
import weakref
from contextlib import suppress
from typing import Protocol

from meshd.errors import Busy
from meshd.inference.llama_engine.kv.checkpoints import Sequences
from meshd.inference.llama_engine.kv.pool import GONE, GRAIN, PASS_ROWS
from meshd.inference.llama_engine.kv.window_budget import WindowBudget
from meshd.inference.llama_engine.kv.window_cache import WindowCache
from meshd.inference.llama_engine.segment import Segments
from meshd.inference.llama_engine.stage_plan import StagePlan
from meshd.models.sizes.kv_budget import RESERVED_CELLS, SlidingWindow, TokenCost
from meshd.vocabulary import LayerRange


class _Logging(Protocol):
    """A session with a boundary log."""

    @property
    def log_bytes(self) -> int: ...


class KvMemory:
    """Keeps the pools of ``segments`` within ``kv_bytes``. Every token has a cell there, at ``cost``."""

    def __init__(self, plan: StagePlan, segments: Segments, cost: TokenCost, kv_bytes: int) -> None:
        self.plan = plan
        self.segments = segments
        self.cost = cost
        self.kv_bytes = kv_bytes
        self.sequences = Sequences(range(GONE + 1, plan.sequences - 1), segments.forget)
        self._most_cells = plan.cells_in(kv_bytes, cost)
        self._front_parts = weakref.WeakSet[_Logging]()  # the sessions with `extra_log_bytes`
        self._log_cells = 0  # the cells whose memory their logs have
        self._lent_cells = 0  # left to another engine
        self._standby_cells = 0  # set aside for copies

    def charge_for(self, tokens: int) -> int:
        """Return the bytes of the KV budget that a session of ``tokens`` is charged.

        A session takes at least its share of the library's sequences, so the budget bounds their number too.
        """
        longest = self.cost.of(self._most_cells - RESERVED_CELLS)
        return max(-(-self.cost.of(tokens) * self.kv_bytes // longest), self.kv_bytes // self.plan.sessions)

    def shared_bytes(self, tokens: int, more: int) -> int:
        """Return the part of a session's charge that it shares with a copy of its first ``tokens`` that grows by ``more``.

        Each has its own boundary log, and the copy's sliding window moves on.
        """
        if not self.segments.first.kv.pool.shares_cells:
            return 0
        cost = self.cost
        log_bytes = tokens * self.plan.row_bytes if self.plan.layers.end < self.plan.num_layers else 0
        common_bytes = cost.of(tokens) - log_bytes - min(more, tokens, cost.kept) * cost.window_bytes
        return max(0, common_bytes) * self.kv_bytes // cost.of(self._most_cells - RESERVED_CELLS)

    def extra_log_bytes(self, layers: LayerRange) -> int:
        """Return the bytes per token of the boundary log of ``layers`` that a KV cell's cost leaves out.

        They are left out where the stage ends the model, but ``layers`` end earlier.
        """
        plan = self.plan
        return plan.row_bytes if layers.end < plan.layers.end == plan.num_layers else 0

    def count_log(self, session: _Logging) -> None:
        """Charge a session's boundary log (`extra_log_bytes`) to the KV pools' budget, for as long as the session exists."""
        self._front_parts.add(session)

    @property
    def pool_bytes(self) -> int:
        """The bytes allocated for sessions, whether they use them or not."""
        cells = max(segment.kv.pool.cells for segment in self.segments)
        states_bytes = self.plan.state_bytes + self.segments.first.kv.deferred_bytes
        return states_bytes + self.cost.lasting_bytes * cells + self._logs_bytes

    @property
    def checkpoint_bytes(self) -> int:
        """The bytes of the earlier sliding windows that sessions keep. None is charged for them."""
        return 0

    def drop_checkpoints(self, *, marks: bool) -> None:
        """Free those windows: all that are at no mark, and with ``marks`` some that are (`WindowCache.drop_marks`)."""

    def windows(self, _layers: LayerRange, /) -> dict[int, int]:
        """The layers that keep only a sliding window, each with its span."""
        return {}

    def resize(self, kv_bytes: int) -> None:
        """Change the budget."""
        self.kv_bytes = kv_bytes
        self._most_cells = self.plan.cells_in(kv_bytes, self.cost)
        self.segments.limit(self._most_cells)
        self._lent_cells = 0  # The ledger sets a new limit for the new budget.
        self._divide_budget()
        self.keep_limit()

    def limit(self, limit_bytes: int, standby_bytes: int, /) -> None:
        """Limit the growth of the pools (`worker.stage.PooledStage.limit_caches`)."""
        lent_bytes = max(0, self.kv_bytes - limit_bytes)
        # Rounding down leaves a cell for every token that the ledger admits.
        self._lent_cells = GRAIN * math.floor(self._grains_in(lent_bytes))
        outside_cells = GRAIN * math.ceil(self._grains_in(lent_bytes + standby_bytes))
        self._standby_cells = outside_cells - self._lent_cells if standby_bytes else 0
        self._limit_pools()

    def make_space_for_logs(self) -> None:
        """Take the memory of the boundary logs from the pools.

        Charging a log to its session frees no memory, because a pool keeps that of ended sessions.
        """
        cells = GRAIN * -(-self._logs_bytes // (GRAIN * self.cost.lasting_bytes))
        if cells != self._log_cells:
            self._log_cells = cells
            self._divide_budget()
            self.keep_limit()

    def make_space(self, rows: int) -> None:
        """Prepare the KV cache for ``rows`` more tokens. A pool needs no notice: it grows when it is full."""

    def reserve(self, layers: LayerRange, tokens: int, have: int) -> None:
        """Make space in the KV pools for a session of ``tokens``, plus a quarter.

        Growing later stalls the answer: 0.5 s at 4,096 cells (SmolLM2).
        """
        for segment in self.segments.of(layers):
            segment.kv.pool.expect(tokens + max(PASS_ROWS, tokens // 4) - have)

    def keep_limit(self) -> None:
        """Shrink pools that date from a larger budget, as soon as their sessions fit."""
        self._shrink_above(self._most_cells - self._log_cells)

    def shrink_to_limit(self) -> None:
        """Shrink pools that occupy memory which `limit` leaves to another engine."""
        if self._lent_cells:
            self._shrink_above(self._most_cells - self._log_cells - self._lent_cells)

    def _shrink_above(self, cells: int) -> None:
        if any(segment.kv.pool.cells > cells for segment in self.segments):
            with suppress(Busy):  # tried again at the next rest
                self.shrink()

    def shrink(self) -> None:
        """Shrink the KV pools that are mostly unused. Raises Busy."""
        self.sequences.tidy()
        for segment in self.segments:
            segment.kv.pool.shrink()

    @property
    def _logs_bytes(self) -> int:
        """The bytes of the boundary logs that the cost of KV cells does not include."""
        return sum(session.log_bytes for session in self._front_parts)

    def _grains_in(self, charge_bytes: int) -> float:
        return self._most_cells * charge_bytes / (GRAIN * max(1, self.kv_bytes))

    def _divide_budget(self) -> None:
        self._limit_pools()

    def _limit_pools(self) -> None:
        for segment in self.segments:
            segment.kv.pool.soft_limit = self._most_cells - self._log_cells - self._lent_cells - self._standby_cells


class WindowMemory(KvMemory):
    """The KV memory budget of a stage with sliding-window layers (`WindowedKv`).

    Layers with a sliding ``window`` keep their tokens in ``cache``, which shares the budget with the pool. Such layers are
    never cut into segments.
    """

    def __init__(
        self, plan: StagePlan, segments: Segments, window: SlidingWindow, cache: WindowCache, kv_bytes: int
    ) -> None:
        cost = TokenCost.split(plan.cost.lasting_bytes, window.bytes_in(plan.layers), cache.span)
        super().__init__(plan, segments, cost, kv_bytes)
        self.window = window
        self.cache = cache
        self._limit_bytes = kv_bytes
        self._budget = WindowBudget(segments.first.kv.pool, cache, cost, kv_bytes)

    @property
    def pool_bytes(self) -> int:
        return super().pool_bytes + self._budget.cache_bytes

    @property
    def checkpoint_bytes(self) -> int:
        self.sequences.tidy()
        slots = self.cache.slots_before(self.cost.kept)
        rounding_bytes = GRAIN * self.cost.lasting_bytes  # of the pool beside them
        return slots * self.cost.window_bytes + rounding_bytes if slots else 0

    def drop_checkpoints(self, *, marks: bool) -> None:
        if marks:
            self.cache.drop_marks()
        else:
            self.cache.drop_checkpoints()

    def windows(self, layers: LayerRange, /) -> dict[int, int]:
        return {layer: self.window.span for layer in self.window.layers if layer in layers}

    def make_space(self, rows: int) -> None:
        self._budget.make_space(rows, min(rows, self.cost.kept))

    def reserve(self, layers: LayerRange, tokens: int, have: int) -> None:
        self._budget.make_space(tokens - have, max(0, min(tokens, self.cost.kept) - have))
        super().reserve(layers, tokens, have)

    def limit(self, limit_bytes: int, _standby_bytes: int, /) -> None:
        """Set nothing aside for copies, because the window cache takes memory only as far as it is used."""
        self._limit_bytes = limit_bytes
        super().limit(limit_bytes, 0)

    def shrink_to_limit(self) -> None:
        super().shrink_to_limit()
        if self._lent_cells and self.pool_bytes > self._limit_bytes:
            self._budget.shrink()

    def shrink(self) -> None:
        super().shrink()
        self._budget.shrink()

    def _divide_budget(self) -> None:
        super()._divide_budget()
        self._budget.resize(self.kv_bytes - self._logs_bytes)
