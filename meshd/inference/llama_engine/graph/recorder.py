"""Records llama.cpp's graphs through its evaluation callback, and stops llama.cpp from computing them.

llama.cpp rebuilds its graph whenever the batch shape changes. Reading a graph in Python takes as long as decoding a
token of a small model. However, graphs of the same shape have the same addresses and bytes, so a memory comparison
recognises one that was recorded before. Only the views of recurrent states differ, because those states move between
cells.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from typing import Final, Generic, TypeVar

from meshd.inference.llama_engine.ggml import INPUT, GgmlTensor, operator
from meshd.inference.llama_engine.graph.state_cells import recurrent_caches

Derived = TypeVar("Derived")

# meshd sets this custom tensor flag on graph nodes, so that it can recognise a graph that llama.cpp reuses.
_RECORDED: Final = 1 << 30
# This limits the total number of graph nodes in the cached graphs. Each node takes about 2 kB, including derived data.
_MAX_CACHED_NODES: Final = 12_000
_MIN_CACHED_GRAPHS: Final = 4
# llama.cpp uses these operators to move or clear recurrent states in their cache.
_STATE_MOVE_OPERATORS: Final = ("VIEW", "FILL", "CPY")
_NODE_BYTES: Final = ctypes.sizeof(GgmlTensor)


class RecordedGraph(Generic[Derived]):
    """A copy of a graph's ``nodes``, keyed by their addresses in llama.cpp.

    Their operands point to llama.cpp's own tensors, so the copy is valid only while this is llama.cpp's current graph.
    ``derived`` caches other data that is valid under the same condition.
    """

    def __init__(self, nodes: dict[int, GgmlTensor]) -> None:
        self.nodes = nodes
        self.derived: list[Derived] = []
        self.first = bytes(next(iter(nodes.values())))
        leaves = {source for node in nodes.values() for source in node.src[:] if source and source not in nodes}
        inputs = [address for address in leaves if GgmlTensor.from_address(address).flags & INPUT]
        self._start = min([*nodes, *inputs])
        size = max([*nodes, *inputs]) + _NODE_BYTES - self._start
        self._memory = bytearray(ctypes.string_at(self._start, size))
        for address, node in nodes.items():  # Store the nodes as they were before the recorder changed their flags.
            self._memory[address - self._start : address - self._start + _NODE_BYTES] = bytes(node)
        caches = recurrent_caches(nodes.values())
        moving = set(map(operator, _STATE_MOVE_OPERATORS))
        self._of_cells = [address for address, node in nodes.items() if node.view_src in caches and node.op in moving]

    def recall(self, first: int) -> bool:
        """Return whether llama.cpp has just rebuilt this graph, and if so, refresh its recurrent state views.

        ``first`` is the address of the new graph's first node.
        """
        if first not in self.nodes or ctypes.string_at(first, _NODE_BYTES) != self.first:
            return False
        present = memoryview((ctypes.c_char * len(self._memory)).from_address(self._start)).cast("B")
        for at in (address - self._start for address in self._of_cells):
            self._memory[at : at + _NODE_BYTES] = present[at : at + _NODE_BYTES]
        if self._memory != present:
            return False
        for address in self._of_cells:
            ctypes.memmove(ctypes.addressof(self.nodes[address]), address, _NODE_BYTES)
        return True


class GraphRecorder(Generic[Derived]):
    """Records the graphs of one context, and caches the most recently used ones."""

    def __init__(self) -> None:
        self.recordings: list[RecordedGraph[Derived]] = []  # The current graph is last.
        self._fresh: dict[int, GgmlTensor] = {}
        # This is true if the current graph was recorded before. llama.cpp may process a graph in several splits.
        self._is_known = False

    @property
    def present(self) -> RecordedGraph[Derived]:
        return self.recordings[-1]

    def see(self, address: int, ask: bool) -> bool:
        """Handle the evaluation callback.

        If this returns True for a node, llama.cpp computes up to that node and calls again to ask whether to continue.
        """
        if not ask:
            return False
        node = GgmlTensor.from_address(address)
        is_first = not (self._fresh or self._is_known)
        if is_first:
            self._is_known = node.flags == _RECORDED or self._recall(address)
        if not self._is_known:
            self._fresh[address] = GgmlTensor.from_buffer_copy(node)
        node.flags = _RECORDED  # This clears the COMPUTE flag, so llama.cpp skips the node.
        return self._is_known

    def record(self, process: Callable[[], bool]) -> bool:
        """Call ``process``, record the graph that llama.cpp builds in it as the `present` one, and return the call's result."""
        self._is_known = False
        try:
            return process()
        finally:
            if self._fresh:
                kept = max(_MIN_CACHED_GRAPHS, _MAX_CACHED_NODES // len(self._fresh))
                self.recordings = [*self.recordings, RecordedGraph(self._fresh)][-kept:]
                self._fresh = {}

    def _recall(self, first: int) -> bool:
        for recording in reversed(self.recordings):
            if recording.recall(first):
                self.recordings.remove(recording)
                self.recordings.append(recording)
                return True
        return False
