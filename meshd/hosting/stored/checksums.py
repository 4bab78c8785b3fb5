"""The check of weights before a load: by SHA-256 once, and then by CRC-32 while nobody writes to their files.

Every byte is read each time, since a worn disk changes bits without a trace. A checksum finds that as well, and is
several times as fast on processors without instructions for SHA-256, such as a Pi 4's. Blocking. Errors: OSError,
ModelRefused.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Collection, Mapping
from pathlib import Path

from meshd.inference.passed_checks import PassedChecks
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.digest import damaged_tensors, hash_tensors
from meshd.models.formats.manifest import Manifest
from meshd.models.unfinished.holes import HoleSearch
from meshd.models.unfinished.stored import searching


def damaged_before_load(
    folder: Path,
    manifest: Manifest,
    tensors: Collection[TensorInfo],
    progress: Progress | None = None,
    search: HoleSearch | None = None,
) -> list[str]:
    """Return the names of those ``tensors`` whose bytes are not the manifest's. ``search`` sees all bytes."""
    search = search or HoleSearch()
    passed = PassedChecks(folder.parent)
    written = {file: (folder / file).stat().st_ctime_ns for file in sorted({tensor.file for tensor in tensors})}
    check = "weights", manifest.spec.digest, sorted(map(repr, tensors)), written
    known = passed.result_of(*check)
    new_crc32 = searching(search, lambda _tensor: _Crc32())
    if known is not None and known == _joined(hash_tensors(folder, tensors, progress, new=new_crc32)):
        return []
    hashes = {tensor.name: _Sha256WithCrc32() for tensor in tensors}
    damaged = damaged_tensors(
        folder, manifest, tensors, progress, searching(search, lambda tensor: hashes[tensor.name])
    )
    if not damaged:
        passed.add(*check, result=_joined({name: each.crc32.hexdigest() for name, each in hashes.items()}))
    return damaged


def _joined(checksums: Mapping[str, str]) -> int:
    return int.from_bytes(hashlib.sha256(ascii(sorted(checksums.items())).encode()).digest()[:8])


class _Crc32:
    def __init__(self) -> None:
        self._value = 0

    def update(self, data: memoryview, /) -> None:
        self._value = zlib.crc32(data, self._value)

    def hexdigest(self) -> str:
        return f"{self._value:08x}"


class _Sha256WithCrc32:
    """A SHA-256 that also takes the checksum of the very bytes that it reads."""

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()
        self.crc32 = _Crc32()

    def update(self, data: memoryview, /) -> None:
        self._sha256.update(data)
        self.crc32.update(data)

    def hexdigest(self) -> str:
        return self._sha256.hexdigest()
