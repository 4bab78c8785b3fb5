"""One store for several containers, machines and operating systems."""

import errno
import fcntl
import os
import shutil
import threading
from unittest import mock

import pytest

from meshd.cli import run
from meshd.errors import StateError
from meshd.models.download.huggingface.hub_choice import gguf_models
from meshd.models.download.pull import pull
from meshd.models.files import FileLock
from meshd.models.formats.manifest import MANIFEST_FILE
from meshd.models.sources.table import recognise
from meshd.models.storage import backup, claims
from meshd.models.storage.own_files import BACKUP_FILE
from meshd.models.storage.registry import fallback_name
from meshd.models.storage.shard import IncomingShard, read_metadata_files, read_part, shard_key
from meshd.models.storage.store import ModelStore
from meshd.system.machine import MachineId
from meshd.vocabulary import LayerRange
from tests.models.checkpoints import write_model
from tests.models.storage.stores import install

OTHER_MACHINE = MachineId("0" * 8, "1" * 8)


@pytest.fixture
def store(tmp_path):
    return ModelStore.under(tmp_path)


def unlocked_claim(path, machine):
    """A claim whose process is dead, or whose lock does not reach this machine."""
    with mock.patch.object(claims, "this_machine", return_value=machine), claims.claimed(path):
        (claim,) = claims.claims_on(path)
    claim.touch()
    return claim


def half_a_pull(store):
    with store.new_folder() as folder:
        pass
    folder.mkdir()
    (folder / "layer-00000.safetensors").write_bytes(b"half")
    return folder


def test_what_another_container_uses_stays_although_its_pid_is_unknown_here(store):
    served = install(store, "poet")
    store.retain(served.path)
    with store.new_folder() as folder, mock.patch("meshd.system.is_running", return_value=False):
        install(ModelStore(store.root), "poet", rope_theta=5.0)
        ModelStore(store.root).give_up(fallback_name("poet", served.spec.digest), served.spec.digest)
        ModelStore(store.root).sweep()
        assert folder.is_dir()
    assert served.open().held()
    store.release(served.path)


def test_two_containers_with_one_pid_each_keep_what_they_serve(store):
    other = ModelStore(store.root)
    served = install(store, "poet")
    store.retain(served.path)
    other.retain(served.path)
    install(store, "poet", rope_theta=5.0)
    store.give_up(fallback_name("poet", served.spec.digest), served.spec.digest)
    other.release(served.path)
    assert served.open().held()
    store.release(served.path)
    assert not served.path.exists()


@pytest.mark.parametrize("differs", ["host", "boot"])
def test_what_died_on_this_machine_goes_at_once_although_its_pid_lives(store, differs):
    folder = half_a_pull(store)
    claim = unlocked_claim(folder, claims.this_machine()._replace(**{differs: "0" * 8}))
    store.sweep()
    assert not folder.exists()
    assert not claim.exists()


def test_without_common_locks_another_machines_pull_stays_until_it_is_old(store):
    folder = half_a_pull(store)
    claim = unlocked_claim(folder, OTHER_MACHINE)
    with mock.patch("meshd.system.is_running", return_value=False):
        store.sweep()
    assert folder.exists()
    os.utime(claim, (0, 0))
    store.sweep()
    assert not folder.exists()


def test_without_common_locks_machines_take_turns_at_the_registry(store, monkeypatch):
    digest = install(store, "poet").spec.digest
    monkeypatch.setattr("meshd.system.try_lock", lambda *_, **__: False)
    monkeypatch.setattr("meshd.models.files.FileLock._try", lambda *_, **__: True)
    monkeypatch.setattr(claims, "this_machine", lambda: MachineId(*[threading.current_thread().name] * 2))

    def add_names(machine):
        for number in range(5):
            store.prefer(f"name-{machine}-{number}", digest)

    machines = [threading.Thread(target=add_names, args=(each,), name=each * 8) for each in "abc"]
    for machine in machines:
        machine.start()
    for machine in machines:
        machine.join()
    assert len(store.names()) == 16


