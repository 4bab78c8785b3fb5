"""Whole models on meshd's kernels: near the library's logits, and with bits that depend on the tokens alone."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine import __main__ as engine
from meshd.inference.llama_engine.arithmetic import name_of as name_of_arithmetic
from meshd.inference.llama_engine.ggml import Graph
from meshd.inference.llama_engine.graph import recorder
from meshd.inference.llama_engine.kernels.attention import row_groups
from meshd.inference.llama_engine.kernels.native import KNOWN_FINGERPRINTS, Suite
from meshd.inference.llama_engine.kernels.operators import name_of
from meshd.inference.llama_engine.kernels.packed import COMMON_TYPES
from meshd.inference.worker.calls.messages import WorkerConfig
from meshd.inference.worker.stage import Item
from meshd.models.dtypes import GGUF
from meshd.models.formats.manifest import read_manifest
from tests.inference.llama.exactness import IDS, PROMPT, assert_stages_give
from tests.inference.llama.kernels.stages import logits, whole
from tests.models.tiny_gguf import stored, tiny_gguf, whole_logits

pytestmark = pytest.mark.gguf

NO_ARITHMETIC = {"CPY", "CONT", "CONCAT", "REPEAT", "PAD", "FILL", "GET_ROWS", "SET_ROWS", "SET", "CLAMP", "RELU"}
ARCHITECTURES = [
    ("llama", {"factors": True, "tied": False}),
    ("qwen2", {}),
    ("qwen3", {}),
    ("qwen3moe", {}),
    ("smollm3", {"layers": 8}),
    ("phi3", {"factors": True}),
    ("glm4moe", {}),
    ("cohere2", {"layers": 8}),
    ("gpt-oss", {"tied": False}),
    ("gemma2", {}),
    ("gemma3", {"layers": 8}),
    ("gemma4", {}),
    ("qwen35", {}),
    ("qwen35moe", {"layers": 8}),
    ("qwen3next", {"tied": False}),
    ("mamba", {}),
]


@pytest.mark.slow
@pytest.mark.parametrize(("architecture", "more"), ARCHITECTURES)
def test_the_logits_are_the_librarys_but_for_rounding(builds, tmp_path, architecture, more):
    """With float weights, so that no input is rounded to a byte, which would hide small faults."""
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture, kind="F32", **more)
    expected = whole_logits(source, IDS.tolist(), prompt=PROMPT)
    with whole(stored(source, tmp_path / "m"), builds[0]) as stage:
        errors = np.abs(logits(stage, PROMPT, PROMPT) - expected).max(1) / expected.std()
    assert errors.max() < 0.01


@pytest.fixture
def computed(monkeypatch):
    """The operators of all nodes that the library is given. A call of a kernel is ``CUSTOM``."""
    names = set()

    def note(graph, nodes, plain=Graph.__init__):
        names.update(name_of(node) for node in nodes if all(node.ne))
        plain(graph, nodes)

    monkeypatch.setattr(Graph, "__init__", note)
    return names


@pytest.mark.slow
@pytest.mark.parametrize(("architecture", "more"), [*ARCHITECTURES, ("llama", {"kind": "Q4_K_M"})])
def test_a_row_has_the_same_bits_however_it_is_computed(builds, computed, tmp_path, architecture, more):
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture, **more)
    folder = stored(source, tmp_path / "m")
    with whole(folder, builds[0]) as stage:
        assert stage.inexact == []
        computed.clear()
        truth = logits(stage, 1, prompt_len=0)
        np.testing.assert_array_equal(logits(stage, len(IDS), prompt_len=len(IDS)), truth)
        assert computed - NO_ARITHMETIC == {"CUSTOM"}
        arith = stage.arith
    with whole(folder, builds[-1], threads=3) as stage:
        np.testing.assert_array_equal(logits(stage, 29, prompt_len=40), truth)
        assert stage.arith == arith
    assert_stages_give(truth, folder, kernels=builds[0])


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["qwen3moe", "gpt-oss", "qwen35moe"])
def test_experts_get_several_blocks_of_a_prompt_at_once(builds, tmp_path, monkeypatch, architecture):
    ids = np.random.default_rng(5).integers(3, 100, 600)
    with whole(stored(tiny_gguf(tmp_path / "tiny.gguf", architecture, tied=False), tmp_path / "m"), builds[0]) as stage:

        def read(rows):
            state = stage.state(stage.layers)
            for start in range(0, len(ids), rows):
                some = ids[start : start + rows]
                (last,) = stage.step(stage.layers, [Item(state, start, len(some), 1, len(ids), some)], logits=True)
            return last, stage.reach(state, len(ids) - 8)

        in_blocks, reach = read(64)
        passes = []
        run = stage._run
        monkeypatch.setattr(stage, "_run", lambda *given, **how: passes.append(given[1][0].n) or run(*given, **how))
        in_bulk, same_reach = read(256)
    has_checkpoints = architecture != "qwen3moe"
    assert passes[:3] == ([256, 192, 64] if has_checkpoints else [256, 256, 88])
    np.testing.assert_array_equal(in_bulk, in_blocks)
    assert same_reach == reach >= 576  # the next turn goes on from the prompt's last block


@pytest.mark.parametrize("architecture", ["qwen3moe", "gemma3"])
def test_a_prompt_goes_on_exactly_from_within_a_block_of_another(builds, tmp_path, architecture):
    first, second = np.random.default_rng(5).integers(3, 100, (2, 60))
    second[:41] = first[:41]
    with whole(stored(tiny_gguf(tmp_path / "tiny.gguf", architecture), tmp_path / "m"), builds[0]) as stage:

        def read(state, ids):
            rest = ids[state.have :]
            return stage.step(stage.layers, [Item(state, state.have, len(rest), 1, len(ids), rest)], logits=True)[0]

        cached, warm, cold = (stage.state(stage.layers) for _ in range(3))
        read(cached, first)
        warm.copy_from(cached, 41)
        assert warm.have == 41
        np.testing.assert_array_equal(read(warm, second), read(cold, second))


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    place = tmp_path_factory.mktemp("llama")
    return stored(tiny_gguf(place / "tiny.gguf"), place / "m")


def test_a_graph_is_read_once_for_each_shape(builds, folder, monkeypatch):
    with whole(folder, builds[0]) as stage:
        state = stage.state(stage.layers)

        def answers():
            items = (Item(state, 0, rows, rows, 0, IDS[:rows]) for rows in (3, 5, 1, 4))
            return [stage.step(stage.layers, [item], logits=True)[0].tobytes() for item in items]

        answers()
        first = answers()
        monkeypatch.setattr(recorder, "RecordedGraph", None)
        assert answers() == first


def loaded(folder, **settings):
    stage, facts = engine.load(WorkerConfig(str(folder), read_manifest(folder).spec.whole, **settings), lambda _: None)
    stage.close()
    return facts


def test_the_arithmetic_has_the_name_that_released_nodes_give_it(builds, folder):
    with whole(folder, builds[0]) as stage:
        assert stage.arith == "a76a79e1911c"


def test_an_engine_says_which_kernels_it_uses_and_why(builds, folder, tmp_path):
    own = loaded(folder)
    assert (own.kernels, own.warnings, own.deterministic) == (builds[0].name, (), True)

    asked = loaded(folder, kernels="library")
    assert asked.kernels == "library"
    assert "--kernels library" in asked.warnings[0]
    assert asked.arith != own.arith


@pytest.mark.slow
@pytest.mark.parametrize("kind", sorted(set(GGUF) - set(COMMON_TYPES)))
def test_experts_of_every_type_are_exact_and_near_the_library(builds, tmp_path, kind):
    source = tiny_gguf(tmp_path / "tiny.gguf", "qwen3moe", kind=kind, layers=2)
    expected = whole_logits(source, IDS.tolist(), prompt=PROMPT)
    with whole(stored(source, tmp_path / "m"), builds[0]) as stage:
        assert stage.inexact == []
        assert stage.arith == name_of_arithmetic(*map(KNOWN_FINGERPRINTS.get, (Suite.COMMON, Suite.FURTHER_WEIGHTS)))
        truth = logits(stage, 1, prompt_len=0)
        np.testing.assert_array_equal(logits(stage, 29, prompt_len=40), truth)
    assert np.median(np.abs(truth - expected)) < 0.02 * expected.std()


@pytest.mark.slow
def test_the_library_computes_a_type_that_is_not_covered_and_the_node_says_so(builds, folder, monkeypatch):
    from meshd.inference.llama_engine.kernels import packed

    packable = packed._is_packable
    monkeypatch.setattr(
        packed, "_is_packable", lambda tensor, part: b"ffn_up" not in tensor.name and packable(tensor, part)
    )
    facts = loaded(folder)
    assert facts.kernels == builds[0].name
    assert "no kernel for this model's Q8_0" in facts.warnings[0]
    with whole(folder, builds[0]) as stage:
        assert stage.arith == facts.arith
        truth = logits(stage, PROMPT, PROMPT)
    assert_stages_give(truth, folder, kernels=builds[0])
    monkeypatch.undo()
    assert loaded(folder).arith != facts.arith


@given(arrays(bool, st.tuples(st.integers(1, 6), st.integers(1, 9))))
def test_each_row_gets_exactly_the_cells_that_its_mask_shows(visible):
    cells = np.arange(visible.shape[1]) * 3
    planned = [group.cells[begin:end].tolist() for group in row_groups(visible, cells) for begin, end in group.sees]
    assert planned == [cells[row].tolist() for row in visible]


def test_two_sessions_with_a_common_prefix_are_not_computed_together():
    visible = np.array([[1, 1, 1, 0, 0], [1, 1, 1, 1, 0], [1, 1, 0, 0, 1]], bool)
    assert [group.cells.tolist() for group in row_groups(visible, np.arange(5))] == [[0, 1, 2, 3], [0, 1, 4]]
