"""Accounts for a stage's KV memory: computes what each session costs, and limits the size of any pools of cells.

The module is single-threaded.
"""

from __future__ import annotations

import itertools
import weakref
from abc import ABC, abstractmethod
from collections.abc import Mapping
from contextlib import suppress
from typing import Protocol, cast

from meshd.errors import Busy
from meshd.inference.llama_engine.kv.boundary_log import LogStore
from meshd.inference.llama_engine.kv.cell_pool import DROPPED_SEQUENCE, KV_CELL_GRANULARITY, PASS_ROWS, CellPool
from meshd.inference.llama_engine.kv.checkpoints import Sequences
from meshd.inference.llama_engine.kv.paged_pool import PagedPool
from meshd.inference.llama_engine.kv.sequence_tables import WindowTables
from meshd.inference.llama_engine.segment import Segments
from meshd.inference.llama_engine.stage_plan import StagePlan
from meshd.inference.worker.kv.block_pool import BLOCK_TOKENS
from meshd.models.sizes.kv_budget import MAX_LOG_BYTES, RESERVED_CELLS, PoolCost, SlidingWindow, TokenCost
from meshd.vocabulary import LayerRange


class _Logging(Protocol):
    """A session that keeps a boundary log, which is the hidden states that it has sent to the next stage."""

    @property
    def log_bytes(self) -> int: ...

    @property
    def running_tokens(self) -> int: ...


