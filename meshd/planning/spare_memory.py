"""Divides a model's KV cache memory on one node between its in-memory engine and its spares, which run from disk.

While the spares sleep, they share a fixed allowance for replicated KV caches, and spill the rest to disk. Once a spare
serves, all engines get space for the same number of tokens. The in-memory engine keeps its context as far as it can shed
weights to make up for the spare's memory. Whatever a spare's sessions leave free caches its weights.

An engine that has loaded a lost node's layers has less KV cache memory than before. It keeps its context in the same way.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from meshd.models.sizes.kv_budget import PoolCost, kv_bytes_for, tokens_held
from meshd.vocabulary import MB, LayerRange, ModelSpec

# A token's activations in a forward pass take as much memory as this many hidden states (35 were measured).
WORKING_ROWS: Final = 40
# An engine that runs layers from disk leaves enough memory free of cached weights for a forward pass of this many
# tokens. Reallocating a KV cache needs the same amount.
RESERVED_ROWS: Final = 128
# Memory estimates assume a KV cache of this many tokens.
TYPICAL_TOKENS: Final = 4096
# An engine that sheds weights needs this much memory for the buffers that stream them.
SHEDDING_BUFFER_BYTES: Final = 40 * MB
_ALLOWANCE_DIVISOR: Final = 32  # The sleeping spares' allowance is the KV cache memory divided by this number.


@dataclass(frozen=True, slots=True)
class SpareUse:
    """A spare with ``layers``. Tensors that cannot be streamed take ``copied_bytes`` of its KV budget."""

    layers: LayerRange
    serves: bool = False
    copied_bytes: int = 0


@dataclass(frozen=True, slots=True)
class KvGrant:
    """An engine's part of the memory (`Engine.resize_kv` and `Engine.limit_caches`).

    Sessions may use ``kv_bytes``, which determines the context length. If ``space_bytes`` is set, the sessions and all
    caches must fit into it together. An engine that ``sheds`` frees weights for what does not, so its space may be
    negative. ``spares_serve`` allows a sleeping spare to wake.
    """

    kv_bytes: int
    space_bytes: int | None = None
    spares_serve: bool = False
    sheds: bool = False

    @property
    def most_bytes(self) -> int:
        return self.kv_bytes if self.space_bytes is None else self.space_bytes


@dataclass(frozen=True, slots=True, kw_only=True)
class SharedKv:
    """A node's ``kv_bytes`` for a model, of which it has the layers ``own`` in memory, or none.

    ``disk_spec`` gives the sizes in a spare, and ``runtime_bytes`` is what a spare takes when it wakes. The in-memory
    engine can free ``sheddable_bytes`` of its weights. It does so to hold ``kept_tokens``, even without a spare.
    ``copies`` says whether the node stores replicated KV caches. ``own_cost`` is what a loaded engine reports. It replaces
    the estimate from ``spec``, which averages over layers and assumes the fewest recurrent states.
    """

    spec: ModelSpec
    disk_spec: ModelSpec
    kv_bytes: int
    own: LayerRange | None
    own_cost: PoolCost | None = None
    sheddable_bytes: int = 0
    kept_tokens: int = 0
    runtime_bytes: int = 0
    copies: bool = True

    @property
    def pass_bytes(self) -> int:
        """The memory that a spare needs for a forward pass."""
        return RESERVED_ROWS * WORKING_ROWS * 4 * self.spec.hidden_size if self.runtime_bytes else 0

    def divide(
        self, spares: Sequence[SpareUse], held_bytes: int = 0, startup_bytes: int = 0
    ) -> tuple[KvGrant, list[KvGrant]]:
        """Return the grants of the in-memory engine and of each spare.

        The in-memory engine holds ``held_bytes`` now. No spare's caches get what it cannot release, or the
        ``startup_bytes`` that new spares need while they are verified.
        """
        serving = [spare for spare in spares if spare.serves]
        allowance = self._allowance(len(spares))
        own_budget, *budgets = self._budgets(serving, len(spares))
        own_space = self._physical_bytes(len(serving), len(spares)) - sum(budgets)
        weights = [self.spec.stored_bytes(spare.layers) for spare in serving]
        # Memory that the in-memory engine does not usually need, and can replace by shedding, caches the spares' weights.
        # Their forward passes get theirs even if it must shed for that.
        least_space = own_budget - self.sheddable_bytes
        usual_space = max(least_space, min(own_budget, self._costs((), TYPICAL_TOKENS)[0]))
        lent_bytes = min(max(0, own_space - usual_space), sum(weights))
        lent_bytes = max(lent_bytes, min(len(serving) * self.pass_bytes, own_space - least_space))
        own_space = max(own_space - lent_bytes, least_space)
        if self.sheddable_bytes:
            # Further weights make way for a new spare's start, so that the serving spares keep their cached chats.
            shed_bytes = max(0, min(startup_bytes - lent_bytes, own_space + self.sheddable_bytes - held_bytes))
            own_space, lent_bytes = own_space - shed_bytes, lent_bytes + shed_bytes
        more_bytes = lent_bytes - startup_bytes - max(0, held_bytes - own_space - self.sheddable_bytes)
        awake = {}
        for spare, budget, weight_bytes in zip(serving, budgets, weights, strict=True):
            space_bytes = budget + more_bytes * weight_bytes // max(1, sum(weights))
            awake[spare] = KvGrant(budget, max(allowance, space_bytes), spares_serve=True)
        grants = [
            awake.get(spare) or KvGrant(self.budget_of(spare, serving, len(spares)), allowance) for spare in spares
        ]
        sheds = self.sheddable_bytes > 0 and (bool(serving) or own_budget > self.kv_bytes)
        if not (serving or sheds):
            return KvGrant(own_budget, self._physical_bytes(0, len(spares)) if allowance else None), grants
        space_bytes = own_space if serving else self._physical_bytes(0, len(spares))
        return KvGrant(own_budget, space_bytes, spares_serve=bool(serving), sheds=sheds), grants

    def budget_of(self, spare: SpareUse, serving: Sequence[SpareUse], spares: int) -> int:
        """Return the KV budget that one of a node's ``spares`` would get if it joined those that are ``serving``."""
        return self._budgets([*serving, spare], spares)[-1]

    def tokens_with(self, ranges: Sequence[LayerRange]) -> int:
        """Return the longest session that the node can hold while it also runs these layers from disk."""
        own_budget, *budgets = self._budgets([SpareUse(layers) for layers in ranges], len(ranges))
        held = [tokens_held(self.disk_spec, *each) for each in zip(ranges, budgets, strict=True)]
        return min(self._own_tokens(own_budget), *held)

    def _allowance(self, spares: int) -> int:
        return self.kv_bytes // (_ALLOWANCE_DIVISOR * spares) if spares and self.copies else 0

    def _physical_bytes(self, serving: int, spares: int) -> int:
        """Return the memory that is left for the KV caches of the engines that are awake. It may be negative."""
        asleep_bytes = (spares - serving) * self._allowance(spares)
        return self.kv_bytes - asleep_bytes - serving * self.runtime_bytes

    def _budgets(self, serving: Sequence[SpareUse], spares: int) -> list[int]:
        """Return the KV budgets of the in-memory engine and of the ``serving`` spares.

        They are in proportion to the costs of the longest session that fits. The ratio at another length can be very
        different, because boundary logs, sliding windows and recurrent states stop growing.
        """
        most_bytes = max(self._physical_bytes(len(serving), spares) + self.sheddable_bytes, self.kv_bytes // 2)
        wanted_bytes = max(self.kv_bytes, self._costs((), self.kept_tokens)[0] if self.kept_tokens else 0)
        if not serving:
            return [max(self.kv_bytes, min(wanted_bytes, most_bytes))]
        context = self._own_tokens(wanted_bytes)
        fitting = bisect_right(range(1, context + 1), most_bytes, key=lambda tokens: sum(self._costs(serving, tokens)))
        costs = self._costs(serving, max(fitting, min(context, TYPICAL_TOKENS)))
        if self.own and wanted_bytes * sum(costs) <= most_bytes * costs[0]:
            return [wanted_bytes * cost // costs[0] for cost in costs]
        budgets = [most_bytes * cost // sum(costs) for cost in costs]
        if (tokens := self._own_tokens(budgets[0])) < context:
            # A spare advertises the context that survives a failure, so it must not hold more than the other engine.
            budgets[1:] = map(min, budgets[1:], self._costs(serving, tokens)[1:])
        return budgets

    def _costs(self, serving: Sequence[SpareUse], tokens: int) -> list[int]:
        """Return the memory for a session of ``tokens`` in the in-memory engine and in each of the ``serving`` spares."""
        tokens = max(1, min(tokens, self.spec.context))
        spares = (kv_bytes_for(self.disk_spec, each.layers, tokens) + each.copied_bytes for each in serving)
        return [self._own_bytes(tokens), *spares]

    def _own_bytes(self, tokens: int) -> int:
        if self.own is None:
            return 0
        return self.own_cost.bytes_for(tokens) if self.own_cost else kv_bytes_for(self.spec, self.own, tokens)

    def _own_tokens(self, kv_bytes: int) -> int:
        """Return the context of the in-memory engine with this budget, or the model's if there is no such engine."""
        if self.own is None:
            return self.spec.context
        tokens = self.own_cost.tokens_in(kv_bytes) if self.own_cost else tokens_held(self.spec, self.own, kv_bytes)
        return min(self.spec.context, tokens)
