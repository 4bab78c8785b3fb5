"""Finds out what a folder is stored on, and whether its disk is mounted. These functions block."""

from __future__ import annotations

import os
import re
import sys
from contextlib import suppress
from pathlib import Path
from typing import Final

_FSTAB: Final = Path("/etc/fstab")
_MOUNTED: Final = Path("/proc/self/mounts")
_MOUNT_FOLDERS: Final = tuple(map(Path, ("/mnt", "/media", "/run/media", "/Volumes")))


def is_in_ram(folder: Path) -> bool:
    """Return whether Linux keeps a folder's files in memory. Raises OSError if the folder is missing."""
    number = _device_number(folder)
    with suppress(OSError):
        table = os.fsdecode(Path("/proc/self/mountinfo").read_bytes())
        return bool(re.search(rf"^\d+ \d+ {number} .* - (tmpfs|ramfs) ", table, re.MULTILINE))
    return False


def is_on_card(folder: Path) -> bool:
    """Return whether Linux has a folder on an SD card or on eMMC. Raises OSError if the folder is missing."""
    return "/mmcblk" in os.path.realpath(f"/sys/dev/block/{_device_number(folder)}")


def _device_number(folder: Path) -> str:
    number = folder.stat().st_dev
    written = ""
    if sys.platform != "win32":
        written = f"{os.major(number)}:{os.minor(number)}"
    return written


def vacant_mount_point(path: Path) -> Path | None:
    """Return the expected mount point at or above ``path`` if nothing is mounted there, otherwise None."""
    path = Path(os.path.realpath(path))
    expected = _mount_points(_FSTAB)
    with suppress(OSError):
        if usual := _usual_mount_point(path):
            expected.add(usual)
    for folder in (path, *path.parents):
        if folder in expected:
            on_the_way = (each for each in (path, *path.parents) if each.is_relative_to(folder))
            return None if any(map(_is_mounted, on_the_way)) else folder
    return None


def _usual_mount_point(path: Path) -> Path | None:
    """Return the likely mount point above ``path``, such as ``/mnt/disk``, if it is missing or empty.

    ``path`` itself is never returned, because ``/mnt/models`` may be an ordinary folder.
    """
    for folder in path.parents:
        if folder.parent in _MOUNT_FOLDERS and not _is_mounted(folder.parent):
            return None if folder.exists() and any(folder.iterdir()) else folder
    return None


def _is_mounted(folder: Path) -> bool:
    """Return whether ``folder`` is a mount point. A bind mount within one disk shows only in Linux's mount table."""
    return os.path.ismount(folder) or folder in _mount_points(_MOUNTED)


def _mount_points(table: Path) -> set[Path]:
    """Parse the mount points in an fstab-format file, decoding octal escapes. An unreadable file has none."""
    try:
        text = os.fsdecode(table.read_bytes())
    except OSError:
        return set()
    folders = re.findall(r"^[ \t]*[^#\s]\S*[ \t]+(/\S*)", text, re.MULTILINE | re.ASCII)
    return {Path(re.sub(r"\\([0-7]{3})", lambda code: chr(int(code[1], 8)), folder)) for folder in folders}
