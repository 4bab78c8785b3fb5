"""Computes a part of llama.cpp's graph: rows enter as the result of one node, and leave as the result of another.

Both ways of doing so use the library's public evaluation callback, and neither needs a compiler.

`GraphRunner` is for the processor. The library builds the graph and fills its inputs, but computes nothing. The runner takes
the nodes once for each shape of a pass (`recorder.py`), rewrites some (`head_major.py`, `window_cache.py`), gives most to meshd's
own kernels (`kernels/`) or else reshapes them for the library's (`matmul.py`), and computes those that are needed in one call.
So Python does nothing for each node of a pass, and layers before the entry cost nothing.

`GraphTap` is for GPUs, where the library must move tensors between devices. The library computes, and asks before every node.
A `NodeFilter` answers for all but those where rows enter and leave.
"""

from __future__ import annotations

import ctypes
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final, Protocol

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import (
    COMPUTE,
    VIEW_OPERATORS,
    Array,
    CpuBackend,
    GgmlTensor,
    Graph,
    factor_of,
    function,
    operator,
    tensors_are_known,
)
from meshd.inference.llama_engine.graph import float32
from meshd.inference.llama_engine.graph.cell_lists import ListedAttention, can_take_list, lacks_cell_list
from meshd.inference.llama_engine.graph.matmul import MatmulPlan, in_groups
from meshd.inference.llama_engine.graph.passage import Passage, Port, upstream
from meshd.inference.llama_engine.graph.recorder import GraphRecorder, RecordedGraph
from meshd.inference.llama_engine.kernels.node_filter import NodeFilter
from meshd.inference.llama_engine.kernels.translate import GraphCalls, SliceKernels
from meshd.inference.llama_engine.kv.head_major import HeadMajorCache, buffers_are_known
from meshd.inference.llama_engine.kv.window_cache import Masks, WindowCache
from meshd.inference.llama_engine.weights.from_disk.products import DiskProducts

LOGITS: Final = "result_output"
"""The library's name for the last node."""
_HIDDEN: Final = b"result_norm"  # and for the rows of which it is made
BLOCK_NUMBER: Final = re.compile(r"(?:(?<=^blk\.)|(?<=_l))\d+(?=\.|$)")
"""Finds it in the name of a weight or a cache."""

_ADDRESS, _SIZE = ctypes.c_void_p, ctypes.c_size_t
_PROGRAMS: Final = 2  # that are kept of one graph, for different parts of its layers


@dataclass(frozen=True, slots=True)
class Pass:
    """What one pass computes. Rows replace the result of the node ``entry``, and the result of the node ``leave`` comes back.
    ``earlier`` and ``later``: the nodes before and after these must be computed too. ``joined``: the rows all see each other.
    ``hidden``: each row of logits is followed by the hidden state that it was made of, which a draft head needs.
    ``precise``: products do not round their rows (`float32.py`). ``alone``: the cache has no other session.

    A divided model has a ``passage``, and its ``entry`` is empty. So is its ``leave``, unless that is `LOGITS`.

    ``rotary`` replaces the positions by which M-RoPE rotates the rows (int32, ``[4, n]``). The library would also file a picture
    under these, all at one position. Here every row keeps a position of its own, so states are cut and copied as for text.
    """

    entry: str
    leave: str
    earlier: bool
    later: bool
    matmul: MatmulPlan | None = None
    rotary: bytes = field(default=b"", compare=False)
    joined: bool = False
    hidden: bool = False
    precise: bool = False
    alone: bool = False
    passage: Passage | None = None
    from_disk: Callable[..., DiskProducts] | None = (
        None  # makes what computes the products whose weights are on the disk
    )


class Evaluator(Protocol):
    """Drives the passes of one context."""

    def see(self, node: int, ask: bool, _data: int) -> bool:
        """The library's evaluation callback."""
        ...

    def run(self, what: Pass, rows: Array, process: Callable[[], bool]) -> Array | None:
        """Compute float32 ``rows``. ``process`` calls the library; if it returns False, so that nothing is done, this is None."""
        ...


