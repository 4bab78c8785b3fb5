"""Divides one model's KV memory on this node among its engines (`divide_kv`), as their use changes."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import lru_cache
from operator import attrgetter
from typing import Final

import trio

from meshd.inference.engine import Engine
from meshd.inference.engines import disk_working_bytes
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import Loader
from meshd.models.dtypes import GGUF
from meshd.models.sizes.experts import missed_share
from meshd.models.sizes.kv_budget import RecurrentSpec, kv_bytes_for, kv_type_of, states_bytes, with_kv_type
from meshd.planning.node_memory import MIN_POOL_GROWTH, RESERVED_ROWS, WORKING_ROWS, KvGrant, KvUse, divide_kv
from meshd.ticks import tick
from meshd.vocabulary import LayerRange, ModelSpec

# While an engine runs from disk, the model's KV budget is redistributed at this interval.
REBALANCE_INTERVAL_S: Final = 0.5
_LOADING_RESERVE_DIVISOR: Final = 4  # A quarter of the KV budget stays free for an engine that is still loading.
_GROWTH_MARGIN_TOKENS: Final = 256  # A conversation can grow by this many tokens before its memory is adjusted.
# Memory estimates assume a KV cache of this many tokens. A conversation of 2,000 tokens already grows the cache to this
# size.
_TYPICAL_TOKENS: Final = 4096
# While a spare loads and is verified, it takes this multiple of its working memory (up to 1.85 was measured).
_STARTUP_MEMORY_FACTOR: Final = 2
_ASLEEP_AFTER_S: Final = 5.0  # A new spare has gone to sleep, and freed that memory, this long after its start.
_KV_USAGE: Final = attrgetter("sessions", "kv_used_bytes", "kv_held_bytes", "kv_total_bytes", "kv_claimed_bytes")


class ModelKv:
    """Divides a model's KV budget between its in-memory engine and its engines that run from disk.

    ``surveyed_states`` are the sizes of recurrent states that ``spec`` counts as weights. An engine that runs from disk
    has no budget for weights, so its states take KV memory.
    """

    def __init__(self, spec: ModelSpec, served: ServedModel, surveyed_states: Sequence[int] = ()) -> None:
        self._spec = spec
        self._disk_spec = spec
        if any(surveyed_states):
            self._disk_spec = with_kv_type(RecurrentSpec.of(spec, surveyed_states), kv_type_of(spec))
        self._served = served
        self._kv_bytes = 0
        self._from_disk: list[Engine] = []
        self._granted: dict[Engine, KvGrant] = {}
        self._starting = 0  # This many spares are being loaded or verified.
        self._asleep_at = -math.inf
        self._longest = lru_cache(maxsize=1)(self._find_longest)

    @property
    def total_bytes(self) -> int:
        return self._kv_bytes

    def resize(self, kv_bytes: int) -> None:
        """Change the total KV budget, and redistribute it among the model's engines."""
        self._kv_bytes = kv_bytes
        self._divide()

    async def resized(self) -> None:
        """Wait until each of the model's engines has applied its new KV budget."""
        for engine in list(self._granted):
            await engine.resized()

    def kv_bytes_from_disk(self, layers: LayerRange) -> int:
        """Return the KV budget for an engine that is about to run ``layers`` from disk."""
        tokens = self._common_tokens([layers])
        _, (grant,) = self._grants([KvUse(_cost(self._disk_spec, layers, tokens))], tokens)
        return grant.kv_bytes

    def failover_bytes(self, tokens: int) -> int:
        """Return the bytes that this node needs to hold a replicated KV cache of ``tokens`` tokens and resume it.

        A node with spares (layers that run from disk) needs KV memory for both those layers and its own. With torch, any
        other node needs the memory twice, once for the replicated cache and once for the resumed session.
        """
        tokens = min(self._spec.context, tokens + -tokens % _GROWTH_MARGIN_TOKENS + _GROWTH_MARGIN_TOKENS)
        once_bytes = sum(kv_bytes_for(self._spec_of(each), each.info.layers, tokens) for each in self._served.engines)
        copied_bytes = 0 if self._spec.dtype in GGUF else once_bytes
        more_bytes = disk_working_bytes(self._spec) if self._served.spares else copied_bytes
        return int(MIN_POOL_GROWTH * once_bytes) + more_bytes

    def missed_share(self, layers: LayerRange) -> float:
        """Return the fraction of the weights in ``layers`` that each token must read from disk instead of memory.

        The estimate assumes that a typical conversation's KV cache is in memory too.
        """
        pass_bytes = RESERVED_ROWS * WORKING_ROWS * 4 * self._spec.hidden_size
        kept_bytes = self.kv_bytes_from_disk(layers) - _cost(self._disk_spec, layers, _TYPICAL_TOKENS) - pass_bytes
        return missed_share(self._spec, layers, max(0, kept_bytes))

    def making_space(self, load: Loader) -> Loader:
        """Wrap a loader of spares, so that the spares that are serving evict cached weights while a new one starts."""

        async def load_spare(layers: LayerRange, generation: int, progress: Callable[[str, float], None]) -> Engine:
            self._starting += 1
            try:
                return await load(layers, generation, progress)
            finally:
                self._starting -= 1
                self._asleep_at = trio.current_time() + _ASLEEP_AFTER_S

        return load_spare

    def _startup_bytes(self) -> int:
        starting = self._starting + (trio.current_time() < self._asleep_at)
        return starting * _STARTUP_MEMORY_FACTOR * disk_working_bytes(self._spec)

    async def share_with(self, engine: Engine) -> None:
        """Keep rebalancing the KV budget with ``engine``, which runs from disk, until that engine stops."""
        self._from_disk.append(engine)
        divided_for: object = None
        try:
            while engine.health().alive:
                if (usage := self._usage()) != divided_for:
                    divided_for = usage
                    self._divide()
                await tick(REBALANCE_INTERVAL_S)
        finally:
            self._from_disk.remove(engine)
            self._divide()

    def _usage(self) -> object:
        """Return the inputs of `_divide` that change without notice."""
        engines = filter(None, (self._served.engine, *self._from_disk))
        return self._startup_bytes(), [(engine, engine.info, _KV_USAGE(engine.health())) for engine in engines]

    def _divide(self) -> None:
        tokens = self._common_tokens([engine.info.layers for engine in self._from_disk])
        own_grant, grants = self._grants([self._use(engine, tokens) for engine in self._from_disk], tokens)
        granted = dict(zip(self._from_disk, grants, strict=True))
        for engine, grant in granted.items():
            if engine in self._served.spares.values() and engine.health().kv_used_bytes:
                occupied_bytes = min(grant.space_bytes or 0, grant.occupied_bytes + self._startup_bytes())
                granted[engine] = replace(grant, occupied_bytes=occupied_bytes)
        if (own := self._served.engine) is not None:
            granted = {own: own_grant, **granted}
            # The next rebalancing would be too late, because a pool grows in a fraction of a second.
            own.on_kv_claim(self._divide)
        before = self._granted
        self._granted = granted
        for engine, grant in granted.items():
            self._give(engine, grant, before.get(engine))

    def _give(self, engine: Engine, grant: KvGrant, before: KvGrant | None) -> None:
        if before is None or before.kv_bytes != grant.kv_bytes:
            # Signal the change afterwards, because the node advertises its KV capacity to its peers.
            engine.resize_kv(grant.kv_bytes, then=self._served.changed.emit)
        if grant != replace(before or KvGrant(0), kv_bytes=grant.kv_bytes):
            engine.limit_caches(grant.space_bytes, grant.occupied_bytes, grant.reserve)

    def _common_tokens(self, from_disk: list[LayerRange]) -> int:
        """Return the length of the longest conversation that all engines could hold, but at least a typical length.

        The budget is divided by the engines' costs at this length. Their ratio at a shorter length can be very
        different, because boundary logs, sliding windows and recurrent states stop growing.
        """
        own = self._served.engine
        if own is None or not from_disk:
            return _TYPICAL_TOKENS
        return self._longest(own.info.layers, tuple(from_disk), self._kv_bytes)

    def _find_longest(self, in_memory: LayerRange, from_disk: tuple[LayerRange, ...], kv_bytes: int) -> int:
        def total_bytes(tokens: int) -> int:
            own_bytes = _cost(self._spec, in_memory, tokens)
            return own_bytes + sum(_cost(self._disk_spec, layers, tokens) for layers in from_disk)

        shared_bytes = kv_bytes - disk_working_bytes(self._spec)
        return max(_TYPICAL_TOKENS, bisect_right(range(1, self._spec.context + 1), shared_bytes, key=total_bytes))

    def _grants(self, from_disk: list[KvUse], tokens: int) -> tuple[KvGrant, list[KvGrant]]:
        if not from_disk:
            return KvGrant(self._kv_bytes), []
        own = self._served.engine
        own_use = self._use(own, tokens) if own else KvUse(0, held_bytes=self._kv_bytes // _LOADING_RESERVE_DIVISOR)
        return divide_kv(self._kv_bytes, own_use, from_disk, disk_working_bytes(self._spec), copies=self._served.copies)

    def _use(self, engine: Engine, tokens: int) -> KvUse:
        health = engine.health()
        info = engine.info
        spec = self._spec_of(engine)
        state_bytes = states_bytes(spec, info.layers, health.kv_total_bytes)
        used = health.kv_used_bytes, health.kv_held_bytes
        is_needed = info.needed or (info.from_disk and health.sessions > 0)
        return KvUse(_cost(spec, info.layers, tokens), *used, is_needed, state_bytes, health.kv_claimed_bytes)

    def _spec_of(self, engine: Engine) -> ModelSpec:
        return self._disk_spec if engine.info.from_disk else self._spec


def _cost(spec: ModelSpec, layers: LayerRange, tokens: int) -> int:
    return max(1, kv_bytes_for(spec, layers, min(spec.context, tokens)))
