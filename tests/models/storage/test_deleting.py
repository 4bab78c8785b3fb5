"""What deleting takes from the disk, and what it leaves."""

import json
import os
import subprocess
import sys

import pytest

from meshd.cli import run
from meshd.errors import Conflict, LocalError
from meshd.inference.passed_checks import PassedChecks
from meshd.models.download.pull import PullHooks, pull
from meshd.models.storage import backup, own_files
from meshd.models.storage.store import ModelStore
from tests.models.checkpoints import llama_plans, plan, write_model
from tests.models.download.hub_server import Hub
from tests.models.quantizable import checkpoint
from tests.models.storage.leftovers import fill, small_disk
from tests.models.storage.stores import install


@pytest.fixture
def store(tmp_path):
    return ModelStore.under(tmp_path / "state")


@pytest.fixture
def meshd(store, capsys, monkeypatch):
    monkeypatch.setenv("MESHD_URL", "")

    def meshd(*words, status=0):
        assert run([*words, "--state-dir", str(store.root.parent)]) == status
        return " ".join(" ".join(capsys.readouterr()).split())

    return meshd


@pytest.fixture
def hub(tmp_path, monkeypatch):
    pytest.importorskip("huggingface_hub")
    monkeypatch.setattr("meshd.models.download.huggingface.hub.ATTEMPTS", 1)
    monkeypatch.setattr("meshd.models.download.huggingface.hub.PAUSE_S", 0.0)
    folder = write_model(tmp_path / "repository", [*llama_plans(), plan("model.layers.0.big.weight", (2 << 20,))])
    with Hub(folder).running() as server:
        yield server


def put(folder, *names):
    for name in names:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text("mine")
    return [folder / name for name in names]


def files_with_bytes(store):
    return {path for path in store.root.rglob("*") if path.is_file() and path.stat().st_size}


def abandon(hub, store):
    hub.cut = 3 << 19
    with pytest.raises(LocalError):
        pull("org/name", store, endpoint=hub.endpoint)


def test_the_owners_folders_stay_whatever_they_are_called(store, tmp_path):
    mine = put(store.root, "old-2024/a", "new-999999-runs/a", "m-a-p/config.json", "checked/list", "served-1-m-x")
    (store.root / "old-1-empty").mkdir()
    put(store.root, "registry.json")
    os.utime(store.root / "checked/list", (0, 0))
    pull(str(write_model(tmp_path / "m")), store)
    PassedChecks(store.root).add("check")
    store.sweep()
    store.remove("m")
    assert {path.read_text() for path in (*mine, *store.root.glob("registry.json.unreadable-*"))} == {"mine"}
    assert len(files_with_bytes(store)) == len(mine) + 2
    assert (store.root / "old-1-empty").is_dir()


def test_no_reader_restores_a_model_that_is_being_deleted(store):
    *files, folder = own_files.of_model(install(store, "m").path)
    for file in files:
        file.unlink()
        store.models()
    assert list(folder.iterdir()) == []


def test_the_owners_files_beside_a_model_outlive_it(store, meshd):
    model = install(store, "m")
    mine = put(model.path, "notes.txt", "lora.safetensors", "mmproj.gguf", "slice-of-life.gguf", "old/config.json")
    install(store, "other")
    store.sweep()
    meshd("rm", "m")
    assert "has files that meshd did not make" in meshd("rm", "other")
    assert files_with_bytes(store) == {*mine, store.root / "registry.json"}
    assert install(store, "m").path == model.path
    assert {path.read_text() for path in mine} == {"mine"}


def test_a_backup_of_an_earlier_version_undoes_no_change_to_the_owners_file(store, monkeypatch):
    model = install(store, "m")
    (notes,) = put(model.path, "notes.txt")
    with monkeypatch.context() as earlier:
        earlier.setattr(backup, "own_names", lambda _folder, among: set(among))
        backup.back_up(model.path)
    notes.write_text("changed")
    assert (backup.restore(model.path), notes.read_text()) == ([], "changed")


def test_nothing_is_deleted_through_a_link(store, tmp_path):
    model = install(store, "m")
    moved = model.path.rename(tmp_path / "other disk")
    model.path.symlink_to(moved)
    before = sorted(moved.iterdir())
    assert store.get("m") == model
    assert store.remove("m") == 0
    store.sweep()
    assert install(store, "m") == model
    store.remove("m")
    store.sweep()
    assert sorted(moved.iterdir()) == before


@pytest.mark.slow
@pytest.mark.parametrize("name", ["org/name", "hf.co/ORG/name", None])
def test_an_abandoned_download_is_listed_and_removed(hub, store, meshd, name):
    abandon(hub, store)
    (download,) = store.downloads.all()
    assert f"download of org/name takes 2 MB: `meshd rm {download.id}`" in meshd("list")
    assert json.loads(meshd("list", "--json"))[0]["downloads"] == [download.document()]
    mine = [path for folder in download.folder.glob("**/") for path in put(folder, "notes.txt", "my.gguf")]
    assert "1 MB freed" in meshd("rm", name or download.id)
    meshd("rm", name or download.id, status=1)
    assert files_with_bytes(store) == set(mine)
    assert "no models yet" in meshd("list")


def test_a_download_of_an_earlier_version_has_only_its_id(store):
    folder = store.partial("org/name ")
    put(folder, "0123456789abcdef/model-00001-of-00002.safetensors", "fedcba9876543210/Tiny-Q8_0.gguf.part")
    with store.pull_lock("org/name").held(0), pytest.raises(Conflict):
        store.remove(store.downloads.all()[0].name)
    assert store.remove(store.downloads.all()[0].name) == 8
    assert not folder.exists()


@pytest.mark.slow
def test_a_running_pull_keeps_its_download(hub, store):
    refused = []

    def remove(stage, done, _total):
        if stage == "download" and done:
            store.sweep()
            with pytest.raises(Conflict, match="is being downloaded") as refusal:
                store.remove("org/name")
            refused.append(refusal)

    assert pull("org/name", store, hooks=PullHooks(progress=remove), endpoint=hub.endpoint).name == "org/name"
    assert refused
    assert store.downloads.all() == []


@pytest.mark.slow
@pytest.mark.parametrize("quantize", [None, "Q8_0"])
def test_a_killed_import_is_listed_and_removed(store, tmp_path, quantize):
    source = checkpoint(tmp_path / "poet")
    code = f"""if True:
        import os, pathlib
        from meshd.models.download.pull import PullHooks, PullOptions, pull
        from meshd.models.storage.store import ModelStore
        def die(stage, done, total):
            if stage in ("copy", "quantize") and done:
                os._exit(9)
        store = ModelStore(pathlib.Path({str(store.root)!r}))
        pull({str(source)!r}, store, PullOptions(quantize={quantize!r}), hooks=PullHooks(progress=die))
    """
    assert subprocess.run([sys.executable, "-c", code], check=False, timeout=300).returncode == 9
    (download,) = store.downloads.all()
    assert (download.name.partition(":")[0], download.running) == ("poet", False)
    assert store.remove(download.name) == download.size_bytes
    assert files_with_bytes(store) == set()


def test_rm_frees_a_full_disk(tmp_path):
    with small_disk(tmp_path / "disk", 1) as disk:
        store = ModelStore.under(disk)
        model = install(store, "m")
        install(store, "second")
        install(store, "stays", rope_theta=5.0)
        for name in ("second", "m"):  # the first frees nothing
            fill(disk)
            assert run(["rm", name, "--state-dir", str(disk)]) == 0
        assert (store.names(), model.path.exists()) == (["stays"], False)
