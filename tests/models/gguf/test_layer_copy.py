"""The copy of a local GGUF goes on after an interruption, and takes nothing over that it has not checked."""

import os

import pytest

from meshd.errors import ModelRefused
from meshd.models.download.pull import pull
from meshd.models.gguf import layer_copy
from meshd.models.storage.checksums import read_checksums
from meshd.models.storage.store import ModelStore
from tests.models.tiny_gguf import tiny_gguf
from tests.models.verified import verify_shard

LAYERS = 4
FILES = LAYERS + 2


class Copying:
    """Pulls one file, and notes which of the store's files are written."""

    def __init__(self, folder, monkeypatch):
        self.source = tiny_gguf(folder / "tiny.gguf", layers=LAYERS)
        self.store = ModelStore.under(folder / "state")
        self.written = []
        self.error = KeyboardInterrupt
        self._fails_after = None
        write = layer_copy.write_safetensors

        def watched(path, *rest):
            if len(self.written) == self._fails_after:
                path.write_bytes(b"half")
                raise self.error("it ends here")
            self.written.append(path.name)
            return write(path, *rest)

        monkeypatch.setattr(layer_copy, "write_safetensors", watched)
        monkeypatch.setattr(layer_copy, "WRITERS", 1)

    def pull(self):
        self.written.clear()
        return pull(str(self.source), self.store, quantised=True)

    def interrupt(self, files):
        self._fails_after = files
        with pytest.raises(self.error):
            self.pull()
        self._fails_after = None


@pytest.fixture
def copying(tmp_path, monkeypatch):
    return Copying(tmp_path, monkeypatch)


@pytest.mark.parametrize("files", [0, 1, FILES - 1])
def test_finished_files_are_not_copied_again(copying, files):
    copying.interrupt(files)
    assert copying.store.names() == []
    assert [each.name for each in copying.store.downloads.all()] == ["tiny"]
    model = copying.pull()
    assert len(copying.written) == FILES - files
    verify_shard(model.path, model.spec.whole)
    assert set(read_checksums(model.path)) == {record.sha256 for record in model.manifest.tensors.values()}
    assert not list((copying.store.root / "partial").iterdir())


@pytest.mark.parametrize(("ending", "at"), [("", -1), ("", 20), (".done", -4)])
def test_a_flipped_bit_in_what_was_copied_is_caught(copying, tmp_path, ending, at):
    digest = pull(str(copying.source), ModelStore.under(tmp_path / "other"), quantised=True).spec.digest
    copying.interrupt(3)
    (file,) = copying.store.root.glob(f"partial/*/*/layer-00000.safetensors{ending}")
    data = bytearray(file.read_bytes())
    data[at] ^= 1
    file.write_bytes(data)
    model = copying.pull()
    assert "layer-00000.safetensors" in copying.written
    assert model.spec.digest == digest
    verify_shard(model.path, model.spec.whole)


def test_a_file_that_has_changed_is_copied_anew(copying, tmp_path):
    copying.interrupt(3)
    before = copying.source.stat()
    tiny_gguf(copying.source, layers=LAYERS, seed=2)
    os.utime(copying.source, ns=(before.st_atime_ns, before.st_mtime_ns + 1))
    copying.interrupt(1)
    assert len(list(copying.store.root.glob("partial/*/*/"))) == 1
    model = copying.pull()
    assert (
        model.spec.digest == pull(str(copying.source), ModelStore.under(tmp_path / "other"), quantised=True).spec.digest
    )


def test_a_refused_file_leaves_nothing(copying):
    copying.error = ModelRefused
    copying.interrupt(3)
    assert copying.store.downloads.all() == []
