"""The store under any sequence of pulls, deletions, kills and full disks, in a folder that its owner uses too.

No file of the owner is touched, no model or projector goes that nobody deleted, and no byte stays that no command lists.
"""

import contextlib
import itertools
import os
import shutil
import sys
import tempfile
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule, run_state_machine_as_test

from meshd.errors import ModelNotFound, StoreFull
from meshd.models.download.pull import PullOptions, pull
from meshd.models.download.variant import Variant
from meshd.models.formats.manifest import MANIFEST_FILE
from meshd.models.formats.sidecars import PROJECTOR
from meshd.models.storage.registry import fallback_name
from meshd.models.storage.shard import IncomingShard, read_metadata_files, read_part, shard_key
from meshd.models.storage.store import ModelStore
from tests.chain.vision.tiny import tiny_projector
from tests.models.checkpoints import CONFIG, write_model
from tests.models.storage.leftovers import fill, small_disk
from tests.models.tiny_gguf import tiny_gguf

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="it forks, and mounts a disk")

NAMES = st.sampled_from(["poet", "Poet", "poet:Q8_0", "acme/poet"])
SOURCES = st.sampled_from(["one", "two", "blind/tiny.gguf", "seeing/tiny.gguf"])
FOREIGN = st.sampled_from(
    [
        *("notes.txt", "notes.json", "slice-mine.gguf.bak", "backup/config.json", "partial/mine/model.safetensors"),
        *("old-2024/a", "new-999999-training/model.safetensors", "old-999999-archives/model/config.json"),
        *("m-a-p/config.json", f"m-{'0' * 32}/model.safetensors", "served-999999-m-x", "checked/list"),
    ]
)
KILL_AT = st.integers(0, 45)  # changes to files
_FILE_EVENTS = {"open", "os.rename", "os.remove", "os.rmdir", "os.mkdir", "os.link"}


