"""Computes part of llama.cpp's graph on the CPU.

llama.cpp builds the graph and fills its inputs, but does not run it. The runner records the nodes once per batch shape
(`recorder.py`), redirects some to other caches (`paged_attention.py`, `kv/head_major.py`), and compiles the ones it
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
from meshd.inference.llama_engine.graph.paged_attention import PagedAttention, PagedGraph
from meshd.inference.llama_engine.graph.passes import GraphPart, Pass
from meshd.inference.llama_engine.graph.program import Program
from meshd.inference.llama_engine.graph.recorder import GraphRecorder, RecordedGraph
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kv.head_major import HeadMajorCache

# Each graph caches at most this many compiled programs, for example for different layer ranges.
_MAX_PROGRAMS_PER_GRAPH: Final = 2

Rules: TypeAlias = Callable[[Pass, Mapping[int, GgmlTensor]], list[NodeRule]]
"""A function that creates the rules for a pass, given all nodes of its graph."""


@dataclass(frozen=True, slots=True)
class _Compiled:
    """A cached program. ``key`` holds everything it depends on other than the graph."""

    key: tuple[object, ...]
    program: Program


class GraphRunner:
    """Runs forward passes on the CPU by computing llama.cpp's graph nodes directly.

    Call `prepare` while the KV cache is still empty. If ``paged`` is set, attention uses its blocks instead.
    """

    def __init__(self, backend: CpuBackend, rules: Rules) -> None:
        self.cache_buffers: set[int] = set()
        self.paged: PagedAttention | None = None
        self._rules = rules
        self._backend = backend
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
        if what.rotary:
            rotate(next((node for node in recording.nodes.values() if node.op == operator("ROPE")), None), what.rotary)
        return compiled.program

    def close(self) -> None:
        """Discard the compiled programs, whose references would otherwise keep the weights in memory."""
        for recording in self._recorder.recordings:
            recording.derived.clear()

    def _compiled(self, what: Pass, part: GraphPart, recording: RecordedGraph[_Compiled]) -> _Compiled:
        store = self.paged.store if self.paged else None
        key = (part, what.matmul, what.shed_version, what.dry, bool(what.undoable), store)
        for compiled in recording.derived:
            if compiled.key == key:
                return compiled
        nodes = needed_nodes(part, recording.nodes)
        rules = [what.matmul] if what.matmul else []
        rules += self._rules(what, recording.nodes)
        if self.paged:
            rules.append(paged := PagedGraph(self.paged, recording.nodes))
            nodes = list(map(paged.rewrite, nodes))
        elif self._cache:
            nodes = list(map(self._cache.rewrite, nodes))
        compiled = _Compiled(key, Program(part, nodes, rules, self._backend))
        recording.derived[:] = [compiled, *recording.derived][:_MAX_PROGRAMS_PER_GRAPH]
        return compiled