class KvMemory(ABC):
    """Keeps the KV caches of a stage's ``segments`` within a budget of ``kv_bytes``.

    Each token occupies one KV cell, and ``cost`` gives the size of a cell.
    """

    def __init__(self, plan: StagePlan, segments: Segments, cost: TokenCost, kv_bytes: int) -> None:
        self.plan = plan
        self.segments = segments
        self.logs = LogStore(plan.row_bytes, MAX_LOG_BYTES, segments.folder)
        self.kv_bytes = kv_bytes
        self.sequences = Sequences(range(DROPPED_SEQUENCE + 1, plan.sequences - 1), segments.forget)
        self.retirements = itertools.count(1)  # This numbers the chats in the order in which they are cached.
        self._most_cells = plan.cells_in(kv_bytes, cost)
        self._full_cost = cost
        self.cost = cost.amortised(self._most_cells)
        # These sessions stop before the model's last layer, so they log their output hidden states for failover. Those
        # logs are charged separately (see `extra_log_bytes`).
        self._sessions_with_logs = weakref.WeakSet[_Logging]()

    def charge_for(self, tokens: int) -> int:
        """Return the bytes of the KV budget that a session of ``tokens`` is charged.

        The minimum charge is the budget divided by the session limit, so the budget also bounds the number of llama.cpp
        sequences in use.
        """
        longest_bytes = self._bytes_of(self._longest)
        return max(-(-self._bytes_of(tokens) * self.kv_bytes // longest_bytes), self.kv_bytes // self.plan.sessions)

    @property
    def pool_cost(self) -> PoolCost:
        """The relation between a KV budget and the longest session that it holds."""
        return PoolCost(self._full_cost, self.plan.state_bytes)

    @property
    def _longest(self) -> int:
        """The number of tokens in a session that is charged the whole budget."""
        return self._most_cells - RESERVED_CELLS

    def _bytes_of(self, tokens: int) -> int:
        return self.cost.of(tokens)

    def shares_prefix(self, _sequence: int, /) -> bool:
        """Whether a session that continues this sequence would share its memory."""
        return True

    def shared_bytes(self, tokens: int, more: int) -> int:
        """Return how many bytes of the KV budget a session shares with a new session that reuses its prefix.

        ``tokens`` is the length of the common prefix, and ``more`` is the number of tokens that the new session will
        append. The logged output hidden states are not shared, nor is the part of the sliding window that the new
        session moves past.
        """
        cost = self.cost
        common_bytes = cost.of(tokens) - tokens * cost.log_bytes - min(more, tokens, cost.kept) * cost.window_bytes
        return max(0, common_bytes) * self.kv_bytes // self._bytes_of(self._longest)

    def extra_log_bytes(self, layers: LayerRange, tokens: int) -> int:
        """Return the extra RAM that a session of ``tokens`` on ``layers`` needs for logging its output hidden states.

        The cost of a KV cell normally includes them. The result is non-zero only if the stage holds the model's last
        layer but the session stops before it. Such a session must reach the stage's whole context too, so the rows that
        the budget cannot hold beside its KV cache move to disk.
        """
        plan = self.plan
        is_extra = layers.end < plan.layers.end == plan.num_layers
        return min(tokens * plan.row_bytes, self._log_limit_bytes(tokens)) if is_extra else 0

    def _log_limit_bytes(self, tokens: int) -> int:
        """Return the RAM that the logs may take beside the KV cache of a session of ``tokens``."""
        return min(MAX_LOG_BYTES, max(0, self.kv_bytes - self.charge_for(tokens)))

    def count_log(self, session: _Logging) -> None:
        """Count a session's logged output hidden states against the KV budget, for as long as the session exists."""
        self._sessions_with_logs.add(session)

    def fit_logs(self) -> None:
        """Keep the logged hidden states within the RAM that their sessions are charged for."""
        longest = max((session.running_tokens for session in self._sessions_with_logs), default=0)
        self.logs.limit(self._log_limit_bytes(longest) if longest else MAX_LOG_BYTES)

    @property
    @abstractmethod
    def pool_bytes(self) -> int:
        """The bytes allocated for sessions and cached chats, whether they use them or not."""

    @property
    def reserved_bytes(self) -> int:
        """The bytes of the budget that only running sessions can use, and which stay allocated without them."""
        return 0

    @property
    def _states_bytes(self) -> int:
        return self.plan.state_bytes + self.segments.first.kv.deferred_bytes

    @property
    def checkpoint_bytes(self) -> int:
        """The size in bytes of the sliding-window checkpoints, which are not charged to any session."""
        return 0

    def drop_checkpoints(self, *, marks: bool) -> None:  # noqa: B027  # Only sliding windows have checkpoints.
        """Free the sliding-window checkpoints that are not at a cache breakpoint.

        If ``marks`` is true, also free checkpoints at cache breakpoints (`WindowTables.drop_marks`).
        """

    def windows(self, _layers: LayerRange, /) -> dict[int, int]:
        """Return the window size of each layer that keeps only a sliding window."""
        return {}

    def resize(self, kv_bytes: int) -> None:
        """Change the KV memory budget to ``kv_bytes``."""
        self.kv_bytes = kv_bytes
        self._most_cells = self.plan.cells_in(kv_bytes, self._full_cost)
        self.cost = self._full_cost.amortised(self._most_cells)

    @abstractmethod
    def require_space(self, rows: int, /) -> None:
        """Raise Busy if the budget has no space for ``rows`` tokens that the ledger has not reserved."""

    # The remaining methods size the pools of cells. Blocks need none of that.

    @property
    def unallocated_bytes(self) -> int:
        """The bytes that `reserved_bytes` includes, but which a resize in progress has yet to allocate."""
        return 0

    def prepare_step(self, _layers: LayerRange, _rows: Mapping[int, int], /) -> None:
        """Make space for a step that adds this many tokens to each sequence. Raises Busy."""
        return

    def reserve(self, _layers: LayerRange, _tokens: int, _have: int, _sequence: int | None = None, /) -> None:
        """Make space for the session with this sequence to grow to a number of tokens. Raises Busy."""
        return

    def limit(self, _spare_bytes: int, /) -> None:
        """Limit the headroom that the pools take when they are resized."""
        return

    def shrink(self) -> None:
        """Shrink the pools that are mostly unused or over their limit. If that fails, they stay as they are."""
        return


class CellMemory(KvMemory):
    """The KV memory budget of a stage whose running sessions are in llama.cpp's cells.

    At most ``ram_bytes`` of the budget are in RAM, where they can hold blocks. The rest is GPU memory.
    """

    def __init__(self, plan: StagePlan, segments: Segments, kv_bytes: int, ram_bytes: int) -> None:
        super().__init__(plan, segments, plan.cost, kv_bytes)
        self._ram_bytes = ram_bytes
        self._log_cells = 0  # The logged hidden states take as much memory as this many KV cells.

    def shares_prefix(self, sequence: int, /) -> bool:
        return all(pool.shares_prefix(sequence) for pool in self.segments.pools())

    @property
    def pool_bytes(self) -> int:
        pools = self.segments.pools()
        cells = max(pool.cells for pool in pools)
        cells_bytes = self._full_cost.amortised(cells).lasting_bytes * cells
        return self._states_bytes + cells_bytes + sum(pool.parked_bytes for pool in pools) + self._logs_bytes

    @property
    def reserved_bytes(self) -> int:
        def reserved_by(pool: CellPool) -> int:
            pool_bytes = min(pool.cells, self._most_cells) * self.kv_bytes // self._most_cells
            return max(pool_bytes, self.kv_bytes - self._ram_bytes) - sum(map(self.charge_for, pool.cached_lengths))

        return max(0, *map(reserved_by, self.segments.pools()))

    def resize(self, kv_bytes: int) -> None:
        super().resize(kv_bytes)
        self.segments.limit(self._most_cells)
        self._limit_pools()

    def require_space(self, _rows: int, /) -> None:
        """Do nothing, because a pool raises Busy itself when it is full."""

    @property
    def unallocated_bytes(self) -> int:
        return max(pool.unallocated_cells for pool in self.segments.pools()) * self.cost.lasting_bytes

    def prepare_step(self, layers: LayerRange, rows: Mapping[int, int], /) -> None:
        for pool in self.segments.pools(layers):
            pool.prepare_step(rows)

    def reserve(self, layers: LayerRange, tokens: int, have: int, sequence: int | None = None, /) -> None:
        # The session gets 25 % of headroom. Growing later would stall decode, by 0.5 s at 4,096 cells with SmolLM2.
        for pool in self.segments.pools(layers):
            pool.expect(tokens + max(PASS_ROWS, tokens // 4) - have, sequence)

    def limit(self, spare_bytes: int, /) -> None:
        for pool in self.segments.pools():
            pool.spare_cells = spare_bytes // self.cost.lasting_bytes

    def shrink(self) -> None:
        self.sequences.tidy()
        for pool in self.segments.pools():
            with suppress(Busy):
                pool.shrink()

    def fit_logs(self) -> None:
        """Also keep the pools out of the logs' memory."""
        super().fit_logs()
        # Charging that memory to the sessions is not enough, because a pool does not shrink when a session finishes.
        cells = KV_CELL_GRANULARITY * -(-self._logs_bytes // (KV_CELL_GRANULARITY * self.cost.lasting_bytes))
        if cells != self._log_cells:
            self._log_cells = cells
            self._limit_pools()

    @property
    def _logs_bytes(self) -> int:
        """The total size of the logged output hidden states that are not included in the cost of KV cells."""
        return min(sum(session.log_bytes for session in self._sessions_with_logs), MAX_LOG_BYTES)

    def _limit_pools(self) -> None:
        pools = self.segments.pools()
        for pool in pools:
            pool.soft_limit = self._most_cells - self._log_cells
        if any(pool.cells > pool.soft_limit for pool in pools):
            self.shrink()


class PagedMemory(KvMemory):
    """The KV memory budget of a stage with a paged cache, which has a single segment.

    Sessions are charged for whole blocks. The cache takes only the memory that they hold, so it needs no resizing.
    """

    def __init__(self, plan: StagePlan, segments: Segments, pool: PagedPool, cost: TokenCost, kv_bytes: int) -> None:
        super().__init__(plan, segments, cost, kv_bytes)
        self._pool = pool

    def charge_for(self, tokens: int) -> int:
        """Return the bytes of the KV budget that a session of ``tokens`` is charged.

        A session of one block may also use the reserved cells, so that an admission check fits the smallest cache.
        """
        if tokens > BLOCK_TOKENS:
            return super().charge_for(tokens)
        share_bytes = self._bytes_of(tokens) * self.kv_bytes // self.cost.of(self._most_cells)
        return max(share_bytes, super().charge_for(0))

    def _bytes_of(self, tokens: int) -> int:
        # The longest session is not rounded up, because the reserved cells cover the rest of its last block.
        padded = max(tokens, min(tokens + -tokens % BLOCK_TOKENS, self._longest))
        # A window that has begun to slide also starts within a block.
        return self.cost.of(padded) + min(max(0, padded - self.cost.kept), BLOCK_TOKENS) * self.cost.window_bytes

    def shared_bytes(self, tokens: int, more: int) -> int:
        return super().shared_bytes(tokens - tokens % BLOCK_TOKENS, more + tokens % BLOCK_TOKENS)

    @property
    def pool_bytes(self) -> int:
        return self._states_bytes + self._pool.nbytes + self.logs.ram_bytes

    def require_space(self, rows: int, /) -> None:
        self.sequences.tidy()
        most_bytes = self._bytes_of(self._most_cells + -self._most_cells % BLOCK_TOKENS)
        if self._pool.nbytes + rows * self.cost.of(1) > most_bytes:
            raise Busy("full: no memory for the KV cache of more tokens")


class WindowMemory(PagedMemory):
    """The KV memory budget of a paged cache whose sliding-window layers keep only ``window``."""

    def __init__(
        self, plan: StagePlan, segments: Segments, pool: PagedPool, window: SlidingWindow, kv_bytes: int
    ) -> None:
        cost = plan.cost.with_window(window.bytes_in(plan.layers), window.span)
        super().__init__(plan, segments, pool, cost, kv_bytes)
        self.window = window

    @property
    def cache(self) -> WindowTables:
        """The block tables of the sliding-window layers."""
        return cast(WindowTables, self._pool.windows)

    @property
    def checkpoint_bytes(self) -> int:
        return self.cache.earlier_bytes(self.cost.kept)

    def drop_checkpoints(self, *, marks: bool) -> None:
        if marks:
            self.cache.drop_marks()
        else:
            self.cache.drop_checkpoints()

    def windows(self, layers: LayerRange, /) -> dict[int, int]:
        return {layer: self.window.span for layer in self.window.layers if layer in layers}
