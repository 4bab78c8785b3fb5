"""The trial load of a llama.cpp library: ``python -m meshd.install.trial FOLDER [--bindings]``.

It runs in a process of its own, because a library for another processor ends that with an illegal instruction. It multiplies two
matrices, and prints the number of GPUs. Without ``--bindings`` it needs only the standard library.
"""

from __future__ import annotations

import ctypes
import importlib
import os
import sys
from pathlib import Path
from typing import Any, Final

from meshd.inference.llama_engine.location import library_file

VERSION: Final = "1.0.0"  # of `location.RELEASE`

_CPU, _GPUS = 0, (1, 2)  # ggml_backend_dev_type
_SIDE: Final = 64
_POINTER, _SIZE, _COUNT = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int64


class _Arena(ctypes.Structure):
    """``struct ggml_init_params``."""

    _fields_ = [("size", _SIZE), ("buffer", _POINTER), ("no_alloc", ctypes.c_bool)]


class _Library:
    def __init__(self, folder: Path) -> None:
        self._parts = [ctypes.CDLL(str(library_file(folder, name))) for name in ("ggml-base", "ggml", "llama")]

    def call(self, name: str, result: Any, *arguments: Any) -> Any:
        function = next((getattr(part, name) for part in self._parts if hasattr(part, name)), None)
        if function is None:
            sys.exit(f"it lacks {name}, so it is not llama.cpp {VERSION}")
        function.restype = result
        return function(*arguments)

    def make(self, name: str, *arguments: Any) -> ctypes.c_void_p:
        return _POINTER(self.call(name, _POINTER, *arguments))


def count_gpus(folder: Path) -> int:
    """Load the library and compute with it. Exits with the reason if it cannot."""
    library = _Library(folder)
    if (version := library.call("llama_version", ctypes.c_char_p).decode()).partition("-")[0] != VERSION:
        sys.exit(f"it is llama.cpp {version}, and meshd needs {VERSION}")
    library.call("ggml_backend_load_all_from_path", None, os.fsencode(folder))
    indices = range(library.call("ggml_backend_dev_count", _SIZE))
    devices = [library.make("ggml_backend_dev_get", _SIZE(index)) for index in indices]
    kinds = [library.call("ggml_backend_dev_type", ctypes.c_int, device) for device in devices]
    if _CPU not in kinds:
        for backend in folder.glob("*ggml-cpu*"):
            ctypes.CDLL(str(backend))  # ggml hides why one does not load
        sys.exit("it has no kernels for this processor")
    if _product(library, library.make("ggml_backend_dev_init", devices[kinds.index(_CPU)], None)) != _SIDE:
        sys.exit("it computes wrongly")
    return sum(kind in _GPUS for kind in kinds)


def _product(library: _Library, backend: ctypes.c_void_p) -> float:
    """Square a matrix of ones, and return the first element."""
    arena = library.make("ggml_init", _Arena(1 << 20, None, True))
    ones = library.make("ggml_new_tensor_2d", arena, 0, _COUNT(_SIDE), _COUNT(_SIDE))
    product, graph = library.make("ggml_mul_mat", arena, ones, ones), library.make("ggml_new_graph", arena)
    library.call("ggml_build_forward_expand", None, graph, product)
    library.make("ggml_backend_alloc_ctx_tensors", arena, backend)
    values = (ctypes.c_float * _SIDE**2)(*[1.0] * _SIDE**2)
    library.call("ggml_backend_tensor_set", None, ones, values, _SIZE(0), _SIZE(ctypes.sizeof(values)))
    library.call("ggml_backend_graph_compute", ctypes.c_int, backend, graph)
    library.call("ggml_backend_tensor_get", None, product, values, _SIZE(0), _SIZE(ctypes.sizeof(values)))
    return float(values[0])


if __name__ == "__main__":
    gpus = count_gpus(Path(sys.argv[1]))
    if "--bindings" in sys.argv:  # they look up every function at their import
        os.environ["LLAMA_CPP_LIB_PATH"] = sys.argv[1]
        importlib.import_module("meshd.inference.llama_engine.bindings")
    sys.stdout.write(f"\ngpus={gpus}\n")
