"""Detects a full disk, and updates small files on one.

Starting a node and updating the model store's registry must still work then, so that the user can free space.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from pathlib import Path
from typing import Final

# A disk with less free space than this counts as full.
_NO_SPACE_BYTES: Final = 256 << 10


def is_full(error: OSError) -> bool:
    """Whether a write has failed because the disk, or the user's quota on it, is full."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def has_no_space(folder: Path) -> bool:
    """Return whether a folder's disk is full or nearly full. The result is False if that is unknown."""
    try:
        return shutil.disk_usage(folder).free < _NO_SPACE_BYTES
    except OSError:
        return False


def overwrite(path: Path, data: bytes) -> None:
    """Overwrite a file in place, which needs no free block unless the file grows. Raises OSError.

    The old content is restored after an error, but not after a power cut. The file must therefore fit in one sector, or
    its reader must detect corruption.
    """
    before = path.read_bytes()
    try:
        _write_over(path, data)
    except OSError:
        with contextlib.suppress(OSError):
            _write_over(path, before)
        raise


def _write_over(path: Path, data: bytes) -> None:
    with path.open("r+b") as file:
        file.write(data)
        file.truncate()
        os.fsync(file.fileno())
