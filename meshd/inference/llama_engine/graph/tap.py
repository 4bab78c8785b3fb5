"""Computes part of the graph on GPUs, where llama.cpp must move tensors between devices.

llama.cpp runs the graph and invokes the evaluation callback before every node. A `NodeFilter` handles these calls in C,
except at the nodes where hidden states enter and leave.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import COMPUTE, Array, GgmlTensor, function, operator
from meshd.inference.llama_engine.graph.nodes import cache_buffers, rotate, set_factor
from meshd.inference.llama_engine.graph.passage import RangePorts, by_node
from meshd.inference.llama_engine.graph.passes import HIDDEN_STATES, LOGITS, GraphPart, Pass, with_hidden
from meshd.inference.llama_engine.kernels.node_filter import NodeFilter

_ADDRESS = ctypes.c_void_p
_SIZE = ctypes.c_size_t


class GraphTap:
    """Runs forward passes on any device, and writes and reads hidden states in llama.cpp's evaluation callback.

    It relies on ggml's struct layouts only to override M-RoPE positions (`Pass.rotary`) and to feed a draft head.
    ``node_filter`` limits the callback to the relevant graph nodes, but the class also works without that filter.
    """

    def __init__(self, node_filter: NodeFilter) -> None:
        self.cache_buffers: set[int] = set()
        self._finds_buffers = False
        self._filter = node_filter
        self._error: Exception | None = None  # This holds the first exception that the callback raised in a pass.
        self._name = function("get_name", ctypes.c_char_p, _ADDRESS)
        self._count, self._size = function("nrows", ctypes.c_int64, _ADDRESS), function("nbytes", _SIZE, _ADDRESS)
        self._get = function("backend_tensor_get", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
        self._set = function("backend_tensor_set", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
        self._entry = self._leave = self._rotary = b""
        self._later = False
        self._wants_hidden = False
        self._hidden: Array | None = None
        self._given: Array | None = None
        self._result: Array | None = None
        # This handles the callback during a pass whose inputs and outputs are given by `RangePorts`, and is otherwise
        # None.
        self._divided: _RangeTap | None = None

    def see(self, node: int, ask: bool, _data: int) -> bool:
        try:
            return self._see(node, ask)
        except Exception as error:  # noqa: BLE001  # ctypes would only print it, and the pass would succeed.
            self._error = self._error or error
            return not ask

    def _see(self, node: int, ask: bool) -> bool:
        if self._finds_buffers:
            self.cache_buffers |= cache_buffers([GgmlTensor.from_address(node)])
        name = self._name(node)
        is_hidden = self._wants_hidden and self._hidden is None and name in HIDDEN_STATES
        if is_hidden and not ask:
            self._hidden = self._rows(node).reshape(GgmlTensor.from_address(node).ne[2::-1])
        if self._divided is not None:
            return self._divided.see(node, ask) or is_hidden
        if ask:
            if self._rotary and (tensor := GgmlTensor.from_address(node)).op == operator("ROPE"):
                rotate(tensor, self._rotary)
            return name in (self._entry, self._leave) or is_hidden
        if name == self._entry and self._given is not None and self._size(node) == self._given.nbytes:
            self._set(node, self._given.ctypes.data, 0, self._given.nbytes)
            self._given = None
        if name == self._leave and self._given is None:
            self._result = self._rows(node)
            return self._later
        return True

    def _rows(self, node: int) -> Array:
        count, size = self._count(node), self._size(node)
        rows: Array = np.empty((count, size // 4 // max(count, 1)), np.float32)
        self._get(node, rows.ctypes.data, 0, size)
        return rows

    def run(self, what: Pass, part: GraphPart, rows: Array, process: Callable[[], bool]) -> Array | None:
        self._wants_hidden = part.hidden
        self._hidden = None
        output = self._output(what, part, rows, process)
        return output if output is None or self._hidden is None else with_hidden(output, self._hidden, len(rows))

    def _output(self, what: Pass, part: GraphPart, rows: Array, process: Callable[[], bool]) -> Array | None:
        self._divided = None
        self._finds_buffers = what.maps_state
        if part.passage is not None:
            self._divided = _RangeTap(part.passage, rows, logits=bool(part.leave))
            names = {LOGITS.encode(), *HIDDEN_STATES, *self._divided.tapped}
            self._filter.select(names, scalings=bool(part.passage.factors))
            return self._divided.take() if self._checked(process) else None
        self._entry, self._leave, self._later = part.entry.encode(), part.leave.encode(), part.later
        self._rotary = what.rotary
        self._given, self._result = np.ascontiguousarray(rows), None
        self._filter.select((self._entry, self._leave, *HIDDEN_STATES), rotations=bool(what.rotary))
        if self._checked(process) and self._result is None:
            raise EngineFailed(f"llama.cpp did not compute {len(rows)} rows from {part.entry} to {part.leave}")
        return self._result

    def _checked(self, process: Callable[[], bool]) -> bool:
        """Call ``process`` and return its result, re-raising any exception from the evaluation callback."""
        if self._finds_buffers:
            self._filter.select_views()
        try:
            is_done = process()
            if self._error is not None:
                raise self._error
        finally:
            self._error = None
        return is_done


class _RangeTap:
    """Writes and reads the hidden states at a shard's boundaries during one forward pass.

    llama.cpp computes all of the shard's layers, including placeholder layers.
    """

    def __init__(self, passage: RangePorts, rows: Array, *, logits: bool) -> None:
        self._given = rows
        self._wants_logits = logits
        self._result = rows.copy()
        self._entries = by_node(passage.entries)
        self._exits = {} if logits else by_node(passage.exits)
        self._factors = list(passage.factors)
        self._awaited = {*self._entries, *([LOGITS.encode()] if logits else self._exits)}
        self.tapped = frozenset(self._awaited)

    def see(self, address: int, ask: bool) -> bool:
        node = GgmlTensor.from_address(address)
        if not ask:
            if node.name in self.tapped:
                self._exchange(address, node)
            return True
        set_factor(node, self._factors)
        # The flag is set on every pass, because llama.cpp may reuse the graph for a pass that needs logits.
        if node.name == LOGITS.encode():
            node.flags = node.flags | COMPUTE if self._wants_logits else node.flags & ~COMPUTE
        return node.name in self.tapped

    def _exchange(self, address: int, node: GgmlTensor) -> None:
        """Write the input rows that enter at ``node``, and read the output rows that leave there.

        If several nodes have the same name, the last one wins.
        """
        count = len(self._given)
        size = function("nbytes", _SIZE, _ADDRESS)(address)
        ports = [*self._entries.get(node.name, ()), *self._exits.get(node.name, ())]
        # A size mismatch means that llama.cpp has split the batch. `take` then reports the error.
        if any(size != 4 * count * port.width for port in ports):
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
