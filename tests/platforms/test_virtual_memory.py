"""Reserved addresses take memory only while they are committed and written."""

import mmap
import os
import sys
from pathlib import Path

import pytest

from meshd.system import device
from meshd.system.virtual_memory import Reservation
from meshd.vocabulary import MB

SIZE = 64 * MB


def test_decommitted_pages_return_to_the_system_and_their_neighbours_stay():
    chunk = b"x" * MB
    before = device.private_bytes(os.getpid())
    memory = Reservation(64 * SIZE)
    memory.commit(0, SIZE)
    assert device.private_bytes(os.getpid()) < before + SIZE // 4
    for start in range(0, SIZE, MB):
        memory.view[start : start + MB] = chunk
    written = device.private_bytes(os.getpid())
    memory.decommit(1, SIZE - 1)
    assert device.private_bytes(os.getpid()) < written - SIZE * 3 // 4
    assert (memory.view[0], memory.view[SIZE - 1]) == tuple(b"xx")
    memory.commit(MB + 1, 2 * MB)
    assert not any(memory.view[MB : 2 * MB])


def is_in_huge_page(address):
    """Return whether the physical page at this address is part of a transparent huge page. Only root may ask."""

    def entry(path, number):
        with Path(path).open("rb", buffering=0) as table:
            table.seek(8 * number)
            return int.from_bytes(table.read(8), sys.byteorder)

    frame = entry("/proc/self/pagemap", address // mmap.PAGESIZE) % (1 << 55)
    return bool(entry("/proc/kpageflags", frame) >> 22 & 1)


@pytest.mark.skipif(not os.access("/proc/kpageflags", os.R_OK), reason="needs Linux and root")
@pytest.mark.parametrize(("start", "end"), [(1, 5), (0, 3), (3, 6)], ids=["both ends", "end", "start"])
def test_a_huge_page_that_is_decommitted_in_part_is_split_at_once(start, end):
    """Otherwise its memory stays charged to the machine, but to no process."""
    mb = 1 << 20
    memory = Reservation(6 * mb)
    memory.commit(0, 6 * mb)
    memory.use_huge_pages(0, 6 * mb)
    edges = [at * mb for at in (start - 1, end) if 0 <= at < 6]
    if not all(is_in_huge_page(memory.address + at) for at in edges):
        pytest.skip("the system has no huge pages")
    memory.view[:] = b"x" * (6 * mb)
    memory.decommit(start * mb, end * mb)
    assert not any(is_in_huge_page(memory.address + at) for at in edges)
    assert memory.view == b"x" * (start * mb) + bytes((end - start) * mb) + b"x" * ((6 - end) * mb)
