"""A model that no single disk holds. At full size: ``LARGE_MB=12288 make soak TESTS=tests/room/models/test_large_model.py``."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.cli.pulling.keepers import OwnRoom
from meshd.errors import LocalError, StoreFull
from meshd.models.download.pull import PullHooks, PullRoom, pull
from meshd.models.files import MIN_FREE_BYTES
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.status.coverage import counts
from meshd.vocabulary import MB
from tests.models.download.hub_server import Hub
from tests.models.verified import verify_shard
from tests.released.checkout import THIRD_RELEASE, code_from, export
from tests.room.models.large_model import FILE, NAME, hub_with_model, met, small_disks
from tests.rooms import PATIENCE_S, until

pytest.importorskip("llama_cpp")
pytestmark = pytest.mark.daemon

SMALL_MB = 36
LARGE_MB = int(os.environ.get("LARGE_MB", "600"))
DEVICES = ("n1", "n2", "n3")


def digest_of_a_whole_pull(hub: Hub, folder: Path) -> str:
    return pull(str(hub.folder / FILE), ModelStore.under(folder), quantised=True).spec.digest


def assert_stored_between(stores: list[ModelStore], digest: str) -> None:
    """Every layer is sound on some disk, and nothing is left over."""
    models = [model for store in stores if (model := store.by_digest(digest))]
    held = [(model, layers) for model in models for layers in model.open().held()]
    assert min(counts((layers for _, layers in held), models[0].spec.num_layers)) >= 1
    assert all(verify_shard(model.path, layers) and model.qspec.is_file() for model, layers in held)
    assert [download for store in stores for download in store.downloads.all()] == []


@pytest.mark.parametrize("size_mb", [SMALL_MB, pytest.param(LARGE_MB, marks=pytest.mark.soak)])
def test_one_run_answers_where_each_disk_holds_half_of_the_model(tmp_path, monkeypatch, size_mb):
    disk_mb = size_mb // 2 + (MIN_FREE_BYTES // MB + 8 if size_mb < 2048 else 0)
    patience_s = PATIENCE_S + size_mb / 4
    with hub_with_model(tmp_path / "hub", size_mb) as hub, ExitStack() as stack:
        monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)  # for the nodes too, so that their downloads would count
        disks = stack.enter_context(small_disks(tmp_path / "room", DEVICES, disk_mb))
        began = time.monotonic()
        ran = disks.meshd("n2", "run", "org/name", "Why is ice light?", "--max-tokens", "8", timeout_s=patience_s)
        print(f"{ran.stderr}answered after {time.monotonic() - began:.0f} s; the hub sent {hub.sent_bytes} bytes")
        assert ran.returncode == 0
        assert ran.stdout.strip()
        assert hub.sent_bytes == (hub.folder / FILE).stat().st_size
        for name in DEVICES:
            with disks.room.client(name) as client:
                me = client.get("/mesh/peers")["self"]
                assert 0 < me["layers"][1] - me["layers"][0] <= me["num_layers"] // 2 + 1
                assert client.get("/status")["counters"]["probes_failed"] == 0
        events = [event for node in disks.room.nodes.values() for event in node.events()]
        assert [event for event in events if event["ev"] in ("failed", "unproven")] == []
        if size_mb == SMALL_MB:
            assert me["digest"] == digest_of_a_whole_pull(hub, tmp_path / "whole")
        assert disks.meshd("n3", "rm", NAME, "--room", timeout_s=patience_s).returncode == 0
        until(
            lambda: not any(list(disks.store(name).root.rglob("*.safetensors")) for name in DEVICES), "all is deleted"
        )


# --- faults -----------------------------------------------------------------------------------------------------------
# These devices have ordinary disks. Only the pull, which runs in the test's process, finds its own too small.


@pytest.fixture
def hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Hub]:
    def require_space(_store: ModelStore, needed_bytes: int) -> None:
        if needed_bytes > SMALL_MB * MB // 2:
            raise StoreFull("the disk is full")

    with hub_with_model(tmp_path / "hub", SMALL_MB) as hub:
        hub.digest = digest_of_a_whole_pull(hub, tmp_path / "whole")
        monkeypatch.setattr(ModelStore, "require_space", require_space)
        monkeypatch.setattr("meshd.models.download.huggingface.hub.ATTEMPTS", 1)
        monkeypatch.setattr("meshd.models.download.huggingface.hub_tensors._HEADER_BYTES", (1 << 16,))
        monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)
        yield hub


@pytest.fixture
def room() -> Iterator[LocalRoom]:
    with LocalRoom("", common=("--capacity-mb", "24")) as room:
        for name in DEVICES:
            room.add(name)
        met(room)
        yield room


def store_of(room: LocalRoom, name: str) -> ModelStore:
    return ModelStore.under(room.nodes[name].home)


def pull_at(room: LocalRoom, name: str, hub: Hub, progress: Callable = lambda *_: None, **more) -> StoredModel:
    store = store_of(room, name)
    with ExitStack() as stack:
        keepers = OwnRoom(stack, room.nodes[name].home, store)
        hooks = PullHooks(progress=progress, **more)
        return pull(NAME, store, hooks=hooks, room=PullRoom(keepers=keepers), endpoint=hub.endpoint, quantised=True)


def once(stage: str, share: float, strike: Callable[[], None]) -> Callable[[str, int, int], None]:
    """A progress callback that strikes when a stage has come so far."""
    strikes = [strike]

    def progress(now: str, done: int, total: int) -> None:
        if now == stage and done >= share * total and strikes:
            strikes.pop()()

    return progress


@pytest.mark.soak
def test_a_pull_goes_on_after_the_hub_has_broken_and_a_device_has_died(room, hub, monkeypatch):
    size_bytes = (hub.folder / FILE).stat().st_size
    hub.cut = size_bytes * 3 // 4
    with pytest.raises(LocalError, match="the download was interrupted"):
        pull_at(room, "n1", hub, once("download", 0.1, lambda: setattr(hub, "refuses", 503)))
    assert store_of(room, "n1").names() == []
    (lost,) = store_of(room, "n3").downloads.all()
    assert lost.name == NAME

    hub.cut = None
    hub.refuses = 0
    monkeypatch.setattr("meshd.models.spread.download.KEEPER_TIMEOUT_S", 0.0)
    told: list[str] = []
    model = pull_at(room, "n1", hub, once("qspec", 0.0, lambda: room.kill("n3")), warn=told.append)
    assert model.spec.digest == hub.digest
    assert any("n3 is still offline" in line for line in told)
    assert_stored_between([store_of(room, "n1"), store_of(room, "n2")], hub.digest)
    assert hub.sent_bytes <= size_bytes + store_of(room, "n3").downloads.all()[0].size_bytes + MB


@pytest.mark.soak
def test_a_device_that_restarts_is_waited_for_and_loses_nothing(room, hub):
    def restart() -> None:
        for name in DEVICES:
            room.kill(name)
            room.start(name)

    pull_at(room, "n1", hub, once("download", 0.5, restart))
    assert hub.sent_bytes == (hub.folder / FILE).stat().st_size
    assert_stored_between([store_of(room, name) for name in DEVICES], hub.digest)
    told: list[str] = []
    assert pull_at(room, "n2", hub, warn=told.append).spec.digest == hub.digest
    assert told == [f"this device keeps only its own layers of {NAME}: the disk is full"]


@pytest.mark.soak
def test_what_came_damaged_or_is_deleted_leaves_every_disk(room, hub):
    stores = [store_of(room, name) for name in DEVICES]
    hub.flips = [(FILE, 20 * MB)]
    with pytest.raises(LocalError, match="arrived corrupted"):
        pull_at(room, "n1", hub)
    assert [(store.names(), store.downloads.all()) for store in stores] == [([], [])] * 3

    hub.cut = 30 * MB
    with pytest.raises(LocalError, match="the download was interrupted"):
        pull_at(room, "n1", hub, once("download", 0.1, lambda: setattr(hub, "refuses", 503)))
    assert all(store.downloads.all() for store in stores)
    with room.client("n1") as client:
        client.post("/admin/unload", {"model": NAME, "room": True, "delete": True})
    until(lambda: not any(store.downloads.all() for store in stores), "the shares are deleted")


@pytest.mark.soak
def test_a_released_node_stores_no_share_and_serves_all_the_same(room, hub, tmp_path):
    with code_from(export(THIRD_RELEASE, tmp_path)):
        room.add("old")
    met(room)
    told: list[str] = []
    pull_at(room, "n1", hub, warn=told.append)
    assert "old" not in told[0]
    with room.client("old") as client:
        until(lambda: client.get("/v1/models")["data"], "the released node has heard of the model")
        assert client.ask("Why?", model=NAME, max_tokens=4)
        until(lambda: client.get("/mesh/peers")["self"]["layers"], "the released node serves layers")
    assert hub.sent_bytes == (hub.folder / FILE).stat().st_size
