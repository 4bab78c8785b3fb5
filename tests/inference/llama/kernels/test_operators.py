"""The small operators against the library's, with parameters and values that the tiny models do not have."""

import struct

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

import gguf

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import F16, Q8_0
from meshd.inference.llama_engine.graph.cell_lists import I32, LIST, MASKED
from meshd.inference.llama_engine.kernels import rope
from meshd.inference.llama_engine.kernels.translate import GraphCalls, SliceKernels
from tests.inference.llama.kernels.nodes import PLAIN, RNG, assert_has_the_bits, computed, floats, node_of, ours, tensor

pytestmark = pytest.mark.gguf

WIDE = np.concatenate([RNG.standard_normal(80) * 3, [0, -0.0, 1e-30, 25, -25, 70, -70, 200, -200, 1e9, -1e9]])


@pytest.mark.parametrize(
    "changes",
    [
        {},
        {"mode": rope.NEIGHBOURS, "dimensions": 20, "offset": 6},
        {"scale": 1 / 32, "extrapolation": 1, "magnitude": 0.9, "base": 150000},
        {"scale": 1 / 32, "extrapolation": 1, "smooth_edges": 1},
        {"mode": rope.SECTIONS, "time": 4, "height": 6, "width": 6},
        {"mode": rope.INTERLEAVED_SECTIONS, "time": 6, "height": 5, "width": 5},
    ],
)
def test_rotations(builds, changes):
    rotation = PLAIN._replace(**changes)
    positions = RNG.integers(500, size=5 * rotation.axes, dtype=np.int32)
    sources = {0: tensor(floats(5, 3, 32)), 1: tensor(positions, I32), 2: tensor(np.linspace(1, 3, 16, dtype="f"))}
    node = node_of("ROPE", floats(5, 3, 32), sources, struct.pack("5i6f5i", *rotation))
    np.testing.assert_allclose(ours(builds[0], node), computed([node], node), atol=5e-4)


@pytest.mark.parametrize("changes", [{"dimensions": 34}, {"offset": 2}, {"base": 0}, {"mode": rope.SECTIONS}])
def test_a_rotation_beyond_its_row_or_without_a_meaning_gets_no_call(builds, changes):
    sources = {0: tensor(floats(5, 3, 32)), 1: tensor(np.zeros(20, np.int32), I32)}
    node = node_of("ROPE", floats(5, 3, 32), sources, struct.pack("5i6f5i", *PLAIN._replace(**changes)))
    assert GraphCalls(SliceKernels(builds[0], [], [])).steps(node) is None


@pytest.mark.parametrize(
    ("number", "exact"),
    [
        (4, np.tanh),
        (7, lambda x: (1 + np.tanh(x / 2)) / 2),
        (8, lambda x: x * (1 + np.tanh(np.sqrt(2 / np.pi) * (x + 0.044715 * x**3))) / 2),
        (10, lambda x: x * (1 + np.tanh(x / 2)) / 2),
        (15, lambda x: np.logaddexp(0, x)),
    ],
    ids=["tanh", "sigmoid", "gelu", "silu", "softplus"],
)
def test_activations_hold_far_from_zero(builds, number, exact):
    node = node_of("UNARY", floats(len(WIDE)), {0: tensor(WIDE.astype("f"))}, struct.pack("i", number))
    np.testing.assert_allclose(ours(builds[0], node).ravel(), exact(WIDE), rtol=2e-6, atol=3e-7)


def of_any_size(*shape):
    """With zeros of both signs, subnormal numbers, and products that overflow."""
    return np.ldexp(floats(*shape), RNG.choice([-170, -135, -70, 0, 0, 0, 70], shape).astype(np.int32))


@pytest.mark.parametrize("shape", [(2, 4, 6, 74), (2, 4, 6, 1), (1, 1, 1, 74), (1, 2, 3, 37), (1, 1, 1, 1)])
@pytest.mark.parametrize(
    ("name", "exact"), [("ADD", np.add), ("SUB", np.subtract), ("MUL", np.multiply), ("DIV", np.divide)]
)
def test_two_operands_are_rounded_once(builds, name, exact, shape):
    left = of_any_size(2, 4, 6, 74)
    right = of_any_size(*shape)
    with np.errstate(all="ignore"):
        expected = exact(left, np.tile(right, np.floor_divide(left.shape, shape)))
    doubled = tensor(right.repeat(2, axis=-1))
    strided = doubled.reshaped(shape[::-1], [8, *doubled.nb[1:]])
    for operand in (tensor(right), strided):
        assert_has_the_bits(builds, node_of(name, floats(*left.shape), {0: tensor(left), 1: operand}), expected)


@pytest.mark.parametrize(
    ("name", "params", "exact"),
    [
        ("SQR", b"", np.square),
        ("SQRT", b"", np.sqrt),
        ("SCALE", struct.pack("f", 0.3), lambda x: x * np.float32(0.3)),
        ("GLU", b"", lambda x: np.where(x[:, :37] > 0, x[:, :37] * x[:, 37:], 0)),
    ],
)
def test_one_operand_is_rounded_once(builds, name, params, exact):
    given = of_any_size(5, 74)
    with np.errstate(all="ignore"):
        expected = exact(given)
    assert_has_the_bits(builds, node_of(name, floats(*expected.shape), {0: tensor(given)}, params), expected)