class GraphRunner:
    """`Evaluator` on the processor. Call `prepare` before the context holds anything."""

    def __init__(self, backend: CpuBackend, windows: WindowCache | None = None) -> None:
        self._own: SliceKernels | None = None
        self._backend = backend
        self._windows = windows
        self._cache: HeadMajorCache | None = None
        self._recorder = GraphRecorder[_Program]()

    def see(self, node: int, ask: bool, _data: int) -> bool:
        return self._recorder.see(node, ask)

    def prepare(self, process: Callable[[], bool]) -> dict[int, GgmlTensor]:
        """Record a graph without computing it, and lay the caches out. Returns its nodes, by their addresses in the library."""
        self._recorder.record(process)
        nodes = self._recorder.present.nodes
        if self._cache is None and buffers_are_known():
            self._cache = HeadMajorCache(list(nodes.values()))
        return nodes

    def run(self, what: Pass, rows: Array, process: Callable[[], bool]) -> Array | None:
        if not self._recorder.record(process):
            return None
        recording = self._recorder.present
        program = self._program(what, recording)
        if self._windows:
            self._windows.gather(program.masks, joined=what.joined)
        if what.rotary:
            _rotate(next((node for node in recording.nodes.values() if node.op == operator("ROPE")), None), what.rotary)
        return program.run(rows)

    def use_kernels(self, own: SliceKernels | None) -> None:
        """From now on, meshd's kernels compute all that they can. With None the library's do."""
        self._own = own
        for recording in self._recorder.recordings:
            recording.derived.clear()

    def _program(self, what: Pass, recording: RecordedGraph[_Program]) -> _Program:
        generation = self._windows.generation if self._windows else 0
        for program in recording.derived:
            if (program.what, program.generation) == (what, generation):
                return program
        masks = self._windows.masks_for(recording.nodes.values()) if self._windows else {}
        needed = _on_passage(what, what.passage, recording.nodes) if what.passage else _needed(what, recording.nodes)
        nodes = [self._rewritten(node, masks) for node in needed]
        program = _Program(what, nodes, self._backend, self._own, masks=masks, generation=generation)
        recording.derived[:] = [program, *recording.derived][:_PROGRAMS]
        return program

    def _rewritten(self, node: GgmlTensor, masks: Masks) -> GgmlTensor:
        if self._windows and self._windows.uses(node):
            return self._windows.rewrite(node, masks)
        return node if self._cache is None else self._cache.rewrite(node)


def _needed(what: Pass, graph: dict[int, GgmlTensor]) -> list[GgmlTensor]:
    """The nodes of a pass, in order."""
    nodes = list(graph.items())
    names = [node.name.decode() for _, node in nodes]
    if what.entry not in names or what.leave not in names:
        raise EngineFailed(f"llama.cpp's graph does not lead from {what.entry} to {what.leave}")
    first, last = names.index(what.entry), len(names) if what.later else names.index(what.leave) + 1
    needed = [node for _, node in nodes[first:last]]
    earlier = [node for _, node in nodes[:first]] if what.earlier else _sources(nodes[:first], needed[1:])
    return [*earlier, *needed]


def _on_passage(what: Pass, passage: Passage, graph: dict[int, GgmlTensor]) -> list[GgmlTensor]:
    """The nodes that lead from the entries to the exits and to the caches, in order. No stand-in is among them."""
    named = {node.name.decode(): address for address, node in graph.items()}
    entries = [port.node for port in passage.entries]
    results = [what.leave] if what.leave else [port.node for port in passage.exits]
    if lacking := {*entries, *results} - named.keys():
        raise EngineFailed(f"llama.cpp's graph has no {', '.join(sorted(lacking))}")
    # Each recurrent layer also moves the states of other sessions when their order changes. That takes no weights.
    weighted: set[int] = set()
    writes = []
    for address, node in graph.items():
        sources = list(filter(None, node.src))
        leaves = (GgmlTensor.from_address(source) for source in sources if source not in graph)
        if not weighted.isdisjoint(sources) or any(leaf.name.endswith(b".weight") for leaf in leaves):
            weighted.add(address)
        if (block := cache_written(node)) is not None and (block in passage.blocks or address not in weighted):
            writes.append(address)
    stops = {named[name] for name in entries}
    roots = [*stops, *writes, *(named[name] for name in results)]
    used = upstream(roots, lambda address: (source for source in graph[address].src if source in graph), stops)
    return [node for address, node in with_factors(graph, passage).items() if address in used]


