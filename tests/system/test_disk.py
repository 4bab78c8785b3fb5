"""Reads past the system's cache."""

import errno
import io
import os
import random
import sys
from unittest import mock

import pytest

from meshd import system
from meshd.models.files import drop_page_cache
from meshd.system import disk
from meshd.system.disk import UncachedReader, read_speed

DATA = random.Random(1).randbytes(50_001)


@pytest.fixture
def file(tmp_path):
    (path := tmp_path / "weights").write_bytes(DATA)
    return path


@pytest.mark.parametrize(
    ("start", "size"), [(0, 4096), (1, 20_000), (4095, 2), (40_000, 10_001), (49_000, 9000), (60_000, 5)]
)
def test_any_bytes_are_read_up_to_the_end_of_the_file(file, start, size):
    assert UncachedReader(20_000).read(file, start, size) == DATA[start : start + size]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux refuses them")
def test_a_file_system_without_direct_reads_is_read_all_the_same(file, monkeypatch):
    def refusing(path, flags, plain=os.open):
        if flags & os.O_DIRECT:
            raise OSError(errno.EINVAL, "Invalid argument")
        return plain(path, flags)

    monkeypatch.setattr(os, "open", refusing)
    assert UncachedReader().read(file, 5, 30_000) == DATA[5:30_005]


def test_a_file_system_that_refuses_only_the_direct_read_itself_is_read_too(file, monkeypatch):
    class Refusing(io.FileIO):
        def readinto(self, _buffer):
            raise OSError(errno.EINVAL, "Invalid argument")

    def opening(path, *_, opener, **__):
        return (Refusing if opener is system.open_uncached else io.FileIO)(path, opener=opener)

    monkeypatch.setattr("meshd.system.disk.open", opening, raising=False)
    assert UncachedReader().read(file, 5, 30_000) == DATA[5:30_005]


def test_there_is_no_speed_without_a_file(file):
    assert read_speed([file]) > read_speed([]) == 0


@pytest.mark.parametrize("read", [disk.read_cached, disk.read_uncached, disk.read_once])
def test_pieces_have_one_size_and_end_where_the_file_does(file, monkeypatch, read):
    monkeypatch.setattr(disk, "READ_BYTES", 10_000)
    wanted = [DATA[at : min(at + 3000, 50_000)] for at in range(7, 50_000, 3000)]
    assert list(read(file, 7, 49_993, 3000)) == wanted
    assert list(read(file, 7, 0, 3000)) == []
    cut = list(read(file, 7, 60_000, 3000))
    assert cut == wanted[:-1][: len(cut)]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what its cache holds")
def test_a_scrub_leaves_the_cache_as_it_is_and_a_single_read_leaves_nothing_there(file):
    def is_cached_after(read):
        assert b"".join(read(file, 0, len(DATA), 4096)) == DATA
        return disk._is_cached(file, 0, len(DATA))

    system.flush(file)
    drop_page_cache(file)
    if disk._is_cached(file, 0, len(DATA)):
        pytest.skip("this folder is in memory")
    reads = (disk.read_uncached, disk.read_once, disk.read_cached, disk.read_uncached, disk.read_once)
    assert list(map(is_cached_after, reads)) == [False, False, True, True, False]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells what its cache holds")
def test_a_sparing_read_uses_the_cache_but_neither_fills_nor_empties_it(file):
    def reads_the_disk(*, from_cache):
        was_cached = disk._is_cached(file, 0, len(DATA))
        with mock.patch.object(system, "open_uncached", wraps=system.open_uncached) as direct:
            assert UncachedReader().read_sparing(file, 5, 49_000, from_cache=from_cache) == DATA[5:49_005]
        assert disk._is_cached(file, 0, len(DATA)) == was_cached
        return direct.called

    system.flush(file)
    assert [reads_the_disk(from_cache=False), reads_the_disk(from_cache=True)] == [True, False]
    drop_page_cache(file)
    if disk._is_cached(file, 0, len(DATA)):
        pytest.skip("this folder is in memory")
    assert reads_the_disk(from_cache=True)
