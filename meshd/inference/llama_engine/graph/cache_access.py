"""Finds out how llama.cpp's graph writes and reads its KV caches, and whether meshd can take them over.

meshd can if each cache is only written row by row and read by flash attention, under a mask that depends on nothing but
the tokens' positions. That excludes indexers, and attention that is built from matmuls.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

import numpy as np

from meshd.inference.llama_engine.ggml import F16, INPUT, VIEW_OPERATORS, Array, GgmlTensor, operator
from meshd.inference.llama_engine.graph.cell_lists import MASK, MASKED, mask_of
from meshd.inference.llama_engine.graph.known_nodes import is_known, is_known_as
from meshd.inference.llama_engine.graph.nodes import cache_buffers
from meshd.inference.llama_engine.graph.state_cells import recurrent_caches
from meshd.inference.worker.kv.block_pool import Heads

_CACHE_NAME: Final = re.compile(rb"cache_([kv])_l(\d+)")
_MIN_SPAN: Final = 3  # `AttentionProbe` cannot tell shorter windows from chunks.

Graph = Mapping[int, GgmlTensor]


class UnsupportedAccess(Exception):
    """Raised if a graph uses a KV cache in a way that meshd cannot redirect."""


@dataclass(frozen=True, slots=True)
class AttentionWindow:
    """The earlier tokens that a layer attends to: the last ``span``, or all if that is 0.

    If ``is_chunked`` is true, they are those within the same chunk of ``span`` positions, as in Llama 4.
    """

    span: int = 0
    is_chunked: bool = False

    def first(self, positions: Array) -> Array:
        """Return the first position that each of these positions attends to."""
        if self.is_chunked:
            return positions - positions % self.span
        return np.maximum(positions - (self.span - 1), 0) if self.span else np.zeros_like(positions)


@dataclass(frozen=True, slots=True)
class AttentionCache:
    """One of llama.cpp's cache tensors: the keys (``tensor`` 0) or the values (1) of a block."""

    block: int
    tensor: int
    heads: Heads
    window: AttentionWindow


def attention_nodes(graph: Graph) -> list[GgmlTensor]:
    """Return the nodes that read the graph's attention caches, in order. Raises UnsupportedAccess."""
    writes, attends = operator("SET_ROWS"), operator("FLASH_ATTN_EXT")
    views = set(map(operator, VIEW_OPERATORS))
    buffers = cache_buffers(graph.values())
    written = {node.view_src for node in graph.values() if node.op == writes and node.whole().buffer in buffers}
    caches = written - recurrent_caches(graph.values())
    _require(all(_CACHE_NAME.fullmatch(GgmlTensor.from_address(cache).name) for cache in caches))
    aliases = caches | {address for address, node in graph.items() if node.view_src in caches}
    readers = []
    for node in graph.values():
        if node.op == attends:
            _require(is_known_as(node, "FLASH_ATTN_EXT") and aliases.issuperset(node.src[1:3]) and _is_plain(node))
            readers.append(node)
        elif not aliases.isdisjoint(node.src[:]):
            _require(is_known(node) and node.view_src in caches and (node.op in views or _writes_rows(node)))
    return readers


def _writes_rows(node: GgmlTensor) -> bool:
    """Whether a node writes one whole row of a cache for each token."""
    return bool(node.op == operator("SET_ROWS") and node.ne[:] == node.whole().ne[:])


def _is_plain(attention: GgmlTensor) -> bool:
    """Whether an attention node reads each head of its caches from the beginning, under one of llama.cpp's own masks."""
    reads_heads = all(
        cache.data == cache.whole().data and cache.nb[1] == cache.nb[2] * cache.ne[2] == cache.whole().nb[1]
        for cache in map(attention.source, (1, 2))
    )
    if not (reads_heads and attention.src[MASK]):
        return False
    mask = attention.source(MASK)
    return bool(mask.type == F16 and not mask.op and mask.flags & INPUT and mask.ne[2] == 1)


def attention_caches(graph: Graph, window_of: Callable[[GgmlTensor], AttentionWindow]) -> dict[bytes, AttentionCache]:
    """Describe the graph's attention caches by name, given the window of each attention node. Raises UnsupportedAccess."""
    found: dict[bytes, AttentionCache] = {}
    for node in attention_nodes(graph):
        for read in map(node.source, (1, 2)):
            name = read.whole().name
            kind, block = _CACHE_NAME.findall(name)[0]
            cache = AttentionCache(int(block), b"kv".index(kind), Heads(read.ne[2], read.nb[2]), window_of(node))
            _require(found.setdefault(name, cache) == cache)
    return found


class AttentionProbe:
    """Finds the window of each attention node in a model with a sliding window of ``span``, from llama.cpp's masks.

    A sequence must get tokens at the ``earlier`` positions, then at the ``latest`` ones, and nowhere else. Its last token
    then sees all four without a window, three within a sliding window, and two within a chunk. Raises UnsupportedAccess.
    """

    def __init__(self, span: int) -> None:
        _require(span >= _MIN_SPAN)
        self.earlier = 1, 2
        self.latest = span, span + 1
        self._windows = {4: AttentionWindow(), 3: AttentionWindow(span), 2: AttentionWindow(span, is_chunked=True)}

    def window_of(self, attention: GgmlTensor) -> AttentionWindow:
        """Return the window of a node in the graph of the last token."""
        visible = int(np.count_nonzero(mask_of(attention) != MASKED))
        _require(visible in self._windows)
        return self._windows[visible]


def _require(condition: object) -> None:
    if not condition:
        raise UnsupportedAccess
