"""Stages on llama.cpp: a sliced model gives bit for bit the logits of the whole file."""

from __future__ import annotations

from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import gguf
import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import NeedRows
from meshd.inference.llama_engine.calibration import calibrate, cpu_clock
from meshd.inference.llama_engine.library import dequantize
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.record_qspec import record
from meshd.inference.worker.stage import Item
from meshd.models.dtypes import DTYPES
from meshd.models.formats.manifest import read_manifest
from meshd.models.formats.qspec import QspecFile
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.chain import IDS, PROMPT, REPACKS, Chain
from tests.models.tiny_gguf import TOKENS, stored, tiny_gguf, whole_logits

pytestmark = pytest.mark.gguf


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Any]:
    folder = tmp_path_factory.mktemp("llama")
    source = tiny_gguf(folder / "tiny.gguf")
    return stored(source, folder / "m"), whole_logits(source, IDS, prompt=PROMPT)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "ends", "more"),
    [
        ("llama", (2, 6), {"factors": True, "tied": False}),
        ("llama", (1, 5, 6), {"kind": "Q4_0"}),
        ("qwen2", (3, 6), {"kind": "Q5_0"}),
        ("qwen3", (3, 6), {"kind": "F16"}),
        ("qwen3moe", (3, 6), {}),
        ("mistral3", (3, 6), {}),
        ("phi3", (3, 6), {}),
        ("granite", (3, 6), {}),
        ("exaone4", (3, 6), {}),
        ("olmo2", (3, 4, 6), {"tied": False}),
        ("gpt-oss", (3, 4, 6), {"tied": False}),
        ("gemma2", (1, 4, 6), {}),
        ("gemma3", (5, 6, 8), {"layers": 8}),
        ("smollm3", (4, 6, 8), {"layers": 8}),
        ("phi3", (3, 6), {"factors": True}),
        ("glm4", (3, 6), {}),
        ("glm4moe", (1, 3, 6), {}),
        ("cohere2", (3, 4, 7, 8), {"layers": 8}),
        ("gemma4", (1, 2, 3, 5, 6), {}),
        ("qwen35", (2, 3, 4, 6), {}),
        ("qwen35moe", (5, 7, 8), {"layers": 8}),
        ("qwen3next", (1, 5, 6), {"tied": False}),
        (
            "gemma2",
            (1, 45, 46),
            {"layers": 46, "heads": 2},
        ),  # as in the 27B models, which scale their attention otherwise
        ("gemma3", (5, 61, 62), {"layers": 62, "heads": 2}),
        ("exaone4", (3, 63, 64), {"layers": 64}),  # cut for its qspec only
    ],
)
def test_slices_equal_the_whole(tmp_path: Path, architecture: str, ends: tuple[int, ...], more: dict[str, Any]) -> None:
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture, **more)
    truth = whole_logits(source, IDS, prompt=PROMPT, repacked=more.get("kind") == "Q4_0")
    chain = Chain(stored(source, tmp_path / "m"), *ends)
    states = chain.states()
    got = [*chain.step((states, IDS[:PROMPT])), *(chain.step((states, [token]))[0] for token in IDS[PROMPT:])]
    chain.close()
    np.testing.assert_array_equal(np.concatenate(got), truth)


@pytest.mark.parametrize("cuts", [(), (2, 3), (1, 5)])
def test_a_part_of_a_stage_is_the_same_as_a_stage_of_its_own(llama: tuple[Path, Any], cuts: tuple[int, ...]) -> None:
    """Also where it begins and ends within a slice."""
    folder, truth = llama
    stage = LlamaStage(folder, LayerRange(0, 6), threads=1, kv_bytes=32 * MB, cuts=cuts)
    rows: Any = np.array(IDS, np.int64)
    for layers in (LayerRange(0, 2), LayerRange(2, 3), LayerRange(3, 6)):
        n = len(rows)
        (rows,) = stage.step(layers, [Item(stage.state(layers), 0, n, n, PROMPT, rows)], logits=True)
    np.testing.assert_array_equal(rows, truth)
    residual = stage.forward(LayerRange(0, 6), np.array(IDS[:PROMPT], np.int64))
    np.testing.assert_array_equal(stage.lm_head(residual), truth[:PROMPT])
    stage.close()


def test_layers_before_a_part_are_not_computed(llama, monkeypatch):
    from meshd.inference.llama_engine.graph import program

    stage, computed = LlamaStage(llama[0], LayerRange(0, 6), threads=1, kv_bytes=32 * MB), []
    monkeypatch.setattr(program, "Graph", lambda nodes, make=program.Graph: computed.extend(nodes) or make(nodes))
    stage.forward(LayerRange(3, 5), np.ones((2, stage.hidden_size), np.float32))
    weights = {node.source(index).name.decode() for node in computed for index in (0, 1) if node.src[index]}
    assert {name.split(".")[1] for name in weights if name.startswith("blk.")} == {"3", "4"}
    stage.close()


