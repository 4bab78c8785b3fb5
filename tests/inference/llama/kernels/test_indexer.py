"""The kernels that select tokens for sparse attention: scores, rotation, pooling and ranking."""

import ctypes
import struct
from contextlib import closing

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

import gguf

from meshd.inference.llama_engine.ggml import F16, F32, Q8_0, CpuBackend, Graph, operator
from meshd.inference.llama_engine.graph.cell_lists import I32
from meshd.inference.llama_engine.graph.top_k import select_top_k
from meshd.inference.llama_engine.kernels.translate import GraphCalls, SliceKernels
from tests.inference.llama.kernels.nodes import RNG, assert_has_the_bits, computed, floats, node_of, ours, tensor

pytestmark = pytest.mark.gguf


def key_tensor(keys, kind):
    """Return the keys as a view of a cache whose rows are twice as wide."""
    made = tensor(gguf.quantize(np.concatenate([keys, keys + 1], -1), gguf.GGMLQuantizationType(kind)), kind)
    made.ne[0] = keys.shape[-1]
    made.nb[0] = gguf.GGML_QUANT_SIZES[kind][1]
    return made


def indexer(queries, keys, weights, visible, kind=F16):
    """Return an indexer's node. The first axis of ``queries``, ``keys`` and ``weights`` is the stream."""
    mask = tensor(np.where(visible, 0, -np.inf).astype(np.float16), F16)
    sources = tensor(queries), key_tensor(keys[:, :, None], kind), tensor(weights[:, None]), mask
    return node_of("LIGHTNING_INDEXER", floats(len(queries), 1, *visible.shape), dict(enumerate(sources)))


def random_indexer(kind=F16, heads=3, width=32, tokens=5, cells=70):
    visible = RNG.random((tokens, cells)) < np.linspace(2, -0.2, cells)
    return indexer(floats(2, tokens, heads, width), floats(2, cells, width), floats(2, tokens, heads), visible, kind)


def product(width=20, cells=70, rows=3):
    keys = key_tensor(floats(2, 2, cells, width), F32)
    keys.op = operator("GET_ROWS")
    return node_of("MUL_MAT", floats(2, 4, rows, cells), {0: keys, 1: tensor(floats(2, 4, rows, width))})


def rotation(name=b"cache_k_rot_l3"):
    signs = [[(-1) ** (row & column).bit_count() for column in range(64)] for row in range(64)]
    matrix = tensor(np.float32(signs) / 8)
    matrix.name = name
    return node_of("MUL_MAT", floats(5, 3, 64), {0: matrix, 1: tensor(floats(5, 3, 64))})


