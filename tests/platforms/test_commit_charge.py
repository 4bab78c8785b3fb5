"""Windows commits a mapping without a file when it is made, and a copy-on-write view of it once more (MapViewOfFile)."""

import mmap
import sys
import tracemalloc

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.kernels import packed
from meshd.inference.llama_engine.weights import loading

pytestmark = pytest.mark.gguf
SIZE = 8 << 20


@pytest.mark.parametrize("allocate", [packed.lazy_zeros, loading._unbacked], ids=["packed weights", "stand-ins"])
def test_memory_is_committed_once_and_counts_as_the_nodes_own(monkeypatch, allocate):
    def mapping(file, size, access=mmap.ACCESS_WRITE, plain=mmap.mmap):
        shared.append(size)
        private.append(size if access == mmap.ACCESS_COPY else 0)
        return plain(file, size, access=access)

    shared = []
    private = []
    with monkeypatch.context() as windows:
        windows.setattr(sys, "platform", "win32")
        windows.setattr(mmap, "mmap", mapping)
        tracemalloc.start()
        try:
            memory = allocate(SIZE)
            private.append(tracemalloc.get_traced_memory()[0])
        finally:
            tracemalloc.stop()
    assert SIZE <= sum(private) <= sum(private + shared) < 1.5 * SIZE
    assert (memory.nbytes, memory.ctypes.data % mmap.PAGESIZE, memory.any()) == (SIZE, 0, False)
