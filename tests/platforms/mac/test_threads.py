"""A Mac's llama.cpp has no OpenMP. It starts threads for each graph unless it has a pool (ggml_graph_compute in ggml-cpu.c)."""

import ctypes
from contextlib import closing

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine import ggml, stage
from meshd.inference.llama_engine.devices import load_backends
from tests.inference.llama.exactness import PROMPT
from tests.inference.llama.kernels.stages import logits, whole
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf
ADDRESS = ctypes.c_void_p
POOL_BYTES = 128  # at its beginning, where it notes its graph


class WithoutOpenMp:
    """Counts the threads that such a build would start, while the real one does the work."""

    def __init__(self, monkeypatch):
        self.started = 0
        self.pools = {}  # their threads, by address
        self._pool = None
        self._threads = 0
        self._hooks = []
        self._call = ggml.backend_call
        self._compute = ggml.CpuBackend.compute_handle
        monkeypatch.setattr(ggml, "backend_call", self._look_up)
        monkeypatch.setattr(ggml.CpuBackend, "compute_handle", lambda *given: self._graph_compute(*given))  # noqa: PLW0108  # a method

    def _look_up(self, name, result, *arguments):
        found = self._call(name, result, *arguments)
        hooks = {
            b"ggml_threadpool_new": (self._new, ADDRESS, ADDRESS),
            b"ggml_threadpool_free": (lambda _, pool: self.pools.pop(pool), None, ADDRESS),
            b"ggml_backend_cpu_set_threadpool": (self._set_pool, None, ADDRESS, ADDRESS),
            b"ggml_backend_set_n_threads": (self._set_threads, None, ADDRESS, ctypes.c_int),
        }
        if name != "reg_get_proc_address" or arguments[1] not in hooks:
            return found
        note, *types = hooks[arguments[1]]
        kind = ctypes.CFUNCTYPE(*types)

        def hook(*given):
            returned = kind(found)(*given)
            note(returned, *given)
            return returned

        self._hooks.append(kind(hook))
        return ctypes.cast(self._hooks[-1], ADDRESS).value

    def _new(self, pool, options):
        self.pools[pool], _, self.polling = (ctypes.c_int * 3).from_address(options + 512)
        self.started += self.pools[pool] - 1

    def _set_pool(self, _, _backend, pool):
        assert self._pool in (None, *self.pools), "the library pauses the former pool"
        self._pool = pool

    def _set_threads(self, _, _backend, threads):
        self._threads = threads

    def _graph_compute(self, backend, graph):
        if self._pool is None:
            self.started += self._threads - 1
        else:
            assert self.pools[self._pool] >= self._threads
        self._compute(backend, graph)


def test_threads_start_once_sleep_between_graphs_and_end_with_their_backend(monkeypatch):
    load_backends()
    library = WithoutOpenMp(monkeypatch)
    with closing(ggml.CpuBackend(2)) as backend:
        for threads in (2, 4, 1, 3) * 10:
            backend.use_threads(threads)
            backend.compute(ggml.Graph([]))
    assert library.started == 1 + 3
    assert (library.polling, library.pools) == (0, {})


def test_a_context_that_the_library_computes_has_a_pool_too(tmp_path, monkeypatch):
    """As on a GPU, where it gives the processor a graph for each layer whose experts are in RAM."""
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", layers=1), tmp_path / "m")
    library = WithoutOpenMp(monkeypatch)
    monkeypatch.setattr(stage, "supports", lambda _feature: False)
    with whole(folder, None, threads=2) as model:
        before = {pool: ctypes.string_at(pool, POOL_BYTES) for pool in library.pools}
        logits(model, PROMPT, PROMPT)
        assert any(ctypes.string_at(pool, POOL_BYTES) != state for pool, state in before.items())
    assert library.pools == {}
