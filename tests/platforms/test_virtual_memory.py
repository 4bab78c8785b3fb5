"""Reserved addresses take memory only while they are committed and written."""

import os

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
