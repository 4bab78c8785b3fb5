"""Safely deletes meshd's files from folders that may also contain user files. Calls block and raise OSError.

The caller lists each file that meshd created. Symlinks, files reached through symlinks and non-empty folders are never
deleted. ``tests/test_deletions.py`` lists all code that deletes files in another way, with the reason why that is safe.
"""

from __future__ import annotations

import contextlib
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_JUNCTION: Final = 0xA0000003  # IO_REPARSE_TAG_MOUNT_POINT identifies a Windows junction, which is a link to a folder.


def is_real_folder(path: Path) -> bool:
    """Whether ``path`` is a folder, and not a link to one."""
    try:
        status = path.lstat()
    except (FileNotFoundError, NotADirectoryError):
        return False
    return stat.S_ISDIR(status.st_mode) and getattr(status, "st_reparse_tag", 0) != _JUNCTION


def is_real_file(path: Path) -> bool:
    """Whether ``path`` is a regular file, and not a link to one."""
    return path.is_file() and not path.is_symlink()


def entries(folder: Path) -> list[Path]:
    """List a folder. The result is empty for a symlink or a missing folder."""
    with contextlib.suppress(FileNotFoundError):
        if is_real_folder(folder):
            return sorted(folder.iterdir())
    return []


def size_of(paths: Iterable[Path]) -> int:
    """Return the total size in bytes of the files in ``paths``. Hard links to one file count once."""
    sizes = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            status = path.lstat()
            if stat.S_ISREG(status.st_mode):
                sizes[status.st_ino or path] = status.st_size  # Some file systems have no inode numbers.
    return sum(sizes.values())


def delete_own(folder: Path, paths: Iterable[Path]) -> None:
    """Delete the files in ``paths``, in order, and any listed folders that are empty by then.

    All paths must be under ``folder``. Only ``folder`` itself may be a symlink, because the user chose it for meshd's
    files.
    """
    for path in paths:
        between = path.relative_to(folder).parents[:-1]
        if ".." in path.relative_to(folder).parts or not all(is_real_folder(folder / each) for each in between):
            continue
        if is_real_file(path):
            path.unlink(missing_ok=True)
        elif is_real_folder(path):
            with contextlib.suppress(OSError):
                path.rmdir()
