"""Stand-in GPUs for llama.cpp: a backend (gpu.c) that computes on the processor, and can be of any size, slow or broken."""

import ctypes
import importlib
import mmap
import multiprocessing
import os
import shutil
import subprocess
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest

from meshd.inference.llama_engine.location import library_file, library_folder

COMPILER = "cc"
FAST = -1


class Counts(ctypes.Structure):
    """What a GPU has done, in a file that all processes share: bytes that crossed (also ``from_pinned`` memory), graph splits and
    their nodes, and the bytes of its memory that the latest process uses. ``most_pairs`` is the largest attention
    so far, in queries times keys.

    A test may change them, and set what other programs have taken. An attention beyond ``watchdog_pairs`` loses the device."""

    _fields_ = [
        (name, ctypes.c_int64)
        for name in (
            *("to_gpu", "from_gpu", "splits", "used", "peak", "taken_by_others", "nodes", "from_pinned"),
            *("most_pairs", "watchdog_pairs"),
        )
    ]

    @classmethod
    def create(cls, path):
        path.write_bytes(bytes(ctypes.sizeof(cls)))
        return cls.at(path)

    @classmethod
    def at(cls, path):
        with path.open("r+b") as file:
            return cls.from_buffer(mmap.mmap(file.fileno(), 0))


@dataclass(frozen=True)
class StandIn:
    """One GPU. The first is named Vulkan0, the second Vulkan1.

    ``fault``: it ``crashes`` when it is listed, ``refuses`` to start, or ``aborts``, ``fails``, ``hangs`` or ``miscomputes``
    in a computation. One that ``complains`` logs "out of memory", computes nothing and reports success. Another ``cannot-pin``
    memory. With ``only_models`` mere products work, as the trial computes them. With a ``trigger`` the fault exists
    only while that file does. ``delay_ms`` is added to every computation; a `FAST` one repeats products in no time.

    Each process has ``mb`` of memory on it, but can allocate only ``real_mb``. One that ``overflows`` aborts in a computation if
    more than half is in use. ``counts`` is the file of its `Counts`.

    A ``metal`` one is named MTL0, and behaves as ggml-metal's source says. It maps the host's memory, does not see what others
    have taken, and grants every allocation. A computation beyond ``real_mb`` reports success, and logs its error when it is
    waited for. The process aborts if it exits with buffers left.
    """

    mb: int = 4000
    built_in: bool = False
    fault: str = "none"
    only_models: bool = False
    trigger: Path | None = None
    delay_ms: int = 0
    real_mb: int | None = None
    counts: Path | None = None
    metal: bool = False

    def __str__(self):
        kind = "metal" if self.metal else "built-in" if self.built_in else "dedicated"
        only = "models" if self.only_models else "all"
        sizes = f"{self.mb} {self.mb if self.real_mb is None else self.real_mb}"
        return f"{sizes} {kind} {self.delay_ms * 1000} {self.fault} {only} {self.trigger or '-'};{self.counts or '-'};"


def build(folder, *flags):
    """Compile the backend for the llama.cpp of the tests, and return its file. It has the name of Vulkan's in an archive."""
    if not shutil.which(COMPILER):
        pytest.skip("the stand-in GPU needs a C compiler (cc)")
    backend = folder / "libggml-vulkan.so"
    libraries = [library_file(library_folder(), name) for name in ("ggml-base", "ggml")]
    source = Path(__file__).with_suffix(".c")
    subprocess.run([COMPILER, "-shared", "-fPIC", "-o", backend, source, *libraries, *flags], check=True)
    return backend


def variables(backend, *gpus):
    """The environment in which llama.cpp finds these GPUs, and a node may take them."""
    return {"MESHD_DEVICE": "", "GGML_BACKEND_PATH": str(backend), "MESHD_TEST_GPUS": "".join(map(str, gpus))}


@contextmanager
def process_beside(backend, *gpus):
    """Yield what calls a function beside these GPUs. That is in another process, because the library never forgets one."""
    bindings = "meshd.inference.llama_engine.bindings"
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn"), importlib.import_module, (bindings,)) as pool:
        pool.submit(_set_variables, variables(backend, *gpus)).result()
        yield lambda function, *arguments: pool.submit(function, *arguments).result()


def _set_variables(values):
    os.environ.update(values)
