"""Batches the large matmuls of sessions that are in separate llama.cpp contexts (`kv/swapping_pool.py`).

Each session runs its own program up to the next such matmul. That is then computed once for the rows of all sessions,
so its weights are read only once. MoE experts are not batched, because a few tokens rarely choose the same ones. The
matmul kernels must be batch-invariant.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from typing import Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import COMPUTE, F32, Array, CpuBackend, GgmlTensor, Graph
from meshd.inference.llama_engine.graph.known_nodes import is_known_as
from meshd.inference.llama_engine.graph.passes import joined_outputs
from meshd.inference.llama_engine.graph.program import Program
from meshd.inference.llama_engine.graph.rules import NodeRule, Step
from meshd.inference.llama_engine.kernels.native import Scratch

# Smaller weights are not batched, because reading them again is faster than interrupting the programs.
MIN_BATCHED_BYTES: Final = 1 << 20


class _Operands:
    """One session's matmul ``node``. Matmuls with the same ``key`` can be batched."""

    def __init__(self, node: GgmlTensor) -> None:
        self.node = node
        self.key = (node.src[0], *node.ne[2:])
        self.inputs = node.source(1).floats()
        self.outputs = node.floats()


class _BatchedMatmul:
    """A graph that multiplies ``rows`` rows by the weights of ``node``, with the kernel that ``rules`` choose."""

    def __init__(self, node: GgmlTensor, rows: int, rules: Sequence[NodeRule], scratch: Scratch) -> None:
        given = _with_rows(node.source(1), rows)
        self._node = _with_rows(node, rows).with_sources({1: given})
        input_bytes, output_bytes = (4 * math.prod(tensor.ne) for tensor in (given, self._node))
        self._memory = scratch.of(input_bytes + output_bytes)
        given.data = self._memory.ctypes.data
        self._node.data = given.data + input_bytes
        self.inputs = given.floats()
        self.outputs = self._node.floats()
        self._rules = rules  # The rules own the memory that their kernel calls point to.
        steps = next(filter(None, (rule.steps(self._node) for rule in rules)), ())
        calls = [step for step in steps if isinstance(step, GgmlTensor)]
        if not calls or len(calls) != len(steps):
            raise EngineFailed(f"no kernel multiplies a batch by {node.source(0).name.decode()}")
        self.graph = Graph(calls)


def _with_rows(tensor: GgmlTensor, rows: int) -> GgmlTensor:
    """Return the descriptor of a contiguous float32 tensor that is like ``tensor``, but has ``rows`` rows."""
    shape = [tensor.ne[0], rows, *tensor.ne[2:]]
    return tensor.reshaped(shape, [4 * math.prod(shape[:axis]) for axis in range(4)])


class Lockstep(NodeRule):
    """Runs several programs in lockstep. Each must have been compiled with this object as its first rule."""

    def __init__(self, backend: CpuBackend) -> None:
        self._backend = backend
        self._scratch = Scratch()
        self._matmuls: dict[object, _BatchedMatmul] = {}
        self._reached: list[_Operands] = []  # The running program adds the matmul at which it must pause.

    def steps(self, node: GgmlTensor) -> Sequence[Step] | None:
        if not is_known_as(node, "MUL_MAT") or not (node.flags & COMPUTE and all(node.ne)):
            return None
        weights = node.source(0)
        is_large = weights.ne[3] * weights.nb[3] >= MIN_BATCHED_BYTES
        is_weight = not weights.op and weights.name.endswith(b".weight")
        if not (is_large and is_weight and node.source(1).type == F32):
            return None
        operands = _Operands(node)
        return [lambda: self._reached.append(operands)]

    def run(self, programs: Sequence[Program], inputs: Sequence[Array], rules: Callable[[], list[NodeRule]]) -> Array:
        """Run each program on its input rows, and return the concatenated outputs.

        ``rules`` creates the rules that compute a batched matmul.
        """
        ready = [program.begin(rows) for program, rows in zip(programs, inputs, strict=True)]
        paused: dict[Iterator[Callable[[], None]], _Operands] = {}
        while ready:
            for steps in ready:
                for step in steps:
                    step()
                    if self._reached:
                        paused[steps] = self._reached.pop()
                        break
            # The programs can differ, for example if only some sessions need logits.
            key = next((operands.key for operands in paused.values()), None)
            if ready := [steps for steps, operands in paused.items() if operands.key == key]:
                self._multiply([paused.pop(steps) for steps in ready], rules)
        return joined_outputs(program.take_output() for program in programs)

    def _multiply(self, batch: Sequence[_Operands], rules: Callable[[], list[NodeRule]]) -> None:
        rows = sum(operands.node.ne[1] for operands in batch)
        key = batch[0].key, rows
        if key not in self._matmuls:
            self._matmuls[key] = _BatchedMatmul(batch[0].node, rows, rules(), self._scratch)
        matmul = self._matmuls[key]
        np.concatenate([operands.inputs for operands in batch], axis=2, out=matmul.inputs)
        self._backend.compute(matmul.graph)
        start = 0
        for operands in batch:
            end = start + operands.node.ne[1]
            operands.outputs[:] = matmul.outputs[:, :, start:end]
            start = end

    def close(self) -> None:
        """Discard the cached graphs, whose references would otherwise keep the weights in memory."""
        self._matmuls.clear()