def with_factors(graph: Mapping[int, GgmlTensor], passage: Passage) -> Mapping[int, GgmlTensor]:
    """The graph with the passage's factors."""
    if not passage.factors:
        return graph
    waiting = list(passage.factors)
    copies = {address: GgmlTensor.from_buffer_copy(node) for address, node in graph.items()}
    for node in copies.values():
        _set_factor(node, waiting)
    return copies


def _set_factor(node: GgmlTensor, waiting: list[tuple[str, float]]) -> None:
    """Call it for each node in turn. A GPU's copy of an input has that name between number signs."""
    if waiting and node.op == operator("SCALE") and waiting[0][0] in node.source(0).name.decode().split("#"):
        factor_of(node).value = waiting.pop(0)[1]


def block_of(tensor: GgmlTensor, default: int) -> int:
    """The number of the block that a weight or a cache belongs to."""
    number = BLOCK_NUMBER.search(tensor.name.decode())
    return int(number[0]) if number else default


def cache_written(node: GgmlTensor) -> int | None:
    """The block to whose cache a node writes, if it does."""
    if not node.view_src or node.op in map(operator, ("NONE", *VIEW_OPERATORS)):
        return None
    block = block_of(GgmlTensor.from_address(node.view_src), -1)
    return block if block >= 0 else None


def _rotate(rope: GgmlTensor | None, rotary: bytes) -> None:
    """Overwrite the positions of a rotation, which all rotations share. A part with only recurrent layers has none."""
    if rope is not None:
        if 4 * rope.source(1).ne[0] != len(rotary):
            raise EngineFailed("this model does not rotate rows by their place in a picture, as its projector expects")
        function("backend_tensor_set", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)(rope.src[1], rotary, 0, len(rotary))


def _sources(earlier: list[tuple[int, GgmlTensor]], users: Iterable[GgmlTensor]) -> list[GgmlTensor]:
    """Those of the ``earlier`` nodes that ``users`` depend on, such as masks."""
    wanted, found = {source for node in users for source in node.src[:]}, []
    for address, node in reversed(earlier):
        if address in wanted:
            wanted.update(node.src[:])
            found.append(node)
    return found[::-1]


def _outside(what: Pass, node: GgmlTensor, backend: CpuBackend) -> Callable[[GgmlTensor], None] | None:
    """What computes a product outside the graph; None for any other node."""
    if what.precise and float32.rounds_rows(node):
        return partial(float32.multiply, backend)
    if node.op == operator("MUL_MAT") and what.matmul and node.src[0] in what.matmul.outside and all(node.ne):
        return what.matmul.multiply
    return None


class _Program:
    """The nodes of a pass as graphs, with the few steps that Python takes between them. ``masks`` and ``generation`` are those of
    the `WindowCache` that has rewritten the nodes."""

    def __init__(
        self,
        what: Pass,
        nodes: Sequence[GgmlTensor],
        backend: CpuBackend,
        own: SliceKernels | None,
        *,
        masks: Masks,
        generation: int,
    ) -> None:
        self.what = what
        self.masks = masks
        self.generation = generation
        self._backend = backend
        self._calls = GraphCalls(own) if own else None
        self._rows = _Rows()
        self._steps: list[Callable[[], None]] = [self._calls.prepare] if self._calls else []
        self._from_disk = what.from_disk(singly=what.matmul is not None) if what.from_disk else None
        self._steps += [self._from_disk.prepare] if self._from_disk else []
        self._waiting: list[GgmlTensor] = []  # for the next graph
        entry = what.entry.encode()
        leaving = {what.leave.encode(), _HIDDEN} if what.hidden else {what.leave.encode()}
        no_work = set(map(operator, ("NONE", *VIEW_OPERATORS)))
        last = {node.name: node for node in nodes}
        entries = _by_node(what.passage.entries if what.passage else ())
        exits = _by_node(what.passage.exits if what.passage and not what.leave else ())
        for node in nodes:
            is_last = last[node.name] is node
            if entry and node.name == entry:
                self._then(partial(self._rows.enter, node.rows()))
            elif is_last and node.name in entries:
                self._then(partial(self._rows.enter_at, entries[node.name][0], node.rows()))
            elif node.op not in no_work:
                self._add(node)
            for port in exits.get(node.name, ()) if is_last else ():
                self._then(partial(self._rows.leave_at, port, node.rows()))
            if node.name in leaving:
                self._then(partial(self._rows.leave, node.name, node.rows()))
        self._then(lambda: None)

    def _add(self, node: GgmlTensor) -> None:
        matmul = self.what.matmul
        if self._from_disk and (step := self._from_disk.step(node)):
            self._then(step)
        elif multiply := _outside(self.what, node, self._backend):
            self._then(partial(multiply, node))
        elif self._calls and (calls := self._calls.calls(node)):
            self._waiting += calls
        elif node.op == operator("MUL_MAT") and matmul and node.src[0] in matmul.groups:
            self._waiting += in_groups(node, matmul.groups[node.src[0]])
        elif can_take_list(node) if self.what.alone else lacks_cell_list(node):
            listed = ListedAttention(node)
            if listed.tiled:
                self._then(listed.gather)
            self._waiting.append(listed.node)
        elif node.flags & COMPUTE:
            self._waiting.append(node)

    def _then(self, step: Callable[[], None]) -> None:
        """Compute the nodes so far, and then take a step in Python."""
        if self._waiting:
            self._steps.append(partial(self._backend.compute, Graph(self._waiting)))
            self._waiting = []
        self._steps.append(step)
        if self._calls:
            self._calls.interrupt()

    def run(self, rows: Array) -> Array:
        self._rows.begin(rows)
        for step in self._steps:
            step()
        return self._rows.take()


