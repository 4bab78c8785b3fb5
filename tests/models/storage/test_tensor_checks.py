"""SHA-256 proves a tensor once. Later checks take a checksum, and still find every damage."""

import errno

import pytest

from meshd.models.formats.spec import open_folder
from meshd.models.storage import checksums
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.system.disk import read_cached
from tests.models.checkpoints import flip
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf

TENSOR = "blk.1.ffn_up.weight"


@pytest.fixture
def folder(tmp_path):
    """A model without checksums."""
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", layers=2), tmp_path / "m")
    (folder / checksums.CHECKSUMS_FILE).unlink(missing_ok=True)
    return folder


def damaged(folder):
    """Return the damaged tensors, on which both ways to check agree."""
    tensors = open_folder(folder).checkpoint.tensors.values()
    checks = TensorChecks(folder)
    found = [tensor.name for tensor in tensors if not checks.is_valid(tensor, read_cached)]
    assert TensorChecks(folder).damaged_among(tensors) == found
    return found


def test_proven_weights_need_no_sha256(folder, monkeypatch):
    assert damaged(folder) == []
    monkeypatch.setattr(checksums, "hashlib", None)
    assert damaged(folder) == []


@pytest.mark.parametrize("is_proven", [False, True])
def test_a_flipped_bit_is_found_each_time(folder, is_proven):
    if is_proven:
        assert damaged(folder) == []
    tensor = open_folder(folder).checkpoint.tensors[TENSOR]
    flip(folder / tensor.file, tensor.start + 100)
    assert [damaged(folder), damaged(folder)] == [[TENSOR], [TENSOR]]


@pytest.mark.parametrize("at", [0, 10, 65, 70, 98])
def test_damaged_checksums_blame_no_tensor_and_are_taken_anew(folder, monkeypatch, at):
    assert damaged(folder) == []
    flip(folder / checksums.CHECKSUMS_FILE, at)
    assert damaged(folder) == []
    monkeypatch.setattr(checksums, "hashlib", None)
    assert damaged(folder) == []


def test_a_folder_that_takes_no_checksums_is_checked_all_the_same(folder):
    (folder / checksums.CHECKSUMS_FILE).mkdir()
    assert damaged(folder) == []


def test_bytes_that_were_read_wrongly_or_not_at_all_are_damaged_though_the_disk_has_them(folder):
    def zeros(_path, _start, size, _piece_bytes):
        yield bytes(size)

    def rotten(*_):
        yield b""
        raise OSError(errno.EIO, "Input/output error")

    assert damaged(folder) == []
    tensor = open_folder(folder).checkpoint.tensors[TENSOR]
    assert [TensorChecks(folder).is_valid(tensor, read) for read in (zeros, rotten)] == [False, False]