def pooling(name, *params):
    scores = floats(3, 5, 384)
    scores[0, :, 100:] = -np.inf
    return node_of(name, floats(3, 5, 384 // params[1]), {0: tensor(scores)}, np.int32(params).tobytes())


def ranking(name, scores, count, params=b""):
    node = node_of(name, np.empty((len(scores), count), np.int32), {0: tensor(scores)}, params)
    node.type = I32
    return node


NODES = {
    "decode": lambda: random_indexer(F16, 64, 128, 1, 1000),
    "prefill": lambda: random_indexer(F16, 32, 128, 37, 300),
    "q8-keys": lambda: random_indexer(Q8_0, 13, 64, 5, 300),
    "pooled-keys": lambda: random_indexer(F32, 4, 128, 70, 300),
    "long-context": lambda: random_indexer(F16, 1, 21, 2, 30_001),
    "block-scores": lambda: product(128, 300, 21),
    "narrow-product": lambda: product(4, 2048, 4),
    "wide-product": lambda: product(515, 2, 1),
    "rotation": rotation,
    "pool-1d": lambda: pooling("POOL_1D", 0, 8, 8),
    "pool-whole-rows": lambda: pooling("POOL_1D", 0, 384, 384),
    "pool-2d": lambda: pooling("POOL_2D", 0, 128, 1, 128, 1),
}


@pytest.mark.parametrize("name", NODES)
def test_a_kernel_matches_llama_cpp_and_has_the_same_bits_in_every_build(builds, name):
    node = NODES[name]()
    found = ours(builds[0], node)
    np.testing.assert_allclose(found, computed([node], node), rtol=1e-5, atol=2e-4, equal_nan=False)
    assert_has_the_bits(builds, node, found)


@pytest.mark.parametrize("kind", [F16, Q8_0])
def test_a_token_gets_the_same_scores_and_selection_alone_and_in_a_shared_pool(builds, kind):
    tokens, cells, count = 40, 6000, 1200
    queries = floats(1, tokens, 2, 32)
    keys = floats(1, cells, 32)
    weights = -abs(floats(1, tokens, 2))  # A quarter of the scores tie at zero, which is the highest.
    owners = RNG.integers(4, size=cells)
    keys[0, owners == 3] = 6e4  # No session owns these cells.
    is_own = (owners == np.arange(tokens)[:, None] % 3) | (np.arange(cells) < 200)
    visible = is_own & np.tri(tokens, cells, cells - tokens, bool)
    scores = ours(builds[0], indexer(queries, keys, weights, visible, kind))[0, 0]
    selected = ours(builds[0], ranking("TOP_K", scores, count))
    assert (scores[~visible] == -np.inf).all()
    for token in (0, 31, 32):
        own = np.flatnonzero(visible[token])
        node = indexer(queries[:, [token]], keys[:, own], weights[:, [token]], np.ones((1, len(own)), bool), kind)
        alone = ours(builds[0], node)[0, 0]
        assert alone.tobytes() == scores[token, own].tobytes()
        np.testing.assert_array_equal(own[ours(builds[0], ranking("TOP_K", alone, count))[0]], selected[token])


@pytest.mark.parametrize("planned", [1, 16])
def test_more_threads_change_no_result_even_beyond_the_planned_number(builds, planned):
    own = SliceKernels(builds[0], [], [])
    own.most_threads = planned
    rule = GraphCalls(own)
    with closing(CpuBackend(16)) as backend:
        for node in (NODES["prefill"](), product(), NODES["pool-2d"](), ranking("TOP_K", floats(5, 5000), 512)):
            expected = ours(builds[0], node)
            graph = Graph(rule.steps(node))
            for _ in range(2):
                node.values[:] = 0
                backend.compute(graph)
                np.testing.assert_array_equal(node.values, expected)


@pytest.mark.parametrize("obstacle", [None, "another reader", "a write to the cache", "no cache"])
def test_pooled_keys_are_scored_in_their_cache_where_that_is_safe(builds, obstacle):
    cache = key_tensor(floats(300, 32), F16)
    cache.name = b"leaf_1" if obstacle == "no cache" else b"cache_idx_k_l3"
    rows = RNG.integers(300, size=70, dtype=np.int32)
    gather = node_of("GET_ROWS", floats(70, 32), {0: cache, 1: tensor(rows, I32)})
    keys = node_of("RESHAPE", gather.values[:, None], {0: gather})
    node = indexer(floats(1, 5, 4, 32), floats(1, 70, 32), floats(1, 5, 4), np.tri(5, 70, 60, bool))
    node.src[1] = ctypes.addressof(keys)
    computed([gather], gather)
    expected = ours(builds[0], node)

    between = node_of("CPY", floats(70, 1, 32), {0: keys} if obstacle == "another reader" else {})
    between.view_src = ctypes.addressof(cache) if obstacle == "a write to the cache" else None
    rule = GraphCalls(SliceKernels(builds[0], [], []))
    rule.preview([gather, keys, between, node])
    assert (rule.steps(gather) is None) == bool(obstacle)
    computed(rule.steps(gather) or [gather], gather)
    rows[:] = 0  # llama.cpp may reuse this memory after the gather.
    np.testing.assert_array_equal(computed(rule.steps(node), node), expected)


def hard_rows(length):
    """Return rows that are random, tied, constant, sorted, mostly masked, and arbitrary bit patterns."""
    rising = np.arange(length, dtype=np.float32)
    masked = np.where(rising % 1153 == 7, floats(length), np.float32(-np.inf))
    patterns = RNG.choice(np.int32([-(2**31), -1, 0, 1, 2**31 - 1]), length).view(np.float32)
    return np.stack([floats(length), floats(length).round() + 0, rising * 0, rising, -rising, masked, patterns])


@pytest.mark.parametrize(
    ("length", "count"), [(1, 1), (96, 8), (97, 1), (257, 256), (2048, 2048), (4097, 2048), (1 << 20, 512)]
)
def test_top_k_selects_the_same_cells_as_without_kernels(builds, length, count):
    scores = hard_rows(length)
    expected = np.empty((len(scores), count), np.int32)
    select_top_k(scores, expected)
    assert_has_the_bits(builds, ranking("TOP_K", scores, count), expected)


@pytest.mark.parametrize("descending", [False, True])
@pytest.mark.parametrize("length", [96, 97, 70_001])
def test_argsort_is_stable(builds, length, descending):
    scores = hard_rows(length)[:-1]
    expected = np.argsort(-scores if descending else scores, kind="stable")
    assert_has_the_bits(builds, ranking("ARGSORT", scores, length, struct.pack("i", descending)), expected)


@pytest.mark.parametrize("make", [random_indexer, product])
def test_a_tensor_of_the_wrong_shape_type_or_stride_gets_no_kernel(builds, make):
    own = SliceKernels(builds[0], [], [])
    node = make()
    for each in (node, *node.sources.values()):
        for field, axis in [(each.nb, 0), *((each.ne, axis) for axis in range(4))]:
            valid = field[axis]
            field[axis] = 0
            assert own.kernel_for(node) is None
            field[axis] = valid
        valid = each.type
        each.type = I32
        assert own.kernel_for(node) is None
        each.type = valid
    assert own.kernel_for(node)


def test_other_poolings_other_matrices_and_sums_over_the_batch_count_as_inexact(builds):
    tokens = tensor(floats(2, 4, 20, 3))
    transposed = tokens.reshaped((20, 3, 4, 2), (12, 4, *tokens.nb[2:]))
    plain = product()
    over_tokens = plain.with_sources({1: node_of("CONT", floats(2, 4, 3, 20), {0: transposed})})
    poolings = pooling("POOL_1D", 1, 8, 8), pooling("POOL_1D", 0, 8, 4), pooling("POOL_2D", 0, 8, 2, 8, 1)
    for node in (*poolings, rotation(b"cache_k_l3"), over_tokens):
        assert SliceKernels(builds[0], [], []).inexact([node])