class StoreMachine(RuleBasedStateMachine):
    """``names``: the digest that each must mean. ``foreign``: the owner's files and links."""

    def __init__(self, disk: Path, sources: Path):
        super().__init__()
        self.disk = disk
        self.sources = sources
        self.store = ModelStore(Path(tempfile.mkdtemp(dir=disk)))
        self.names = {}
        self.seeing = set()
        self.foreign = {}

    def teardown(self):
        try:
            self.restart()
            for name in list(self.names):
                self.remove(name)
            for download in self.store.downloads.all():
                self.store.remove(download.id)
            self.nothing_is_lost()
            self.assert_all_is_listed()
        finally:
            shutil.rmtree(self.store.root)

    def _pull(self, source, name):
        return pull(str(self.sources / source), self.store, PullOptions(variant=Variant(name=name)), quantised=True)

    @rule(source=SOURCES, name=NAMES)
    def pull(self, source, name):
        model = self._pull(source, name)
        self._note(name)
        assert self.names[name] == model.spec.digest

    @rule(source=SOURCES, name=NAMES, at=KILL_AT)
    def killed_pull(self, source, name, at):
        self._killed(at, lambda: self._pull(source, name))
        self.store.sweep()
        self._note(name, or_as_before=True)

    @rule(source=SOURCES, name=NAMES, spare_pages=st.integers(0, 40))
    def pull_onto_a_full_disk(self, source, name, spare_pages):
        with self._full(spare_pages), contextlib.suppress(StoreFull):
            self._pull(source, name)
        self._note(name, or_as_before=True)

    @rule(name=NAMES, tensors=st.integers(1, 5))
    def abandoned_download(self, name, tensors):
        theirs = ModelStore(self.sources / "neighbour").get("theirs")
        with self.store.downloads.running(shard_key(theirs.spec.digest), name):
            manifest = (theirs.path / MANIFEST_FILE).read_bytes()
            shard = IncomingShard(self.store, theirs.spec.digest, manifest, read_metadata_files(theirs))
            for wanted in shard.wanted(theirs.spec.whole)[:tensors]:
                tensor = theirs.open().checkpoint.tensors[wanted.name]
                shard.write(wanted.name, 0, read_part(theirs.path, tensor, 0, wanted.size_bytes))
        assert self.store.downloads_of(name)

    @rule(name=NAMES, other=NAMES)
    def fallback_name(self, name, other):
        if name in self.names and other not in self.names:
            self.store.prefer(other, self.names[name])
            self.names.pop(fallback_name(other, self.names[name]), None)
            self.names[other] = self.names[name]

    @rule(name=NAMES, full=st.booleans())
    def remove(self, name, full=False):
        if name not in self.names and not self.store.downloads_of(name):
            return
        with self._full(0) if full else contextlib.nullcontext():
            self.store.remove(name)
        self._forget(name)
        assert not self.store.downloads_of(name)
        with pytest.raises(ModelNotFound):
            self.store.remove(name)

    @rule(name=NAMES, at=st.integers(0, 30))
    def killed_removal(self, name, at):
        if name in self.names:
            self._killed(at, lambda: self.store.remove(name))
            if name not in self.store.names():
                self._forget(name)

    @rule(full=st.booleans())
    def restart(self, full=False):
        with self._full(0) if full else contextlib.nullcontext():
            self.store.sweep()
        self.assert_all_is_listed()

    @rule(name=FOREIGN, link=st.booleans())
    def owner_puts_a_file_in_every_folder(self, name, link):
        folders = [self.store.root, *self.store.root.glob("[mn]*-*/"), *self.store.root.glob("partial/*/")]
        for folder in folders:
            path = folder / name
            if link:
                path = folder / Path(name).parts[0]
            if os.path.lexists(path) or any(parent in self.foreign for parent in path.parents):
                continue
            if link and path.name not in ("partial", "checked"):
                path.symlink_to(self.sources / "one")
                self.foreign[path] = None
            elif not link:
                path.parent.mkdir(parents=True, exist_ok=True)
                path.write_text("mine")
                self.foreign[path] = "mine"

    @rule()
    def owner_edits_the_files(self):
        for path, text in self.foreign.items():
            if text is not None:
                self.foreign[path] = f"{text}."
                path.write_text(f"{text}.")

    @invariant()
    def nothing_is_lost(self):
        assert self.store.digests() == self.names
        for name, digest in self.names.items():
            model = self.store.get(name)
            assert model.open().held() == (model.spec.whole,)
            assert digest not in self.seeing or PROJECTOR.is_in(model.path, model.manifest.projector)
        for path, text in self.foreign.items():
            assert path.is_symlink() if text is None else path.read_text() == text
        assert (self.sources / "one/config.json").is_file()

    def assert_all_is_listed(self):
        listed = [model.path for model in self.store.models()] + [each.folder for each in self.store.downloads.all()]
        for folder, _, files in os.walk(self.store.root):
            for path in (Path(folder, name) for name in files):
                is_known = path in self.foreign or path.name == "registry.json" or any(map(path.is_relative_to, listed))
                is_known = is_known or (path.name.startswith("imported-") and path.read_text() in self.names.values())
                assert is_known or not path.stat().st_size, path

    def _note(self, name, *, or_as_before=False):
        model = self.store.find(name)
        if model is None and or_as_before:
            return
        former, digest = self.names.get(name), model.spec.digest
        self.names[name] = digest
        if former != digest:
            self.names.pop(fallback_name(name, digest), None)
        if former not in (None, digest):
            kept = fallback_name(name, former)
            if former not in self.names.values() or kept in self.store.names():  # a kill may leave a needless name
                self.names[kept] = former
        self.seeing &= set(self.names.values())
        if model.manifest.projector:
            self.seeing.add(model.spec.digest)

    def _forget(self, name):
        self.names.pop(name, None)
        self.seeing &= set(self.names.values())

    @contextlib.contextmanager
    def _full(self, spare_pages):
        filler = fill(self.disk, spare_pages)
        try:
            yield
        finally:
            filler.unlink()

    def _killed(self, at, work):
        """Do ``work`` in a process that dies before its ``at``-th operation in the store."""
        count = itertools.count()

        def die(event, arguments):
            changes = event in _FILE_EVENTS and (event != "open" or arguments[2] & (os.O_WRONLY | os.O_RDWR))
            if changes and next(count) == at:
                os._exit(0)

        if (child := os.fork()) == 0:
            try:
                sys.addaudithook(die)
                work()
                os._exit(0)
            finally:
                os._exit(1)
        assert os.waitpid(child, 0)[1] == 0


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("sequences", [15, pytest.param(1000, marks=pytest.mark.soak)])
def test_nothing_is_lost_and_nothing_is_left(tmp_path, monkeypatch, sequences):
    monkeypatch.setattr("meshd.models.storage.store.MIN_FREE_BYTES", 0)
    write_model(tmp_path / "one")
    write_model(tmp_path / "two", config={**CONFIG, "rope_theta": 5.0}, files=2)
    for folder in ("blind", "seeing"):
        (tmp_path / folder).mkdir()
        tiny_gguf(tmp_path / folder / "tiny.gguf", layers=1)
    tiny_projector(tmp_path / "seeing/mmproj-F16.gguf")
    pull(
        str(write_model(tmp_path / "theirs", config={**CONFIG, "rope_theta": 7.0})), ModelStore(tmp_path / "neighbour")
    )
    chosen = settings(
        max_examples=sequences, stateful_step_count=15, deadline=None, suppress_health_check=list(HealthCheck)
    )
    with small_disk(tmp_path / "disk", 16) as disk:
        run_state_machine_as_test(lambda: StoreMachine(disk, tmp_path), settings=chosen)
