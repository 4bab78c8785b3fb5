"""Matmul nodes over numpy arrays, and weights for them."""

import math
from contextlib import closing
from functools import partial

import numpy as np

from meshd.inference.llama_engine.ggml import COMPUTE, CpuBackend, GgmlTensor, Graph, operator
from meshd.inference.llama_engine.graph.cell_lists import I32
from meshd.inference.llama_engine.kernels.packed import PACKED_TYPES
from meshd.inference.llama_engine.kernels.translate import GraphCalls, SliceKernels
from meshd.inference.llama_engine.library import dequantize
from meshd.models.gguf.tensor_types import BLOCKS
from meshd.models.gguf.writer import Part
from tests.inference.llama.kernels.nodes import tensor

KINDS = sorted(PACKED_TYPES)


class Product:
    """A matmul node whose ``stored`` weights have the shape ``[matrices, height, bytes of a row]``.

    With expert ``ids`` of the shape ``[tokens, used]``, the ``inputs`` are ``[tokens, 1 or used, width]``. Otherwise
    they are ``[..., heads, tokens, width]``.
    """

    def __init__(self, kind, stored, inputs, ids=None):
        experts, height, _ = stored.shape
        width = inputs.shape[-1]
        self.part = Part("w", kind, (experts, height, width), partial(iter, [row.tobytes() for row in stored]))
        weights = GgmlTensor(type=kind, ne=(width, height, experts, 1), name=b"w", data=stored.ctypes.data)
        weights.nb[:] = BLOCKS[kind][1], stored[0, 0].nbytes, stored[0].nbytes, stored.nbytes
        self.result = np.zeros((*(inputs.shape[:-1] if ids is None else ids.shape), height), np.float32)
        sources = {0: weights, 1: tensor(inputs)} | ({} if ids is None else {2: tensor(ids, I32)})
        self.node = tensor(self.result).with_sources(sources)
        self.node.op = operator("MUL_MAT" if ids is None else "MUL_MAT_ID")
        self.node.flags = COMPUTE

    def calls(self, kernels):
        self.translation = GraphCalls(SliceKernels(kernels, [self.part], [self.node], threads=3))
        return self.translation.steps(self.node)

    def by(self, kernels, threads=1):
        self.result[:] = -7
        with closing(CpuBackend(threads)) as backend:
            graph = Graph(self.calls(kernels))
            backend.compute(graph)
            backend.compute(graph)  # a call can be repeated
        return self.result.copy()


def tame_weights(rng, kind, shape):
    """Random blocks whose weights are finite, and those weights."""
    values, size = BLOCKS[kind]
    blocks = rng.integers(0, 256, (8 * math.prod(shape) // values + 99, size), np.uint8)
    with np.errstate(all="ignore"):
        weights = dequantize(blocks.tobytes(), kind).reshape(-1, values).astype(np.float64)
    chosen = np.flatnonzero(np.abs(weights).max(1) < 1e4)[: math.prod(shape) // values]
    return blocks[chosen].reshape(*shape[:-1], -1), weights[chosen].reshape(shape)
