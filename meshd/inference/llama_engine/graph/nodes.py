"""Selects the nodes of llama.cpp's graph that a pass needs, and sets their scale factors and RoPE positions."""

from __future__ import annotations

import ctypes
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import VIEW_OPERATORS, GgmlTensor, factor_of, function, operator
from meshd.inference.llama_engine.graph.passage import RangePorts, upstream
from meshd.inference.llama_engine.graph.passes import HIDDEN_STATES, GraphPart

BLOCK_NUMBER: Final = re.compile(r"(?:(?<=^blk\.)|(?<=_l))\d+(?=\.|$)")
"""This pattern matches the layer number in the name of a weight or cache tensor."""
_CACHE_NAME: Final = re.compile(rb"\w+_l\d+")  # llama.cpp ends the name of each cache tensor with its layer number.
_LAST_NUMBER: Final = re.compile(rb"\d+$")

_ADDRESS = ctypes.c_void_p
_SIZE = ctypes.c_size_t


def needed_nodes(part: GraphPart, graph: dict[int, GgmlTensor]) -> list[GgmlTensor]:
    """Return the graph nodes that compute ``part``, in order. Raises EngineFailed if its input or output is missing."""
    return _nodes_for_range(part, part.passage, graph) if part.passage else _between(part, graph)


def _between(part: GraphPart, graph: dict[int, GgmlTensor]) -> list[GgmlTensor]:
    """Return the graph nodes from the entry of ``part`` to its exit, and the earlier nodes that they depend on."""
    nodes = list(graph.items())
    names = [node.name.decode() for _, node in nodes]
    if part.entry not in names or part.leave not in names:
        raise EngineFailed(f"llama.cpp's graph does not lead from {part.entry} to {part.leave}")
    first, last = names.index(part.entry), len(names) if part.later else names.index(part.leave) + 1
    needed = [node for _, node in nodes[first:last]]
    earlier = [node for _, node in nodes[:first]] if part.earlier else _sources(nodes[:first], needed[1:])
    return [*earlier, *needed]


def _sources(earlier: list[tuple[int, GgmlTensor]], users: Iterable[GgmlTensor]) -> list[GgmlTensor]:
    """Return the graph nodes in ``earlier`` on which the nodes in ``users`` depend, such as attention masks."""
    wanted, found = {source for node in users for source in node.src[:]}, []
    for address, node in reversed(earlier):
        if address in wanted:
            wanted.update(node.src[:])
            found.append(node)
    return found[::-1]


def _nodes_for_range(part: GraphPart, passage: RangePorts, graph: dict[int, GgmlTensor]) -> list[GgmlTensor]:
    """Return, in order, the graph nodes that compute a layer range's outputs and update its caches.

    The graph nodes of placeholder layers are excluded.
    """
    named = {node.name.decode(): address for address, node in graph.items()}
    entries = [port.node for port in passage.entries]
    results = [part.leave] if part.leave else [port.node for port in passage.exits]
    if lacking := {*entries, *results} - named.keys():
        raise EngineFailed(f"llama.cpp's graph has no {', '.join(sorted(lacking))}")
    writes = _cache_writes(graph, passage.blocks)
    stops = {named[name] for name in entries}
    roots = [*stops, *writes, *(named[name] for name in results)]
    if part.hidden:  # The logits may not depend on it, because it may be a separate view.
        roots += [address for address, node in graph.items() if node.name in HIDDEN_STATES]
    used = upstream(roots, lambda address: (source for source in graph[address].src if source in graph), stops)
    return [node for address, node in with_factors(graph, passage).items() if address in used]


def _cache_writes(graph: Mapping[int, GgmlTensor], blocks: range) -> Iterator[int]:
    """Yield the addresses of the graph nodes that write to the caches of ``blocks``.

    Some graphs rename a cache, as Kimi Linear's does. Its block is then the number at the end of the
    name. Without such a number, the cache may belong to any block, so the write is included.
    """
    buffers = cache_buffers(graph.values())
    for address, node in graph.items():
        if (block := cache_written(node)) is not None:
            if block in blocks:
                yield address
        elif _writes_in_place(node) and node.whole().buffer in buffers:
            number = _LAST_NUMBER.search(node.whole().name)
            if number is None or int(number[0]) in blocks:
                yield address


def with_factors(graph: Mapping[int, GgmlTensor], passage: RangePorts) -> Mapping[int, GgmlTensor]:
    """Return a copy of the graph whose ``SCALE`` nodes use the multipliers in ``passage.factors``."""
    if not passage.factors:
        return graph
    waiting = list(passage.factors)
    scales = operator("SCALE")
    copies = {address: GgmlTensor.from_buffer_copy(node) for address, node in graph.items() if node.op == scales}
    for node in copies.values():
        set_factor(node, waiting)
    return {**graph, **copies}


def set_factor(node: GgmlTensor, waiting: list[tuple[str, float]]) -> None:
    """Set the multiplier of ``node``, if it is the ``SCALE`` operation that the first entry of ``waiting`` refers to.

    ``waiting`` lists pairs of an input name and a multiplier, and an entry is removed once it is applied. Call this for
    each node in graph order. Names are split at ``#``, because ggml puts that character around the original name when
    it copies an input to a GPU.
    """
    if waiting and node.op == operator("SCALE") and waiting[0][0] in node.source(0).name.decode().split("#"):
        factor_of(node).value = waiting.pop(0)[1]


def block_of(tensor: GgmlTensor, default: int) -> int:
    """Return the number of the block that a weight or cache tensor belongs to, or ``default``."""
    number = BLOCK_NUMBER.search(tensor.name.decode())
    return int(number[0]) if number else default


def cache_buffers(nodes: Iterable[GgmlTensor]) -> set[int]:
    """Return the addresses of the ggml buffers of the caches that ``nodes`` are views of."""
    viewed = map(GgmlTensor.from_address, {node.view_src for node in nodes if node.view_src})
    return {tensor.buffer for tensor in viewed if tensor.op == operator("NONE") and _CACHE_NAME.fullmatch(tensor.name)}


def cache_written(node: GgmlTensor) -> int | None:
    """Return the number of the block whose cache ``node`` writes to, or None."""
    if not _writes_in_place(node):
        return None
    block = block_of(GgmlTensor.from_address(node.view_src), -1)
    return block if block >= 0 else None


def _writes_in_place(node: GgmlTensor) -> bool:
    return bool(node.view_src) and node.op not in map(operator, ("NONE", *VIEW_OPERATORS))


def rotate(rope: GgmlTensor | None, rotary: bytes) -> None:
    """Overwrite the position tensor that all RoPE nodes share. ``rope`` is None if all layers are recurrent."""
    if rope is not None:
        if 4 * rope.source(1).ne[0] != len(rotary):
            raise EngineFailed("this model does not rotate rows by their place in an image, as its projector expects")
        function("backend_tensor_set", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)(rope.src[1], rotary, 0, len(rotary))