def test_the_cache_is_head_major_and_its_state_is_the_librarys_own(llama, monkeypatch):
    """So copies pass between this layout and the library's, which released nodes and GPUs have."""

    def after_two_sessions():
        chain = Chain(llama[0], 6)
        (stage,), one, other = chain.stages, chain.states(), chain.states()
        chain.step((one, IDS[:PROMPT]), (other, IDS[:PROMPT]))
        for token in IDS[PROMPT:]:  # their cells alternate
            chain.step((one, [token]), (other, [3]))
        context = stage._segments.first.kv.pool.context
        found = context._evaluator._cache, context.read_sequence(one[0].sequence).tobytes()
        chain.close()
        return found

    cache, state = after_two_sessions()
    assert len(cache._heads) == 12
    monkeypatch.setattr("meshd.inference.llama_engine.graph.runner.supports", lambda _feature: False)
    assert after_two_sessions() == (None, state)


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "threads", "times"), [("Q4_K_M", 1, 200), ("Q8_0", 2, 25), ("Q4_0", 1, 25)])
def test_sessions_that_begin_and_end_beside_it_change_nothing(
    tmp_path: Path, kind: str, threads: int, times: int
) -> None:
    """In a pool that is full again and again, and grows: company comes, goes, and takes drafts back."""
    numbers = np.random.default_rng(5)
    ids = numbers.integers(3, len(TOKENS), PROMPT + times).tolist()
    source = tiny_gguf(tmp_path / "tiny.gguf", kind=kind)
    chain = Chain(stored(source, tmp_path / "m"), 3, 6, threads=threads)
    states, guests = chain.states(), [chain.states() for _ in range(9)]
    got = chain.step((states, ids[:PROMPT]))
    for step, token in enumerate(ids[PROMPT:]):
        guests[step % 9] = comes = chain.states()  # the one before it ends
        chain.step((comes, numbers.integers(3, len(TOKENS), int(numbers.integers(1, 200))).tolist()))
        for state in guests[step % 4]:
            state.truncate(max(0, state.have - 5))
        draft, more = numbers.integers(3, len(TOKENS), (2, 5)).tolist()
        beside = [(guest, more[:1]) for guest in guests if guest is not comes]
        got.append(chain.step((comes, draft), *beside[:4], (states, [token]), *beside[4:])[5])
    truth = whole_logits(source, ids, prompt=PROMPT, repacked=kind != "Q8_0")
    np.testing.assert_array_equal(np.concatenate(got), truth)
    chain.close()


def test_a_replay_in_other_steps_is_the_same(llama: tuple[Path, Any]) -> None:
    """Steps end where blocks do, or the prompt; behind that, anywhere."""
    folder, truth = llama
    chain = Chain(folder, 3, 6)
    for steps in ([64, 6, 10], [70, 3, 0, 7], [80]):
        states, at, got = chain.states(), 0, []
        for n in steps:
            got += chain.step((states, IDS[at : at + n]))
            at += n
        np.testing.assert_array_equal(np.concatenate(got), truth)
    chain.close()


def test_a_copy_goes_on_as_its_source(llama: tuple[Path, Any]) -> None:
    folder, truth = llama
    chain = Chain(folder, 3, 6)
    first = chain.states()
    chain.step((first, IDS[:PROMPT]))
    second = chain.states()
    for mine, theirs in zip(second, first, strict=True):
        mine.copy_from(theirs, 64)
    del first, theirs
    (got,) = chain.step((second, IDS[64:]))
    np.testing.assert_array_equal(got, truth[64:])
    log = second[0].boundary(0, len(IDS))
    assert len(log) == len(IDS)
    with pytest.raises(NeedRows):
        second[0].boundary(0, len(IDS) + 1)
    chain.close()


def test_the_stage_finds_itself_exact_and_measures_its_speed(llama: tuple[Path, Any]) -> None:
    stage = LlamaStage(llama[0], LayerRange(0, 3), threads=1, kv_bytes=32 * MB)
    found = calibrate(stage)
    assert found.warnings == []
    assert stage.deterministic
    assert min(found.layer_ms_1, found.layer_ms_64) > 0
    stage.close()


