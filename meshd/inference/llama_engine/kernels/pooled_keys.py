"""Lets an indexer read its pooled keys in the KV cache, where llama.cpp's graph would gather them.

GLM-5.3-Flash and Qwen3.8-Flash score one key for each block of tokens. Their graphs first copy all those keys to
float32, which in a decode pass can take twice as long as scoring them.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence

from meshd.inference.llama_engine.ggml import GgmlTensor, operator
from meshd.inference.llama_engine.graph.cell_lists import I32
from meshd.inference.llama_engine.graph.known_nodes import is_known_as
from meshd.inference.llama_engine.kernels.operators import KEY_ROWS_OPERAND, fits_indexer


def without_gathers(nodes: Sequence[GgmlTensor]) -> dict[int, GgmlTensor]:
    """Return replacements for the indexers among ``nodes`` and for their gathers, keyed by the replaced node's ``id``."""
    indexers = [place for place, node in enumerate(nodes) if _gathers_keys(node)]
    if not indexers:
        return {}
    readers = defaultdict(list)  # This maps a tensor's address to the places of the nodes that read it.
    for place, node in enumerate(nodes):
        for address in filter(None, node.src[:]):
            readers[address].append(place)
    replacements: dict[int, GgmlTensor] = {}
    for place in indexers:
        indexer = nodes[place]
        keys = indexer.source(1)
        has_one_reader = len(readers[indexer.src[1]]) == len(readers[keys.src[0]]) == 1
        gather = keys.source(0)
        # The nodes are duplicates of llama.cpp's, so the gather is recognised by its contents instead of its address.
        found = [at for at in readers[gather.src[0]] if (nodes[at].op, nodes[at].data) == (gather.op, gather.data)]
        if has_one_reader and len(found) == 1:
            replacements |= _replacements(nodes[found[0] : place + 1])
    return replacements


def _gathers_keys(indexer: GgmlTensor) -> bool:
    """Whether a node is an indexer whose keys are rows that the graph gathers from a cache."""
    if not is_known_as(indexer, "LIGHTNING_INDEXER"):
        return False
    keys = indexer.source(1)
    if not (is_known_as(keys, "RESHAPE") and is_known_as(keys.source(0), "GET_ROWS")):
        return False
    cache = keys.source(0).source(0).whole()
    return not cache.op and bool(cache.name.startswith(b"cache_"))


def _replacements(span: Sequence[GgmlTensor]) -> dict[int, GgmlTensor]:
    """Return replacements for the gather and the indexer at the ends of ``span``, or none if that would be unsafe.

    llama.cpp may reuse the memory of the row numbers as soon as the gather is done. Its replacement therefore copies
    them to the memory of the gather's result, which stays allocated until the indexer has run.
    """
    gather, *between, indexer = span
    table = gather.source(0)
    count = gather.ne[1]
    rows = gather.reshaped((count, 1, 1, 1), (4, 4 * count, 4 * count, 4 * count))
    rows.type = I32
    rows.op = operator("CONT")
    rows.src[:2] = gather.src[1], None
    keys = table.reshaped((table.ne[0], 1, *table.ne[1:3]), (table.nb[0], table.nb[1], *table.nb[1:3]))
    in_place = indexer.with_sources({1: keys, KEY_ROWS_OPERAND: rows})
    may_change_cache = any(node.whole().data == table.whole().data for node in between)
    is_safe = gather.ne[2:] == [1, 1] and not may_change_cache and fits_indexer(in_place)
    return {id(gather): rows, id(indexer): in_place} if is_safe else {}
