"""Runs the operators that advance a recurrent state, separately from their graph.

An operator's inputs for one token (an *update*) come from the layer's matmuls. In Qwen3.8-27B, an update is a fortieth
of the size of the state. There are two kinds of operator:

* A convolution's state is its last few inputs (Qwen 3.5 and later, Mamba, LFM2).
* A scan's state is one matrix per head (the gated delta rule of Qwen 3.5 and later, and Mamba's scan).

Both process one token at a time, so their results are batch-invariant. The module is single-threaded.
"""

from __future__ import annotations

import ctypes
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final, TypeAlias

import numpy as np

from meshd.inference.llama_engine.ggml import (
    COMPUTE,
    F32,
    VIEW_OPERATORS,
    Array,
    CpuBackend,
    GgmlTensor,
    Graph,
    operator,
)
from meshd.inference.llama_engine.graph.cell_lists import I32, point_at
from meshd.inference.llama_engine.graph.known_nodes import is_known, is_known_as
from meshd.inference.llama_engine.graph.state_cells import is_gathered_from, is_move, recurrent_caches
from meshd.inference.llama_engine.kernels.native import Kernels, Scratch
from meshd.inference.llama_engine.kernels.operators import kernel_for, name_of

Inputs: TypeAlias = tuple[Array, ...]
"""The per-token inputs of one recurrent operator, with one ``[rows, ...]`` array per operand."""


@dataclass(frozen=True, slots=True)
class _Operands:
    """The positions of the operands of a recurrent scan operator, such as Mamba's.

    ``by_row`` maps the index of each per-token operand to the axis that runs over tokens.
    """

    state: int
    by_row: Mapping[int, int]
    like_output: int
    weights: tuple[int, ...] = ()
    cell: tuple[int, ...] = ()  # This operand selects the cache cell that holds the state.


# This gives the operand layout of each supported recurrent scan operator.
_SCANS: Final = {
    "GATED_DELTA_NET": _Operands(state=5, by_row=dict.fromkeys(range(5), 2), like_output=2),
    "SSM_SCAN": _Operands(state=0, by_row={1: 2, 2: 1, 4: 2, 5: 2}, like_output=1, weights=(3,), cell=(6,)),
}


class Recurrence(ABC):
    """An operator that updates the recurrent state of one layer (``block``).

    The tensor named ``cache`` has one row per sequence, and this operator's state occupies the range ``part`` of that
    row. ``write`` is the graph node that stores the state there.
    """

    def __init__(self, write: GgmlTensor, size: int) -> None:
        cache = write.whole()
        self.cache: bytes = cache.name
        self.block = int(re.findall(rb"\d+", cache.name)[-1])
        self.cell_size: int = cache.ne[0]
        first = _offset_in_cell(write) // 4
        self.part = slice(first, first + size)

    @abstractmethod
    def inputs_of(self, node: GgmlTensor) -> Inputs:
        """Return views of the node's per-token inputs, shaped ``[sessions, rows, ...]``."""

    @abstractmethod
    def target_of(self, node: GgmlTensor) -> Array:
        """Return a view, indexed by session, of the memory that `resume` writes for ``node``."""

    @abstractmethod
    def advance(self, state: Array, inputs: Inputs) -> None:
        """Advance the recurrent ``state`` in place by the one or more tokens in ``inputs``."""

    @abstractmethod
    def resume(self, state: Array, inputs: Inputs, rows: int, target: Array) -> None:
        """Write this operator's data for the last ``rows`` tokens of ``inputs`` to ``target``.

        The result is computed as if the earlier tokens had already been applied to ``state``, which is not modified.
        """


class Convolution(Recurrence):
    """The recurrent part of a convolution, which is the graph node that prepends earlier inputs to the new ones.

    That graph node must still be computed after `resume`.
    """

    def __init__(self, node: GgmlTensor, write: GgmlTensor) -> None:
        self._shape = node.source(0).ne[1::-1]  # The shape is [channels, inputs].
        super().__init__(write, math.prod(self._shape))

    def inputs_of(self, node: GgmlTensor) -> Inputs:
        return (node.source(1).floats()[0].swapaxes(1, 2),)

    def target_of(self, node: GgmlTensor) -> Array:
        # This operand is the forward pass's working copy of the state, so writing to it leaves the cache unchanged.
        return node.source(0).floats()[0]

    def advance(self, state: Array, inputs: Inputs) -> None:
        columns = state.reshape(self._shape).T
        for column, values in zip(columns, [*columns, *inputs[0]][-len(columns) :], strict=True):
            column[:] = values

    def resume(self, _state: Array, inputs: Inputs, rows: int, target: Array) -> None:
        if len(inputs[0]) > rows:
            self.advance(target, (inputs[0][:-rows],))


