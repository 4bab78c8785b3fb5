"""Nodes of ggml's graph over numpy arrays, and their results from meshd's kernels or from llama.cpp."""

import struct
from contextlib import closing

import numpy as np

from meshd.inference.llama_engine.ggml import COMPUTE, F32, CpuBackend, GgmlTensor, Graph, operator
from meshd.inference.llama_engine.graph.cell_lists import point_at
from meshd.inference.llama_engine.kernels import rope
from meshd.inference.llama_engine.kernels.translate import GraphCalls, SliceKernels

RNG = np.random.default_rng(1)
PLAIN = rope.RopeParameters(0, 32, rope.HALVES, 0, 4096, 10000, 1, 0, 1, 32, 1, 0, 0, 0, 0, 0)


def tensor(values, kind=F32):
    made = GgmlTensor(type=kind)
    point_at(made, np.ascontiguousarray(values).reshape((1,) * (4 - values.ndim) + values.shape))
    return made


def node_of(name, result, sources, params=b""):
    node = tensor(result).with_sources(sources)
    node.values = result
    node.op = operator(name)
    node.flags = COMPUTE
    node.op_params[:] = struct.unpack("16i", params.ljust(64, b"\0"))
    return node


def ours(kernels, node):
    translation = GraphCalls(SliceKernels(kernels, [], []))
    calls = translation.steps(node)
    translation.prepare()
    return computed(calls, node)


def computed(nodes, node):
    node.values[:] = 0
    with closing(CpuBackend(2)) as backend:
        backend.compute(Graph(nodes))
    return node.values.copy()


def floats(*shape):
    return RNG.standard_normal(shape, np.float32)


def assert_has_the_bits(builds, node, expected):
    for kernels in builds:
        found = ours(kernels, node).reshape(expected.shape)
        np.testing.assert_array_equal(found, expected)
        assert (np.signbit(found) == np.signbit(expected))[expected == 0].all()
