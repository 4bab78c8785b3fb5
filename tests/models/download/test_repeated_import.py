"""Pulling an imported GGUF again repeats neither its copy nor its trial run, unless something has changed."""

import os
import shutil

import pytest

from meshd.models.download.pull import PullHooks, PullOptions, pull
from meshd.models.formats.checkpoint import QSPEC_FILE
from meshd.models.gguf.reader import open_gguf
from meshd.models.sources.table import remembered_source
from meshd.models.storage.store import ModelStore
from tests.models.tiny_gguf import tiny_gguf

IMPORT = {"copy", "qspec"}


@pytest.fixture
def file(tmp_path):
    return tiny_gguf(tmp_path / "tiny.gguf", layers=2)


def pulled(file, *, reuse=False):
    """Return the model, and which of the phases in `IMPORT` its pull has run."""
    phases = set()

    def record(folder):
        phases.add("qspec")
        (folder / QSPEC_FILE).write_bytes(b"reference outputs")

    hooks = PullHooks(progress=lambda phase, *_: phases.add(phase), record=record)
    model = pull(str(file), ModelStore.under(file.parent), PullOptions(reuse=reuse), hooks=hooks, quantised=True)
    return model, phases & IMPORT


def flip(path, at):
    """Flip a bit, and restore the modification time."""
    before = path.stat()
    data = bytearray(path.read_bytes())
    data[at] ^= 1
    path.write_bytes(data)
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


@pytest.mark.parametrize("by_run", [False, True])
def test_an_unchanged_file_is_imported_once(file, by_run):
    first, phases = pulled(file, reuse=by_run)
    assert phases == IMPORT
    file.with_name("unrelated.gguf").touch()
    second, phases = pulled(file)
    assert (second.spec, phases) == (first.spec, set())


def test_a_change_that_keeps_size_and_modification_time_is_noticed(file):
    first, _ = pulled(file)
    flip(file, open_gguf(file).tensors[0].start)
    pulled(file, reuse=True)
    assert pulled(file)[0].spec.digest != first.spec.digest


@pytest.mark.parametrize("name", ["mmproj-tiny-F16.gguf", "mtp-tiny.gguf"])
def test_a_changed_sidecar_is_noticed(file, name):
    file.with_name(name).write_bytes(b"old")
    pulled(file)
    file.with_name(name).write_bytes(b"newer")
    assert pulled(file)[1] == IMPORT


def test_a_damaged_copy_is_still_repaired(file):
    layer = pulled(file)[0].path / "layer-00001.safetensors"
    intact = layer.read_bytes()
    flip(layer, -1)
    pulled(file)
    assert layer.read_bytes() == intact


def test_an_edited_header_is_noticed_although_no_timestamp_changes(file, monkeypatch):
    """Windows has no change time, and a write through a memory map need not update the modification time."""
    monkeypatch.setattr("meshd.models.download.repeated_import.version_of", lambda path: path.stat().st_size)
    first, _ = pulled(file)
    key = b".context_length"
    flip(file, file.read_bytes().index(key) + len(key) + 4)
    assert pulled(file)[0].spec.context == first.spec.context + 1


def test_a_file_is_imported_again_after_the_same_weights_came_from_elsewhere(file, tmp_path):
    (tmp_path / "other").mkdir()
    pulled(file)
    pull(str(shutil.copy(file, tmp_path / "other")), ModelStore.under(tmp_path), quantised=True)
    assert remembered_source(pulled(file)[0].path).place == str(file)
