"""Pauses garbage collection during imports, where it takes a fifth of the time and frees almost nothing."""

from __future__ import annotations

import gc
import sys
from collections.abc import Iterator
from contextlib import contextmanager


@contextmanager
def paused_collector() -> Iterator[None]:
    """Pause the garbage collector while many long-lived objects are created."""
    gc.disable()
    try:
        yield
    finally:
        gc.enable()


@contextmanager
def lasting_imports() -> Iterator[None]:
    """Pause the garbage collector during the large imports at startup.

    All objects are then frozen, so that later collections skip them, including the one at exit.
    """
    modules = len(sys.modules)
    with paused_collector():
        yield
        if len(sys.modules) > modules:
            gc.freeze()
