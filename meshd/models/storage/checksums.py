"""Fast checksums of a model's tensors, which stand in for the SHA-256 of the manifest once that has been computed here.

Weights are checked at every load, since a worn disk changes bits without a trace. XXH3 finds that as well as SHA-256, and is
thirty times as fast on a processor without instructions for it. It is no defence against forged bytes, so whatever comes from
outside is proven by SHA-256.

A line of `CHECKSUMS_FILE` says that the bytes with this SHA-256 have that checksum. So it is true on any device, and for ever.
Every process that hashes tensors may append. A line that is lost or damaged only costs the time of one SHA-256. Blocking.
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
    """A SHA-256 that also takes the checksum of the very bytes that it reads."""

    def __init__(self) -> None:
        self._sha256 = hashlib.sha256()
        self.checksum = new_checksum()

    def update(self, data: bytes | memoryview, /) -> None:
        self._sha256.update(data)
        self.checksum.update(data)

    def hexdigest(self) -> str:
        return self._sha256.hexdigest()

    def save(self, folder: Path) -> None:
        """Add the checksum to those of the model in ``folder``, if its disk takes it."""
        _append(folder, {self.hexdigest(): self.checksum.hexdigest()})


def read_checksums(folder: Path) -> dict[str, str]:
    """Return the checksum for each SHA-256 that has one. A later line corrects an earlier one."""
    try:
        lines = (folder / CHECKSUMS_FILE).read_text("ascii", errors="replace").splitlines()
    except OSError:
        return {}
    return {sha256: checksum for sha256, _, checksum in (line.partition(" ") for line in lines) if checksum}


def copy_checksums(source: Path, target: Path, sha256s: Iterable[str]) -> None:
    """Add the checksums that the folder ``source`` has for ``sha256s`` to those of ``target``."""
    known = read_checksums(source)
    _append(target, {sha256: known[sha256] for sha256 in sha256s if sha256 in known})


def save_checksums(folder: Path, totals: Iterable[Sha256WithChecksum], sha256s: Container[str]) -> None:
    """Add the checksums of those ``totals`` that are among ``sha256s`` to the model in ``folder``."""
    _append(folder, _found_in(totals, sha256s))


def repair_checksums(folder: Path, totals: Iterable[Sha256WithChecksum], sha256s: Container[str]) -> bool:
    """Write a model's checksums again if a line is damaged, and return whether one was. Raises OSError.

    ``totals`` are fresh hashes of its stored tensors, and ``sha256s`` those of its manifest.
    """
    path = folder / CHECKSUMS_FILE
    noted = {sha256: checksum for sha256, checksum in read_checksums(folder).items() if sha256 in sha256s}
    sound = _lines(noted | _found_in(totals, sha256s))
    is_damaged = path.is_file() and not {b"", *sound.split(b"\n")}.issuperset(path.read_bytes().split(b"\n"))
    if is_damaged:
        path.write_bytes(sound)
    return is_damaged


def _found_in(totals: Iterable[Sha256WithChecksum], sha256s: Container[str]) -> dict[str, str]:
    return {total.hexdigest(): total.checksum.hexdigest() for total in totals if total.hexdigest() in sha256s}


def _lines(checksums: Mapping[str, str]) -> bytes:
    """Return the lines for the file. Each begins with its break, as the one before may have been cut."""
    return "".join(f"\n{sha256} {checksum}" for sha256, checksum in sorted(checksums.items())).encode()


def _append(folder: Path, checksums: Mapping[str, str]) -> None:
    if checksums:
        with contextlib.suppress(OSError), (folder / CHECKSUMS_FILE).open("ab") as file:
            file.write(_lines(checksums))
