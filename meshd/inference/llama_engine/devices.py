"""Device detection: the CPU features and GPUs that this build of llama.cpp can use.

``python -m meshd.inference.llama_engine.devices`` prints the GPUs as JSON. The daemon runs it as a subprocess
(`hosting/placement.py`), because a GPU driver takes memory and may crash. Standard library only, so it starts quickly.
"""

from __future__ import annotations

import ctypes
import functools
import json
import os
import re
import sys
from collections.abc import Collection, Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any, Final

from meshd.device import Gpu
from meshd.errors import EngineFailed
from meshd.inference.llama_engine.location import library_file, library_folder

_CPU, _DEDICATED, _INTEGRATED = 0, 1, 2  # ggml_backend_dev_type
_BACKENDS: Final = {"mtl": "mps", "metal": "mps"}  # as ``--device`` names them
_FEATURES: Final = (
    # Linux's name, the library's name, what its absence costs
    ("avx2", "AVX2", "answers take several times as long"),
    ("asimddp", "DOTPROD", "answers can take twice as long"),
    ("i8mm", "MATMUL_INT8", "prompts take longer"),
    ("avx512f", "AVX512", "prompts take longer"),
)


def _libraries() -> Path:
    if (folder := library_folder()) is None:
        raise FileNotFoundError("llama.cpp is not installed here: run `meshd install`")
    return folder


@functools.cache
def shared_library(name: str) -> ctypes.CDLL:
    """Load one of llama.cpp's libraries."""
    return ctypes.CDLL(str(library_file(_libraries(), name)))


@functools.cache
def load_backends() -> None:
    """Start the library. An official build picks its kernels now, from the files beside it. Raises EngineFailed.

    Left to itself, it would look for them beside Python and in the current folder, and run what it finds there.
    """
    if not backend_call("reg_count", ctypes.c_size_t):
        backend_call("load_all_from_path", None, os.fsencode(_libraries()))
    if not backend_call("dev_by_type", ctypes.c_void_p, _CPU):
        raise EngineFailed(f"llama.cpp in {_libraries()} has no kernels for this processor: run `meshd install`")
    shared_library("llama").llama_backend_init()


def llama_may_have_gpus() -> bool:
    """False if llama.cpp was built with no backend beside the processor's, each of which is a library of its own."""
    try:
        backends = {found[1] for path in _libraries().iterdir() if (found := re.search(r"ggml-([a-z]+)", path.name))}
    except OSError:
        return True
    return "cpu" not in backends or not backends <= {"base", "cpu", "blas", "rpc"}


def backend_call(name: str, result: Any, *arguments: Any) -> Any:
    """Call ``ggml_backend_NAME``."""
    symbol = f"ggml_backend_{name}"  # Windows does not look for it in a library's dependencies
    function = getattr(shared_library("ggml"), symbol, None) or getattr(shared_library("ggml-base"), symbol)
    function.restype = result
    return function(*arguments)


def gpus() -> Iterator[tuple[Gpu, ctypes.c_void_p]]:
    """Each GPU, with the library's handle of it."""
    load_backends()
    for index in range(backend_call("dev_count", ctypes.c_size_t)):
        handle = ctypes.c_void_p(backend_call("dev_get", ctypes.c_void_p, ctypes.c_size_t(index)))
        kind = backend_call("dev_type", ctypes.c_int, handle)
        if kind not in (_DEDICATED, _INTEGRATED):
            continue
        free, total = ctypes.c_size_t(), ctypes.c_size_t()
        backend_call("dev_memory", None, handle, ctypes.byref(free), ctypes.byref(total))
        name, model = (
            backend_call(f"dev_{what}", ctypes.c_char_p, handle).decode() for what in ("name", "description")
        )
        backend = name.rstrip("0123456789").lower()
        backend = _BACKENDS.get(backend, backend)
        yield Gpu(name, backend, model, free.value, integrated=kind == _INTEGRATED or backend == "mps"), handle


def unused_features(system_info: str, processor: Collection[str]) -> list[str]:
    """A warning for the most valuable feature that the processor has and the build does not use, if there is one."""
    used = re.findall(r"(\w+) = 1", system_info)
    cure = "compile it on this device (docs/models.md, GGUF)"
    return [
        f"llama.cpp was built without {name}, which this processor has: {cost}; {cure}"
        for flag, name, cost in _FEATURES
        if flag in processor and name not in used
    ][:1]


if __name__ == "__main__":
    json.dump([asdict(gpu) for gpu, _ in gpus()], sys.stdout)
