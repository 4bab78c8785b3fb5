"""Imports without the garbage collector, which takes a fifth of their time and finds next to nothing."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def paused_collector() -> Iterator[None]:
    """Pause the garbage collector while many objects are made that all stay in use."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Pause the garbage collector for the large imports of a process's start.

    Later collections skip all that exists after them, also the one at exit.
    """
    modules = len(sys.modules)
    with paused_collector():
        yield
        if len(sys.modules) > modules:
            gc.freeze()