def test_a_machine_that_died_during_its_turn_locks_nobody_out(store, monkeypatch):
    install(store, "poet")
    unlocked_claim(store.root / "registry.lock", OTHER_MACHINE)
    monkeypatch.setattr(claims, "STALE_LOCK_S", 0.0)
    assert store.remove("poet")


def test_a_running_download_is_seen_on_nfs_which_locks_only_what_is_open_for_writing(store, monkeypatch):
    def flock(descriptor, how, real=fcntl.flock):
        if how & fcntl.LOCK_EX and not fcntl.fcntl(descriptor, fcntl.F_GETFL) & os.O_RDWR:
            raise OSError(errno.EBADF, "Bad file descriptor")
        real(descriptor, how)

    monkeypatch.setattr(fcntl, "flock", flock)
    with store.downloads.running("key", "poet") as folder:
        (folder / "model.gguf.part").write_bytes(b"half")
        assert [each.running for each in store.downloads.all()] == [True]


def test_a_share_that_refuses_locks_is_read_and_says_how_to_mount_it(store, monkeypatch):
    model = install(store, "poet")
    monkeypatch.setattr(fcntl, "flock", mock.Mock(side_effect=OSError(errno.ENOLCK, "No locks available")))
    with pytest.raises(StateError, match="nolock"):
        store.remove("poet")
    assert store.models() == [model]


def test_a_model_that_the_registry_has_lost_gets_its_name_back(store):
    install(store, "poet")
    earlier = (store.root / "registry.json").read_bytes()
    model = install(store, "other", rope_theta=5.0)
    (store.root / "registry.json").rename(store.root / "registry.sync-conflict-20260101-120000-ABCDEFG.json")
    (store.root / "registry.json").write_bytes(earlier)
    store.sweep()
    assert store.get("other") == model


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_deleted_model_that_is_copied_back_stays(store, tmp_path, is_replaced):
    model = install(store, "poet")
    shutil.copytree(model.path, tmp_path / "saved")
    if is_replaced:
        install(store, "poet", rope_theta=5.0)
        store.give_up(fallback_name("poet", model.spec.digest), model.spec.digest)
    else:
        store.remove("poet")
    shutil.copytree(tmp_path / "saved", model.path)
    store.sweep()
    assert model.spec.digest in store.digests().values()


def test_a_model_that_was_copied_in_is_listed_at_once(store, tmp_path, capsys):
    install(store, "poet")
    theirs = install(ModelStore(tmp_path / "theirs"), "painter", rope_theta=5.0)
    shutil.copytree(theirs.path, store.root / theirs.path.name)
    assert run(["list", "--state-dir", str(tmp_path), "--models-dir", str(store.root)]) == 0
    assert "painter" in capsys.readouterr().out


def test_a_model_that_cannot_be_read_is_named_by_the_list(store, tmp_path, capsys):
    model = install(store, "poet")
    assert model.path.stat().st_mode == store.root.stat().st_mode  # whoever may read the store may read its models
    for name in (MANIFEST_FILE, BACKUP_FILE):
        (model.path / name).unlink()
    assert run(["list", "--state-dir", str(tmp_path)]) == 0
    assert "poet cannot be read" in capsys.readouterr().err


def received(store, theirs, layers):
    shard = IncomingShard(
        store, theirs.spec.digest, (theirs.path / MANIFEST_FILE).read_bytes(), read_metadata_files(theirs)
    )
    tensors = theirs.open().checkpoint.tensors
    for wanted in shard.wanted(layers):
        shard.write(wanted.name, 0, read_part(theirs.path, tensors[wanted.name], 0, wanted.size_bytes))
    return shard


def test_two_nodes_fetch_their_halves_into_one_store_at_once(store, tmp_path):
    theirs = install(ModelStore(tmp_path / "neighbour"), "poet")
    key = shard_key(theirs.spec.digest)
    other = ModelStore(store.root)
    with other.downloads.running(key, "poet"):
        with store.downloads.running(key, "poet"):
            first = received(store, theirs, LayerRange(0, 2))
            second = received(other, theirs, LayerRange(2, 4))
            first.install("poet", LayerRange(0, 2))
        second.install("poet", LayerRange(2, 4))
    assert store.get("poet").open().held() == (theirs.spec.whole,)
    assert store.downloads.all() == []


