"""A large GGUF's trial run begins while its weights arrive, and the regular one resumes from there."""

import os
from unittest.mock import Mock

import numpy as np
import pytest

from meshd import system

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.worker.record_qspec import record  # after the check for the extra
from meshd.models import trial_launcher
from meshd.models.download import early_trial
from meshd.models.download.huggingface.hub import DamagedDownload
from meshd.models.download.pull import PullHooks, PullOptions, pull
from meshd.models.formats.qspec import QspecFile
from meshd.models.storage import downloads
from meshd.models.storage.store import ModelStore
from meshd.system.python import module_command
from tests.models.download.hub_server import Hub
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import until

pytestmark = pytest.mark.gguf


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.models.formats.qspec._SLOW_BYTES", 1)
    (tmp_path / "hub").mkdir()
    return tiny_gguf(tmp_path / "hub" / "name-Q8_0.gguf", layers=3)


@pytest.fixture
def slow_transfer(monkeypatch):
    """Pause the transfer until each recorder has finished. These run at normal priority, so that they cannot starve."""

    class Awaited(early_trial._Recorder):
        def __init__(self, *arguments):
            super().__init__(*arguments)
            until(lambda: self._thread.has_ended, "the recorder has ended")

    monkeypatch.setattr(early_trial, "_Recorder", Awaited)
    monkeypatch.setattr(
        early_trial, "TrialThread", lambda trial, **_: trial_launcher.TrialThread(trial, is_awaited=True)
    )


def pulled(name, store, endpoint=None, **hooks):
    options = PullOptions(early_trial=True)
    return pull(str(name), store, options, hooks=PullHooks(**hooks), quantised=True, endpoint=endpoint)


@pytest.mark.slow
@pytest.mark.usefixtures("slow_transfer")
@pytest.mark.parametrize("from_hub", [False, True])
def test_only_the_last_layer_remains_after_the_transfer(file, tmp_path, from_hub):
    store = ModelStore.under(tmp_path)
    with Hub(file.parent).running() as hub:
        model = pulled("org/name:Q8_0" if from_hub else file, store, hub.endpoint, warn=print)
    assert not model.qspec.exists()
    assert not list(store.root.glob("new-*"))
    steps = []
    with store.qspec_draft(model.spec) as draft:
        resumed = QspecFile(record(model.path, progress=lambda done, _: steps.append(done), draft=draft), model.spec)
    assert steps == [5, 6]
    whole = QspecFile(record(model.path, tmp_path / "whole"), model.spec)
    np.testing.assert_allclose(resumed.noise, whole.noise, rtol=0.05)
    for boundary in range(4):
        got, wanted = (np.frombuffer(each.rows(11, boundary, 0, 9), np.float32) for each in (resumed, whole))
        assert np.linalg.norm(got - wanted) <= 1e-5 * np.linalg.norm(wanted)


@pytest.mark.usefixtures("slow_transfer")
def test_a_failing_recorder_is_reported_and_does_not_stop_the_pull(file, tmp_path, monkeypatch):
    monkeypatch.setattr(trial_launcher, "module_command", lambda *_: module_command("no_such_recorder"))
    store = ModelStore.under(tmp_path)
    warnings = []
    model = pulled(file, store, warn=warnings.append)
    assert sum("only after the transfer" in text for text in warnings) == 1
    assert model.open().held() == (model.spec.whole,)
    assert not list(store.root.rglob(".qspec*"))


def test_an_interrupted_pull_ends_its_recorder(file, tmp_path, monkeypatch):
    children = []
    others = set(system.descendants(os.getpid()))

    class Watched(early_trial._Recorder):
        def has_finished(self):
            children.extend(until(lambda: set(system.descendants(os.getpid())) - others, "the recorder has started"))
            raise KeyboardInterrupt

    monkeypatch.setattr(early_trial, "_Recorder", Watched)
    store = ModelStore.under(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        pulled(file, store)
    assert children
    assert set(children).isdisjoint(system.descendants(os.getpid()))
    assert not list(store.root.glob("new-*"))


def test_the_recorder_ends_before_a_damaged_download_is_deleted(file, tmp_path, monkeypatch):
    """Windows cannot delete a file that another process has open."""
    recorder = Mock(has_finished=lambda: False)
    discard = downloads.discard

    def discard_as_on_windows(folder):
        if not recorder.stop.called:
            raise PermissionError("the file is being used by another process")
        discard(folder)

    monkeypatch.setattr(early_trial, "_Recorder", lambda *_: recorder)
    monkeypatch.setattr(downloads, "discard", discard_as_on_windows)
    store = ModelStore.under(tmp_path)
    with Hub(file.parent).running() as hub:
        hub.rot = file.name
        with pytest.raises(DamagedDownload):
            pulled("org/name:Q8_0", store, hub.endpoint)
    assert not list(store.root.rglob("*.safetensors"))
