"""Computes the context length that the room announces for a model.

This is the number of tokens that the best route can hold while it serves no other request. Clients discard their
history when a prompt is too long, so a temporary shortage must not shorten the context. The length is therefore kept
for `CONTEXT_HOLD_S` while a node of that route is gone or lends its memory to a spare, and during a reload. Models that
have moved in meanwhile do not end that time, because a long request evicts them. This module does no I/O, and times are
monotonic seconds.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from meshd.chain.routing.offline_holders import describe_gone, gone_holders, remedy
from meshd.directory import Directory, Member
from meshd.models.dtypes import GGUF
from meshd.models.sizes.kv_budget import (
    RESERVED_CELLS,
    aligned_cells,
    kv_bytes_for,
    kv_type_of,
    token_bytes,
    tokens_held,
    with_kv_type,
)
from meshd.planning.node_memory import legacy_context_limit
from meshd.reconnect import RECONNECT_TIMEOUT_S
from meshd.status import coverage
from meshd.vocabulary import Q8, Advert, LayerRange, ModelSpec, NodeId, Offer, Spare

# A context below this many tokens counts as short, because it is too small for documents and coding agents.
SHORT_CONTEXT_TOKENS: Final = 32_768
# The context length is kept this long after a node disappears, so the node can restart and load its layers.
CONTEXT_HOLD_S: Final = 120.0


def best_route(directory: Directory, spec: ModelSpec) -> tuple[int, frozenset[NodeId]]:
    """Return the longest context, in tokens, that any route supports now, and that route's nodes.

    If some layer has no replica or spare, the result is 0 and no nodes.
    """
    tokens, nodes = _widest(directory, spec.digest, spec.num_layers, partial(_tokens_at, spec=spec))
    return min(tokens, spec.context), nodes


def context_with_q8(directory: Directory, spec: ModelSpec) -> int:
    """Return the context length that the current nodes would support with a q8 KV cache.

    Returns 0 unless the context is currently short and q8 would make it longer.
    """
    tokens = best_route(directory, spec)[0]
    if not 0 < tokens < min(spec.context, SHORT_CONTEXT_TOKENS) or spec.dtype not in GGUF or kv_type_of(spec) == Q8:
        return 0
    in_q8 = with_kv_type(spec, Q8)

    def tokens_at(member: Member, layers: LayerRange) -> int:
        offer = member.advert.offer
        return tokens_held(in_q8, layers, kv_bytes_for(spec, layers, offer.kv_tokens)) if offer.has_kv_types else 0

    longer = min(_widest(directory, spec.digest, spec.num_layers, tokens_at)[0], spec.context)
    return longer if longer > tokens else 0


def advertised_context(directory: Directory, digest: str, num_layers: int) -> int:
    """Return the best route's context length for a model that this node does not serve, or 0 if none is advertised."""
    directory = directory.focused(digest)
    return max(context_without(directory, digest, num_layers, (), None), _held_by_peers(directory, digest))


def context_after_failure(
    directory: Directory, digest: str, num_layers: int, spec: ModelSpec | None
) -> tuple[int, int]:
    """Return the longest chat that survives the loss of any one node, and the longest that the room holds now.

    ``spec`` is None for a model that this node does not serve.
    """
    directory = directory.focused(digest)

    def tokens_at(member: Member, layers: LayerRange) -> int:
        return min(_tokens_at(member, layers, spec), spec.context) if spec else member.advert.offer.kv_tokens

    tokens, nodes = _widest(directory, digest, num_layers, tokens_at)
    surviving = (_widest(directory, digest, num_layers, tokens_at, without={node}, spec=spec)[0] for node in nodes)
    return min([tokens, *surviving]), tokens


def context_without(
    directory: Directory, digest: str, num_layers: int, lost: Collection[NodeId], spec: ModelSpec | None
) -> int:
    """Return the longest chat that the other nodes and their spares hold, or 0 if they have no route or do not say."""
    return _widest(directory, digest, num_layers, _advertised_tokens, without=lost, spec=spec)[0]


def _advertised_tokens(member: Member, _layers: LayerRange) -> int:
    return member.advert.offer.kv_tokens


def _held_by_peers(directory: Directory, digest: str) -> int:
    """Return the length that peers remember from before a shortage, which a node that has just started cannot know."""
    offers = (peer.advert.offer for peer in directory.peers if peer.is_alive)
    return max((offer.held_context for offer in offers if offer.digest == digest), default=0)


