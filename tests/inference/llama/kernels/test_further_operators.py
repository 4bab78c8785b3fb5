"""Hyper-connections, recurrent scans and the rarer small operators, compared with llama.cpp's."""

import itertools
import struct
from functools import partial

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.ggml import F16
from meshd.inference.llama_engine.graph.cell_lists import I32
from meshd.inference.llama_engine.kernels import rope
from meshd.inference.llama_engine.kernels.operators import is_exact_in_library, kernel_for
from tests.inference.llama.kernels.nodes import PLAIN, assert_has_the_bits, computed, floats, node_of, ours, tensor

pytestmark = pytest.mark.gguf

SEQUENCES, TOKENS, HEADS = 2, 9, 4
ONE_STATE = struct.pack("i", 1)


def strided(values, axis=0):
    """Return a tensor of ``values`` with a gap of NaNs after ggml's dimension ``axis``, like a view of a larger one."""
    made = tensor(np.concatenate([values, values * np.nan], axis=-1 - axis))
    made.ne[axis] //= 2
    return made


def node_with(name, shape, sources, params=b""):
    return node_of(name, floats(*shape), dict(enumerate(sources)), params)


def merge(streams, *, gated=False):
    weights = floats(TOKENS, streams, 600) if gated else floats(TOKENS, streams)
    sources = map(strided, (floats(TOKENS, streams, 600), weights))
    return node_with("DSV4_HC_PRE", (TOKENS, 600), sources, struct.pack("fi", 0.3, gated))


def mixing(iterations):
    sources = map(strided, (floats(TOKENS, 24), np.array([1, 2, 5], "f"), floats(24)))
    return node_with("DSV4_HC_COMB", (TOKENS, 4, 4), sources, struct.pack("fi", 1e-6, iterations))


def update(streams, *, mixed):
    operands = [floats(TOKENS, 600), floats(TOKENS, streams, 600), floats(TOKENS, streams)]
    operands += [floats(TOKENS, streams, streams)] * mixed
    return node_with("DSV4_HC_POST", (TOKENS, streams, 600), map(strided, operands))