def test_answers_are_computed_so_few_at_once_that_the_batch_changes_no_bit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """In a build whose products cannot be taken out of the graph."""
    monkeypatch.setattr("meshd.inference.llama_engine.stage.supports", lambda _feature: False)
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", kind="Q4_K_M"), tmp_path / "m")
    stage = LlamaStage(folder, LayerRange(0, 6), threads=1, kv_bytes=32 * MB)
    stage.answer_rows = 32  # too many for K-quants
    assert calibrate(stage).warnings == []
    assert stage.answer_rows == (3 if REPACKS else 7)
    monkeypatch.setattr("meshd.inference.llama_engine.calibration.DECODE_BATCH_SIZES", (32, 16, 1))
    stage.answer_rows = 32
    (warning,) = calibrate(stage).warnings
    assert "one row at a time" in warning
    assert (stage.answer_rows, stage.deterministic) == (1, True)
    stage.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "kind"),
    [("llama", "Q4_K_M"), ("qwen3", "F16"), ("qwen3moe", "Q8_0"), ("qwen3moe", "Q4_K_M"), ("qwen35", "BF16")],
)
def test_types_whose_kernel_depends_on_the_batch_are_batched_all_the_same(tmp_path, monkeypatch, architecture, kind):
    most = 7 if (architecture, kind) == ("qwen3moe", "Q4_K_M") else 16
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture, kind=kind, layers=4)
    chain = Chain(stored(source, tmp_path / "m"), 4, threads=2)
    (stage,), truth = chain.stages, whole_logits(source, IDS, prompt=PROMPT, repacked=kind == "Q4_K_M")
    assert (calibrate(stage).warnings, stage.answer_rows) == ([], most)
    sessions = [chain.states() for _ in range(3)]
    for states in sessions:
        chain.step((states, IDS[:PROMPT]))
    for start, end in pairwise([PROMPT, PROMPT + 1, PROMPT + 5, PROMPT + 10]):
        for got in chain.step(*((states, IDS[start:end]) for states in sessions)):
            np.testing.assert_array_equal(got, truth[start:end])
    chain.close()


def test_an_error_in_a_product_fails_its_step_and_no_later_one(tmp_path, monkeypatch):
    source = tiny_gguf(tmp_path / "tiny.gguf", kind="Q4_K_M", layers=2)
    chain = Chain(stored(source, tmp_path / "m"), 2)
    states = chain.states()
    chain.step((states, IDS[:PROMPT]))
    with monkeypatch.context() as broken:
        broken.setattr("meshd.inference.llama_engine.ggml.CpuBackend.compute", lambda *_: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            chain.step((states, IDS[PROMPT:]))
    np.testing.assert_array_equal(
        chain.step((states, IDS[PROMPT:]))[0], whole_logits(source, IDS, prompt=PROMPT, repacked=True)[PROMPT:]
    )
    chain.close()


def test_fast_settings_answer_nearly_the_same_and_have_another_name(llama: tuple[Path, Any]) -> None:
    folder, truth = llama
    exact, fast = (
        LlamaStage(folder, LayerRange(0, 6), threads=1, kv_bytes=32 * MB, exact=exact) for exact in (True, False)
    )
    assert exact.arith != fast.arith
    got = fast.lm_head(fast.forward(LayerRange(0, 6), np.array(IDS, np.int64)))
    assert np.linalg.norm(got - truth) < 0.1 * np.linalg.norm(truth)
    exact.close()
    fast.close()


@pytest.mark.parametrize("unknown", ["stage.supports", "graph.runner.supports"])
def test_a_build_with_other_insides_computes_the_same(llama, monkeypatch, unknown):
    """The first is also how a GPU computes."""
    monkeypatch.setattr(f"meshd.inference.llama_engine.{unknown}", lambda _feature: False)
    chain = Chain(llama[0], 3, 6)
    (got,) = chain.step((chain.states(), IDS))
    np.testing.assert_array_equal(got, llama[1])
    chain.close()


@pytest.mark.slow
def test_a_ggufs_qspec_is_recorded_without_torch_and_tells_a_missing_layer(llama: tuple[Path, Any]) -> None:
    folder, _ = llama
    spec = read_manifest(folder).spec
    qspec = QspecFile(record(folder), spec)
    stage = LlamaStage(folder, spec.whole, threads=1, kv_bytes=32 * MB)

    def rows(prompt: int, boundary: int) -> Any:
        n = len(qspec.golden[prompt].ids)
        return np.frombuffer(qspec.rows(prompt, boundary, 0, n), np.float32).reshape(n, -1).copy()

    def error(prompt: int, *parts: LayerRange) -> float:
        got = rows(prompt, parts[0].start)
        for part in parts:
            got = stage.forward(part, got)
        want = rows(prompt, parts[-1].end)
        return float(np.linalg.norm(got - want) / np.linalg.norm(want))

    tolerance = DTYPES[spec.dtype].tolerance
    for prompt in range(4):
        assert error(prompt, LayerRange(1, 5)) < tolerance / 2
        assert error(prompt, LayerRange(1, 3), LayerRange(4, 5)) > tolerance * 2
        logits = stage.lm_head(rows(prompt, spec.num_layers))
        sure = np.array(qspec.golden[prompt].margin) > 0.5
        assert (logits.argmax(-1) == np.array(qspec.golden[prompt].argmax))[sure].all()
    stage.close()


@pytest.mark.parametrize("kind", ["Q4_K", "Q6_K", "Q8_0", "Q5_0", "F16", "BF16", "F32", "IQ4_XS", "MXFP4"])
def test_the_library_dequantizes_as_the_gguf_package_does(kind: str) -> None:
    known = gguf.GGMLQuantizationType[kind]
    data = np.random.default_rng(1).integers(0, 100, 64 * gguf.GGML_QUANT_SIZES[known][1], np.uint8)
    np.testing.assert_array_equal(dequantize(data.tobytes(), known), gguf.quants.dequantize(data, known))


def test_a_recording_reads_its_weights_for_many_prompts_at_once(tmp_path: Path) -> None:
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", layers=2), tmp_path / "model")
    stage = LlamaStage(folder, LayerRange(0, 2), threads=1, kv_bytes=32 * MB, precise=True)
    ids = np.array(IDS[:12])
    items = [Item(stage.state(stage.layers), 0, len(ids), len(ids), len(ids), ids) for _ in range(12)]
    assert [sum(item.n for item in together) for together in stage._passes(items)] == [48, 48, 48]
    rows = stage.step(stage.layers, items, logits=False)
    assert all(np.allclose(part, rows[0], atol=1e-4) for part in rows)
    stage.close()


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["llama", "gemma3", "qwen35", "qwen3next"])
def test_long_prompts_on_parts_of_a_slice_do_not_disturb_each_other(tmp_path, architecture):
    """Their blocks alternate in a pool that grows; two threads, with which the library would split long attention."""
    numbers, prompt = np.random.default_rng(7), 700
    texts = [numbers.integers(3, len(TOKENS), prompt + 12) for _ in range(4)]
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture)
    stage = LlamaStage(stored(source, tmp_path / "m"), LayerRange(0, 6), threads=2, kv_bytes=64 * MB)
    calibrate(stage)
    routes = [[LayerRange(0, 6)], [LayerRange(0, 2), LayerRange(2, 6)]]
    states = [{part: stage.state(part) for part in routes[n % 2]} for n in range(4)]
    got = [[] for _ in texts]
    for start, end in pairwise([*range(0, prompt, 64), *range(prompt, prompt + 9), prompt + 12]):
        rows = [text[start:end] for text in texts]
        for part in (*routes[0], *routes[1]):
            here = [n for n in numbers.permutation(4) if part in states[n]]
            items = [Item(states[n][part], start, end - start, end - start, prompt, rows[n]) for n in here]
            for n, out in zip(here, stage.step(part, items, logits=True), strict=True):
                rows[n] = out
        for mine, out in zip(got, rows, strict=True):
            mine.append(out)
        stage.forward(LayerRange(0, 1), texts[0][:5])  # a session that begins and ends
    for text, mine in zip(texts, got, strict=True):
        np.testing.assert_array_equal(np.concatenate(mine), whole_logits(source, text.tolist(), prompt=prompt))
    stage.close()


