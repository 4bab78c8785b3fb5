"""A store that hangs holds up neither the event loop nor a start, and is named."""

import itertools
import os
import threading
from collections import defaultdict
from unittest import mock

import pytest
import trio
import trio.testing

from meshd.config import load
from meshd.hosting.lifecycle import kept_models
from meshd.hosting.lifecycle.search import NameSearch
from meshd.hosting.stored.store_reader import StoreReader
from meshd.hosting.wakeup import Wakeup
from meshd.models.storage.store import ModelStore
from meshd.models.storage.store_folder import StoreFolder
from meshd.node.disk_watch import DiskWatch
from tests.models.storage.stores import start


@pytest.fixture
def hanging(monkeypatch):
    """Every store hangs until the test ends. The event is set once somebody waits for one."""
    asked = threading.Event()
    ended = threading.Event()

    def hang(_folder):
        assert threading.current_thread() is not threading.main_thread(), "the event loop reads the store"
        asked.set()
        ended.wait()

    monkeypatch.setattr(StoreFolder, "exists", hang)
    yield asked
    ended.set()


def run_until(work, condition):
    async def main():
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(work)
                while not condition():
                    await trio.sleep(0.01)
                nursery.cancel_scope.cancel()

    trio.run(main)


def test_models_are_looked_up_beside_the_event_loop(hanging, tmp_path):
    config = load(["--state-dir", str(tmp_path), "--model", "poet"], {})
    kept_models.write(tmp_path, {"other": False})
    assert kept_models.read(config) == {"other": False}
    search = NameSearch(None, None, config=config, fetcher=None, writer=None, news=Wakeup())
    run_until(search.run, hanging.is_set)


@pytest.mark.usefixtures("hanging")
def test_the_node_starts_and_names_the_store(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.daemon.STORE_SWEEP_TIMEOUT_S", 0.01)
    monkeypatch.setattr("meshd.node.disk_watch.DISK_TIMEOUT_S", 0.01)
    store = ModelStore.under(tmp_path)
    assert start(store) == []
    watch = DiskWatch(store, tmp_path)
    run_until(watch.run, lambda: watch.warnings)
    assert f"{store.root} does not answer" in watch.warnings[0]


@pytest.mark.usefixtures("hanging")
def test_readings_that_never_end_become_a_fault_for_the_room_to_see(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.hosting.stored.store_reader.MIN_READ_TIMEOUT_S", 0.001)
    reader = StoreReader(ModelStore.under(tmp_path))

    async def keep_reading():
        while not await reader.refresh():
            pass

    run_until(keep_reading, lambda: reader.fault)
    assert "does not answer" in reader.fault.message


def test_a_store_that_is_always_slow_is_still_read(tmp_path, monkeypatch):
    async def slowly(read, **_options):
        # Each thread has its own clock, because the abandoned scan of an earlier test may still be running.
        clocks = defaultdict(lambda: itertools.count(0.0, 3.0))
        with mock.patch(
            "meshd.hosting.stored.store_reader.time", monotonic=lambda: next(clocks[threading.get_ident()])
        ):
            found = read()
        await trio.sleep(3.0)
        return found

    async def read_twice():
        return [await reader.refresh(), await reader.refresh()]

    monkeypatch.setattr(trio.to_thread, "run_sync", slowly)
    reader = StoreReader(ModelStore.under(tmp_path))
    assert trio.run(read_twice, clock=trio.testing.MockClock(autojump_threshold=0)) == [False, True]


def test_a_file_that_is_rewritten_in_place_is_a_change(tmp_path):
    store = ModelStore.under(tmp_path)
    weights = store.root / "model" / "weights"
    weights.parent.mkdir(parents=True)
    weights.touch()
    watch = DiskWatch(store, tmp_path)
    before = watch._read([weights.parent], False)
    assert watch._read([weights.parent], False) == before
    os.utime(weights, (1, 1))
    assert watch._read([weights.parent], False) != before


def test_an_edit_in_place_in_the_root_of_the_store_is_noticed(tmp_path):
    store = ModelStore.under(tmp_path)
    store.root.mkdir(parents=True, exist_ok=True)
    registry = store.root / "registry.json"
    registry.touch()
    os.utime(registry, (1, 1))
    watch = DiskWatch(store, tmp_path)
    before = watch._read([], False)
    registry.write_text("{}")
    assert watch._read([], False) != before


def test_small_changes_of_the_free_space_are_told_only_once_they_add_up(tmp_path, monkeypatch):
    measured = iter([30_000, 29_800, 29_600, 0])
    monkeypatch.setattr("meshd.node.disk_watch.store_free_mb", lambda _: next(measured))
    watch = DiskWatch(ModelStore.under(tmp_path), tmp_path)
    for told_mb in (30_000, 30_000, 29_600, 0):
        assert (watch._find_faults(), watch.free_mb) == ([], told_mb)
