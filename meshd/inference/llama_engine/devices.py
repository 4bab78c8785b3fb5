"""Detects the CPU features and GPUs that this build of llama.cpp can use.

``python -m meshd.inference.llama_engine.devices`` prints the GPUs as JSON. The daemon runs it as a subprocess
(`hosting/replica/placement.py`), because a GPU driver takes memory and may crash. The module imports no third-party
packages, so that it starts quickly.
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

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.location import (
    LOAD_ORDER_FILE,
    blocked_by_windows,
    library_file,
    library_folder,
    loading_folder,
)
from meshd.system import nvml
from meshd.system.device import Gpu

_CPU, _DEDICATED, _INTEGRATED = 0, 1, 2  # These are values of ``ggml_backend_dev_type``.
_MAPS_HOST_MEMORY: Final = 2  # This is the index of ``buffer_from_host_ptr`` in ``ggml_backend_dev_caps``.
_WARNING_LOG_LEVELS: Final = (3, 4)  # These are the ``ggml_log_level`` values for warnings and errors.
_BACKENDS: Final = {"mtl": "mps", "metal": "mps"}  # This maps llama.cpp's backend names to those of ``--device``.
_CPU_LIBRARIES: Final = frozenset({"base", "cpu", "blas", "rpc"})  # These parts of ggml drive no GPU.
UNLOADABLE: Final = "does not load"  # These words mark the line about a GPU backend that cannot be loaded.
_FEATURES: Final = (
    # Each entry has the Linux CPU flags, llama.cpp's name for the feature, and the cost of building without it.
    ({"avx2"}, "AVX2", "responses take several times as long"),
    ({"asimddp"}, "DOTPROD", "responses can take twice as long"),
    ({"i8mm", "sve"}, "MATMUL_INT8", "prompts take longer"),  # Official builds enable i8mm only with SVE.
    ({"avx512f"}, "AVX512", "prompts take longer"),
)


class ArenaOptions(ctypes.Structure):
    """A mirror of ``struct ggml_init_params``, which configures a ggml context (a memory arena for tensors)."""

    _fields_ = [("size", ctypes.c_size_t), ("memory", ctypes.c_void_p), ("no_alloc", ctypes.c_bool)]


class _Properties(ctypes.Structure):
    """A device's properties: ``struct ggml_backend_dev_props``."""

    _fields_ = [
        ("name", ctypes.c_char_p),
        ("description", ctypes.c_char_p),
        ("free", ctypes.c_size_t),
        ("total", ctypes.c_size_t),
        ("kind", ctypes.c_int),
        ("bus_id", ctypes.c_char_p),
        ("abilities", ctypes.c_bool * 64),  # The array is oversized, because new versions add capabilities.
    ]


@functools.cache
def shared_library(name: str) -> ctypes.CDLL:
    """Load one of llama.cpp's shared libraries."""
    return ctypes.CDLL(str(_linked_file(preload_libraries(), name)))


def preload_libraries() -> Path:
    """Load llama.cpp's libraries by path and in dependency order, and return their folder. Raises OSError.

    The dynamic linker would prefer another llama.cpp in LD_LIBRARY_PATH, or in the original folder of a copied build.
    But it does not search for a library that is already loaded.
    """
    folder = loading_folder()
    for path in _load_order(folder):
        ctypes.CDLL(str(path))
    return folder


def _load_order(folder: Path) -> list[Path]:
    if (folder / LOAD_ORDER_FILE).exists():
        return [folder / name for name in (folder / LOAD_ORDER_FILE).read_text(encoding="utf-8").split()]
    base, ggml, llama = (_linked_file(folder, name) for name in ("ggml-base", "ggml", "llama"))
    if ".so" not in ggml.suffixes or not ggml.exists():
        return []
    # ggml's file names the backends that it links to. The others are loaded by path when they are needed.
    linked = (folder / name.decode() for name in re.findall(rb"libggml-[\w-]+\.so[.\d]*", ggml.read_bytes()))
    return [path for path in (base, *linked, ggml, llama) if path.exists()]


