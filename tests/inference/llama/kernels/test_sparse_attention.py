"""Attention under computed masks, on graphs that ggml builds in the forms that the sparse architectures use."""

import ctypes
from contextlib import closing

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

import gguf

from meshd.inference.llama_engine.devices import ArenaOptions
from meshd.inference.llama_engine.ggml import F16, F32, INPUT, Q8_0, CpuBackend, GgmlTensor, Graph, function
from meshd.inference.llama_engine.graph.cell_lists import I32, MASK
from meshd.inference.llama_engine.kernels.masks import most_visible
from meshd.inference.llama_engine.kernels.operators import name_of
from meshd.inference.llama_engine.kernels.translate import GraphCalls, SliceKernels

pytestmark = pytest.mark.gguf

ROWS, HEADS, WIDTH, CELLS, PICKS = 5, 6, 64, 300, 70
ADDRESS = ctypes.c_void_p


class Builder:
    """Builds ggml graphs on random data. ``builder("add", a, b)`` calls ``ggml_add``."""

    def __init__(self):
        self.arena = function("init", ADDRESS, ArenaOptions)(ArenaOptions(64 << 20, None, False))
        self.random = np.random.default_rng(0)

    def close(self):
        function("free", None, ADDRESS)(self.arena)

    def __call__(self, name, *arguments):
        types = [{int: ctypes.c_int64, float: ctypes.c_float}.get(type(each), ADDRESS) for each in arguments]
        values = [ctypes.addressof(each) if isinstance(each, GgmlTensor) else each for each in arguments]
        return GgmlTensor.from_address(function(name, ADDRESS, ADDRESS, *types)(self.arena, *values))

    def input(self, values, kind=F32):
        made = self("new_tensor_4d", kind, *(*values.shape[::-1], 1, 1, 1)[:4])
        data = values.astype(np.int32) if kind == I32 else gguf.quants.quantize(values, gguf.GGMLQuantizationType(kind))
        ctypes.memmove(made.data, data.tobytes(), data.nbytes)
        made.flags = INPUT
        return made

    def floats(self, *shape):
        return self.random.standard_normal(shape, np.float32)

    def cache(self, values, kind=F16):
        made = self.input(values, kind)
        made.flags = 0
        made.name = b"cache_k_l0"
        return made

    def mask(self, visible):
        return self.input(np.where(visible, 0, -np.inf), F16)

    def random_mask(self, *shape):
        return self.mask(self.random.random(shape) < 0.8)

    def picks(self, count, among):
        return self.input(self.random.random((ROWS, among)).argsort()[:, :count], I32)

    def selection(self):
        return self("top_k_mask", self.random_mask(ROWS, CELLS), self.picks(PICKS, CELLS), None, None, None)

    def attention(self, cache, mask, queries=None, axes=(0, 2, 1, 3)):
        keys, values = (self("permute", cache, *axes) for _ in range(2))
        queries = self.floats(mask.ne[3], HEADS, mask.ne[1], WIDTH) if queries is None else queries
        return self("flash_attn_ext", self.input(queries), keys, values, mask, 0.1, 0.0, 0.0)

    def nodes(self, *results):
        graph = function("new_graph", ADDRESS, ADDRESS)(self.arena)
        for result in results:
            function("build_forward_expand", None, ADDRESS, ADDRESS)(graph, ctypes.addressof(result))
        count = function("graph_n_nodes", ctypes.c_int, ADDRESS)(graph)
        node_at = function("graph_node", ADDRESS, ADDRESS, ctypes.c_int)
        return [GgmlTensor.from_buffer_copy(GgmlTensor.from_address(node_at(graph, index))) for index in range(count)]


@pytest.fixture
def ggml():
    with closing(Builder()) as builder:
        yield builder


def translated(kernels, nodes, threads=1):
    """Return the steps that compute ``nodes``, and the rule that must outlive them."""
    rule = GraphCalls(SliceKernels(kernels, [], [], threads))
    rule.preview(nodes)
    steps = []
    for node in nodes:
        own = rule.steps(node)
        steps += [node] if own is None else own
    rule.prepare()
    return steps, rule


def result_of(nodes, kernels=None, threads=1):
    steps, _rule = translated(kernels, nodes, threads) if kernels else (nodes, None)
    assert ("FLASH_ATTN_EXT" in map(name_of, steps)) == (kernels is None)
    nodes[-1].floats()[:] = np.nan
    with closing(CpuBackend(min(threads, 2))) as backend:
        backend.compute(Graph(steps))
    return nodes[-1].floats().copy()


def selected_tokens(ggml):
    return ggml.attention(ggml.cache(ggml.floats(CELLS, 2, WIDTH)), ggml.selection())


def selected_q8_tokens(ggml):
    return ggml.attention(ggml.cache(ggml.floats(CELLS, 1, WIDTH), Q8_0), ggml.selection())


