"""Attention alone on a synthetic KV cache, and what the kernel's work tables imply for each number of threads."""

import struct
from contextlib import closing
from typing import NamedTuple

import numpy as np

from meshd.inference.llama_engine.ggml import F16, CpuBackend, GgmlTensor, Graph
from meshd.inference.llama_engine.kernels.attention_division import imbalance
from meshd.inference.llama_engine.kernels.attention_work import AttentionWork
from meshd.inference.llama_engine.kernels.native import Scratch, lazy_zeros
from tests.inference.llama.kernels.nodes import tensor


class HeadShape(NamedTuple):
    """With ``latent``, the values are the first dimensions of the keys, in the same memory."""

    heads: int
    cache_heads: int
    key_width: int
    value_width: int
    latent: bool = False
    sinks: bool = False


SHAPES = {
    "gqa-2": HeadShape(16, 2, 128, 128),
    "gqa-8": HeadShape(32, 8, 128, 128),
    "gpt-oss": HeadShape(64, 8, 64, 64, sinks=True),
    "glm-4.7-flash": HeadShape(20, 1, 576, 512, latent=True),
    "deepseek-v4": HeadShape(64, 1, 512, 512, latent=True, sinks=True),
    "deepseek-v3": HeadShape(128, 1, 576, 512, latent=True),
}
# A cache repeats after this prime number of cells, which makes it cheap to generate.
_DISTINCT_CELLS = 1009


class Scaling(NamedTuple):
    """The outcome of one decode step.

    ``bytes_read`` is a multiple of the keys' plus the values' bytes. A latent cache counts as both: softmax needs the
    highest score before it can weigh any value. ``largest_share`` is the busiest thread's work over the mean.
    """

    threads: int
    same_bits: bool
    bytes_read: float
    largest_share: float


def _cache(rng, kind, heads, cells, width):
    if kind == F16:
        rows = rng.standard_normal((_DISTINCT_CELLS, width), "f").astype(np.float16)
    else:
        blocks = rng.integers(0, 256, (_DISTINCT_CELLS, width // 32, 34), np.uint8)
        blocks[..., 1] = 0x22  # The scales are about 1/80.
        rows = blocks.reshape(_DISTINCT_CELLS, -1)
    memory = lazy_zeros(heads * cells * rows[0].nbytes).view(rows.dtype).reshape(heads, cells, -1)
    numbers = np.arange(heads * cells).reshape(heads, cells) % _DISTINCT_CELLS
    made = tensor(rows.take(numbers, 0, out=memory, mode="clip"), kind)
    made.ne[0] = width
    made.nb[0] = 2 if kind == F16 else 34
    return made


def attention_node(shape, kind, cells, rows=1):
    """Return an attention node with random operands and no mask."""
    rng = np.random.default_rng(cells)
    keys = _cache(rng, kind, shape.cache_heads, cells, shape.key_width)
    if shape.latent:
        values = GgmlTensor.from_buffer_copy(keys)
        values.ne[0] = shape.value_width
    else:
        values = _cache(rng, kind, shape.cache_heads, cells, shape.value_width)
    sources = {0: tensor(rng.standard_normal((shape.heads, rows, shape.key_width), "f")), 1: keys, 2: values}
    if shape.sinks:
        sources[4] = tensor(4 * rng.standard_normal(shape.heads, "f"))
    result = np.zeros((rows, shape.heads, shape.value_width), "f")
    node = tensor(result).with_sources(sources)
    node.values = result
    node.op_params[:1] = struct.unpack("i", struct.pack("f", shape.key_width**-0.5))
    return node


def causal_work(kernels, node, cells, threads, limit_bytes=None):
    """Return the work for a node whose rows are the last tokens of a context of ``cells`` tokens."""
    rows = node.ne[2]
    sees = np.array([(0, cells - rows + 1 + row) for row in range(rows)], np.int32)
    work = AttentionWork(node, kernels, Scratch(limit_bytes), threads)
    work.assign(np.arange(cells, dtype=np.int32), sees, [(rows, cells)])
    return work


def result_bits(work, node, threads):
    node.values[:] = np.nan
    call = work.call(node)
    with closing(CpuBackend(threads)) as backend:
        backend.compute(Graph([call]))
    return node.values.view(np.uint32).copy()


def planned_load(work, shape, cells, threads):
    """Return `Scaling`'s ``bytes_read`` and ``largest_share`` from the tables that the kernel executes.

    The threads are equally fast and take jobs in the kernel's order. The share is that of the worst phase, in either
    bytes or multiply-adds. It does not include time spent waiting.
    """
    both = shape.key_width + shape.value_width
    queries = np.diff(work.splits["queries"]).ravel().tolist()
    phases = [[(end - begin, cells * both) for begin, end in work.tasks.tolist()] * shape.cache_heads]
    for spans, width in ((work.key_spans, shape.key_width), (work.value_spans, shape.value_width)):
        phases.append([(queries[split], (end - first) * width) for split, first, end in spans.tolist()])
    reads = [[elements for _, elements in jobs] for jobs in phases if jobs]
    products = [[count * elements for count, elements in jobs] for jobs in phases if jobs]
    largest_share = max(imbalance(costs, threads) for costs in reads + products)
    return sum(map(sum, reads)) / (cells * both * shape.cache_heads), largest_share


def scaling(kernels, shape, kind=F16, cells=131_072, threads=(1, 2, 3, 4, 8, 16, 32, 64)):
    """Run one decode step on each number of threads, and compare it with the unsplit result of one thread."""
    node = attention_node(shape, kind, cells)
    expected = result_bits(causal_work(kernels, node, cells, 1), node, 1)
    assert np.isfinite(node.values).all()
    outcomes = []
    for count in threads:
        work = causal_work(kernels, node, cells, count)
        same_bits = np.array_equal(result_bits(work, node, count), expected)
        outcomes.append(Scaling(count, same_bits, *planned_load(work, shape, cells, count)))
    return outcomes
