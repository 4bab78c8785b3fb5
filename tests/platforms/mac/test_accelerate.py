"""A Mac's llama.cpp adds, multiplies and divides through Accelerate (ggml-cpu/binary-ops.cpp)."""

import ctypes
import struct

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.ggml import GgmlTensor, Graph, operator
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from tests.inference.llama.exactness import PROMPT
from tests.inference.llama.kernels.stages import logits, whole
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf


@ctypes.CFUNCTYPE(None, ctypes.c_void_p, ctypes.c_int, ctypes.c_int, ctypes.c_void_p)
def divide_by_reciprocal(address, thread, _threads, _data):
    node = GgmlTensor.from_address(address)
    if thread == 0:
        node.rows()[:] = node.source(0).rows() * (1 / node.source(1).rows())


def accelerated(node):
    if node.op != operator("DIV"):
        return node
    call = node.with_sources({})
    call.op = operator("CUSTOM")
    function = ctypes.cast(divide_by_reciprocal, ctypes.c_void_p).value
    call.op_params[:6] = struct.unpack("6i", struct.pack("PiP", function, 1, 0))
    return call


@pytest.mark.slow
def test_a_mac_has_the_bits_of_every_node_with_its_arith(tmp_path, monkeypatch):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", "qwen3moe", kind="F32"), tmp_path / "m")
    choice = choose_kernels("auto", "")
    if choice.kernels is None:
        pytest.skip(choice.reason)

    def answer(kernels):
        with whole(folder, kernels) as stage:
            return stage.arith, logits(stage, PROMPT, PROMPT)

    arith, elsewhere = answer(choice.kernels)
    _, by_library = answer(None)
    plain = Graph.__init__
    monkeypatch.setattr(Graph, "__init__", lambda graph, nodes: plain(graph, [*map(accelerated, nodes)]))
    assert not np.array_equal(answer(None)[1], by_library), "the stand-in changes nothing"
    announced, on_mac = answer(choice.kernels)
    assert announced == arith
    np.testing.assert_array_equal(on_mac, elsewhere)
