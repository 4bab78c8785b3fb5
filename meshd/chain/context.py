"""Computes the context length that the room announces for a model.

This is the number of tokens that the best route can hold while it serves no other request. Clients discard their
history when a prompt is too long, so a temporary shortage must not shorten the context. The length is therefore kept
for `CONTEXT_HOLD_S` after a node of that route disappears. This module does no I/O, and times are monotonic seconds.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from meshd.directory import Directory, Member
from meshd.models.dtypes import GGUF
from meshd.models.sizes.kv_budget import kv_bytes_for, kv_type_of, tokens_held, with_kv_type
from meshd.planning.node_memory import legacy_context_limit
from meshd.status import coverage
from meshd.vocabulary import Q8, LayerRange, ModelSpec, NodeId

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
    return _widest(directory.focused(digest), digest, num_layers, lambda member, _: member.advert.offer.kv_tokens)[0]


def _widest(
    directory: Directory, digest: str, num_layers: int, tokens_at: Callable[[Member, LayerRange], int]
) -> tuple[int, frozenset[NodeId]]:
    holders = [
        (tokens_at(member, layers), member.node_id, layers)
        for member in directory.members.values()
        if _present(member) and member.advert.offer.digest == digest and (layers := member.advert.offer.layers)
    ]
    # Layers that no node has in memory can be run from disk by another node (a spare). Their context length is that of
    # the spare's own in-memory layers.
    holders += [
        (spare.advert.offer.kv_tokens, spare.node_id, part)
        for gap in coverage.missing((layers for _, _, layers in holders), LayerRange(0, max(num_layers, 1)))
        for spare in directory.spares(digest)
        if spare.advert.offer.layers and (part := spare.advert.offer.layers.within(gap))
    ]
    missing, nodes = set(range(num_layers)), set()
    for tokens, node, layers in sorted(holders, reverse=True):
        if useful := missing.intersection(range(layers.start, layers.end)):
            missing -= useful
            nodes.add(node)
        if not missing:
            return tokens, frozenset(nodes)
    return 0, frozenset()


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


class AnnouncedContext:
    """The context length that a node announces for a model, held steady while a node is briefly gone or reloading.

    ``planned`` returns the tokens that the model's next placement would hold, or 0 if that is not known.
    """

    def __init__(self, planned: Callable[[], int]) -> None:
        self._planned = planned
        self._tokens = 0
        self._nodes: frozenset[NodeId] = frozenset()
        self._short_since: float | None = None

    def follow(self, directory: Directory, spec: ModelSpec, now: float) -> bool:
        """Update the context length from the room's best route.

        Returns False if there is no route to go by, because the model is idle or was never loaded.
        """
        tokens, nodes = best_route(directory, spec)
        members = [directory.get(node) for node in self._nodes]
        gone = any(not (member and _present(member)) for member in members)
        reloading = tokens and any(member and member.advert.offer.layers is None for member in members)
        if tokens < self._tokens and (gone or reloading):
            self._short_since = now if self._short_since is None else self._short_since
            if now < self._short_since + CONTEXT_HOLD_S:
                return True
        else:
            self._short_since = None
        if tokens:
            self._tokens, self._nodes, self._short_since = tokens, nodes, None
        return bool(tokens)

    def tokens(self, directory: Directory, spec: ModelSpec, now: float) -> int:
        """Return the context length, in tokens, that this node reports to clients and enforces on their requests."""
        known = self._tokens if self.follow(directory, spec, now) else self._planned() or self._tokens
        return min(known or spec.context, spec.context)