def _by_node(ports: Iterable[Port]) -> dict[bytes, list[Port]]:
    found: dict[bytes, list[Port]] = {}
    for port in ports:
        found.setdefault(port.node.encode(), []).append(port)
    return found


class _Rows:
    """The rows that enter and leave a program in one pass. Many programs are kept and logits are large, so none stay here."""

    def __init__(self) -> None:
        self.given: Array = None
        self._found: dict[bytes, Array] = {}  # by the name of their node, which several may have

    def begin(self, given: Array) -> None:
        self.given = given
        self._found.clear()  # of a pass that was aborted

    def enter(self, memory: Array) -> None:
        if memory.shape != self.given.shape:
            raise EngineFailed(f"llama.cpp split a pass of {len(self.given)} rows")
        memory[:] = self.given

    def leave(self, name: bytes, memory: Array) -> None:
        self._found[name] = memory.copy()

    def enter_at(self, port: Port, memory: Array) -> None:
        if memory.size != len(self.given) * port.width:
            raise EngineFailed(f"llama.cpp split a pass of {len(self.given)} rows")
        memory[:] = self.given[:, port.columns].reshape(memory.shape)

    def leave_at(self, port: Port, memory: Array) -> None:
        if not self._found:
            self._found[b""] = self.given.copy()
        self._found[b""][:, port.columns] = memory.reshape(len(self.given), port.width)

    def take(self) -> Array:
        """Logits come before the hidden state that they were made of."""
        found = list(self._found.values())
        self._found.clear()
        self.given = None
        return found[0] if len(found) == 1 else np.hstack(found[::-1])