def _widest(
    directory: Directory,
    digest: str,
    num_layers: int,
    tokens_at: Callable[[Member, LayerRange], int],
    *,
    without: Collection[NodeId] = (),
    spec: ModelSpec | None = None,
) -> tuple[int, frozenset[NodeId]]:
    loaded = [(member, layers) for member, layers in _loaded(directory, digest) if member.node_id not in without]
    holders = [(tokens_at(member, layers), member.node_id, layers) for member, layers in loaded]
    # Layers that no node has in memory can be run from disk by another node (a spare). Its context length is at most that
    # of the node's own layers.
    needed = [
        (spare, part)
        for gap in coverage.missing((layers for _, layers in loaded), LayerRange(0, max(num_layers, 1)))
        for spare in directory.spares(digest)
        if spare.node_id not in without and (on_disk := spare.advert.offer.layers) and (part := on_disk.within(gap))
    ]
    for spare, part in needed:
        offer = directory.members[spare.node_id].advert.offer
        woken = {each.advert.offer.generation for each, _ in needed if each.node_id == spare.node_id}
        tokens = _tokens_once_awake(offer, woken, spec) if without else _tokens_now(offer, woken)
        holders.append((tokens, spare.node_id, part))
    missing, nodes = set(range(num_layers)), set()
    for tokens, node, layers in sorted(holders, reverse=True):
        if useful := missing.intersection(range(layers.start, layers.end)):
            missing -= useful
            nodes.add(node)
        if not missing:
            return tokens, frozenset(nodes)
    return 0, frozenset()


def _tokens_now(offer: Offer, serving: Collection[int]) -> int:
    """Return the longest session that a node and its spares with the generations in ``serving`` accept."""
    limits = (spare.kv_tokens for spare in offer.spares if spare.generation in serving)
    return min([offer.kv_tokens, *filter(None, limits)])


def _tokens_once_awake(offer: Offer, woken: Collection[int], spec: ModelSpec | None) -> int:
    """Return a node's context length once its spares with the generations in ``woken`` serve.

    A spare advertises the length that it would have alone. Several spares hold less than their layers suggest, because
    each has a worker of its own.
    """
    spares = [spare for spare in offer.spares if spare.generation in woken]
    own_layers = len(offer.layers or ())
    all_layers = own_layers + sum(len(spare.layers) for spare in spares)
    token_layers = (spare.kv_tokens * (own_layers + len(spare.layers)) for spare in spares)
    tokens = min(token_layers) // all_layers or _legacy_tokens_once_awake(offer, spares, spec)
    limits = offer.kv_tokens, offer.awake_tokens if len(spares) > 1 else 0
    return min([tokens, *filter(None, limits)])