class Scan(Recurrence):
    """Runs a recurrent scan (Mamba or gated delta rule) outside the model's graph, but with the same kernel.

    The result buffer holds the outputs of all tokens, followed by the new state.
    """

    def __init__(
        self, node: GgmlTensor, write: GgmlTensor, backend: CpuBackend, kernels: Kernels | None, scratch: Scratch
    ) -> None:
        self._operands = operands = _SCANS[name_of(node)]
        self._backend = backend
        self._scratch = scratch
        self._size = math.prod(node.source(operands.state).ne[:3])
        self._output_size = math.prod(node.source(operands.like_output).ne[:2])
        super().__init__(write, self._size)

        self._state = _described(node.source(operands.state).ne[:3])
        self._inputs = {index: _described(node.source(index).ne[:axis]) for index, axis in operands.by_row.items()}
        weights = {index: GgmlTensor.from_buffer_copy(node.source(index)) for index in operands.weights}
        cell = {index: _first_cell() for index in operands.cell}
        self._node = node.with_sources({operands.state: self._state, **self._inputs, **weights, **cell})
        self._node.ne[1:] = 1, 1, 1
        kernel = kernel_for(node)
        scan = kernels.call(kernel, self._node, most_threads=0) if kernels and kernel else self._node

        self._new_state = _described([self._size])
        self._store = _described([self._size]).with_sources({0: self._new_state})
        self._store.op = operator("CPY")
        self._store.flags = COMPUTE
        self._scanning = Graph([scan])
        self._advancing = Graph([scan, self._store])

    def inputs_of(self, node: GgmlTensor) -> Inputs:
        by_row = self._operands.by_row.items()
        return tuple(node.source(index).floats()[(0,) * (2 - axis)] for index, axis in by_row)

    def target_of(self, node: GgmlTensor) -> Array:
        rows, sessions = node.source(self._operands.like_output).ne[2:]
        return node.floats().ravel()[: sessions * rows * self._output_size].reshape(sessions, -1)

    def advance(self, state: Array, inputs: Inputs) -> None:
        outputs = self._point_at(state, inputs)
        self._new_state.data = self._node.data + outputs.nbytes
        self._store.data = self._state.data
        with self._backend.abortable(None):
            self._backend.compute(self._advancing)

    def resume(self, state: Array, inputs: Inputs, rows: int, target: Array) -> None:
        outputs = self._point_at(state, inputs)
        self._backend.compute(self._scanning)
        target[:] = outputs[-rows * self._output_size :]

    def _point_at(self, state: Array, inputs: Inputs) -> Array:
        """Point the node at these contiguous operands, and return its output buffer."""
        rows = len(inputs[0])
        self._state.data = state.ctypes.data
        for (index, tensor), values in zip(self._inputs.items(), inputs, strict=True):
            tensor.ne[self._operands.by_row[index]] = rows
            tensor.data = values.ctypes.data
        self._node.ne[0] = rows * self._output_size + self._size
        memory = self._scratch.of(4 * self._node.ne[0])
        self._node.data = memory.ctypes.data
        return memory[: 4 * rows * self._output_size].view(np.float32)


def _described(shape: list[int]) -> GgmlTensor:
    """Return the descriptor of a contiguous float32 tensor, without allocating its data."""
    sizes = [*shape, 1, 1, 1][:4]
    return GgmlTensor(type=F32, ne=tuple(sizes), nb=tuple(4 * math.prod(sizes[:axis]) for axis in range(4)))


def _first_cell() -> GgmlTensor:
    tensor = GgmlTensor(type=I32)
    point_at(tensor, np.zeros((1, 1, 1, 1), np.int32))
    return tensor


def _offset_in_cell(write: GgmlTensor) -> int:
    return int(write.view_offs % write.whole().nb[1])


def state_writes(graph: Mapping[int, GgmlTensor]) -> dict[int, GgmlTensor] | None:
    """Map the address of each convolution or scan to the node that stores its new recurrent state.

    Returns None if the graph reads or writes a recurrent state in any other way.
    """
    caches = recurrent_caches(graph.values())
    views = set(map(operator, VIEW_OPERATORS))
    work = {address: node for address, node in graph.items() if node.op not in views}
    stores = [node for node in work.values() if node.view_src in caches and not is_move(node)]
    writes = {node.source(0).view_src: node for node in stores if _stores_new_state(node)}

    gathers = {at for at, node in work.items() if node.src[0] and node.source(0).view_src in caches}
    gathers = {at for at in gathers if is_known_as(graph[at], "GET_ROWS")}
    states = caches | gathers
    states |= {address for address, node in graph.items() if node.op in views and node.view_src in states}
    readers = {at for at, node in work.items() if node.view_src not in caches and not states.isdisjoint(node.src)}
    return writes if len(writes) == len(stores) and readers - gathers == writes.keys() else None


def _stores_new_state(write: GgmlTensor) -> bool:
    """Whether the graph node ``write`` stores a convolution's or a scan's new state where its old state was read from."""
    written = write.source(0)
    node = written.whole()
    if not (is_known_as(write, "CPY") and is_known(node)) or write.type != F32 or not written.view_src:
        return False
    if node.op == operator("CONCAT"):
        old, new = node.source(0), node.source(1)
        is_state = node.op_params[0] == 0 and (written.ne[0], written.view_offs) == (old.ne[0], 4 * new.ne[0])
    elif operands := _SCANS.get(name_of(node)):
        old = node.source(operands.state)
        has_weights = not any(node.source(index).whole().op for index in operands.weights)
        is_state = has_weights and written.view_offs == 4 * math.prod(node.source(operands.like_output).ne)
    else:
        return False
    is_from_cache = ctypes.addressof(old.whole()) == write.view_src or is_gathered_from(old.whole(), write.view_src)
    return bool(is_state and is_from_cache and old.view_offs == _offset_in_cell(write))
