"""Asks llama.cpp, in a child process, whether it knows a model architecture.

As a program, it takes the name and prints "known" or "unknown". With ``--needed`` it prints `Survey.needs_llama`.

llama.cpp has no list of its architectures in its API, so it is given a model that has nothing but the name. This needs
only the standard library, and takes a fraction of the time in which a worker starts.
"""

from __future__ import annotations

import ctypes
import functools
import mmap
import os
import re
import struct
import subprocess
import sys
from pathlib import Path
from typing import Final

from meshd.inference.llama_engine import devices, location
from meshd.system.python import module_command
from meshd.system.scratch import scratch_file

_LIMIT_S: Final = 120.0
_GGUF_VERSION: Final = 3
_GGUF_STRING: Final = 8
_GGUF_ALIGNMENT: Final = 32
_REFUSAL: Final = re.compile(rb"(unknown|unsupported) model architecture")


class _ModelOptions(ctypes.Structure):
    """An opaque and oversized ``struct llama_model_params``. Every supported ABI passes so large a struct in memory."""

    _fields_ = [("words", ctypes.c_uint64 * 128)]


def is_mentioned(architecture: str) -> bool:
    """Return whether the library contains this name. That needs no process, but a tokenizer may have the name too."""
    if (folder := location.library_folder()) is None:
        return False
    try:
        with (
            location.library_file(folder, "llama").open("rb") as file,
            mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data,
        ):
            return data.find(f"{architecture}\0".encode()) >= 0
    except (OSError, ValueError):
        return False


def is_unknown(architecture: str) -> bool:
    """Return whether this device's llama.cpp lacks an architecture. This call blocks.

    If the library cannot be asked, the result is False, and loading the model reports the cause.
    """
    folder = location.library_folder()
    try:
        return folder is not None and _answer(folder, architecture) == "unknown"
    except (OSError, ValueError, subprocess.SubprocessError):
        return False


@functools.lru_cache(maxsize=64)
def _answer(_folder: Path, architecture: str) -> str:
    command = module_command(__name__, architecture)
    child = subprocess.run(command, capture_output=True, timeout=_LIMIT_S, check=True)  # noqa: S603 - This runs a meshd module, without a shell.
    return child.stdout.decode(errors="replace").strip()


def _empty_model(architecture: str) -> bytes:
    def string(text: bytes) -> bytes:
        return struct.pack("<Q", len(text)) + text

    data = struct.pack("<4sIQQ", b"GGUF", _GGUF_VERSION, 0, 1)
    data += string(b"general.architecture") + struct.pack("<I", _GGUF_STRING) + string(architecture.encode())
    return data + bytes(-len(data) % _GGUF_ALIGNMENT)


def _library_knows(architecture: str) -> bool:
    log: list[bytes] = []
    callback_type = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p)
    callback = callback_type(lambda _level, text, _data: log.append(text))
    devices.load_backends()
    llama = devices.shared_library("llama")
    llama.llama_log_set(callback, None)
    llama.llama_model_default_params.restype = _ModelOptions
    with scratch_file("empty.gguf") as path:
        path.write_bytes(_empty_model(architecture))
        llama.llama_model_load_from_file(os.fsencode(path), llama.llama_model_default_params())
    llama.llama_log_set(None, None)
    return not any(map(_REFUSAL.search, log))


def _needed_library(architecture: str) -> str:
    """Return the value of ``--llama`` that other devices need for an architecture, or "" if the pin is enough.

    This must be called before the process loads llama.cpp.
    """
    pinned = location.pinned_folder()
    used = location.library_folder()
    is_chosen = used == location.chosen_folder()
    if used == pinned or (pinned is None and not is_chosen):
        return ""
    if pinned is not None:
        os.environ["LLAMA_CPP_LIB_PATH"] = str(pinned)
        if _library_knows(architecture):
            return ""
    record = location.choice_record()
    choice = record.choice if record and is_chosen else None
    return str(choice["name"]) if isinstance(choice, dict) and not choice.get("target") else "FOLDER"


if __name__ == "__main__":
    if sys.argv[2:] == ["--needed"]:
        sys.stdout.write(_needed_library(sys.argv[1]))
    else:
        sys.stdout.write("known" if _library_knows(sys.argv[1]) else "unknown")
