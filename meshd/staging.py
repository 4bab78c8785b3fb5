"""Temporary folders for files that are then moved into place. The installer uses this, so it needs only the standard library."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path


@contextmanager
def staging_folder(parent: Path) -> Iterator[Path]:
    """Yield a new hidden folder in ``parent`` with the usual permissions, and delete it afterwards. Raises OSError.

    `tempfile` makes private folders. On Windows, a file keeps their ACL when it is moved out, so what was installed from an
    elevated terminal would be readable by administrators only.
    """
    folder = parent.absolute() / f".{os.urandom(6).hex()}"
    folder.mkdir()
    try:
        yield folder
    finally:
        shutil.rmtree(folder, ignore_errors=True)  # Windows cannot delete a library that is still loaded.
