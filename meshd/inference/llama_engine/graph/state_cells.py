"""Arranges the cells in which llama.cpp stores recurrent states, one cache row per sequence.

The sessions of a pass must occupy consecutive cells, so llama.cpp's graph moves states layer by layer and clears those
of new sessions. A pass that skipped layers or stopped early would then mix up the sessions. `StateCells` does this work
before the pass instead, and only for the cells that change.
"""

from __future__ import annotations

import ctypes
import re
from collections.abc import Iterable, Mapping, Sequence
from typing import Final

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.conformance.assumptions import REMEDY
from meshd.inference.llama_engine.ggml import Array, GgmlTensor, operator
from meshd.inference.llama_engine.graph.known_nodes import is_known_as
from meshd.inference.llama_engine.graph.rules import NodeRule, Step

_SOURCES: Final = b"rs_s_copy"  # This graph input gives the cell that currently holds each recurrent state of a pass.
_STATE_CACHE: Final = re.compile(rb"cache_[rs]_l\d+")  # Most graphs keep these names of the recurrent state caches.


def recurrent_caches(nodes: Iterable[GgmlTensor]) -> set[int]:
    """Return the addresses of a graph's recurrent state caches. They cannot be found by name, as some graphs rename them."""
    gathers = operator("GET_ROWS")
    found = (node for node in nodes if node.op == gathers and node.source(1).whole().name == _SOURCES)
    # Skip empty graph nodes, which occur in layers that have no convolution.
    return {node.source(0).view_src for node in found if node.ne[0]}


def is_gathered_from(tensor: GgmlTensor, cache: int) -> bool:
    """Whether ``tensor`` is a forward pass's working copy of recurrent states that were read from ``cache``."""
    return bool(is_known_as(tensor, "GET_ROWS") and tensor.source(0).view_src == cache)


def is_move(node: GgmlTensor) -> bool:
    """Whether a graph node that writes to a recurrent state cache only rearranges that cache.

    Such a node either clears a cell, or writes back the states of sessions that are not in the batch.
    """
    if not is_known_as(node, "CPY"):
        return is_known_as(node, "FILL") and not node.op_params[0]
    given = node.source(0)
    return given.op == operator("VIEW") and is_gathered_from(given.source(0), node.view_src)


def has_known_moves(graph: Mapping[int, GgmlTensor]) -> bool:
    """Whether a graph clears, gathers and writes back every recurrent state cache in the way that `StateCells` replaces."""
    caches = recurrent_caches(graph.values())
    viewed = {at: GgmlTensor.from_address(at) for at in {node.view_src for node in graph.values()} - graph.keys() if at}
    named = {at for at, leaf in viewed.items() if leaf.ne[0] and _STATE_CACHE.fullmatch(leaf.name)}
    moves = {(node.view_src, node.op) for node in graph.values() if node.view_src in caches and is_move(node)}
    return bool(caches) and moves == {(cache, operator(name)) for cache in caches | named for name in ("FILL", "CPY")}


class StateCells(NodeRule):
    """A rule that moves recurrent states into place before a pass, replacing the graph nodes that normally do so.

    Raises EngineFailed unless the graph `has_known_moves`.
    """

    def __init__(self, graph: Mapping[int, GgmlTensor]) -> None:
        if not has_known_moves(graph):
            raise EngineFailed(f"llama.cpp reads the recurrent states of this pass in an unknown way; {REMEDY}")
        self._caches = recurrent_caches(graph.values())
        # All layers move their states in the same way, so it is enough to inspect one graph node per operator.
        moves = {node.op: node for node in graph.values() if self._moves(node)}
        self._clear = moves[operator("FILL")]
        self._put_back = moves[operator("CPY")]
        cells = self._put_back.source(0).source(0).source(1).whole()
        self._sources = (ctypes.c_int32 * cells.ne[0]).from_address(cells.data)
        self._states = {cache.name: cache.rows() for cache in map(GgmlTensor.from_address, self._caches)}
        self._first = 0

    def state(self, cache: bytes, session: int) -> Array:
        """Return a session's state in the named cache. ``session`` is its index within the pass."""
        return self._states[cache][self._first + session]

    def steps(self, node: GgmlTensor) -> Sequence[Step] | None:
        return [] if self._moves(node) else None

    def prepare(self) -> None:
        end = _cell_of(self._put_back) + self._put_back.ne[1]
        self._first = end - len(self._sources)
        blank = _cell_of(self._clear) if self._clear.ne[0] else None
        changes = {cell: old for cell, old in enumerate(self._sources, self._first) if old != cell or old == blank}
        for states in self._states.values() if changes else ():
            in_the_way = {old: states[old].copy() for old in changes.values() if old in changes and old != blank}
            for cell, old in changes.items():
                states[cell] = 0 if old == blank else in_the_way.get(old, states[old])
        self._sources[:] = range(self._first, end)

    def _moves(self, node: GgmlTensor) -> bool:
        return node.view_src in self._caches and is_move(node)


def _cell_of(view: GgmlTensor) -> int:
    return int(view.view_offs // view.whole().nb[1])