def selected_blocks(ggml):
    everything = ggml("fill", ggml("new_tensor_1d", F16, CELLS), 0.0)
    blocks = ggml.input(np.arange(20, CELLS).reshape(-1, 4), I32)
    mask = ggml("top_k_mask", everything, ggml.picks(16, blocks.ne[1]), None, blocks, ggml.picks(3, 20))
    return ggml.attention(ggml.cache(ggml.floats(CELLS, 2, WIDTH)), ggml("reshape_2d", mask, CELLS, ROWS))


def joined_caches(ggml):
    wide = ggml.cache(ggml.floats(CELLS, 2, WIDTH + 32))
    compressed = ggml("cont", ggml("view_3d", wide, WIDTH, 2, CELLS, wide.nb[1], wide.nb[2], 0))
    both = ggml("concat", ggml.cache(ggml.floats(45, 2, WIDTH)), compressed, 2)
    return ggml.attention(both, ggml("concat", ggml.random_mask(ROWS, 45), ggml.selection(), 0))


def keys_per_token(ggml):
    gathered = ggml("cast", ggml.input(ggml.floats(ROWS, PICKS, 1, WIDTH)), F16)
    return ggml.attention(gathered, ggml("cont", ggml.random_mask(ROWS, 1, 1, PICKS)))


def mask_per_head(ggml):
    mask = ggml("cont", ggml.random_mask(3, 1, ROWS, CELLS))
    return ggml.attention(ggml.cache(ggml.floats(CELLS, 3, WIDTH)), mask, axes=(0, 3, 1, 2))


@pytest.mark.parametrize(
    ("form", "listed"),
    [
        (selected_tokens, PICKS),
        (selected_q8_tokens, PICKS),
        (selected_blocks, 16 * 4 + 3),
        (joined_caches, 45 + PICKS),
        (keys_per_token, PICKS),
        (mask_per_head, CELLS),
    ],
)
def test_every_build_gives_the_same_result_close_to_the_librarys(builds, scalar, ggml, form, listed):
    nodes = ggml.nodes(form(ggml))
    assert most_visible(nodes[-1].source(MASK)) == listed
    defined = result_of(nodes, scalar)
    for kernels in builds:
        np.testing.assert_array_equal(result_of(nodes, kernels), defined)
    np.testing.assert_allclose(defined, result_of(nodes), atol=5e-3)


@pytest.mark.parametrize("threads", [1, 16])
def test_a_row_has_the_bits_of_dense_attention_over_its_own_cells(builds, ggml, threads):
    """The other cells hold NaN, as another session's may. The longest list is split among the threads."""
    counts = (2048, 0, 131)
    cache = ggml.floats(5000, 1, 512)
    queries = ggml.floats(HEADS, len(counts), 512)
    picks = ggml.random.random((len(counts), len(cache))).argsort()[:, :2048]
    visible = np.zeros((len(counts), len(cache)), bool)
    for row, count in enumerate(counts):
        visible[row, picks[row, :count]] = True
    cache[~visible.any(0)] = np.nan
    mask = ggml("top_k_mask", ggml.mask(visible), ggml.input(picks, I32), None, None, None)
    both = ggml("concat", ggml.cache(cache[:700]), ggml.cache(cache[700:]), 2)
    (together,) = result_of(ggml.nodes(ggml.attention(both, mask, queries)), builds[0], threads)

    assert not together[1].any()
    for row in (0, 2):
        dense = ggml.attention(ggml.cache(cache[visible[row]]), ggml.mask([True] * counts[row]), queries[:, [row]])
        np.testing.assert_array_equal(together[row], result_of(ggml.nodes(dense), builds[0])[0, 0])


def test_caches_are_copied_only_if_another_node_reads_the_copy(builds, ggml):
    def copies(*results):
        steps, _ = translated(builds[0], ggml.nodes(*results))
        return [name_of(step) for step in steps if step.ne[0] == WIDTH and not step.view_src]

    attention = joined_caches(ggml)
    assert copies(attention) == []
    assert copies(attention, ggml("dup", attention.source(1))) == ["CONT", "CONCAT", "DUP"]


@pytest.mark.parametrize(
    "mask",
    [
        pytest.param(lambda ggml: ggml("fill", ggml.selection(), 0.5), id="constant"),
        pytest.param(lambda ggml: ggml("cont", ggml.cache(ggml.floats(ROWS, CELLS))), id="stored bias"),
        pytest.param(lambda ggml: ggml("tanh", ggml.selection()), id="computed bias"),
        pytest.param(lambda ggml: ggml("cont", ggml.random_mask(HEADS, ROWS, CELLS)), id="per query head"),
        pytest.param(lambda ggml: ggml("cont", ggml.random_mask(ROWS, CELLS + 1)), id="longer than the cache"),
    ],
)
def test_a_mask_that_is_no_selection_is_reported_as_inexact(builds, ggml, mask):
    node = selected_tokens(ggml).with_sources({MASK: mask(ggml)})
    assert SliceKernels(builds[0], [], []).inexact([node]) == {"FLASH_ATTN_EXT"}
