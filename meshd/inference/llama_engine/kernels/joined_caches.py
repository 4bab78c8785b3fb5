"""Lets attention read two KV caches in place, where llama.cpp's graph would concatenate them.

DeepSeek V4 attends to a sliding window and a compressed cache. Concatenating them copies the whole context in every
layer and pass, although a token reads only a few hundred cells.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterator, Sequence
from typing import Final

from meshd.inference.llama_engine.ggml import GgmlTensor
from meshd.inference.llama_engine.graph.known_nodes import is_known_as

# The caches have the shape [width, heads, cells, 1], and attention reads them with their axes in this order.
_ATTENTION_AXES: Final = [0, 2, 1, 3]
_CELL_AXIS: Final = 2


def in_place(operand: GgmlTensor) -> GgmlTensor:
    """Return attention's keys or values without their concatenation, or unchanged if they do not join two caches.

    The result is the first cache, whose ``extra`` points to the second (see ``cell_at`` in cache_cells.h).
    """
    if not _joins_caches(operand):
        return operand
    first, second = (
        cache.reshaped([cache.ne[axis] for axis in _ATTENTION_AXES], [cache.nb[axis] for axis in _ATTENTION_AXES])
        for cache in map(_uncopied, _parts(operand))
    )
    first.continuation = second  # This keeps the second tensor alive.
    first.extra = ctypes.addressof(second)
    return first


def unread_copies(nodes: Sequence[GgmlTensor], attentions: Sequence[GgmlTensor]) -> set[int]:
    """Return the ``id`` of each of the ``nodes`` that is not needed if the ``attentions`` among them use `in_place`."""
    copies = [copy for node in attentions for index in (1, 2) for copy in _copies(node.source(index))]
    if not copies:
        return set()
    # The nodes are duplicates of llama.cpp's, so they are recognised by their contents instead of their addresses.
    contents = set(map(_contents, copies))
    unread = {id(node) for node in nodes if _contents(node) in contents}
    known_readers = unread | set(map(id, attentions))
    addresses = set(map(ctypes.addressof, copies))
    has_no_other_reader = all(id(node) in known_readers or addresses.isdisjoint(node.src[:]) for node in nodes)
    return unread if has_no_other_reader else set()


def _contents(node: GgmlTensor) -> tuple[int, int, int]:
    return node.op, node.src[0], node.data


def _copies(operand: GgmlTensor) -> Iterator[GgmlTensor]:
    """Yield the graph nodes that `in_place` bypasses."""
    if _joins_caches(operand):
        yield operand
        yield operand.source(0)
        yield from (part for part in _parts(operand) if _uncopied(part) is not part)


def _joins_caches(operand: GgmlTensor) -> bool:
    if not is_known_as(operand, "PERMUTE") or operand.op_params[:4] != _ATTENTION_AXES or operand.ne[3] != 1:
        return False
    joined = operand.source(0)
    if not is_known_as(joined, "CONCAT") or joined.op_params[0] != _CELL_AXIS:
        return False
    return all(_is_stored(cache) and cache.nb[0] == joined.nb[0] for cache in map(_uncopied, _parts(operand)))


def _is_stored(view: GgmlTensor) -> bool:
    """Whether a tensor is a view of a cache. The memory of any other may be reused before attention runs."""
    whole = view.whole()
    return not whole.op and bool(whole.name.startswith(b"cache_"))


def _parts(operand: GgmlTensor) -> list[GgmlTensor]:
    return [operand.source(0).source(index) for index in (0, 1)]


def _uncopied(part: GgmlTensor) -> GgmlTensor:
    is_copy = is_known_as(part, "CONT") and part.source(0).ne[:] == part.ne[:]
    return part.source(0) if is_copy else part
