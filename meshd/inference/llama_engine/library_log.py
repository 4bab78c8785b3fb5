"""Captures llama.cpp's log, which is the only source of error details and, on Metal, the only sign of a failure."""

from __future__ import annotations

import contextlib
import ctypes
import sys
from collections.abc import Iterator
from typing import Final

from meshd.inference.gpu_trial import is_out_of_memory

_ERROR: Final = 4  # llama.cpp logs errors with this ``ggml_log_level`` value.
# At most this many recent log lines, and this many errors per GPU operation, are kept.
_KEPT_LINES: Final = 8

_lines: list[str] = []  # These are the most recent log lines.
_listeners: list[list[str]] = []
# Each active `watching_gpu` block has a list here. It collects only the first errors, which cause the later ones.
_watchers: list[list[str]] = []


class GpuFailed(SystemExit):
    """Raised when a GPU fails. A failed GPU rejects all further work, so the worker exits and the node restarts it."""


@contextlib.contextmanager
def logged() -> Iterator[list[str]]:
    """Collect the lines that llama.cpp logs inside this ``with`` block."""
    lines: list[str] = []
    _listeners.append(lines)
    try:
        yield lines
    finally:
        _listeners.pop()


@contextlib.contextmanager
def watching_gpu() -> Iterator[list[str]]:
    """Collect the errors that llama.cpp logs inside this ``with`` block, and raise GpuFailed if any remain at the end."""
    errors: list[str] = []
    _watchers.append(errors)
    try:
        yield errors
    except OSError as error:
        # Vulkan throws C++ exceptions. ctypes catches them on Windows, and on other systems the process aborts.
        errors.append(str(error))
    finally:
        _watchers.pop()
    if errors:
        raise GpuFailed(f"llama.cpp did not compute on the GPU: {_cause(errors)}")


def _cause(errors: list[str]) -> str:
    """Return the out-of-memory error if there is one, and otherwise the first two errors.

    Two are needed because Metal gives the reason in its second error message.
    """
    return next(filter(is_out_of_memory, errors), "; ".join(errors[:2]))


def last_error() -> str:
    """Return the most recent error line in llama.cpp's log."""
    return next((line for line in reversed(_lines) if "error" in line.lower()), "it gives no reason")


def _note(level: int, text: bytes, _data: int) -> None:
    line = text.decode("utf-8", "replace").strip()
    for lines in (_lines, *_listeners):
        lines.append(line)
    del _lines[:-_KEPT_LINES]
    for errors in _watchers:
        if level == _ERROR and len(errors) < _KEPT_LINES:
            errors.append(" ".join(line.split()))


def _report_abort(message: bytes) -> None:
    """Print the reason for a llama.cpp abort, adding the logged cause because CUDA's ``message`` has only the location."""
    cause = _cause(_watchers[-1] if _watchers else list(filter(is_out_of_memory, _lines)))
    place = message.decode("utf-8", "replace").strip()
    sys.stderr.write(f"{place}: {cause}\n" if cause else f"{place}\n")
    sys.stderr.flush()


ABORT_CALLBACK: Final = ctypes.CFUNCTYPE(None, ctypes.c_char_p)(_report_abort)
LOG_CALLBACK: Final = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p)(_note)
