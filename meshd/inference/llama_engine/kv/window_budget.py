"""Divides one KV budget between the KV pool and the sliding-window cache.

Many short sessions mostly need window cache slots, while one long session mostly needs pool cells, so each cache has
its own limit. When either reaches its limit, each gets what it needs plus half of the remainder, which keeps expensive
resizes rare. Nothing is evicted here, because the ledger ensures that all sessions fit. The module is single-threaded.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from meshd.errors import Busy
from meshd.inference.llama_engine.kv.pool import KV_CELL_GRANULARITY, Pool
from meshd.inference.llama_engine.kv.window_cache import WindowCache
from meshd.models.sizes.kv_budget import TokenCost

# The window cache is compacted when its free slots take more than an eighth of the KV budget.
_COMPACTION_DIVISOR: Final = 8


class WindowBudget:
    """Keeps the KV ``pool`` and the sliding-window ``cache`` within a combined budget of ``kv_bytes``.

    ``cost`` gives a token's size in each of them. The budget holds only as long as the sessions' tokens fit in it.
    """

    def __init__(self, pool: Pool, cache: WindowCache, cost: TokenCost, kv_bytes: int) -> None:
        self._pool, self._cache, self._cost = pool, cache, cost
        self._kv_bytes, self._most_slots = kv_bytes, 0

    @property
    def cache_bytes(self) -> int:
        """The resident size of the window cache in bytes."""
        return self._cache.resident * self._cost.window_bytes

    def resize(self, kv_bytes: int, cost: TokenCost) -> None:
        """Change the combined budget, and divide it again between the KV pool and the window cache."""
        self._kv_bytes = kv_bytes
        self._cost = cost
        with suppress(Busy):  # If the pool cannot shrink now, it does so later, when the stage is idle.
            self._divide(0, 0)

    def make_space(self, cells: int, slots: int) -> None:
        """Divide the budget again, if necessary, to make space for new tokens. Raises Busy.

        The KV pool needs ``cells`` more cells, and the window cache needs ``slots`` more slots.
        """
        if self._pool.used + cells > self._pool.most_cells or self._cache.live + slots > self._most_slots:
            self._divide(cells, slots)

    def shrink(self) -> None:
        """Release the memory of free slots, if there is enough of it to justify a compaction."""
        if (self._cache.resident - self._cache.live) * self._cost.window_bytes > self._kv_bytes // _COMPACTION_DIVISOR:
            self._cache.compact()

    def _divide(self, cells: int, slots: int) -> None:
        pool = self._pool
        cache = self._cache
        cost = self._cost
        live = pool.live
        free = self._kv_bytes - (live + cells) * cost.lasting_bytes - (cache.live + slots) * cost.window_bytes
        most = max(live + cells + min(free, free // 2) // cost.lasting_bytes, live + min(cells, slots), 1)
        pool.most_cells = min(
            most + -most % KV_CELL_GRANULARITY, max(cost.cells_in(self._kv_bytes), KV_CELL_GRANULARITY)
        )
        left_bytes = self._kv_bytes - pool.most_cells * cost.lasting_bytes
        self._most_slots = max(left_bytes // cost.window_bytes, cache.live + slots)
        if cache.resident > self._most_slots:
            cache.compact()
        if pool.cells > pool.most_cells:
            pool.shrink()
