"""Products of odd shapes and extreme values, on the library's threads."""

import math
from ctypes import c_char_p, c_int
from functools import partial

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import ModelRefused
from meshd.inference.llama_engine.ggml import function
from meshd.models.gguf.tensor_types import BLOCKS, TYPES
from meshd.models.gguf.writer import Part
from tests.inference.llama.kernels.products import KINDS, Product, tame_weights

pytestmark = pytest.mark.gguf

TYPE_COUNT = 44  # GGML_TYPE_COUNT
NO_WEIGHTS = {"I8", "I16", "I32", "I64", "F64", "Q8_1", "Q8_K"}
EXTREMES = [0.0, -0.0, 1e-45, 1e-31, 3e38, -3e38, math.inf, math.nan]


def bits(values):
    return np.where(np.isnan(values), np.float32("nan"), values).view(np.uint32)


@pytest.mark.slow
@settings(max_examples=300)
@given(kind=st.sampled_from(KINDS), seed=st.integers(0, 1 << 32), data=st.data())
def test_every_build_gives_the_defined_bits(builds, scalar, kind, seed, data):
    rng = np.random.default_rng(seed)
    values, size = BLOCKS[kind]
    blocks = data.draw(st.integers(1, 300 if values == 1 else 768 // values))
    experts = data.draw(st.sampled_from([1, 1, 2, 7]))
    shape = (experts, data.draw(st.integers(1, 50)), blocks * size)
    stored = rng.choice(
        np.array(data.draw(st.sampled_from([range(256), [0x7B], [0x80, 0x3C], [0xFF, 0x33]])), np.uint8), shape
    )
    tokens = data.draw(st.integers(1, 20) | st.sampled_from([64, 195]))
    used = data.draw(st.integers(1, 3))
    inputs = rng.standard_normal((tokens, data.draw(st.sampled_from([1, used])), blocks * values), np.float32)
    if data.draw(st.booleans()):  # the largest sums
        inputs = np.full_like(inputs, data.draw(st.sampled_from([1.0, -1.0])))
    for extreme in data.draw(st.lists(st.sampled_from(EXTREMES), max_size=2)):
        inputs.flat[rng.integers(inputs.size)] = extreme
    ids = rng.integers(experts, size=(tokens, used), dtype=np.int32) if experts > 1 else None
    product = Product(kind, stored, inputs, ids)
    defined = product.by(scalar)
    for kernels in builds:
        found = product.by(kernels, data.draw(st.integers(1, 4)))
        np.testing.assert_array_equal(bits(found), bits(defined), kernels.name)


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_the_definition_multiplies_what_the_library_reads(scalar, kind):
    rng = np.random.default_rng(1)
    stored, weights = tame_weights(rng, kind, (3, 21, 512))
    inputs = rng.integers(-127, 128, (5, 1, 512)).astype(np.float32)
    inputs[..., ::32] = 127  # so that rounding to bytes changes nothing
    ids = rng.integers(3, size=(5, 2), dtype=np.int32)
    expected = np.einsum("tuhw,tw->tuh", weights[ids], inputs[:, 0])
    np.testing.assert_allclose(
        Product(kind, stored, inputs, ids).by(scalar), expected, atol=1e-5 * np.abs(expected).max()
    )


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_no_partial_sum_overflows(builds, scalar, kind):
    """Each row of weights repeats one byte, but for a scale that is finite, and all inputs are the largest."""
    values, size = BLOCKS[kind]
    stored = np.arange(256, dtype=np.uint8).repeat(size).reshape(1, 256, size)
    stored[..., 1:4:2] &= 0x3F
    stored[..., -3::2] &= 0x3F
    for rows in (1, 2, 3, 4, 5):
        product = Product(kind, stored, np.ones((rows, 1, values), np.float32))
        for kernels in builds:
            np.testing.assert_array_equal(bits(product.by(kernels)), bits(product.by(scalar)), kernels.name)


def test_every_type_that_the_library_can_write_has_a_kernel():
    names = {function("type_name", c_char_p, c_int)(number).decode().upper() for number in range(TYPE_COUNT)}
    assert {name for name in names if "REMOVED" not in name} - {kind.name for kind in KINDS} == NO_WEIGHTS


def test_an_expert_that_does_not_exist_gives_no_numbers(builds):
    stored, _ = tame_weights(np.random.default_rng(1), TYPES["Q8_0"], (2, 5, 32))
    ids = np.array([[1, 2], [-1, 0]], np.int32)
    for kernels in builds:
        result = Product(TYPES["Q8_0"], stored, np.ones((2, 1, 32), np.float32), ids).by(kernels)
        assert np.isnan(result).all(2).tolist() == np.isnan(result).any(2).tolist() == [[False, True], [True, False]]


@pytest.mark.parametrize(
    "spoil",
    [
        lambda node: node.ne.__setitem__(0, 6),
        lambda node: node.ne.__setitem__(2, 3),
        lambda node: node.source(0).ne.__setitem__(1, 4),
        lambda node: node.source(1).ne.__setitem__(0, 32),
        lambda node: node.source(1).nb.__setitem__(0, 8),
        lambda node: setattr(node.source(0), "type", TYPES["Q4_0"]),
        lambda node: setattr(node.source(1), "type", TYPES["F16"]),
    ],
)
def test_a_node_whose_sizes_do_not_agree_gets_no_call(builds, spoil):
    product = Product(TYPES["Q8_0"], np.zeros((1, 5, 68), np.uint8), np.ones((2, 1, 64), np.float32))
    assert product.calls(builds[0])
    spoil(product.node)
    assert product.calls(builds[0]) is None


def test_a_file_with_more_rows_than_it_says_is_refused(builds):
    product = Product(TYPES["Q8_0"], np.zeros((1, 5, 68), np.uint8), np.ones((2, 1, 64), np.float32))
    product.part = Part("w", TYPES["Q8_0"], (5, 64), partial(iter, [bytes(6 * 68)]))
    with pytest.raises(ModelRefused, match="5 rows of 64"):
        product.calls(builds[0])