def _linked_file(folder: Path, name: str) -> Path:
    """Return the path of one of llama.cpp's shared libraries.

    A wheel contains copies instead of symlinks, and each copy would have its own global state. The ggml libraries are
    therefore opened by the versioned file names that llama.cpp itself uses.
    """
    versioned = [*folder.glob(f"lib{name}.so.?"), *folder.glob(f"lib{name}.?.dylib")]
    is_linked = name.startswith("ggml") and len(versioned) == 1
    return versioned[0] if is_linked else library_file(folder, name)


def library_version() -> str:
    """Load llama.cpp and return its version without a suffix such as ``-dev``, or "" if it is too old to report one."""
    *_, llama = [shared_library(name) for name in ("ggml-base", "ggml", "llama")]
    if not hasattr(llama, "llama_version"):
        return ""
    llama.llama_version.restype = ctypes.c_char_p
    return str(llama.llama_version().decode().partition("-")[0])


def library_commit() -> str:
    """Return the abbreviated commit from which the library was built, which may have a suffix or be "unknown"."""
    commit = getattr(shared_library("ggml-base"), "ggml_commit", None)
    if commit is None:
        return "unknown"
    commit.restype = ctypes.c_char_p
    return str(commit().decode())


@functools.cache
def load_backends() -> None:
    """Initialise llama.cpp with only its CPU backend. Raises EngineFailed.

    Official builds ship that backend as separate files. GPU backends are not loaded until `gpus` is called, so a broken
    driver cannot crash a CPU-only process.
    """
    # On an abort, ggml would start a debugger whose output hides the error message.
    os.environ.setdefault("GGML_NO_BACKTRACE", "1")
    if not backend_call("dev_by_type", ctypes.c_void_p, _CPU):
        backend_call("load", ctypes.c_void_p, os.fsencode(_best_cpu_backend()))
    if not backend_call("dev_by_type", ctypes.c_void_p, _CPU):
        raise EngineFailed(f"llama.cpp in {loading_folder()} cannot load its kernels: run `meshd install`")
    shared_library("llama").llama_backend_init()


def _best_cpu_backend() -> Path:
    """Return the path of the CPU backend with the highest ``ggml_backend_score`` on this machine.

    llama.cpp's own search is not used, because it would also load every GPU backend.
    """
    scores: dict[Path, int] = {}
    problem = ""
    for path in sorted(loading_folder().glob("*ggml-cpu*")):
        try:
            backend = ctypes.CDLL(str(path))
        except OSError as error:
            problem = f" ({error})"
        else:
            scores[path] = backend.ggml_backend_score() if hasattr(backend, "ggml_backend_score") else 1
    if not any(scores.values()):
        remedy = blocked_by_windows(problem) or "run `meshd install`"
        raise EngineFailed(f"llama.cpp has no kernels for this CPU{problem}: {remedy}")
    return max(scores, key=scores.__getitem__)


@functools.cache
def _load_gpu_backends() -> None:
    """Load the GPU backends from llama.cpp's own folder.

    By default llama.cpp would search next to the Python executable and in the working folder, and run any code it found
    there.
    """
    load_backends()
    # Add llama.cpp's folder to the DLL search path. Otherwise Windows would not find the bundled CUDA libraries, and
    # would prefer the system's HIP libraries to the bundled ones.
    if sys.platform == "win32":
        ctypes.windll.kernel32.SetDllDirectoryW(str(loading_folder()))
    backend_call("load_all_from_path", None, os.fsencode(loading_folder()))


def _backend_faults() -> Iterator[str]:
    """Yield why each GPU backend in llama.cpp's folder cannot be loaded. llama.cpp skips such a backend silently."""
    for path in sorted(loading_folder().iterdir()):
        found = re.fullmatch(r"(?:lib)?ggml-([a-z]+)[\w-]*\.(so|dll)", path.name)
        if found and found[1] not in _CPU_LIBRARIES:
            try:
                ctypes.CDLL(str(path), winmode=0)  # With this mode, Windows finds the same dependencies as for ggml.
            except OSError as error:
                yield f"{path.name} {UNLOADABLE}: {str(error).replace(str(path), path.name)}"


def processor() -> ctypes.c_void_p:
    """Return the ggml device handle of the CPU. Raises EngineFailed."""
    load_backends()
    return ctypes.c_void_p(backend_call("dev_by_type", ctypes.c_void_p, _CPU))


def _write_warning(level: int, text: bytes, _data: int) -> None:
    if level in _WARNING_LOG_LEVELS:
        sys.stderr.write(text.decode(errors="replace"))


