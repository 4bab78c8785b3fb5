"""Writing on a full disk, for the few small files that it takes to free it: the store's registry, and a node's start."""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
from pathlib import Path
from typing import Final

_NO_SPACE_BYTES: Final = 256 << 10


def is_full(error: OSError) -> bool:
    """Whether a write has failed because the disk, or the user's quota on it, is full."""
    return error.errno in (errno.ENOSPC, errno.EDQUOT)


def has_no_space(folder: Path) -> bool:
    """Whether the disk of a folder is full, or as good as. False if that cannot be told."""
    try:
        return shutil.disk_usage(folder).free < _NO_SPACE_BYTES
    except OSError:
        return False


def overwrite(path: Path, data: bytes) -> None:
    """Write over a file where it lies, which needs no free block if it does not grow. Raises OSError.

    A failure puts the old content back, but a power cut does not. So it must fit one sector, or its reader must notice damage.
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
