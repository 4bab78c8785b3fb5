"""Devices that have only some layers record a qspec in turns."""

from __future__ import annotations

import shutil
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest

from meshd.errors import ModelRefused, StateError
from meshd.models.download.pull import pull
from meshd.models.files import FileLock
from meshd.models.formats.qspec import REFUSED, TEMPORARY_QSPEC_FILE, QspecFile, noise_of, notes_of
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.system.python import module_command
from meshd.vocabulary import LayerRange
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import PATIENCE_S

pytest.importorskip("llama_cpp")

from meshd.inference.worker.record_qspec import record


@pytest.fixture
def model(tmp_path: Path) -> StoredModel:
    return pull(str(tiny_gguf(tmp_path / "tiny.gguf", layers=4)), ModelStore.under(tmp_path), quantised=True)


def part_of(model: StoredModel, layers: LayerRange, folder: Path) -> Path:
    needed = {tensor.file for tensor in model.open().tensors_of(layers)}
    others = [file.name for file in model.path.glob("*.safetensors") if file.name not in needed]
    return shutil.copytree(model.path, folder, ignore=shutil.ignore_patterns(*others))


@pytest.mark.slow
def test_turns_give_the_qspec_of_one_device(model: StoredModel, tmp_path: Path) -> None:
    handed: list[Path] = []
    for start, end in pairwise((0, 1, 3, 4)):
        folder = part_of(model, LayerRange(start, end), tmp_path / f"from-{start}")
        for file in handed:
            shutil.copy(file, folder)
        written = record(folder, draft=folder / TEMPORARY_QSPEC_FILE, layers=LayerRange(start, end))
        handed = [written, notes_of(written), noise_of(written, end)]
    turns = QspecFile(written, model.manifest.spec)
    alone = QspecFile(record(model.path), model.manifest.spec)
    assert [each.argmax for each in turns.golden] == [each.argmax for each in alone.golden]
    np.testing.assert_allclose(turns.noise, alone.noise, rtol=0.05)
    assert turns.later_drift == {start: pytest.approx(drift, rel=0.05) for start, drift in alone.later_drift.items()}
    for boundary in range(5):
        got, wanted = (np.frombuffer(each.rows(11, boundary, 0, 9), np.float32) for each in (turns, alone))
        assert np.linalg.norm(got - wanted) <= 1e-5 * np.linalg.norm(wanted)


def test_a_turn_may_be_repeated(model: StoredModel) -> None:
    for layers in (LayerRange(0, 3), LayerRange(0, 3), LayerRange(3, 4)):
        written = record(model.path, draft=model.path / TEMPORARY_QSPEC_FILE, layers=layers)
    assert written == model.qspec


def test_a_turn_needs_all_that_came_before(model: StoredModel) -> None:
    draft = model.path / TEMPORARY_QSPEC_FILE
    with pytest.raises(ModelRefused, match="the layers before 1 are not recorded yet"):
        record(model.path, draft=draft, layers=LayerRange(1, 2))
    record(model.path, draft=draft, layers=LayerRange(0, 1))
    noise_of(draft, 1).write_bytes(b"PK")
    with pytest.raises(ModelRefused, match="the noise of the layers before 1 cannot be read"):
        record(model.path, draft=draft, layers=LayerRange(1, 2))


@pytest.mark.slow
@pytest.mark.parametrize("torn", [False, True])
def test_an_interrupted_recording_repeats_only_its_last_part(model, tmp_path, monkeypatch, torn):
    monkeypatch.setattr("meshd.inference.worker.record_qspec._PART_BYTES", 1)
    whole = record(model.path, tmp_path / "whole").read_bytes()
    draft = tmp_path / "drafts" / TEMPORARY_QSPEC_FILE
    draft.parent.mkdir()

    def interrupt(done, _total):
        if done == 5:  # the rows of layer 2 are recorded, and its noise is not
            raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        record(model.path, progress=interrupt, draft=draft)
    if torn:
        noise_of(draft, 2).write_bytes(b"PK")
    told = []
    assert record(model.path, progress=lambda done, _: told.append(done), draft=draft).read_bytes() == whole
    assert told == list(range(1 if torn else 5, 9))
    assert not list(draft.parent.iterdir())


@pytest.mark.slow
def test_nothing_is_recorded_of_damaged_weights(model):
    file = model.path / "layer-00002.safetensors"
    data = bytearray(file.read_bytes())
    data[-1] ^= 1
    file.write_bytes(data)
    done = subprocess.run(module_command(record.__module__, model.path), capture_output=True, text=True, check=False)
    assert done.returncode not in (0, REFUSED)  # so it is tried again after the repair
    assert "blk.2" in done.stderr
    assert not model.qspec.exists()


@pytest.mark.slow
def test_a_second_recording_follows_the_first_and_accepts_its_result(model, tmp_path):
    draft = tmp_path / TEMPORARY_QSPEC_FILE
    is_following = threading.Event()
    second = []

    def follow(_done, total):
        assert total == model.spec.num_layers, "a recording of its own would count each layer twice"
        is_following.set()

    def start_second(_done, _total):
        if not second:
            second.append(pool.submit(record, model.path, progress=follow, draft=draft))
            assert is_following.wait(PATIENCE_S)

    with ThreadPoolExecutor(1) as pool:
        record(model.path, progress=start_second, draft=draft)
    assert second[0].result() == model.qspec


def test_a_stalled_recording_is_not_awaited_forever(model, tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.inference.worker.record_qspec._LOCK_WAIT_S", 0.0)
    draft = tmp_path / TEMPORARY_QSPEC_FILE
    with FileLock(notes_of(draft).with_suffix(".lock")).held(0), pytest.raises(StateError, match="no progress"):
        record(model.path, draft=draft)
