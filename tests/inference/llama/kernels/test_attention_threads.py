"""Attention reads a long KV cache once, spreads the work evenly, and gives the same bits on any number of threads."""

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.ggml import F16, Q8_0
from meshd.inference.llama_engine.kernels.attention_division import HeadLayout, divide
from meshd.inference.llama_engine.kernels.attention_work import AttentionWork
from meshd.inference.llama_engine.kernels.native import Scratch
from tests.inference.llama.kernels.attention_scaling import (
    SHAPES,
    HeadShape,
    attention_node,
    causal_work,
    planned_load,
    result_bits,
    scaling,
)

pytestmark = pytest.mark.gguf

LONG = 131_072


@pytest.mark.parametrize(("name", "rows"), [*((name, 1) for name in SHAPES), ("gqa-2", 8), ("glm-4.7-flash", 4)])
def test_a_long_cache_is_read_once_in_even_shares(builds, name, rows):
    node = attention_node(SHAPES[name], F16, 1, rows)
    for threads in range(1, 65):
        bytes_read, share = planned_load(causal_work(builds[0], node, LONG, threads), SHAPES[name], LONG, threads)
        assert bytes_read == 1, threads
        assert share <= 1.25, threads


@pytest.mark.slow
@pytest.mark.parametrize(("name", "kind"), [("gqa-2", F16), ("glm-4.7-flash", Q8_0)])
def test_a_long_cache_gives_the_same_bits_on_any_number_of_threads(builds, name, kind):
    outcomes = scaling(builds[0], SHAPES[name], kind, LONG, (2, 5, 64))
    assert [outcome.same_bits for outcome in outcomes] == [True] * 3


@pytest.mark.slow
@pytest.mark.parametrize("kind", [F16, Q8_0])
@pytest.mark.parametrize(
    ("shape", "cells", "rows"),
    [
        (HeadShape(2, 2, 160, 96, sinks=True), 3333, 1),
        (SHAPES["gqa-2"], 4098, 3),
        (SHAPES["glm-4.7-flash"], 1025, 2),
        (SHAPES["deepseek-v3"], 1001, 1),
    ],
)
def test_whole_and_split_tasks_give_the_defined_bits(builds, scalar, *, kind, shape, cells, rows):
    node = attention_node(shape, kind, cells, rows)
    defined = result_bits(causal_work(scalar, node, cells, 1), node, 1)
    for kernels in builds:
        whole, split = (causal_work(kernels, node, cells, threads) for threads in (1, 7))
        assert len(whole.splits) == len(split.tasks) == 0
        for work, threads in ((whole, 1), (split, 1), (split, 3), (split, 9)):
            np.testing.assert_array_equal(result_bits(work, node, threads), defined)


def test_a_prefill_of_wide_heads_gives_the_bits_of_small_tasks(builds):
    """Tasks with many queries transpose their keys a panel at a time. The last panel here is partial."""
    node = attention_node(HeadShape(20, 1, 208, 144, latent=True), F16, 150, 5)
    for kernels in builds:
        large, small = (result_bits(causal_work(kernels, node, 150, threads), node, 1) for threads in (1, 25))
        np.testing.assert_array_equal(large, small)


def test_rows_may_list_fewer_cells_than_planned(builds):
    """Sparse attention plans for an upper bound once. The short last row stays whole beside the split ones."""
    node = attention_node(SHAPES["deepseek-v4"], F16, 5000, 3)
    cells = np.random.default_rng(0).permutation(5000).astype(np.int32)
    sees = np.array([[0, 0], [2048, 2048], [4096, 4096]], np.int32)
    whole, mixed = (AttentionWork(node, builds[0], Scratch(), threads) for threads in (1, 7))
    for work in (whole, mixed):
        work.assign(cells, sees, [(1, 2048), (1, 2048), (1, 100)])
    assert (len(mixed.splits), len(mixed.tasks)) == (2, 1)
    for counts in ([2048, 2047, 100], [0, 1, 0], [256, 257, 3]):
        sees[:, 1] = sees[:, 0] + counts
        np.testing.assert_array_equal(result_bits(mixed, node, 3), result_bits(whole, node, 1))


def test_an_abandoned_pipeline_is_completed(builds):
    node = attention_node(SHAPES["glm-4.7-flash"], F16, 3000)
    expected = result_bits(causal_work(builds[0], node, 3000, 1), node, 1)
    work = causal_work(builds[0], node, 3000, 4)
    work._split_plan.is_abandoned = 1
    # The first call is abandoned from the start, and the others wherever a thread happens to run out of patience.
    for patience in (1 << shift for shift in range(26)):
        work._split_plan.patience = patience
        np.testing.assert_array_equal(result_bits(work, node, 4), expected)
        assert not work._split_plan.is_abandoned


@pytest.mark.parametrize(
    ("heads", "groups", "queries"),
    [
        pytest.param(HeadLayout(1, 20, 576), [(1, 500)], [10, 10], id="a short context"),
        pytest.param(HeadLayout(1, 64, 576), [(1, 2048)], [32, 32], id="enough queries"),
        pytest.param(HeadLayout(8, 4, 128), [(1, LONG)], [4], id="enough KV heads"),
        pytest.param(HeadLayout(1, 64, 576), [(1, 2048)] * 63, [64] * 63, id="a sparse prefill"),
        pytest.param(HeadLayout(1, 4, 128), [(66, LONG)], [24] * 11, id="a dense prefill"),
    ],
)
def test_two_threads_split_nothing_without_need(heads, groups, queries):
    division = divide(heads, groups, 2)
    assert [task.queries for task in division.whole] == queries
    assert not division.split


@pytest.mark.parametrize("name", SHAPES)
@pytest.mark.parametrize(("cells", "threads"), [(LONG, 16), (8 * LONG, 2), (8 * LONG, 64)])
@pytest.mark.parametrize("limit_mb", [192, 1024])
@pytest.mark.parametrize("rows", [1, 8, 256])
def test_the_scores_stay_within_their_memory(builds, *, name, cells, threads, limit_mb, rows):
    """With 72 queries each, 64 threads would hold 18 GiB of scores for a million cells."""
    work = causal_work(builds[0], attention_node(SHAPES[name], F16, 1, rows), cells, threads, limit_mb << 20)
    assert work.size_bytes <= limit_mb << 20


@pytest.mark.slow
@pytest.mark.parametrize("kind", [F16, Q8_0])
@pytest.mark.parametrize("limit_bytes", [1, 3 << 20], ids=["least memory", "some memory"])
@pytest.mark.parametrize(
    ("shape", "cells", "rows"),
    [
        (HeadShape(2, 2, 160, 96, sinks=True), 150_001, 1),
        (HeadShape(8, 1, 64, 64), 40_000, 5),
        (SHAPES["gqa-2"], 30_003, 2),
    ],
)
def test_tiled_tasks_give_the_bits_of_whole_ones(builds, *, kind, limit_bytes, shape, cells, rows):
    node = attention_node(shape, kind, cells, rows)
    for kernels in builds:
        whole, tiled = (causal_work(kernels, node, cells, 2, limit) for limit in (None, limit_bytes))
        assert tiled.size_bytes < whole.size_bytes
        np.testing.assert_array_equal(result_bits(tiled, node, 2), result_bits(whole, node, 2))
