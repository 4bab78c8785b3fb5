"""A store whose disk is away is named, and nothing is written in its place. One that is read-only still serves."""

import contextlib
import io
import os
import shutil
import subprocess
from pathlib import Path

import pytest

from meshd.cli import run
from meshd.cli.shared import background
from meshd.errors import StateError, StoreMissing
from meshd.gossip.room_list import service as room_list
from meshd.models.presets import save_presets
from meshd.models.storage import backup
from meshd.models.storage.own_files import note_fetched
from meshd.models.storage.store import ModelStore
from meshd.models.storage.store_folder import MARK_FILE
from meshd.models.typed_names import note_typed
from meshd.system import mounts
from meshd.system.state_folder import STORE_FILE
from tests.models.checkpoints import write_model
from tests.models.storage.leftovers import small_disk, unplugged
from tests.models.storage.stores import install


@pytest.fixture(params=["mount point", "below it", "link", "link to the mount point"])
def store(request, tmp_path):
    """The store of the folder ``state``, with the model ``poet``, on ``disk``."""
    state = tmp_path / "state"
    state.mkdir()
    root = tmp_path / ("disk" if "mount point" in request.param else "disk/models")
    if "link" in request.param:
        root.mkdir(parents=True)
        (state / "models").symlink_to(root)
    else:
        (state / "meshd.toml").write_text(f"models_dir = '{root}'")
    made = background.store(state)
    install(made, "poet")
    return made


@pytest.mark.slow
def test_every_command_names_the_missing_store(store, tmp_path, capsys, monkeypatch):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"hello")))
    source = str(write_model(tmp_path / "source"))
    commands = [["list"], ["models"], ["verify"], ["pull", source], *([verb, "poet"] for verb in ("rm", "show", "run"))]
    with unplugged(tmp_path / "disk"):
        for command in commands:
            assert run([*command, "--state-dir", str(tmp_path / "state")]) == 1
            assert f"the model store {store.root} is missing" in capsys.readouterr().err, command
    assert store.names() == ["poet"]


def test_work_that_was_under_way_writes_nothing_in_its_place(store, tmp_path):
    model = store.get("poet")
    download = store.partial("key")
    writes = [
        store.sweep,
        lambda: store.retain(model.path),
        lambda: store.downloads.add_name("key", "other"),
        lambda: note_fetched(download / "0123456789abcdef", "model.gguf"),
        lambda: save_presets(store, []),
    ]
    with unplugged(tmp_path / "disk"):
        for write in writes:
            with pytest.raises((StoreMissing, FileNotFoundError)):
                write()
        backup.restore(model.path)
        note_typed(store.root, "Qwen/Qwen3-4B", "qwen3:4b", tmp_path / "state")


def follow_the_advice(state):
    with pytest.raises(StoreMissing) as missing:
        background.store(state).names()
    for path in missing.value.message.partition("for good, delete ")[2].split(" and "):
        Path(path).unlink()


def test_a_disk_can_be_gone_for_good(store, tmp_path):
    shutil.rmtree(tmp_path / "disk")
    (tmp_path / "disk").mkdir()
    follow_the_advice(tmp_path / "state")
    install(store, "other")
    assert store.names() == ["other"]


def test_the_folder_in_the_state_folder_may_simply_be_deleted(tmp_path):
    store = ModelStore.under(tmp_path)
    install(store, "poet")
    shutil.rmtree(store.root)
    assert store.names() == []


def test_the_store_of_an_earlier_version_is_missed_at_the_first_start(tmp_path):
    root = tmp_path / "disk"
    install(ModelStore(root), "poet")
    (root / MARK_FILE).unlink()
    (tmp_path / "meshd.toml").write_text(f"models_dir = '{root}'")
    (tmp_path / STORE_FILE).write_bytes(os.fsencode(root))
    room_list.write(tmp_path, room_list.SavedList(own=room_list.LocalListState(digests=ModelStore(root).digests())))
    with unplugged(root):
        follow_the_advice(tmp_path)
        assert background.store(tmp_path).names() == []
    assert background.store(tmp_path).names() == ["poet"]


def test_an_idle_node_begins_a_store_only_on_a_disk_that_is_mounted(tmp_path):
    store = ModelStore(tmp_path / "disk", tmp_path / "state")
    store.root.mkdir()
    store.sweep()
    store.root.rmdir()
    with small_disk(store.root, 1):
        store.sweep()
    with pytest.raises(StoreMissing):
        install(store, "poet")


@pytest.fixture(params=["in fstab", "empty", "absent"])
def mount_point(request, tmp_path, monkeypatch):
    """A place for a disk that has never been mounted."""
    folder = tmp_path / "mnt" / "my disk"
    folder.parent.mkdir()
    if request.param != "absent":
        folder.mkdir()
    if request.param == "in fstab":
        escaped = str(folder).replace(" ", r"\040")
        (tmp_path / "fstab").write_text(f"#old {folder.parent} ext4\nUUID=1\t{escaped}/ ext4 nofail 0 2\n")
        monkeypatch.setattr(mounts, "_FSTAB", tmp_path / "fstab")
    else:
        monkeypatch.setattr(mounts, "_MOUNT_FOLDERS", (folder.parent,))
    return folder


def test_no_store_is_begun_where_a_disk_belongs_unless_the_owner_says_so(mount_point, tmp_path):
    store = ModelStore(mount_point / "models", tmp_path / "state")
    with pytest.raises(StoreMissing, match=r"no disk is mounted at .*my disk") as missing:
        install(store, "poet")
    assert not store.root.exists()
    store.root.mkdir(parents=True)
    Path(missing.value.message.partition("empty file ")[2]).touch()
    assert install(store, "poet").name == "poet"


def test_a_store_is_begun_beside_a_mount_point_and_on_its_mounted_disk(mount_point, tmp_path, monkeypatch):
    assert install(ModelStore(mount_point.with_name("models"), tmp_path / "state"), "poet").name == "poet"
    assert ModelStore.under(mount_point / "state").names() == []
    (tmp_path / "mounted").write_text("/dev/sda1 " + str(mount_point).replace(" ", r"\040"))
    monkeypatch.setattr(mounts, "_MOUNTED", tmp_path / "mounted")
    assert install(ModelStore(mount_point / "models", tmp_path / "state"), "poet").name == "poet"


def test_a_deletion_begins_no_store(tmp_path):
    assert run(["rm", "poet", "--state-dir", str(tmp_path), "--models-dir", str(tmp_path / "disk")]) == 1
    assert not (tmp_path / "disk").exists()


def test_a_store_that_is_read_only_lists_and_opens_its_models(tmp_path, capsys):
    with small_disk(tmp_path / "disk", 8) as disk:
        install(ModelStore(disk), "poet")
        (disk / MARK_FILE).unlink()
        subprocess.run(["mount", "-o", "remount,ro", disk], check=True)
        store = ModelStore(disk, tmp_path)
        with contextlib.suppress(StateError):
            store.sweep()
        assert store.get("poet").open().held()
        where = ["--state-dir", str(tmp_path), "--models-dir", str(disk)]
        assert [run(["list", *where]), run(["rm", "poet", *where])] == [0, 1]
        said = capsys.readouterr()
        assert "poet" in said.out
        assert "Read-only" in said.err
