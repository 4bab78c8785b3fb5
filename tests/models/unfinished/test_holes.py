"""Holes of downloads against the zeros of real weights."""

from types import SimpleNamespace

import numpy as np
import pytest

from meshd.models.unfinished.holes import HoleSearch

ROWS, COLUMNS = 96, 1100


def weights(shape=(ROWS, COLUMNS), dtype="<f2"):
    return np.random.default_rng(1).standard_normal(shape).astype(np.float16).astype(dtype)


def found_in(tensors, piece_bytes=1 << 20):
    search = HoleSearch()
    for name, values in tensors.items():
        data = values.tobytes()
        tensor = SimpleNamespace(name=name, shape=values.shape, size_bytes=len(data))
        for at in range(0, len(data), piece_bytes):
            search.see(tensor, at, memoryview(data)[at : at + piece_bytes])
    return search.found


def zeroed(values, *places):
    for place in places:
        values[place] = 0
    return values


def with_hole(values, start, end):
    values.reshape(-1).view(np.uint8)[start:end] = 0
    return values


def sparse(share):
    values = weights()
    return values * (np.random.default_rng(2).random(values.shape) > share) + np.float16(0)


REAL = {
    "a bias": {"blk.0.attn_q.bias": np.zeros(4096, "<f4")},
    "the middle of a fused bias": {"v.blk.0.attn_qkv.bias": zeroed(weights((4096,), "<f4"), np.s_[1000:3000])},
    "padded and reserved tokens": {"token_embd.weight": zeroed(weights(), np.s_[0], np.s_[20:30], np.s_[40:])},
    "widened numbers": {"lm_head.weight": zeroed(weights(dtype="<f4"), np.s_[40:])},
    "a pruned expert": {"blk.0.ffn_up_exps.weight": zeroed(weights((4, 24, COLUMNS)), np.s_[1], np.s_[3])},
    "an expert's padded columns": {"blk.0.ffn_down_exps.weight": zeroed(weights((2, 8, 4096)), np.s_[1, :, 1000:])},
    "padding both ways": {"blk.0.ffn_up.weight": zeroed(weights(), np.s_[:, 700:], np.s_[50:])},
    "sparse weights with dead rows": {"blk.0.ffn_up.weight": zeroed(sparse(0.9), np.s_[10:20], np.s_[30:33])},
    "a mask": {"h.0.attn.bias": np.tril(np.ones((1, 1, 1500, 1500), "<f4"))},
    "sines and cosines": {"a.position_embd.weight": zeroed(weights(), np.s_[0, :550])},
    "an added layer": {f"model.layers.3.{name}.weight": zeroed(weights(), ...) for name in ("o_proj", "down_proj")},
    "a padded norm": {"output_norm.weight": zeroed(weights((3072,), "<f4"), np.s_[2880:])},
    "an identity layer whose norm adds one": {
        "model.layers.3.post_attention_layernorm.weight": np.zeros(COLUMNS, "<f2"),
        "model.layers.3.self_attn.o_proj.weight": zeroed(weights(), ...),
    },
    "an untrained norm beside a pruned expert": {
        "model.layers.3.input_layernorm.weight": np.zeros(COLUMNS, "<f2"),
        "model.layers.3.mlp.experts.7.up_proj.weight": zeroed(weights(), ...),
    },
}


@pytest.mark.parametrize("piece_bytes", [30_000, 1 << 20])
@pytest.mark.parametrize("zeros", REAL)
def test_real_zeros_are_no_hole(zeros, piece_bytes):
    assert found_in(REAL[zeros], piece_bytes) == []


@pytest.mark.parametrize("dtype", ["<f2", "<f4"])
@pytest.mark.parametrize("length", [4096, 16384, 1 << 20])
@pytest.mark.parametrize("name", ["token_embd.weight", "blk.0.ffn_up_exps.weight"])
def test_a_piece_that_has_not_come_is_a_hole(name, length, dtype):
    row_bytes = weights(dtype=dtype)[0].nbytes
    for start in range(16384, ROWS * COLUMNS, 12288):
        if length > ROWS * row_bytes and -start % row_bytes < 32:  # whole rows up to the end may be padding
            continue
        assert found_in({name: with_hole(weights(dtype=dtype), start, start + length)})


def test_a_hole_is_found_in_sparse_weights():
    assert found_in({"blk.0.ffn_up.weight": with_hole(sparse(0.5), 16384, 32768)})


def test_a_short_end_is_a_hole_in_a_matrix_and_in_a_norm():
    assert found_in({"blk.0.ffn_up.weight": with_hole(weights(), -100, None)})
    assert found_in({"model.norm.weight": with_hole(weights((COLUMNS,)), -100, None)})


@pytest.mark.parametrize("names", [["output.weight"], ["blk.3.ffn_norm.weight", "blk.3.ffn_up.weight"]])
def test_a_hole_that_follows_the_rows_is_known_by_what_it_blanks(names):
    tensors = {name: np.zeros(COLUMNS if "norm" in name else (ROWS, COLUMNS), "<f2") for name in names}
    assert found_in(tensors, 30_000) == names[-1:]


@pytest.mark.parametrize(("beyond_bytes", "is_hole"), [(17, False), (100, True), (17 * 40, True)])
def test_a_dead_block_beside_dead_rows_is_no_hole(beyond_bytes, is_hole):
    rows = np.random.default_rng(1).integers(1, 256, (16, 1530), np.uint8)  # MXFP4 has 32 weights in 17 bytes
    tensor = SimpleNamespace(name="blk.0.ffn_up_exps.weight", shape=(16, 2880), size_bytes=rows.nbytes)
    search = HoleSearch()
    search.see(tensor, 0, with_hole(rows, 4 * 1530, 7 * 1530 + beyond_bytes).tobytes())
    assert bool(search.found) == is_hole
