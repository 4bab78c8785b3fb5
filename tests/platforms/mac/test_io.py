"""A Mac's cache of files, and its small socket pairs."""

import ctypes
import socket
import sys
from types import SimpleNamespace

import pytest

from meshd.system import disk, head_start

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the stand-ins need POSIX")
MAC = SimpleNamespace(platform="darwin")
MS_INVALIDATE = 2


def test_the_disk_is_timed_and_not_its_cache(tmp_path, monkeypatch):
    """Pages that were written are read from the cache in spite of F_NOCACHE, until they are invalidated."""
    pieces = [b"a" * disk.READ_BYTES, b"b" * 5000]
    (tmp_path / "weights").write_bytes(b"".join(pieces))
    cached = set(pieces)
    hits = []

    def msync(address, length, flags):
        if flags & MS_INVALIDATE:
            cached.discard(ctypes.string_at(address, length.value))

    def read(*arguments, plain=disk.UncachedReader.read):
        found = plain(*arguments)
        hits.append(bytes(found) in cached)
        return found

    libc = ctypes.CDLL(None)
    libc.msync = msync
    monkeypatch.setattr(ctypes, "CDLL", lambda _: libc)
    monkeypatch.setattr(disk, "sys", MAC)
    monkeypatch.setattr(disk.UncachedReader, "read", read)
    disk.read_speed([tmp_path / "weights"])
    assert hits == [False, False]


def test_a_workers_socket_takes_several_rows_at_once(monkeypatch):
    def small(plain=socket.socketpair):
        pair = plain()
        for end in pair:
            end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 8192)  # net.local.stream.sendspace
            end.setblocking(False)
        return pair

    monkeypatch.setattr(socket, "socketpair", small)
    monkeypatch.setattr(head_start, "sys", MAC)
    rows = bytes(8 * 4096 * 4)
    ours, theirs = head_start._socket_pair()
    with ours, theirs:
        assert ours.send(rows) == theirs.send(rows) == len(rows)
