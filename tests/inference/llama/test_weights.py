"""A stage's weights are on the disk once and in memory once."""

from __future__ import annotations

import re
import sys
from pathlib import Path

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd import device  # after the check for the extra
from meshd.errors import StoreFull
from meshd.inference.llama_engine import library, weights
from meshd.inference.llama_engine.slices import slice_of
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.passed_checks import PassedChecks
from meshd.inference.worker.record_qspec import record
from meshd.models.store import ModelStore
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.test_stage import REPACKS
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


def computed(folder: Path, layers: LayerRange = WHOLE):
    stage = LlamaStage(folder, layers, threads=1, kv_bytes=32 * MB)
    try:
        return stage.forward(layers, ROWS)
    finally:
        stage.close()


@pytest.mark.parametrize(
    "repacked", [False, pytest.param(True, marks=pytest.mark.skipif(not REPACKS, reason="no such types"))]
)
def test_a_load_writes_no_weights_and_keeps_only_the_pages_that_it_uses(folder, repacked):
    assert weights.loading_warnings() == []
    files, before, told = set(folder.iterdir()), written_bytes(), []
    model = library.Model(slice_of(folder, WHOLE), repacked=repacked, progress=told.append)
    assert written_bytes() - before < layer_bytes(folder) / 20
    assert set(folder.iterdir()) == files
    assert (told == sorted(told), told[-1], len(told) > 6) == (True, 1.0, True)
    share = resident_bytes(folder) / layer_bytes(folder)
    assert share < 0.1 if repacked else share > 0.9
    model.close()
    assert resident_bytes(folder) == 0


def test_a_build_that_hides_its_tensors_gets_a_copy_and_says_so(folder, monkeypatch):
    wanted = computed(folder)
    monkeypatch.setattr(weights, "_symbols", tuple)
    np.testing.assert_array_equal(computed(folder), wanted)
    assert "a second time" in weights.loading_warnings()[0]
    assert not list(folder.glob("slice-*"))


def test_recurrent_layers_are_cut_where_a_session_has_entered(tmp_path):
    folder, back = stored(tiny_gguf(tmp_path / "tiny.gguf", "qwen35"), tmp_path / "m"), LayerRange(2, 6)
    stage = LlamaStage(folder, WHOLE, threads=1, kv_bytes=32 * MB)
    assert not stage.rest()
    stage.state(back).reserve(len(ROWS))
    assert (stage.rest(), stage.rest()) == (True, False)
    np.testing.assert_array_equal(stage.forward(back, ROWS), computed(folder, back))
    stage.close()


def test_a_qspec_is_recorded_in_memory_or_else_on_a_disk_that_has_the_room(folder, tmp_path, monkeypatch):
    def refuse(_store, _needed):
        raise StoreFull("the disk is full")

    with monkeypatch.context() as full:
        full.setattr(ModelStore, "require_room", refuse)
        wanted = record(folder, tmp_path / "in-memory").read_bytes()
        monkeypatch.setattr(weights, "_PIECE_BYTES", 1024)
        monkeypatch.setattr(device, "memory", lambda: device.Memory(0, 0))
        with pytest.raises(StoreFull):
            record(folder, tmp_path / "refused")
    assert record(folder, tmp_path / "spilled").read_bytes() == wanted


def test_the_batch_size_of_a_known_model_is_not_tried_again(folder, tmp_path, monkeypatch):
    def limit(stage, _rows, **_):
        tried.append(stage)
        stage._answer_rows = 1

    tried = []
    monkeypatch.setattr(LlamaStage, "_limit_batch", limit)
    for digest, trials in (("a", 1), ("a", 1), ("b", 2)):
        stage = LlamaStage(folder, WHOLE, threads=1, kv_bytes=32 * MB)
        assert "one row at a time" in str(stage.measure(PassedChecks(tmp_path), digest))
        assert len(set(tried)) == trials
        stage.close()
