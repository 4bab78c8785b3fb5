"""Graph nodes that meshd does not fully know are left to llama.cpp.

A newer library is imitated by adding an operand or a parameter, which the pin ignores, to the nodes of its graphs.
`tests/devices/test_libraries.py` has libraries that really compute with them.
"""

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.calibration import calibrate
from meshd.inference.llama_engine.conformance import llama_checks
from meshd.inference.llama_engine.conformance.assumptions import Violated
from meshd.inference.llama_engine.ggml import GgmlTensor
from meshd.inference.llama_engine.graph.cell_lists import can_take_list, lacks_cell_list
from meshd.inference.llama_engine.graph.float32 import Float32Matmuls
from meshd.inference.llama_engine.graph.known_nodes import has_unknown_form
from meshd.inference.llama_engine.graph.matmul import MatmulPlan
from meshd.inference.llama_engine.graph.recorder import GraphRecorder
from meshd.inference.llama_engine.graph.state_cells import StateCells
from meshd.inference.llama_engine.graph.top_k import StableTopK
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from meshd.inference.llama_engine.kernels.masks import is_binary
from meshd.inference.llama_engine.kernels.operators import is_exact_in_library, kernel_for, name_of
from meshd.inference.llama_engine.weights.from_disk.products import is_piecewise_matmul
from meshd.inference.worker.stage import Item
from tests.inference.llama.exactness import IDS, PROMPT, assert_stages_give
from tests.inference.llama.failed_checks import fail_check
from tests.inference.llama.kernels.stages import logits, whole
from tests.models.library_ggufs import library_ggufs
from tests.models.tiny_deepseek4 import tiny_deepseek4
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf


@pytest.fixture
def kernels():
    return choose_kernels("auto", "").kernels or pytest.skip("meshd has no kernels for this processor")


def tiny(tmp_path, architecture):
    path = tmp_path / "tiny.gguf"
    source = (
        tiny_deepseek4(path)
        if architecture == "deepseek4"
        else tiny_gguf(path, architecture, layers=4, kind="F32", tied=False)
    )
    return stored(source, tmp_path / "m")


def add_operand(node):
    node.src[-1] = node.src[0] or node.data


def add_parameter(node):
    node.op_params[0 if name_of(node).startswith("ROPE") else -1] = 1


def change_graphs(monkeypatch, name, change, when=lambda _node: True):
    def see(recorder, address, ask, plain=GraphRecorder.see):
        node = GgmlTensor.from_address(address)
        if name_of(node) == name and when(node):
            change(node)
        return plain(recorder, address, ask)

    monkeypatch.setattr(GraphRecorder, "see", see)


@pytest.mark.parametrize("architecture", ["gpt-oss", "qwen35moe", pytest.param("deepseek4", marks=pytest.mark.slow)])
def test_no_kernel_or_rule_takes_a_node_with_a_further_operand_or_parameter(tmp_path, architecture):
    takers = [kernel_for, is_exact_in_library, is_piecewise_matmul, can_take_list, lacks_cell_list, is_binary]
    takers += [StableTopK().steps, Float32Matmuls(None, 1).steps]
    with whole(tiny(tmp_path, architecture), None) as stage:
        for node in stage.memory.segments.first.kv.pool.context.record([0, 0]).values():
            assert not has_unknown_form(node), name_of(node)
            for change in (add_operand, add_parameter):
                change(newer := GgmlTensor.from_buffer_copy(node))
                assert not [taker for taker in takers if taker(newer)], name_of(node)
                assert MatmulPlan({node.src[0]: 1}, frozenset(), None).steps(newer) is None