def _legacy_tokens_once_awake(offer: Offer, spares: Sequence[Spare], spec: ModelSpec | None) -> int:
    """Return a lower bound on the context length of an older release, whose ``spares`` advertise none.

    Its engines share at least half of its KV memory, and each has reserved cells. Without a ``spec``, the bound omits
    the spares' boundary logs.
    """
    cost: Callable[[LayerRange], int] = partial(token_bytes, spec) if spec else len
    own_cost = cost(offer.layers) if offer.layers else 0
    all_costs = own_cost + sum(cost(spare.layers) for spare in spares)
    cells = aligned_cells((offer.kv_tokens + RESERVED_CELLS) * own_cost // 2 // all_costs)
    return max(0, cells - RESERVED_CELLS)


def _loaded(directory: Directory, digest: str) -> list[tuple[Member, LayerRange]]:
    return [
        (member, layers)
        for member in directory.members.values()
        if _present(member) and member.advert.offer.digest == digest and (layers := member.advert.offer.layers)
    ]


def _gaps(directory: Directory, digest: str, num_layers: int) -> list[LayerRange]:
    """Return the layers that no usable node has in memory."""
    return coverage.missing((layers for _, layers in _loaded(directory, digest)), LayerRange(0, max(num_layers, 1)))


def _can_evict_for(
    tokens: int, directory: Directory, nodes: Collection[NodeId], *, besides: Collection[tuple[NodeId, str]] = ()
) -> bool:
    """Return whether some of ``nodes`` are too small for ``tokens``, and each of those has another model to evict.

    The models in ``besides``, which are pairs of a node and a digest, do not count.
    """

    def can_evict(advert: Advert) -> bool:
        others = (offer for offer in advert.offers if offer.digest != advert.offer.digest)
        loaded = (
            each for each in others if (each.layers or each.loading) and each.residence and each.residence.movable
        )
        return any(each.evicts_for_context and (advert.node_id, each.digest) not in besides for each in loaded)

    adverts = (directory.members[node].advert for node in nodes)
    too_small = [advert for advert in adverts if advert.offer.is_too_small_for(tokens)]
    return bool(too_small) and all(map(can_evict, too_small))


def _other_models_in(directory: Directory, nodes: Collection[NodeId], *, or_loading: bool) -> set[tuple[NodeId, str]]:
    """Return the digests of the other models that ``nodes`` have in memory, each with its node."""
    return {
        (advert.node_id, offer.digest)
        for advert in (directory.members[node].advert for node in nodes)
        for offer in advert.offers
        if offer.digest != advert.offer.digest and (offer.layers or (or_loading and offer.loading))
    }


def _capacities_mb(directory: Directory, nodes: Collection[NodeId]) -> dict[NodeId, int]:
    return {node: directory.members[node].advert.capability.capacity_mb for node in nodes}


def _present(member: Member) -> bool:
    return member.accepts_work and member.admitted is not False


def _tokens_at(member: Member, layers: LayerRange, spec: ModelSpec) -> int:
    """Return the context length, in tokens, that a member can hold in ``layers``.

    Older releases do not advertise this value, so for them it is derived from how they allocate memory.
    """
    advert = member.advert
    if advert.offer.kv_tokens or not advert.capability.capacity_mb:
        return advert.offer.kv_tokens or spec.context
    return legacy_context_limit(spec, layers, advert.capability.capacity_mb, len(advert.offers))


@dataclass(frozen=True, slots=True)
class KvShortage:
    """The reason why no route holds a request now. If it ``is_passing``, the memory is expected back."""

    why: str
    is_passing: bool
    is_planned: bool = False  # The room will load the missing layers on demand, and then holds the request.
    awaits_eviction: bool = False  # Other models occupy memory on the route, and make way once they are idle.


class AnnouncedContext:
    """The context length that a node announces for a model, held steady during a temporary shortage of memory.

    ``planned`` returns the tokens that the model's next placement would hold, or 0 if that is not known.
    """

    def __init__(self, planned: Callable[[], int]) -> None:
        self._planned = planned
        self._tokens = 0
        self._nodes: frozenset[NodeId] = frozenset()
        self._capacities_mb: dict[NodeId, int] = {}  # The route's nodes had these when it was last seen intact.
        self._other_models: set[tuple[NodeId, str]] = set()  # These were loaded at that length.
        self._models_beside: set[tuple[NodeId, str]] = (
            set()
        )  # These have joined since, without evicting the route's layers.
        self._short_since = math.inf
        self.held = 0  # This is the length while it exceeds what any route supports, and otherwise 0.

    @property
    def held_until(self) -> float:
        return self._short_since + CONTEXT_HOLD_S if self.held else math.inf

    def follow(self, directory: Directory, spec: ModelSpec, now: float) -> bool:
        """Update the context length from the room's best route.

        Returns False if there is no route to go by, because the model is idle or was never loaded.
        """
        tokens, nodes = best_route(directory, spec)
        can_evict = self.held > 0 and _can_evict_for(self._tokens, directory, nodes, besides=self._other_models)
        if self._nodes and not self._is_broken(directory):
            if not can_evict:
                self._tokens = min(self._tokens, max(tokens, self._lasting_tokens(directory, spec)))
            self._models_beside = self._new_models(directory)
            self._capacities_mb = _capacities_mb(directory, self._nodes)
        # A node whose spare has just been woken still advertises the length that it had before.
        is_on_spares = bool(tokens and self._is_broken(directory) and _gaps(directory, spec.digest, spec.num_layers))
        if is_on_spares or (
            tokens < self._tokens and (can_evict or self._may_recover(directory, has_route=bool(tokens)))
        ):
            is_reloading = not self._gone(directory) and directory.loads(spec.digest)
            self._short_since = now if is_reloading else min(self._short_since, now)
            if now < self._short_since + CONTEXT_HOLD_S:
                if not self.held:  # Clients were told the peers' length too, and those peers may be the ones that fail.
                    self._tokens = max(self._tokens, _held_by_peers(directory, spec.digest))
                self.held = self._tokens
                return True
        else:
            self._short_since = math.inf
        self.held = 0
        if tokens:
            self._tokens, self._nodes, self._short_since = tokens, nodes, math.inf
            self._capacities_mb = _capacities_mb(directory, nodes)
            self._other_models = _other_models_in(directory, directory.members, or_loading=False)
        return bool(tokens)

    def tokens(self, directory: Directory, spec: ModelSpec, now: float) -> int:
        """Return the context length, in tokens, that this node reports to clients and enforces on their requests."""
        known = self._tokens if self.follow(directory, spec, now) else self._planned() or self._tokens
        return min(max(known, _held_by_peers(directory, spec.digest)) or spec.context, spec.context)

    def shortage(self, directory: Directory, spec: ModelSpec, needed: int, now: float) -> KvShortage | None:
        """Return why no route holds a request of ``needed`` tokens, or None if one should."""
        tokens, nodes = best_route(directory, spec)
        if needed <= tokens:
            silent = sorted(directory.label(node) for node in nodes if directory.members[node].is_unresponsive)
            # Only once gossip has given that node up does the plan show whether the others load the model on demand.
            may_load = needed <= self._planned()
            return KvShortage(f"{silent[0]} does not respond", is_passing=True, is_planned=may_load) if silent else None
        was_announced = needed <= self.tokens(directory, spec, now)
        absent = [each for each in map(directory.get, self._nodes) if not (each and each.is_present)]
        is_recent = now < self._short_since + RECONNECT_TIMEOUT_S
        may_return = all(each and each.may_return and is_recent for each in absent)
        gone = gone_holders(directory, spec.digest, [spec.whole])
        left = f"hold only {tokens} tokens" if tokens else "have no memory for it"
        cause = f"{describe_gone(gone, addresses=False)}: {remedy(gone)}" if gone else "others may return"
        is_passing = was_announced and (may_return or bool(directory.loads(spec.digest)))
        is_planned = needed <= self._planned() and bool(_gaps(directory, spec.digest, spec.num_layers))
        can_evict = _can_evict_for(needed, directory, nodes)
        return KvShortage(f"the nodes that are left {left}; {cause}", is_passing or can_evict, is_planned, can_evict)

    def _gone(self, directory: Directory) -> bool:
        """Return whether a node of the route has left or fallen silent."""
        members = map(directory.get, self._nodes)
        return not all(member and _present(member) and not member.is_unresponsive for member in members)

    def _is_broken(self, directory: Directory) -> bool:
        return self._gone(directory) or not all(directory.members[node].advert.offer.layers for node in self._nodes)

    def _lasting_tokens(self, directory: Directory, spec: ModelSpec) -> int:
        """Return the most that the room can hold again, as far as its nodes tell."""
        tokens_at = partial(self._lasting_tokens_at, spec=spec)
        if _gaps(directory, spec.digest, spec.num_layers):
            return min(tokens_at(directory.members[node], spec.whole) for node in self._nodes)
        return _widest(directory, spec.digest, spec.num_layers, tokens_at)[0]

    def _lasting_tokens_at(self, member: Member, layers: LayerRange, spec: ModelSpec) -> int:
        """Return the most that a node can hold again, or the announced length if that is not known.

        An older node does not tell. But a loss of capacity lasts, and a node that joins the route without spares has lent
        no memory.
        """
        offer = member.advert.offer
        if member.node_id in self._nodes:
            is_lasting = member.advert.capability.capacity_mb < self._capacities_mb[member.node_id]
        else:
            is_lasting = not offer.spares
        is_known = (offer.lasting_tokens or is_lasting) and not offer.loading
        return max(offer.lasting_tokens, _tokens_at(member, layers, spec)) if is_known else self._tokens

    def _may_recover(self, directory: Directory, *, has_route: bool) -> bool:
        """Return whether the route that supported the announced length may have lost its memory only temporarily."""
        if self._gone(directory):
            return True
        if not has_route:
            return False
        offers = {node: directory.members[node].advert.offer for node in self._nodes}
        new_models = self._new_models(directory)
        # Another model shortens the context for good, whether it has evicted a node's layers or shares that node.
        if self._is_broken(directory):
            return all(offers[node].layers or offers[node].loading for node, _ in new_models - self._models_beside)
        # An older node shows by how much only once its spares sleep again.
        is_lending = any(offer.spares or offer.loading for offer in offers.values())
        return is_lending and (self.held > 0 or not new_models)

    def _new_models(self, directory: Directory) -> set[tuple[NodeId, str]]:
        """Return the route's nodes and the digests of the models that they have begun to load since that length was set."""
        return _other_models_in(directory, self._nodes, or_loading=True) - self._other_models
