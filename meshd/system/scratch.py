"""Temporary files for libraries that accept only a path."""

from __future__ import annotations

import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

_DESCRIPTORS: Final = Path("/proc/self/fd")


@contextmanager
def scratch_file(name: str) -> Iterator[Path]:
    """Yield a path at which this process may write a temporary file.

    On Linux, the file is in no folder, so that a process that is killed leaves nothing behind. Elsewhere it is called
    ``name``.
    """
    if sys.platform == "linux" and _DESCRIPTORS.is_dir():
        with tempfile.TemporaryFile() as file:
            yield _DESCRIPTORS / str(file.fileno())
    else:
        with tempfile.TemporaryDirectory() as folder:
            yield Path(folder, name)