def delta_net(width):
    """Return random states, and a function that creates the node for some states and a slice of the tokens."""
    queries, keys = floats(2, SEQUENCES, TOKENS, HEADS // 2, width) / width**0.5
    values, gates = floats(2, SEQUENCES, TOKENS, HEADS, width)
    betas = np.tanh(floats(SEQUENCES, TOKENS, HEADS, 1)) ** 2

    def node(states, tokens):
        sources = [strided(each[:, tokens]) for each in (queries, keys, values)]
        sources += map(tensor, (-abs(gates[:, tokens]), betas[:, tokens], states))
        shape = SEQUENCES * (tokens.stop - tokens.start + width), HEADS * width
        return node_with("GATED_DELTA_NET", shape, sources, ONE_STATE)

    return floats(SEQUENCES, HEADS, width, width), node


def mamba(width, height, decays, cells=(1, 0)):
    """Return the same as `delta_net`, for Mamba's scan. The cache holds the states in reverse order."""
    x = floats(SEQUENCES, TOKENS, HEADS, height)
    dt = floats(SEQUENCES, TOKENS, HEADS)
    a = -abs(floats(HEADS, decays))
    b, c = floats(2, SEQUENCES, TOKENS, 2, width) / width**0.5

    def node(states, tokens):
        sources = [tensor(states[::-1]), strided(x[:, tokens], 1), tensor(dt[:, tokens]), tensor(a)]
        sources += [strided(b[:, tokens], 1), strided(c[:, tokens], 1), tensor(np.array(cells, np.int32), I32)]
        return node_with("SSM_SCAN", [x[:, tokens].size + states.size], sources, ONE_STATE)

    return floats(SEQUENCES, HEADS, height, width), node


def in_one_pass(scan, *sizes):
    states, node = scan(*sizes)
    return node(states, slice(0, TOKENS))


def inverse_rope(**changes):
    sources = strided(floats(5, 3, 64)), tensor(np.array([0, 1, 2, 7, 11], np.int32), I32)
    return node_with("ROPE_BACK", (5, 3, 64), sources, struct.pack("5i6f5i", *PLAIN._replace(**changes)))


def clamped_swiglu(*widths):
    sources = (tensor(floats(5, width)) for width in widths)
    return node_with("GLU", (5, 83), sources, struct.pack("2i2f", 6, len(widths) == 1, 0, 0.7))


SCANS = {
    "delta-net": partial(delta_net, 128),
    "odd-delta-net": partial(delta_net, 35),
    "mamba-1": partial(mamba, 16, 1, 16),
    "mamba-2": partial(mamba, 128, 80, 1),
    "widest-mamba-2": partial(mamba, 256, 3, 1),
}
STRUCTURED = {
    **{name: partial(in_one_pass, scan) for name, scan in SCANS.items()},
    "merge": partial(merge, 7),
    "gated-merge": partial(merge, 4, gated=True),
    "one-iteration": partial(mixing, 1),
    "mixing": partial(mixing, 20),
    "mixed-update": partial(update, 4, mixed=True),
    "update": partial(update, 3, mixed=False),
}
NODES = STRUCTURED | {
    "inverse-rope": partial(inverse_rope, mode=rope.NEIGHBOURS, offset=32),
    "inverse-yarn": partial(inverse_rope, scale=1 / 16, extrapolation=1, magnitude=0.9),
    "clamped-swiglu": partial(clamped_swiglu, 83, 83),
    "swapped-swiglu": partial(clamped_swiglu, 166),
    "scale-with-bias": lambda: node_with("SCALE", (5, 83), [strided(floats(5, 83))], struct.pack("2f", -2, 0.3)),
    "mean": lambda: node_with("MEAN", (5, 1), [strided(floats(5, 83))]),
}


@pytest.mark.parametrize("name", NODES)
def test_an_operator_matches_llama_cpp_and_has_the_same_bits_in_every_build(builds, name):
    node = NODES[name]()
    found = ours(builds[0], node)
    np.testing.assert_allclose(found, computed([node], node), rtol=1e-5, atol=1e-5, equal_nan=False)
    assert_has_the_bits(builds, node, found)


@pytest.mark.parametrize("name", SCANS)
def test_a_scan_has_the_same_bits_however_its_tokens_are_split_into_passes(builds, name):
    states, node = SCANS[name]()
    expected = ours(builds[0], node(states, slice(0, TOKENS))).ravel()
    outputs = []
    for start, end in itertools.pairwise([0, 1, 5, 6, TOKENS]):
        result = ours(builds[0], node(states, slice(start, end))).ravel()
        outputs.append(result[: -states.size].reshape(SEQUENCES, -1))
        states = result[-states.size :].reshape(states.shape)
    np.testing.assert_array_equal(np.append(np.hstack(outputs), states), expected)


@pytest.mark.parametrize("name", STRUCTURED)
def test_a_tensor_of_the_wrong_shape_type_or_stride_gets_no_kernel(name):
    node = STRUCTURED[name]()
    for each in (node, *node.sources.values()):
        for field, axis in [(each.nb, 0), *((each.ne, axis) for axis in range(4))]:
            valid = field[axis]
            field[axis] = 0
            assert kernel_for(node) is None
            field[axis] = valid
        valid = each.type
        each.type = F16
        assert kernel_for(node) is None
        each.type = valid
    assert kernel_for(node)


def test_a_state_that_is_too_wide_gets_no_kernel():
    assert kernel_for(in_one_pass(delta_net, 257)) is None
    assert kernel_for(in_one_pass(mamba, 257, 1, 1)) is None


@pytest.mark.parametrize("cell", [-1, SEQUENCES])
def test_mamba_reads_no_state_outside_its_cache(builds, cell):
    result = ours(builds[0], in_one_pass(mamba, 16, 1, 1, (0, cell))).ravel()
    valid, missing = result[: SEQUENCES * TOKENS * HEADS].reshape(SEQUENCES, -1)
    assert np.isfinite(valid).all()
    assert np.isnan(missing).all()


def test_the_logarithm_is_accurate_for_all_magnitudes(builds):
    values = np.array([*np.geomspace(1e-44, 3e38, 999), *np.linspace(0.5, 2, 301), 0, -1, np.inf, np.nan], "f")
    with np.errstate(all="ignore"):
        expected = np.log(values.astype(float))
    np.testing.assert_allclose(ours(builds[0], node_with("LOG", values.shape, [tensor(values)])), expected, rtol=3e-7)


@pytest.mark.parametrize(("bounds", "exact"), [((0, 8, 1), True), ((0, 0.8, 0.1), False), ((1, 2**26, 2**23), False)])
def test_only_a_range_of_small_integers_is_exact_in_llama_cpp(bounds, exact):
    assert is_exact_in_library(node_with("ARANGE", [8], [], struct.pack("3f", *bounds))) == exact
