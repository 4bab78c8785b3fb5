"""Hands one model's KV memory on this node from one engine to another, as `SharedKv` divides it.

An engine gets more memory only after every engine that must give some up has confirmed the release.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import trio

from meshd.inference.engine import Engine
from meshd.inference.engines import disk_working_bytes
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import Loader
from meshd.models.dtypes import GGUF
from meshd.models.sizes.experts import missed_share
from meshd.models.sizes.kv_budget import kv_bytes_for, spec_from_disk
from meshd.planning.node_memory import MIN_POOL_GROWTH
from meshd.planning.spare_memory import TYPICAL_TOKENS, KvGrant, SharedKv, SpareUse
from meshd.ticks import tick
from meshd.vocabulary import LayerRange, ModelSpec

# While the node has a spare, the engines' use of memory is checked at this interval.
REBALANCE_INTERVAL_S: Final = 0.5
_LOADING_RESERVE_DIVISOR: Final = 4  # A quarter of the KV budget stays free for an engine that is still loading.
_GROWTH_MARGIN_TOKENS: Final = 256  # A conversation can grow by this many tokens before its memory is adjusted.
# While a spare loads and is verified, it takes this multiple of its working memory (up to 1.85 was measured).
_STARTUP_MEMORY_FACTOR: Final = 2
_ASLEEP_AFTER_S: Final = 5.0  # A new spare has gone to sleep, and freed that memory, this long after its start.


class ModelKv:
    """Divides a model's KV budget between its in-memory engine and its engines that run from disk.

    ``surveyed_states`` are the sizes of recurrent states that ``spec`` counts as weights (`spec_from_disk`).
    """

    def __init__(self, spec: ModelSpec, served: ServedModel, surveyed_states: Sequence[int] = ()) -> None:
        self._spec = spec
        self._disk_spec = spec_from_disk(spec, surveyed_states)
        self._served = served
        self._kv_bytes = 0
        self.kept_tokens = 0
        self._from_disk: list[Engine] = []
        self._granted: dict[Engine, KvGrant] = {}
        self._unconfirmed = 0  # This many releases of memory have been ordered, but not confirmed.
        self._starting = 0  # This many spares are being loaded or verified.
        self._asleep_at = -math.inf

    @property
    def total_bytes(self) -> int:
        return self._kv_bytes

    def keep_context(self, tokens: int) -> None:
        """From the next `resize` on, let the in-memory engine shed weights to hold ``tokens``."""
        self.kept_tokens = tokens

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
        return self._shared.budget_of(SpareUse(layers), (), 1)

    def tokens_from_disk(self, kv_bytes: int, ranges: Sequence[LayerRange]) -> int:
        """Return the longest session that spares of ``ranges`` hold in ``kv_bytes``, while no layers are in memory."""
        return replace(self._shared, kv_bytes=kv_bytes, own=None, own_cost=None, sheddable_bytes=0).tokens_with(ranges)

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

        The estimate assumes that a typical conversation's KV cache is in memory too. The weights that the in-memory
        engine sheds count as missed.
        """
        shared = self._shared
        tokens = min(self._spec.context, TYPICAL_TOKENS)
        own, (spare,) = shared.divide([SpareUse(layers, serves=True)])
        own_bytes = min(own.kv_bytes, kv_bytes_for(self._spec, shared.own, tokens)) if shared.own else 0
        kept_bytes = spare.most_bytes - shared.pass_bytes - kv_bytes_for(self._disk_spec, layers, tokens)
        return missed_share(self._spec, layers, max(0, kept_bytes - max(0, own_bytes - own.most_bytes)))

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

    async def share_with(self, engine: Engine) -> None:
        """Give ``engine``, which runs from disk, its part of the KV memory until it stops."""
        self._from_disk.append(engine)
        engine.on_wants_memory(self._divide)
        divided_for: object = None
        try:
            while engine.health().alive:
                if (inputs := self._inputs()) != divided_for:
                    divided_for = inputs
                    self._divide()
                await tick(REBALANCE_INTERVAL_S)
        finally:
            self._from_disk.remove(engine)
            self._divide()

    def _inputs(self) -> object:
        """Return the inputs of `_divide` that change without notice."""
        spares = list(map(self._use, self._from_disk))
        return (
            self._served.engine,
            spares,
            any(each.serves for each in spares) and (self._held_bytes(), self._startup_bytes()),
        )

    @property
    def _shared(self) -> SharedKv:
        own = self._served.engine
        return SharedKv(
            spec=self._spec,
            disk_spec=self._disk_spec,
            kv_bytes=self._kv_bytes,
            own=own.info.layers if own else None,
            own_cost=own.info.kv_cost if own else None,
            sheddable_bytes=own.info.sheddable_bytes if own else 0,
            kept_tokens=self.kept_tokens,
            runtime_bytes=disk_working_bytes(self._spec),
            copies=self._served.copies,
        )

    def _use(self, engine: Engine) -> SpareUse:
        health = engine.health()
        has_requests = health.sessions > 0 and engine in self._served.spares.values()
        # A new spare first gets its allowance, so that it takes no memory before that has been released.
        serves = engine in self._granted and (engine.info.needed or health.wants_memory or has_requests)
        return SpareUse(engine.info.layers, serves, engine.info.copied_bytes)

    def _held_bytes(self) -> int:
        """Return the memory that the in-memory engine holds, or that is kept for it while it loads."""
        own = self._served.engine
        return own.health().kv_held_bytes if own else self._kv_bytes // _LOADING_RESERVE_DIVISOR

    def _startup_bytes(self) -> int:
        starting = self._starting + (bool(self._from_disk) and trio.current_time() < self._asleep_at)
        return starting * _STARTUP_MEMORY_FACTOR * disk_working_bytes(self._spec)

    def _divide(self) -> None:
        """Order the releases that the engines' use calls for, and grant the memory that is free."""
        spares = list(map(self._use, self._from_disk))
        ranges = [spare.layers for spare in spares]
        self._served.take_awake_tokens(max(1, self._shared.tokens_with(ranges)) if len(ranges) > 1 else 0)
        own_grant, grants = self._shared.divide(spares, self._held_bytes(), self._startup_bytes())
        wanted = dict(zip(self._from_disk, grants, strict=True))
        if (own := self._served.engine) is not None:
            wanted = {own: own_grant, **wanted}
        self._granted = {engine: grant for engine, grant in self._granted.items() if engine in wanted}
        growing = {engine: grant for engine, grant in wanted.items() if self._is_growth(engine, grant)}
        self._unconfirmed += 1  # This keeps a confirmation that comes at once from dividing again.
        for engine, grant in wanted.items():
            if engine not in growing:
                self._give(engine, grant, is_release=True)
        self._unconfirmed -= 1
        if not self._unconfirmed:
            for engine, grant in growing.items():
                self._give(engine, grant, is_release=False)

    def _is_growth(self, engine: Engine, grant: KvGrant) -> bool:
        before = self._granted.get(engine, grant)
        if engine.info.from_disk and grant.spares_serve != before.spares_serve:
            return grant.spares_serve
        return grant.most_bytes > before.most_bytes

    def _give(self, engine: Engine, grant: KvGrant, *, is_release: bool) -> None:
        before = self._granted.get(engine)
        self._granted[engine] = grant
        if before is None or before.kv_bytes != grant.kv_bytes:
            # Signal the change afterwards, because the node advertises its KV capacity to its peers.
            engine.resize_kv(grant.kv_bytes, then=self._served.changed.emit)
        has_limit = grant.space_bytes is not None or (before is not None and before.space_bytes is not None)
        if has_limit and grant != before:
            self._unconfirmed += is_release
            then = self._confirm if is_release else lambda: None
            engine.limit_caches(grant, then)

    def _confirm(self) -> None:
        self._unconfirmed -= 1
        if not self._unconfirmed:
            self._divide()

    def _spec_of(self, engine: Engine) -> ModelSpec:
        return self._disk_spec if engine.info.from_disk else self._spec
