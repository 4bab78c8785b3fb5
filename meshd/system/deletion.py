"""Deletes files in folders where people may keep files too. Blocking. Errors: OSError.

The caller names each file that meshd made. Nothing else goes: no link, nothing behind a link, and no folder that has anything
left in it. ``tests/test_deletions.py`` lists every place that deletes in another way, with the reason why that is safe.
"""

from __future__ import annotations

import contextlib
import stat
from collections.abc import Iterable
from pathlib import Path
from typing import Final

_JUNCTION: Final = 0xA0000003  # IO_REPARSE_TAG_MOUNT_POINT: Windows' link to a folder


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
    """Return the paths in a folder; none for a link, or for a folder that is gone."""
    with contextlib.suppress(FileNotFoundError):
        if is_real_folder(folder):
            return sorted(folder.iterdir())
    return []


def size_of(paths: Iterable[Path]) -> int:
    """The bytes of the files among ``paths``. Hard links to one file count once."""
    sizes = {}
    for path in paths:
        with contextlib.suppress(FileNotFoundError):
            status = path.lstat()
            if stat.S_ISREG(status.st_mode):
                sizes[status.st_ino or path] = status.st_size  # some file systems number no files
    return sum(sizes.values())


def delete_own(folder: Path, paths: Iterable[Path]) -> None:
    """Delete the files among ``paths``, in order, and the folders among them that are empty by then.

    All lie below ``folder``, which is the only one that may be a link: the owner chose it as a place for meshd's files.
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