def test_known_slots_with_unknown_contents_are_left_to_the_library(tmp_path):
    with whole(tiny(tmp_path, "llama"), None) as stage:
        nodes = stage.memory.segments.first.kv.pool.context.record([0, 0]).values()
        taken = {name_of(node): GgmlTensor.from_buffer_copy(node) for node in nodes if kernel_for(node)}
        taken["MUL_MAT"].op_params[1] = 2  # This is a new kind of hint.
        taken["FLASH_ATTN_EXT"].op_params[3] = 5  # This is a new precision.
        taken["ADD"].src[1] = None
        assert not any(kernel_for(taken[name]) for name in ("MUL_MAT", "FLASH_ATTN_EXT", "ADD"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "name", "change", "warning"),
    [
        ("gemma3", "FLASH_ATTN_EXT", add_operand, "sliding windows keep all tokens"),
        ("gemma3", "SET_ROWS", add_parameter, "sliding windows keep all tokens"),
        ("llama", "MUL_MAT", add_parameter, ""),
        ("qwen35", "GATED_DELTA_NET", add_operand, "cannot be rolled back"),
        ("qwen35", "GET_ROWS", add_parameter, "cannot be rolled back"),
    ],
)
def test_a_model_with_unknown_nodes_runs_and_warns(
    tmp_path, monkeypatch, kernels, *, architecture, name, change, warning
):
    folder = tiny(tmp_path, architecture)
    with whole(folder, kernels) as pinned:
        wanted = logits(pinned, 64, PROMPT)
    change_graphs(monkeypatch, name, change)
    with whole(folder, kernels) as stage:
        assert stage.inexact == [f"{name} with unknown operands or parameters"]
        assert stage.arith != pinned.arith
        assert warning in " ".join(calibrate(stage).warnings)
        assert np.linalg.norm(logits(stage, 64, PROMPT) - wanted) < 0.01 * np.linalg.norm(wanted)


def test_windows_keep_all_tokens_if_only_prefill_has_unknown_attention(tmp_path, monkeypatch):
    change_graphs(monkeypatch, "FLASH_ATTN_EXT", add_operand, lambda node: node.ne[2] > 32)
    with whole(tiny(tmp_path, "gemma3"), None) as stage:
        assert not stage.windows(stage.layers)


@pytest.mark.parametrize(
    ("architecture", "name"), [("gemma3", "FLASH_ATTN_EXT"), ("llama", "SET_ROWS"), ("qwen35", "FILL")]
)
def test_a_pass_fails_if_an_unknown_node_accesses_a_cache_that_meshd_manages(tmp_path, monkeypatch, architecture, name):
    with whole(tiny(tmp_path, architecture), None) as stage:
        change_graphs(monkeypatch, name, add_operand)
        with pytest.raises(EngineFailed, match=r"unknown.*--llama pinned"):
            logits(stage, 5, 5)


def test_the_conformance_check_notices_recurrent_states_that_move_otherwise(tmp_path, monkeypatch):
    monkeypatch.setattr(llama_checks, "_scratch", lambda: tmp_path)
    llama_checks.state_moves()
    monkeypatch.setattr(StateCells, "prepare", lambda _cells: None)
    with pytest.raises(Violated):
        llama_checks.state_moves()


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["qwen35", pytest.param("kimi-k3", marks=pytest.mark.soak)])
def test_recurrent_states_that_the_library_moves_keep_their_bits(tmp_path, monkeypatch, kernels, architecture):
    if architecture == "qwen35":
        folder = tiny(tmp_path, architecture)
    else:
        folder = stored(library_ggufs(tmp_path, f"^{architecture}$", layers=6)[architecture][-1], tmp_path / "m")
    with whole(folder, kernels) as pinned:
        wanted = logits(pinned, 64, PROMPT)
    fail_check(monkeypatch, "state_moves")
    monkeypatch.delattr(StateCells, "__init__")
    assert_stages_give(wanted, folder, kernels=kernels)
    with whole(folder, kernels) as stage:
        assert stage.arith == pinned.arith
        part = stage.plan.pieces[0]
        left, middle, right = (stage.state(layers) for layers in (part, stage.layers, part))
        for state, layers in ((left, part), (middle, stage.layers), (right, part)):
            stage.step(layers, [Item(state, 0, 4, 1, 4, IDS[:4])], logits=False)
        # This batch needs only the first layers, but displaces the middle session's states in all of them.
        stage.step(part, [Item(state, 4, 1, 1, 4, IDS[9:10]) for state in (left, right)], logits=False)
        (found,) = stage.step(stage.layers, [Item(middle, 4, 1, 1, 4, IDS[4:5])], logits=True)
    np.testing.assert_array_equal(found, wanted[4:5])
