"""Verifies files against the hashes recorded by the Hugging Face Hub, its cache, Ollama and LM Studio.

A hash is a SHA-256, or git's blob SHA-1 for small files on the Hub. All calls block, and may raise ModelRefused or
OSError.
"""

from __future__ import annotations

import hashlib
import re
import zlib
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshd.errors import ModelRefused
from meshd.models.files import Progress

# This matches a SHA-256 or SHA-1 hash in hexadecimal.
_HASH: Final = re.compile(r"[0-9a-f]{64}|[0-9a-f]{40}")
_SHA1_HEX_LENGTH: Final = 40
# Files are read and hashed in chunks of this size.
_PIECE_BYTES: Final = 4 << 20
_DOWNLOAD_METADATA_FOLDER: Final = ".cache/huggingface/download"


@dataclass(slots=True)
class Excerpt:
    """A byte range ``[start, end)`` that was read separately from the rest of its file, and its CRC-32."""

    start: int
    end: int
    crc: int = 0

    def extend(self, piece: bytes | memoryview) -> None:
        self.end += len(piece)
        self.crc = zlib.crc32(piece, self.crc)


class FileCheck:
    """Hashes a file incrementally and compares the result with the expected hash ``stated``.

    The comparison is skipped if ``stated`` is not a hash. The hash covers only the whole file, so byte ranges read
    earlier (``excerpts``), such as the header, are verified by comparing them with the same bytes of the whole file.
    """

    def __init__(self, stated: str, size_bytes: int, excerpts: Iterable[Excerpt] = ()) -> None:
        self._stated = stated
        self._hash = hashlib.sha256()
        if len(stated) == _SHA1_HEX_LENGTH:
            self._hash = hashlib.sha1(b"blob %d\0" % size_bytes, usedforsecurity=False)
        self._excerpts = [(replace(each), Excerpt(each.start, each.start)) for each in excerpts]
        self._at = 0

    def update(self, piece: bytes) -> None:
        self._hash.update(piece)
        end = self._at + len(piece)
        for before, now in self._excerpts:
            if before.start < end and self._at < before.end:
                now.extend(memoryview(piece)[now.end - self._at : before.end - self._at])
        self._at = end

    @property
    def digest(self) -> str:
        """The hash of the bytes so far."""
        return self._hash.hexdigest()

    @property
    def passed(self) -> bool:
        has_hash = not is_hash(self._stated) or self.digest == self._stated
        return has_hash and all(before == now for before, now in self._excerpts)

    def read(self, path: Path, tell: Progress | None = None) -> bool:
        """Hash a whole local file, and return whether it passed the check."""
        size_bytes = path.stat().st_size
        with path.open("rb") as file:
            while piece := file.read(_PIECE_BYTES):
                self.update(piece)
                if tell is not None:
                    tell("hash", self._at, size_bytes)
        return self.passed


def is_hash(text: str) -> bool:
    """Return whether ``text`` is a SHA-256 or SHA-1 hash. A mirror's ETag may be neither."""
    return _HASH.fullmatch(text) is not None


def verify_source_hashes(files: Iterable[Path], recorded: Mapping[Path, str], tell: Progress | None = None) -> None:
    """Raise ModelRefused if a local file does not match its expected hash. ``recorded`` maps resolved paths to hashes."""
    for file in files:
        stated = _stated(file, recorded)
        if is_hash(stated) and not FileCheck(stated, file.stat().st_size).read(file, tell):
            raise ModelRefused(
                f"{file} is damaged: it no longer has the hash that was noted for it ({stated[:12]}); "
                "delete it, and get it again"
            )


def has_hubs_hash(file: Path, recorded: Mapping[Path, str]) -> bool:
    """Return whether a file's expected hash comes from its publisher, so that a match shows it is complete.

    Ollama's hashes do not count, because Ollama hashes whatever file it is given.
    """
    is_ollamas = file.resolve().name.startswith("sha256-")
    return not is_ollamas and is_hash(_stated(file, recorded))


def _stated(file: Path, recorded: Mapping[Path, str]) -> str:
    return _in_name(file) or _in_download_record(file) or recorded.get(file.resolve(), "")


def _in_name(file: Path) -> str:
    """Return the hash that a file's name states, or "".

    Ollama and the hub's cache name their blobs after their hashes, and link to them.
    """
    target = file.resolve()
    return target.name.removeprefix("sha256-") if target.parent.name == "blobs" else ""


def _in_download_record(file: Path) -> str:
    """Return the hash in a file's download metadata, or "".

    ``hf download --local-dir`` records each file's commit, ETag and time. A file modified after that time is treated as
    edited by the user.
    """
    for folder in file.parents[:2]:
        record = folder / _DOWNLOAD_METADATA_FOLDER / f"{file.relative_to(folder)}.metadata"
        with suppress(OSError, ValueError):
            _, etag, when = record.read_text(encoding="utf-8").split()
            return etag if file.stat().st_mtime <= float(when) + 1 else ""
    return ""
