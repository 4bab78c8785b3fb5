"""Fast tensor checksums, which replace SHA-256 once a tensor has been verified on this device.

Weights are checked at every load, because a worn disk can flip bits silently. XXH3 detects that as well as SHA-256
does, and is thirty times faster on a CPU without SHA instructions. It does not protect against tampering, so all
incoming data is verified with SHA-256.

Each line of `CHECKSUMS_FILE` maps a SHA-256 to the checksum of the same bytes, so it is valid on any device and never
goes stale. Any process that hashes tensors may append to the file. A lost or damaged line only costs one SHA-256
computation. All calls block.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Container, Iterable, Mapping
from pathlib import Path
from typing import Final

import xxhash

CHECKSUMS_FILE: Final = "meshd-checksums"

new_checksum: Final = xxhash.xxh3_128


class Sha256WithChecksum:
    """A SHA-256 hasher that also computes a fast checksum of the same bytes."""

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()
        self.checksum = new_checksum()

    def update(self, data: bytes | memoryview, /) -> None:
        self._sha256.update(data)
        self.checksum.update(data)

    def hexdigest(self) -> str:
        return self._sha256.hexdigest()

    def save(self, folder: Path) -> None:
        """Append the checksum to the checksum file in ``folder``, ignoring write errors."""
        _append(folder, {self.hexdigest(): self.checksum.hexdigest()})


def read_checksums(folder: Path) -> dict[str, str]:
    """Return the saved fast checksums, keyed by tensor SHA-256. Later lines in the file override earlier ones."""
    try:
        lines = (folder / CHECKSUMS_FILE).read_text("ascii", errors="replace").splitlines()
    except OSError:
        return {}
    return {sha256: checksum for sha256, _, checksum in (line.partition(" ") for line in lines) if checksum}


def copy_checksums(source: Path, target: Path, sha256s: Iterable[str]) -> None:
    """Copy the fast checksums of the tensors with the hashes ``sha256s`` from the folder ``source`` to ``target``."""
    known = read_checksums(source)
    _append(target, {sha256: known[sha256] for sha256 in sha256s if sha256 in known})


def save_checksums(folder: Path, totals: Iterable[Sha256WithChecksum], sha256s: Container[str]) -> None:
    """Save the checksums of the hashers in ``totals`` whose SHA-256 is in ``sha256s``."""
    _append(folder, _found_in(totals, sha256s))


def repair_checksums(folder: Path, totals: Iterable[Sha256WithChecksum], sha256s: Container[str]) -> bool:
    """Rewrite a model's checksum file if a line is damaged, and return whether one was.

    ``totals`` are fresh hashes of the stored tensors, and ``sha256s`` are the hashes in the manifest. Raises OSError.
    """
    path = folder / CHECKSUMS_FILE
    noted = {sha256: checksum for sha256, checksum in read_checksums(folder).items() if sha256 in sha256s}
    valid = _lines(noted | _found_in(totals, sha256s))
    is_damaged = path.is_file() and not {b"", *valid.split(b"\n")}.issuperset(path.read_bytes().split(b"\n"))
    if is_damaged:
        path.write_bytes(valid)
    return is_damaged


def _found_in(totals: Iterable[Sha256WithChecksum], sha256s: Container[str]) -> dict[str, str]:
    return {total.hexdigest(): total.checksum.hexdigest() for total in totals if total.hexdigest() in sha256s}


def _lines(checksums: Mapping[str, str]) -> bytes:
    """Format lines for the checksum file. Each starts with a newline, in case the previous write was truncated."""
    return "".join(f"\n{sha256} {checksum}" for sha256, checksum in sorted(checksums.items())).encode()


def _append(folder: Path, checksums: Mapping[str, str]) -> None:
    if checksums:
        with contextlib.suppress(OSError), (folder / CHECKSUMS_FILE).open("ab") as file:
            file.write(_lines(checksums))