class GraphTap:
    """`Evaluator` on any device. Except for `Pass.rotary` it uses only functions of the library, and none of its structures.

    It tells ``node_filter`` which nodes it needs, and also works if that is not installed.
    """

    def __init__(self, node_filter: NodeFilter) -> None:
        self._filter = node_filter
        self._error: Exception | None = None  # the first of a pass
        self._name = function("get_name", ctypes.c_char_p, _ADDRESS)
        self._count, self._size = function("nrows", ctypes.c_int64, _ADDRESS), function("nbytes", _SIZE, _ADDRESS)
        self._get = function("backend_tensor_get", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
        self._set = function("backend_tensor_set", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
        self._entry = self._leave = self._rotary = b""
        self._later = False
        self._hidden: list[Array] | None = None  # while it is wanted
        self._given: Array | None = None
        self._result: Array | None = None
        self._divided: _PassageTap | None = None  # during a pass of a divided model

    def see(self, node: int, ask: bool, _data: int) -> bool:
        try:
            return self._see(node, ask)
        except Exception as error:  # noqa: BLE001  # ctypes would print it, and the pass would count
            self._error = self._error or error
            return not ask

    def _see(self, node: int, ask: bool) -> bool:
        if self._divided is not None:
            return self._divided.see(node, ask)
        name = self._name(node)
        if ask:
            if self._rotary and (tensor := GgmlTensor.from_address(node)).op == operator("ROPE"):
                _rotate(tensor, self._rotary)
            return name in (self._entry, self._leave) or (name == _HIDDEN and self._hidden is not None)
        if name == self._entry and self._given is not None and self._size(node) == self._given.nbytes:
            self._set(node, self._given.ctypes.data, 0, self._given.nbytes)
            self._given = None
        if name == _HIDDEN and self._hidden is not None:
            self._hidden.append(self._rows(node))
        if name == self._leave and self._given is None:
            self._result = np.hstack((self._rows(node), *self._hidden)) if self._hidden else self._rows(node)
            return self._later
        return True

    def _rows(self, node: int) -> Array:
        count, size = self._count(node), self._size(node)
        rows: Array = np.empty((count, size // 4 // max(count, 1)), np.float32)
        self._get(node, rows.ctypes.data, 0, size)
        return rows

    def run(self, what: Pass, rows: Array, process: Callable[[], bool]) -> Array | None:
        self._divided = None
        if what.passage is not None:
            self._divided = _PassageTap(what.passage, rows, logits=bool(what.leave))
            self._filter.select({LOGITS.encode(), *self._divided.tapped}, scalings=bool(what.passage.factors))
            return self._divided.take() if self._checked(process) else None
        self._entry, self._leave, self._later = what.entry.encode(), what.leave.encode(), what.later
        if what.rotary and not tensors_are_known():
            raise EngineFailed("this build of llama.cpp cannot take this model's pictures; `meshd install` brings one")
        self._rotary, self._hidden = what.rotary, [] if what.hidden else None
        self._given, self._result = np.ascontiguousarray(rows), None
        self._filter.select((self._entry, self._leave, _HIDDEN), rotations=bool(what.rotary))
        if self._checked(process) and self._result is None:
            raise EngineFailed(f"llama.cpp did not compute {len(rows)} rows from {what.entry} to {what.leave}")
        return self._result

    def _checked(self, process: Callable[[], bool]) -> bool:
        """Return what ``process`` returns, or raise what the callback has raised meanwhile."""
        try:
            is_done = process()
            if self._error is not None:
                raise self._error
        finally:
            self._error = None
        return is_done


class _PassageTap:
    """One pass of a divided model in a `GraphTap`. The library computes all blocks, and the stand-ins too."""

    def __init__(self, passage: Passage, rows: Array, *, logits: bool) -> None:
        if not tensors_are_known():
            raise EngineFailed(
                "this build of llama.cpp cannot compute a part of this model; `meshd install` brings one"
            )
        self._given = rows
        self._wants_logits = logits
        self._result = rows.copy()
        self._entries = _by_node(passage.entries)
        self._exits = {} if logits else _by_node(passage.exits)
        self._factors = list(passage.factors)
        self._awaited = {*self._entries, *([LOGITS.encode()] if logits else self._exits)}
        self.tapped = frozenset(self._awaited)

    def see(self, address: int, ask: bool) -> bool:
        node = GgmlTensor.from_address(address)
        if not ask:
            self._exchange(address, node)
            return True
        _set_factor(node, self._factors)
        if node.name == LOGITS.encode():  # the library may use its graph again for a pass that wants them
            node.flags = node.flags | COMPUTE if self._wants_logits else node.flags & ~COMPUTE
        return node.name in self.tapped

    def _exchange(self, address: int, node: GgmlTensor) -> None:
        """Of several nodes with one name, the last one counts."""
        count = len(self._given)
        size = function("nbytes", _SIZE, _ADDRESS)(address)
        ports = [*self._entries.get(node.name, ()), *self._exits.get(node.name, ())]
        if any(size != 4 * count * port.width for port in ports):  # the library has split the pass
            return
        self._awaited.discard(node.name)
        if node.name in self._entries:
            given = np.ascontiguousarray(self._given[:, ports[0].columns])
            function("backend_tensor_set", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)(address, given.ctypes.data, 0, size)
        if node.name in self._exits or not ports:
            values: Array = np.empty(size // 4, np.float32)
            function("backend_tensor_get", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)(address, values.ctypes.data, 0, size)
            for port in self._exits.get(node.name, ()):
                self._result[:, port.columns] = values.reshape(count, port.width)
            if not ports:
                self._result = values.reshape(-1, node.ne[0])

    def take(self) -> Array:
        if self._awaited:
            names = ", ".join(sorted(name.decode() for name in self._awaited))
            raise EngineFailed(f"llama.cpp did not compute {len(self._given)} rows at {names}")
        return self._result
