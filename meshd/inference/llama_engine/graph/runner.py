"""Computes part of llama.cpp's graph on the CPU.

llama.cpp builds the graph and fills its inputs, but does not run it. The runner records the nodes once per batch shape
(`recorder.py`), redirects some to other caches (`kv/head_major.py`, `kv/window_cache.py`), and compiles the ones it
needs (`program.py`). A pass therefore has no per-node Python overhead, and skipped layers cost nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

from meshd.inference.llama_engine.conformance.assumptions import Feature
from meshd.inference.llama_engine.conformance.verdict import supports
from meshd.inference.llama_engine.ggml import Array, CpuBackend, GgmlTensor, operator
from meshd.inference.llama_engine.graph.nodes import cache_buffers, needed_nodes, rotate
from meshd.inference.llama_engine.graph.passes import GraphPart, Pass
from meshd.inference.llama_engine.graph.program import Program
from meshd.inference.llama_engine.graph.recorder import GraphRecorder, RecordedGraph
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kv.head_major import HeadMajorCache
from meshd.inference.llama_engine.kv.window_cache import Masks, WindowCache

# Each graph caches at most this many compiled programs, for example for different layer ranges.
_MAX_PROGRAMS_PER_GRAPH: Final = 2

Rules: TypeAlias = Callable[[Pass, Mapping[int, GgmlTensor]], list[NodeRule]]
"""A function that creates the rules for a pass, given all nodes of its graph."""


@dataclass(frozen=True, slots=True)
class _Compiled:
    """A cached program with its sliding-window masks. ``key`` holds everything it depends on other than the graph."""

    key: tuple[object, ...]
    program: Program
    masks: Masks


class GraphRunner:
    """Runs forward passes on the CPU by computing llama.cpp's graph nodes directly.

    Call `prepare` while the KV cache is still empty.
    """

    def __init__(self, backend: CpuBackend, rules: Rules, windows: WindowCache | None) -> None:
        self.cache_buffers: set[int] = set()
        self._rules = rules
        self._backend = backend
        self._windows = windows
        self._cache: HeadMajorCache | None = None
        self._recorder = GraphRecorder[_Compiled]()

    def see(self, node: int, ask: bool, _data: int) -> bool:
        return self._recorder.see(node, ask)

    def prepare(self, process: Callable[[], bool]) -> dict[int, GgmlTensor]:
        """Record a graph without computing it, set up the KV cache layout, and return the nodes by address."""
        self._recorder.record(process)
        nodes = self._recorder.present.nodes
        self.cache_buffers = cache_buffers(nodes.values())
        if self._cache is None and supports(Feature.BUFFER_HOOKS):
            self._cache = HeadMajorCache(list(nodes.values()))
        return nodes

    def run(self, what: Pass, part: GraphPart, rows: Array, process: Callable[[], bool]) -> Array | None:
        if what.maps_state:
            return rows if self._recorder.record(process) else None
        program = self.program(what, part, process)
        return program.run(rows) if program else None

    def program(self, what: Pass, part: GraphPart, process: Callable[[], bool]) -> Program | None:
        """Submit a batch with ``process``, and return the program that computes it, or None if the KV cache is full."""
        if not self._recorder.record(process):
            return None
        recording = self._recorder.present
        compiled = self._compiled(what, part, recording)
        if self._windows:
            self._windows.gather(compiled.masks, joined=what.joined)
        if what.rotary:
            rotate(next((node for node in recording.nodes.values() if node.op == operator("ROPE")), None), what.rotary)
        return compiled.program

    def close(self) -> None:
        """Discard the compiled programs, whose references would otherwise keep the weights in memory."""
        for recording in self._recorder.recordings:
            recording.derived.clear()

    def _compiled(self, what: Pass, part: GraphPart, recording: RecordedGraph[_Compiled]) -> _Compiled:
        generation = self._windows.generation if self._windows else 0
        key = (part, what.matmul, what.dry, bool(what.undoable), generation)
        for compiled in recording.derived:
            if compiled.key == key:
                return compiled
        masks = self._windows.masks_for(recording.nodes.values()) if self._windows else {}
        nodes = [self._rewritten(node, masks) for node in needed_nodes(part, recording.nodes)]
        rules = [what.matmul] if what.matmul else []
        rules += self._rules(what, recording.nodes)
        compiled = _Compiled(key, Program(part, nodes, rules, self._backend), masks)
        recording.derived[:] = [compiled, *recording.derived][:_MAX_PROGRAMS_PER_GRAPH]
        return compiled

    def _rewritten(self, node: GgmlTensor, masks: Masks) -> GgmlTensor:
        if self._windows and self._windows.uses(node):
            return self._windows.rewrite(node, masks)
        return node if self._cache is None else self._cache.rewrite(node)
