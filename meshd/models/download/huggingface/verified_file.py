"""Records that a downloaded file was verified, so that a resumed download need not read it back.

The record is JSON, preceded by a line with its SHA-256. A corrupt record is ignored. All calls block.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from pathlib import Path

import msgspec

from meshd.models.download.source_hashes import Excerpt


class VerifiedFile(msgspec.Struct, frozen=True):
    """The record of a verified file: its tensor ``hashes``, and the byte ranges verified with it, such as its header."""

    hashes: dict[str, str]
    excerpts: list[Excerpt]

    @classmethod
    def read(cls, path: Path) -> VerifiedFile | None:
        try:
            stated, _, rest = path.read_bytes().partition(b"\n")
            return msgspec.json.decode(rest, type=cls) if stated == _checksum(rest) else None
        except (OSError, msgspec.DecodeError):
            return None

    def write(self, path: Path) -> None:
        """Save the record. Raises OSError."""
        rest = msgspec.json.encode(self)
        path.write_bytes(_checksum(rest) + b"\n" + rest)

    def covers(self, tensors: set[str], excerpts: Iterable[Excerpt]) -> bool:
        """Return whether the record lists exactly these tensors, and has the same checksums for the byte ranges ``excerpts``."""
        return tensors == set(self.hashes) and all(each in self.excerpts for each in excerpts)


def _checksum(content: bytes) -> bytes:
    return hashlib.sha256(content).hexdigest().encode()
