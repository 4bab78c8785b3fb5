"""A stage's weights are on the disk once and in memory once."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

import gguf  # after the check for the extra

from meshd.inference.llama_engine import calibration, library
from meshd.inference.llama_engine.conformance.verdict import own_verdict
from meshd.inference.llama_engine.graph import float32
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.llama_engine.weights import loading
from meshd.inference.llama_engine.weights.loading import _listed
from meshd.inference.llama_engine.weights.reader import WeightReader
from meshd.inference.llama_engine.weights.slices import slice_of
from meshd.inference.passed_checks import PassedChecks
from meshd.models.formats.spec import tensors_of
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.writer import Part, write_gguf
from meshd.models.storage.checksums import CHECKSUMS_FILE
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.chain import REPACKS
from tests.inference.llama.failed_checks import fail_check
from tests.models.tiny_gguf import HIDDEN, stored, tiny_gguf

pytestmark = [pytest.mark.gguf, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]

WHOLE = LayerRange(0, 6)
ROWS = np.random.default_rng(1).standard_normal((5, HIDDEN), dtype=np.float32)


@pytest.fixture(scope="module")
def folder(tmp_path_factory) -> Path:
    root = tmp_path_factory.mktemp("weights")
    return stored(tiny_gguf(root / "tiny.gguf", kind="Q4_0", factors=True), root / "m")


def written_bytes() -> int:
    return int(re.findall(r"wchar: (\d+)", Path("/proc/self/io").read_text())[0])


def resident_bytes(folder: Path) -> int:
    """Of the layers' files, in this process."""
    pattern = rf"{re.escape(str(folder))}/layer-.*?Rss: +(\d+) kB"
    return 1024 * sum(map(int, re.findall(pattern, Path("/proc/self/smaps").read_text(), re.DOTALL)))


def layer_bytes(folder: Path) -> int:
    return sum(path.stat().st_size for path in folder.glob("layer-*"))


def computed(folder: Path, layers: LayerRange = WHOLE, **how):
    stage = LlamaStage(folder, layers, threads=1, kv_bytes=32 * MB, **how)
    try:
        return stage.forward(layers, ROWS)
    finally:
        stage.close()


@pytest.mark.parametrize(
    "repacked", [False, pytest.param(True, marks=pytest.mark.skipif(not REPACKS, reason="no such types"))]
)
def test_a_load_writes_no_weights_and_keeps_only_the_pages_that_it_uses(folder, repacked):
    assert own_verdict().warnings == []
    files, before, told = set(folder.iterdir()), written_bytes(), []
    reader = WeightReader(folder, tensors_of(folder, WHOLE), told.append)
    model = library.Model(slice_of(folder, WHOLE, reader), repacked=repacked)
    reader.finish(1)
    assert written_bytes() - before < layer_bytes(folder) / 20
    assert set(folder.iterdir()) == {*files, folder / CHECKSUMS_FILE}
    assert (told == sorted(told), told[-1], len(told) > 6) == (True, 1.0, True)
    share = resident_bytes(folder) / layer_bytes(folder)
    assert share < 0.1 if repacked else share > 0.9
    model.close()
    assert resident_bytes(folder) == 0


def test_a_build_with_another_model_class_gets_a_copy_and_says_so(folder, monkeypatch):
    wanted = computed(folder)
    fail_check(monkeypatch, "model_class")
    np.testing.assert_array_equal(computed(folder), wanted)
    assert "a second time" in own_verdict().warnings[0]
    assert not list(folder.glob("slice-*"))


def test_layers_that_the_library_computes_are_cut_where_a_session_has_entered(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.inference.llama_engine.stage.supports", lambda _feature: False)  # as on a GPU
    folder, back = stored(tiny_gguf(tmp_path / "tiny.gguf", "qwen35"), tmp_path / "m"), LayerRange(2, 6)
    stage = LlamaStage(folder, WHOLE, threads=1, kv_bytes=32 * MB)
    assert not stage.rest()
    stage.state(back).reserve(len(ROWS))
    assert (stage.rest(), stage.rest()) == (True, False)
    np.testing.assert_array_equal(stage.forward(back, ROWS), computed(folder, back))
    stage.close()


def test_only_the_c_interface_of_the_library_is_called():
    """Its builds for Windows export no C++ names."""
    sources = Path(loading.__file__).parents[1].rglob("*.py")
    assert [path.name for path in sources if re.search(r"\b_ZN?K?\d", path.read_text())] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("architecture", "kind"), [("llama", "F16"), ("gemma3", "Q5_0"), ("gpt-oss", "MXFP4"), ("qwen35moe", "Q4_0")]
)
def test_a_precise_stage_computes_as_from_a_file_in_float32(tmp_path, monkeypatch, architecture, kind):
    monkeypatch.setattr(float32, "_STRIPE_VALUES", 24 * HIDDEN)  # several stripes, and a short last one
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture, kind=kind, layers=4, tied=False)
    model = open_gguf(source)
    parts = []
    for tensor in gguf.GGUFReader(source).tensors:
        values = gguf.quants.dequantize(tensor.data, tensor.tensor_type)
        parts.append(Part(tensor.name, gguf.GGMLQuantizationType.F32, values.shape, lambda values=values: [values]))
    metadata = {key: (model.types[key], value) for key, value in model.metadata.items()}
    write_gguf(tmp_path / "wide.gguf", metadata, parts, lambda _part: None)
    layers = LayerRange(0, 4)
    wanted = computed(stored(tmp_path / "wide.gguf", tmp_path / "wide"), layers, precise=True)
    narrow = stored(source, tmp_path / "narrow")
    before = written_bytes()
    found = computed(narrow, layers, precise=True)
    assert written_bytes() - before < layer_bytes(narrow) / 10
    assert np.linalg.norm(found - wanted) < 1e-5 * np.linalg.norm(wanted)


def test_the_batch_size_of_a_known_model_is_not_tried_again(folder, tmp_path, monkeypatch):
    def limit(stage, _rows, **_):
        tried.append(stage)
        stage.answer_rows = 1

    tried = []
    monkeypatch.setattr(calibration, "_limit_batch", limit)
    for digest, trials in (("a", 1), ("a", 1), ("b", 2)):
        stage = LlamaStage(folder, WHOLE, threads=1, kv_bytes=32 * MB)
        assert "one row at a time" in str(calibration.calibrate(stage, PassedChecks(tmp_path), digest).warnings)
        assert len(set(tried)) == trials
        stage.close()


def test_leftovers_that_look_like_the_list_of_tensors_are_not_followed():
    strides = np.array([0x8000, 0x10000, 0x10000], np.uintp)
    assert _listed(strides.ctypes.data, 5000) == []
