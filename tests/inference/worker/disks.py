"""Faults of the disk under a spill file."""

import os
import shutil
import threading
from contextlib import contextmanager
from types import SimpleNamespace

from meshd.system.disk import SECTOR_BYTES, aligned_buffer


def fill_disks(monkeypatch, free_mb=512):
    monkeypatch.setattr(shutil, "disk_usage", lambda _folder: SimpleNamespace(total=1 << 40, free=free_mb << 20))


def corrupt(file, offset):
    """Flip a bit of a spill file, once everything has been written."""
    file.flush(0, None)
    sector = aligned_buffer(SECTOR_BYTES)
    start = offset - offset % SECTOR_BYTES
    file._file.seek(start)
    file._file.readinto(sector)
    sector[offset - start] ^= 1
    file._file.seek(start)
    file._file.write(sector)


def contents(file):
    """Return what is on the disk."""
    file.flush(0, None)
    data = aligned_buffer(os.fstat(file._file.fileno()).st_size)
    file._file.seek(0)
    file._file.readinto(data)
    return bytes(data)


@contextmanager
def stalled(file):
    """Let no write begin within the block."""
    may_go_on = threading.Event()
    file._writer.submit(may_go_on.wait)
    try:
        yield
    finally:
        may_go_on.set()