def test_a_recurrent_session_that_goes_back_is_replayed_from_a_checkpoint(tmp_path):
    chain = Chain(stored(tiny_gguf(tmp_path / "tiny.gguf", "qwen35"), tmp_path / "m"), 6)
    (stage,), (state,) = chain.stages, chain.states()
    (first,) = chain.step(([state], IDS))
    with pytest.raises(NeedRows) as need:
        stage.step(stage.layers, [Item(state, len(IDS) - 1, 1, 1, PROMPT, np.array(IDS[-1:]))], logits=True)
    assert need.value.have == PROMPT
    np.testing.assert_array_equal(chain.step(([state], IDS[PROMPT:]))[0], first[PROMPT:])
    chain.close()


def test_the_front_part_of_a_whole_model_is_charged_for_the_rows_that_it_logs(tmp_path):
    (stage,) = Chain(stored(tiny_gguf(tmp_path / "tiny.gguf", "llama"), tmp_path / "m"), 6).stages
    whole, front, back = (stage.state(LayerRange(*ends)).bytes_for(1000) for ends in ((0, 6), (0, 3), (3, 6)))
    assert (front, back) == (whole + 1000 * 4 * stage.hidden_size, whole)
    stage.close()


@pytest.mark.parametrize(("quota_cores", "seconds"), [(0.4, 5.0), (1.0, 7.0), (float("inf"), 7.0)])
def test_a_throttled_stage_is_timed_by_its_processor_time(monkeypatch, quota_cores, seconds) -> None:
    clocks = SimpleNamespace(process_time=lambda: 2.0, perf_counter=lambda: 7.0)
    monkeypatch.setattr("meshd.inference.llama_engine.calibration.time", clocks)
    assert cpu_clock(quota_cores)() == seconds
