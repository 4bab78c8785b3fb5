"""A pull that waits for another."""

import threading
from concurrent.futures import ThreadPoolExecutor

from meshd.models.download.pull import PullHooks, pull
from meshd.models.download.shared_progress import SharedProgress
from meshd.models.files import FileLock
from meshd.models.storage.store import ModelStore
from tests.models.checkpoints import write_model
from tests.models.download.hub_server import Hub

PATIENCE_S = 30


def test_a_second_pull_shows_the_progress_of_the_first(tmp_path):
    def first(stage, done_bytes, total_bytes):
        if stage == "download" and done_bytes == total_bytes > 0:
            downloaded.set()
            assert shown.wait(PATIENCE_S)

    def second(*report):
        reports.append(report)
        if report == ("download", size, size):
            shown.set()

    downloaded = threading.Event()
    shown = threading.Event()
    reports = []
    store = ModelStore.under(tmp_path / "state")
    with Hub(write_model(tmp_path / "repository")).running() as hub, ThreadPoolExecutor() as pool:
        size = (hub.folder / "model.safetensors").stat().st_size
        running = pool.submit(pull, "org/name", store, hooks=PullHooks(progress=first), endpoint=hub.endpoint)
        assert downloaded.wait(PATIENCE_S)
        assert pull("org/name", store, hooks=PullHooks(progress=second), endpoint=hub.endpoint) == running.result()
    assert reports[0] == ("waiting", 0, 0)
    assert not any(store.root.glob("*.progress"))


def test_the_progress_of_another_model_is_named_as_that(tmp_path):
    def wait():
        with SharedProgress(lambda stage, *_: stage == "download" and shown.set()).turn(lock, "m:Q8_0", said.append):
            pass

    lock = FileLock(tmp_path / "pull.lock")
    shown = threading.Event()
    said = []
    first = SharedProgress(lambda *_: None)
    with ThreadPoolExecutor() as pool, first.turn(lock, "m:Q4_0", said.append):
        first("download", 1, 2)
        pool.submit(wait)
        assert shown.wait(PATIENCE_S)
    assert said == ["another command is pulling m:Q4_0; its progress is shown until m:Q8_0 can begin"]
