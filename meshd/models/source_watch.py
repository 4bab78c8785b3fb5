"""Detects local files that change during an import, so that a stored model never mixes two versions of its source.

An import opens its files many times, in several threads and processes. Keeping them open would protect against a
rename, but not against an in-place write. This module therefore compares each file's metadata before the first read and
after the last. A new ctime alone is ambiguous: `chmod` causes it, and so does a write whose mtime was restored. A checksum
decides that case. These functions block.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from time import sleep, time_ns
from typing import Final, NamedTuple

from meshd.errors import ModelRefused
from meshd.models.storage.checksums import new_checksum

_SECOND_NS: Final = 10**9
# File timestamps have a resolution of one kernel tick on most file systems, and of up to two seconds on those that
# store only whole seconds, such as FAT.
_FINE_RESOLUTION_NS: Final = 16 * 10**6
_COARSE_RESOLUTION_NS: Final = 2 * _SECOND_NS
# Larger files get a checksum only in an import's second attempt, because every import would otherwise read them twice.
_SMALL_FILE_BYTES: Final = 64 << 20


class SourceChanged(ModelRefused):
    """A file was modified, replaced or deleted while it was being imported."""

    def __init__(self, path: Path) -> None:
        super().__init__(
            f"{path} changed during the import, so nothing was stored: try again when it is no longer being written"
        )


class SourceTouched(SourceChanged):
    """Only the ctime of a file without a checksum has changed. Repeat the import with `SourceWatch.checksums_all`."""


class FileVersion(NamedTuple):
    """The metadata that identifies a version of a file.

    The inode is omitted, as it is unstable on FAT and some network shares.
    """

    real_path: str
    size_bytes: int
    mtime_ns: int
    ctime_ns: int


def version_of(path: Path) -> FileVersion | None:
    """Return the current version of a file, or None if it does not exist or is inaccessible."""
    try:
        status = path.stat()
    except OSError:
        return None
    return FileVersion(os.path.realpath(path), status.st_size, status.st_mtime_ns, status.st_ctime_ns)


class SourceWatch:
    """Remembers the versions of the files that an import reads, and raises SourceChanged if one differs later."""

    def __init__(self) -> None:
        self.checksums_all = False
        self._versions: dict[Path, FileVersion | None] = {}
        self._checksums: dict[Path, bytes | None] = {}
        self._is_guarding = False

    def add(self, *paths: Path) -> None:
        """Start to watch files, which need not exist. Call this before their first read."""
        added = {path: version_of(path) for path in paths if path not in self._versions}
        self._versions |= added
        if wait_ns := max((_racy_ns(version) for version in added.values() if version), default=0):
            sleep(wait_ns / _SECOND_NS)
        for path, version in added.items():
            if self._is_guarding and version and (self.checksums_all or version.size_bytes <= _SMALL_FILE_BYTES):
                self._checksums[path] = _checksum(path)

    def check(self, path: Path, *, is_final: bool = False) -> None:
        """Raise SourceChanged if a watched file has changed. Only the final check reads a file that has a new ctime."""
        before, now = self._versions[path], version_of(path)
        if _without_ctime(now) != _without_ctime(before):
            raise SourceChanged(path)
        if is_final and now != before:
            if (checksum := self._checksums.get(path)) is None:
                raise SourceTouched(path)
            if _checksum(path) != checksum:
                raise SourceChanged(path)

    @contextmanager
    def guarding(self, paths: Iterable[Path]) -> Iterator[None]:
        """Watch ``paths``, and the files that are added inside this block, and check them all at its end.

        SourceChanged replaces any other error of the block, because a half-written file can break a parser in any way.
        """
        self._versions, self._checksums, self._is_guarding = {}, {}, True
        self.add(*paths)
        try:
            yield
        except Exception:
            self._check_all()
            raise
        finally:
            self._is_guarding = False
        self._check_all()

    def _check_all(self) -> None:
        for is_final in (False, True):  # A certain change in one file outranks a possible one in another.
            for path in self._versions:
                self.check(path, is_final=is_final)


def _without_ctime(version: FileVersion | None) -> FileVersion | None:
    return version and version._replace(ctime_ns=0)


def _checksum(path: Path) -> bytes | None:
    """Return the checksum of a regular file's contents, or None if they cannot be read."""
    checksum = new_checksum()
    try:
        if not path.is_file():
            return None
        with path.open("rb") as file:
            while piece := file.read(1 << 20):
                checksum.update(piece)
    except OSError:
        return None
    return checksum.digest()


def _racy_ns(version: FileVersion) -> int:
    """Return how many nanoseconds to wait until any further write to a recently modified file would change its timestamp."""
    resolution_ns = _FINE_RESOLUTION_NS if version.mtime_ns % _SECOND_NS else _COARSE_RESOLUTION_NS
    age_ns = time_ns() - version.mtime_ns
    return resolution_ns - age_ns if abs(age_ns) < resolution_ns else 0
