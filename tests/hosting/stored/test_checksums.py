"""A later load checks the weights by a checksum, and still finds every damage."""

import pytest

from meshd.hosting.stored import checksums
from meshd.models.formats import digest
from meshd.models.formats.manifest import read_manifest
from meshd.models.formats.spec import open_folder
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf

TENSOR = "blk.1.ffn_up.weight"


@pytest.fixture
def folder(tmp_path):
    """A model that was checked once."""
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", layers=2), tmp_path / "m")
    assert damaged(folder) == []
    return folder


def damaged(folder):
    return checksums.damaged_before_load(folder, read_manifest(folder), open_folder(folder).checkpoint.tensors.values())


def test_unchanged_weights_are_not_hashed_again(folder, monkeypatch):
    monkeypatch.setattr(checksums, "damaged_tensors", None)
    assert damaged(folder) == []


def test_a_bit_that_the_disk_has_changed_is_found_each_time(folder, tmp_path, monkeypatch):
    """The file's times stay, as the bytes are read from a spoilt copy."""
    tensor = open_folder(folder).checkpoint.tensors[TENSOR]
    data = bytearray((folder / tensor.file).read_bytes())
    data[tensor.start + 100] ^= 1
    (tmp_path / tensor.file).write_bytes(data)
    read = digest.hash_tensor
    monkeypatch.setattr(
        digest, "hash_tensor", lambda at, one, *more: read(tmp_path if one == tensor else at, one, *more)
    )
    assert [damaged(folder), damaged(folder)] == [[TENSOR], [TENSOR]]
