"""Matmuls with a weight matrix for each head, and with weights that are reshaped or viewed."""

import ctypes
import math
from contextlib import closing
from dataclasses import replace

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.ggml import CpuBackend, Graph, operator
from meshd.inference.llama_engine.kernels.packed import pack_matrices
from meshd.models.gguf.tensor_types import BLOCKS, TYPES
from tests.inference.llama.kernels.products import KINDS, Product, tame_weights

pytestmark = pytest.mark.gguf

Q8_0 = TYPES["Q8_0"]


def operands(kind, matrices, height, input_shape):
    """Return random stored weights, and inputs that quantisation to bytes does not change."""
    rng = np.random.default_rng(1)
    stored, _ = tame_weights(rng, kind, (matrices, height, input_shape[-1]))
    inputs = rng.integers(-127, 128, input_shape).astype(np.float32)
    inputs[..., ::32] = 127
    return stored, inputs


def head_by_head(kernels, kind, stored, inputs):
    """Return the results of one plain matmul for each head."""
    pairs = zip(stored, inputs, strict=True)
    return np.concatenate([Product(kind, matrix[None], rows[None]).by(kernels) for matrix, rows in pairs])


def through_view(stored, inputs, shape, first_row=0):
    """Return a matmul with the rows of ``stored`` from ``first_row`` on. ``shape`` is the view's ``ne[1:]``."""
    row_bytes = stored.shape[-1]
    whole = Product(Q8_0, stored, inputs)
    leaf = whole.node.sources[0]
    strides = (row_bytes * math.prod(shape[:axis]) for axis in range(3))
    view = leaf.reshaped((leaf.ne[0], *shape), (leaf.nb[0], *strides)).with_sources({0: leaf})
    view.op = operator("VIEW")
    view.name = b"w (view)"
    view.view_src = ctypes.addressof(leaf)
    view.data += first_row * row_bytes
    product = Product(Q8_0, np.zeros((1, shape[0], row_bytes), np.uint8), inputs)
    product.part = whole.part
    product.node = product.node.with_sources(product.node.sources | {0: view})
    return product


@pytest.mark.parametrize("kind", KINDS, ids=lambda kind: kind.name)
def test_each_head_has_the_bits_of_a_plain_matmul(builds, kind):
    """A spare relies on this, because it streams one head's matrix at a time."""
    width = math.lcm(192, BLOCKS[kind][0])
    stored, by_token = operands(kind, 3, 37, (7, 3, width))
    expected = head_by_head(builds[0], kind, stored, by_token.swapaxes(0, 1))
    for tokens, threads in ((1, 1), (4, 1), (7, 2)):
        inputs = by_token[:tokens].swapaxes(0, 1)
        product = Product(kind, stored, inputs)
        permuted = product.node.source(1)
        permuted.data = inputs.ctypes.data
        permuted.nb[:3] = inputs.strides[::-1]
        for kernels in builds:
            np.testing.assert_array_equal(product.by(kernels, threads), expected[:, :tokens], kernels.name)


@pytest.mark.parametrize(("heads", "tokens"), [(128, 513), (1100, 1), (1, 70_000)])
def test_the_limits_of_moe_matmuls_do_not_apply(builds, heads, tokens):
    rng = np.random.default_rng(1)
    weights = rng.integers(-99, 99, (heads, 3, 4)).astype(np.float32)
    inputs = rng.integers(-99, 99, (heads, tokens, 4)).astype(np.float32)
    found = Product(TYPES["F32"], weights.view(np.uint8), inputs).by(builds[0], threads=2)
    np.testing.assert_array_equal(found, inputs @ weights.swapaxes(1, 2))


@pytest.mark.parametrize(
    ("stored_shape", "shape", "first_row"),
    [
        pytest.param((1, 20), (5, 4, 1), 0, id="one matrix as groups"),
        pytest.param((4, 5), (20, 1, 1), 0, id="groups as one matrix"),
        pytest.param((4, 5), (5, 2, 2), 0, id="shared along both axes"),
        pytest.param((4, 5), (5, 1, 4), 0, id="along the outer axis"),
        pytest.param((4, 5), (5, 2, 1), 10, id="some matrices"),
        pytest.param((2, 40), (7, 1, 1), 72, id="some rows"),
        pytest.param((1, 96), (32, 2, 1), 0, id="some rows as groups"),
    ],
)
def test_views_and_broadcasting_agree_with_llama_cpp(builds, stored_shape, shape, first_row):
    stored, inputs = operands(Q8_0, *stored_shape, (4, 4, 3, 64))
    product = through_view(stored, inputs, shape, first_row)
    with closing(CpuBackend(1)) as backend:
        backend.compute(Graph([product.node]))
    expected = product.result.copy()
    np.testing.assert_allclose(product.by(builds[0]), expected, atol=1e-6 * np.abs(expected).max())


@pytest.mark.parametrize(
    ("shape", "first_row"),
    [
        pytest.param((40, 3, 1), 0, id="heads are no multiple of the matrices"),
        pytest.param((40, 2, 1), 120, id="beyond the end"),
        pytest.param((40, 2, 1), -40, id="before the start"),
        pytest.param((8, 1, 1), 8, id="inside a packed group"),
        pytest.param((16, 1, 1), 32, id="across padding"),
        pytest.param((20, 2, 1), 0, id="other padding"),
    ],
)
def test_a_view_that_the_packed_layout_cannot_represent_gets_no_call(builds, shape, first_row):
    stored, inputs = operands(Q8_0, 4, 40, (4, 3, 64))
    assert through_view(stored, inputs, shape, first_row).calls(builds[0]) is None


@pytest.mark.parametrize("axis", [0, 1, 2])
def test_a_view_with_gaps_gets_no_call(builds, axis):
    stored, inputs = operands(Q8_0, 4, 40, (4, 3, 64))
    product = through_view(stored, inputs, (40, 2, 1))
    assert product.calls(builds[0])
    product.node.source(0).nb[axis] *= 2
    assert product.calls(builds[0]) is None


@pytest.mark.parametrize(("height", "is_reused"), [(32, True), (48, False)])
def test_groups_that_were_packed_ahead_as_one_matrix_are_reused_if_they_need_no_padding(builds, height, is_reused):
    """DeepSeek V4 stores its grouped output projection as one matrix."""
    stored, inputs = operands(Q8_0, 2, height, (2, 3, 64))
    product = Product(Q8_0, stored, inputs)
    part = replace(product.part, shape=(2 * height, 64))
    ahead = pack_matrices(builds[0], [part], threads=1)
    product.part = replace(part, take_packed=lambda: ahead.pop(part.name))
    np.testing.assert_array_equal(product.by(builds[0]), head_by_head(builds[0], Q8_0, stored, inputs))
    assert (part.name not in ahead) == is_reused