_LOG_CALLBACK: Final = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p)(_write_warning)


def log_only_warnings() -> None:
    """Limit llama.cpp's log to warnings and errors, because the parent process reads stderr to diagnose failures."""
    shared_library("ggml-base").ggml_log_set(_LOG_CALLBACK, None)


def llama_may_have_gpus() -> bool:
    """Return False if the installed backend libraries show that llama.cpp was built without GPU support."""
    if os.environ.get("GGML_BACKEND_PATH"):  # This variable makes llama.cpp load an extra backend.
        return True
    if (folder := library_folder()) is None:
        return True
    try:
        backends = {found[1] for path in folder.iterdir() if (found := re.search(r"ggml-([a-z]+)", path.name))}
    except OSError:
        return True
    return "cpu" not in backends or not backends <= _CPU_LIBRARIES


def backend_call(name: str, result: Any, *arguments: Any) -> Any:
    """Call the C function ``ggml_backend_<name>``, whose return value has the ctypes type ``result``."""
    # Both libraries are searched, because Windows does not resolve symbols through a library's dependencies.
    symbol = f"ggml_backend_{name}"
    function = getattr(shared_library("ggml"), symbol, None) or getattr(shared_library("ggml-base"), symbol)
    function.restype = result
    return function(*arguments)


def gpus() -> Iterator[tuple[Gpu, ctypes.c_void_p]]:
    """Yield each GPU with its ggml device handle."""
    _load_gpu_backends()
    for index in range(backend_call("dev_count", ctypes.c_size_t)):
        handle = ctypes.c_void_p(backend_call("dev_get", ctypes.c_void_p, ctypes.c_size_t(index)))
        kind = backend_call("dev_type", ctypes.c_int, handle)
        if kind not in (_DEDICATED, _INTEGRATED):
            continue
        name, model = (
            backend_call(f"dev_{what}", ctypes.c_char_p, handle).decode() for what in ("name", "description")
        )
        backend = name.rstrip("0123456789").lower()
        backend = _BACKENDS.get(backend, backend)
        yield Gpu(name, backend, model, _free_bytes(handle), integrated=kind == _INTEGRATED or backend == "mps"), handle


def properties_of(handle: ctypes.c_void_p) -> _Properties:
    """Return a device's name, kind, memory and capabilities."""
    properties = _Properties()
    backend_call("dev_get_props", None, handle, ctypes.byref(properties))
    return properties


def maps_host_memory(handle: ctypes.c_void_p) -> bool:
    """Whether a device can compute directly on host memory without copying it, as Metal does."""
    return bool(properties_of(handle).abilities[_MAPS_HOST_MEMORY])


def _free_bytes(handle: ctypes.c_void_p) -> int:
    """Return a GPU's free bytes as its backend reports them, or as the card's driver does if that is less."""
    properties = properties_of(handle)
    is_card = properties.kind == _DEDICATED and properties.bus_id
    left = nvml.free_bytes(properties.bus_id) if is_card else None
    return int(properties.free if left is None else min(properties.free, left))


def gpu_named(name: str) -> tuple[Gpu, ctypes.c_void_p]:
    """Return the GPU called ``name`` and its device handle. Raises EngineFailed if it has disappeared."""
    for gpu, handle in gpus():
        if gpu.name == name:
            return gpu, handle
    raise EngineFailed(f"llama.cpp does not find the GPU {name} any more")


def unused_features(system_info: str, features: Collection[str]) -> list[str]:
    """Return a warning about the most valuable CPU feature that the llama.cpp build does not use, if any."""
    used = re.findall(r"(\w+) = 1", system_info)
    remedy = "compile it on this device (docs/install.md, Compiling llama.cpp)"
    return [
        f"llama.cpp was built without {name}, which this CPU has: {cost}; {remedy}"
        for flags, name, cost in _FEATURES
        if flags.issubset(features) and name not in used
    ][:1]


if __name__ == "__main__":
    log_only_warnings()
    found = [asdict(gpu) for gpu, _ in gpus()]
    sys.stderr.writelines(f"\n{fault}\n" for fault in _backend_faults())
    sys.stdout.write(f"\n{json.dumps(found)}\n")  # The JSON gets its own line, because a driver may print too.