def test_a_fetch_of_some_layers_does_not_replace_the_model_that_was_pulled_meanwhile(store, tmp_path, monkeypatch):
    theirs = install(ModelStore(tmp_path / "neighbour"), "poet")
    shard = received(store, theirs, LayerRange(0, 2))

    def pull_just_before_the_lock(_folder):
        monkeypatch.undo()
        install(ModelStore(store.root), "poet")

    monkeypatch.setattr("meshd.models.storage.backup.back_up", pull_just_before_the_lock)
    assert shard.install("poet", LayerRange(0, 2)).open().held() == (theirs.spec.whole,)


def test_a_layer_that_arrives_while_a_new_copy_is_installed_stays(store, tmp_path, monkeypatch):
    theirs = install(ModelStore(tmp_path / "neighbour"), "poet")
    held = received(store, theirs, LayerRange(0, 1)).install("poet", LayerRange(0, 1))

    def fetch_just_before_the_lock(folder):
        monkeypatch.undo()
        backup.back_up(folder)
        received(ModelStore(store.root), theirs, LayerRange(1, 2)).install("poet", LayerRange(1, 2))

    with store.new_folder() as copy:
        shutil.copytree(held.path, copy, dirs_exist_ok=True)
        monkeypatch.setattr(backup, "back_up", fetch_just_before_the_lock)
        assert store.install(copy, "poet").open().held() == (LayerRange(0, 2),)


def test_a_new_copy_waits_for_a_layer_that_is_being_added_to_a_folder_without_backup(store):
    model = install(store, "poet")
    (model.path / BACKUP_FILE).unlink()  # as the first releases stored it
    with backup.changing(model.path), FileLock(store.root / "backup.lock").if_free() as is_free:
        assert not is_free


def test_layers_that_are_added_while_a_pull_replaces_the_folder_cost_it_none(store, tmp_path, monkeypatch):
    folder = write_model(tmp_path / "poet", files=3)
    theirs = pull(str(folder), ModelStore(tmp_path / "neighbour"))
    received(store, theirs, LayerRange(0, 1)).install("poet", LayerRange(0, 1))
    shard = received(store, theirs, LayerRange(1, 2))

    def pull_just_before_the_lock(*_arguments):
        monkeypatch.undo()
        pull(str(folder), ModelStore(store.root))

    monkeypatch.setattr(IncomingShard, "_prove", pull_just_before_the_lock)
    assert shard.install("poet", LayerRange(1, 2)).open().held() == (theirs.spec.whole,)


def litter(folder):
    """Add what a Mac, Windows, a NAS and Syncthing leave in each folder."""
    for place in (folder, *folder.glob("*/")):
        for path in list(place.iterdir()):
            (place / f"._{path.name}").write_bytes(b"\0\5\26\7")
            (place / "@eaDir" / path.name).mkdir(parents=True)
            if path.is_file():
                shutil.copy(path, place / f"{path.stem}.sync-conflict-20260101-120000-ABCDEFG{path.suffix}")
        for name in (".DS_Store", "Thumbs.db", "desktop.ini", ".nfs000000000001"):
            (place / name).write_bytes(b"side")
        (place / "lost+found").mkdir(mode=0)


def test_side_files_change_no_import_and_no_stored_model(store, tmp_path):
    source = write_model(tmp_path / "poet")
    (source / "model.safetensors").rename(source / "weights.safetensors")
    before = recognise(str(source)).fingerprint()
    model = pull(str(source), store)
    litter(source)
    litter(store.root)
    assert recognise(str(source)).fingerprint() == before
    store.sweep()
    assert store.models() == [model]
    assert store.remove("poet")
    assert pull(str(source), store).spec == model.spec


def test_a_side_file_is_no_gguf():
    names = ["a-Q8_0.gguf", "._a-Q8_0.gguf", "@eaDir/a-Q8_0.gguf", "a-Q8_0 (conflicted copy 2026-01-01).gguf"]
    assert gguf_models(names) == {"Q8_0": ("a-Q8_0.gguf",)}