def test_a_row_gets_the_bias_of_its_expert_if_there_is_one(builds):
    rows = floats(3, 2, 37)
    biases = floats(4, 37)
    ids = np.array([[3, 0], [1, 3], [-1, 4]], np.int32)
    node = node_of("ADD_ID", floats(3, 2, 37), {0: tensor(rows), 1: tensor(biases), 2: tensor(ids, I32)})
    assert_has_the_bits(builds, node, np.concatenate([rows[:2] + biases[ids[:2]], rows[2:]]))


@pytest.mark.parametrize("right", [tensor(floats(36)), tensor(floats(0, 37)), tensor(np.ones(37, np.float16), F16)])
def test_an_operand_that_does_not_fit_gets_no_call_and_counts_as_inexact(builds, right):
    node = node_of("DIV", floats(8, 37), {0: tensor(floats(8, 37)), 1: right})
    own = SliceKernels(builds[0], [], [])
    assert GraphCalls(own).steps(node) is None
    assert own.inexact([node]) == {"DIV"}


def test_of_equal_experts_the_first_is_chosen(builds):
    scores = np.array([1, 3, -2, 3, 1, 3], "f")
    node = node_of("ARGSORT", np.zeros(6, np.int32), {0: tensor(scores)}, struct.pack("i", 1))
    node.type = I32
    assert ours(builds[0], node).ravel().tolist() == [1, 3, 5, 0, 4, 2]


def in_halves(values):
    return tensor(values.astype(np.float16), F16)


def in_blocks(values):
    made = tensor(gguf.quants.quantize(values, gguf.GGMLQuantizationType.Q8_0), Q8_0)
    made.ne[0] = values.shape[-1]
    made.nb[0] = 34
    return made


def attention(visible, cells, width=48, cache=in_halves):
    rows = len(visible)
    caches = {index: cache(floats(2, 300, width)) for index in (1, 2)}
    mask = tensor(np.where(visible, 0, MASKED).astype(np.uint16), F16)
    sources = {0: tensor(floats(6, rows, width)), 3: mask, 4: tensor(floats(6)), LIST: tensor(cells, I32)} | caches
    return node_of("FLASH_ATTN_EXT", floats(rows, 6, width), sources, struct.pack("3f", 0.2, 0, 30))


@pytest.mark.parametrize("gaps", [False, True])
@pytest.mark.parametrize(
    ("cache", "width", "error"), [(in_halves, 48, 2e-3), (in_halves, 160, 0.02), (in_blocks, 160, 5e-3)]
)
def test_attention_under_any_mask(builds, scalar, *, gaps, cache, width, error):
    age = np.arange(200, 240)[:, None] - np.arange(250)
    visible = (age >= 0) & (age < 150) & (RNG.random(age.shape) > 0.3 * gaps)
    node = attention(visible, RNG.permutation(300)[:250].astype(np.int32), width, cache)
    defined = ours(scalar, node)
    np.testing.assert_allclose(defined, computed([node], node), atol=error)
    for kernels in builds:
        np.testing.assert_array_equal(ours(kernels, node), defined)


def test_attention_reads_no_cell_beyond_the_cache(builds):
    with pytest.raises(EngineFailed, match="cell that its cache does not have"):
        ours(builds[0], attention(np.ones((2, 3), bool), np.array([0, 300, 1], np.int32)))


@pytest.mark.parametrize("width", [64, 512])
def test_the_hadamard_rotation_has_the_librarys_bits(builds, width):
    matrix = tensor(floats(width, width))
    matrix.name = b"cache_k_rot_l0"
    node = node_of("MUL_MAT", floats(5, width), {0: matrix, 1: tensor(floats(5, width))}, struct.pack("2i", 0, 1))
    assert_has_the_bits(builds, node, computed([node], node))


def storing(rows, cells):
    cache = in_blocks(floats(*rows.shape))
    node = node_of("SET_ROWS", cache.values, {0: tensor(rows), 1: tensor(cells, I32)})
    node.type, node.ne, node.nb = cache.type, cache.ne, cache.nb
    return node


def test_rows_are_stored_as_the_librarys_blocks_and_only_within_the_cache(builds):
    rows = np.ldexp(np.random.default_rng(2).standard_normal((2, 44, 64), "f"), np.arange(-24, 20, dtype="i")[:, None])
    expected = in_blocks(rows[:, ::-1]).values
    expected[:, :, [0, -1]] = 0
    cells = np.array([44, *range(42, 0, -1), -1], np.int32)
    assert_has_the_bits(builds, storing(rows, cells), expected)


def test_blocks_that_the_library_would_round_count_as_inexact(builds):
    node = storing(floats(2, 3, 64), np.zeros((2, 3), np.int32))
    assert SliceKernels(builds[0], [], []).inexact([node]) == {"SET_ROWS"}
