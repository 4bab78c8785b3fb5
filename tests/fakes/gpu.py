"""Stand-in GPUs for llama.cpp: a backend (gpu.c) that computes on the processor, and can be of any size, slow or broken."""

import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

import pytest

from meshd.inference.llama_engine.location import library_file, library_folder

COMPILER = "cc"
FAST = -1


@dataclass(frozen=True)
class StandIn:
    """One GPU. The first is named Vulkan0, the second Vulkan1.

    ``fault``: it ``crashes`` when it is listed, ``refuses`` to start, or ``aborts``, ``fails``, ``hangs`` or ``miscomputes``
    in a computation. With ``only_models`` a single product works, as the trial computes it. With a ``trigger`` the fault exists
    only while that file does. ``delay_ms`` is added to every computation; a `FAST` one repeats a product in no time.
    """

    mb: int = 4000
    built_in: bool = False
    fault: str = "none"
    only_models: bool = False
    trigger: Path | None = None
    delay_ms: int = 0

    def __str__(self):
        kind = "built-in" if self.built_in else "dedicated"
        only = "models" if self.only_models else "all"
        return f"{self.mb} {kind} {self.delay_ms * 1000} {self.fault} {only} {self.trigger or '-'};"


def build(folder):
    """Compile the backend for the llama.cpp of the tests, and return its file. It has the name of Vulkan's in an archive."""
    if not shutil.which(COMPILER):
        pytest.skip("the stand-in GPU needs a C compiler")
    backend = folder / "libggml-vulkan.so"
    libraries = [library_file(library_folder(), name) for name in ("ggml-base", "ggml")]
    source = Path(__file__).with_suffix(".c")
    subprocess.run([COMPILER, "-shared", "-fPIC", "-o", backend, source, *libraries], check=True)
    return backend


def variables(backend, *gpus):
    """The environment in which llama.cpp finds these GPUs."""
    return {"GGML_BACKEND_PATH": str(backend), "MESHD_TEST_GPUS": "".join(map(str, gpus))}
