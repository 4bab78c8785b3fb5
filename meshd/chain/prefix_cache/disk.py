"""The file format of the on-disk KV cache (``--cache-disk-mb``). All disk access here is blocking.

A file holds a *span*: a range of a conversation's positions, stored as the same pieces that replication uses. A growing
conversation adds spans and never rewrites any, which limits wear on SD cards. A span serves any request with the same
token prefix, so spans need no links. A snapshot of recurrent state is a span of length zero. The file layout is:

    length-prefixed pieces | the `Span` in msgpack | its length | its SHA-256

Each piece has its own hash, which the engine checks. Torn or modified files are thus detected on read, and safety does
not depend on flushing. The files contain users' text, so only their owner can read them. Functions raise OSError or
BadFrame.
"""

from __future__ import annotations

import contextlib
import errno
import hashlib
import os
import re
import secrets
import shutil
import struct
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Final

from msgspec import Struct

from meshd import system
from meshd.chain.transcript import Transcript
from meshd.errors import BadFrame
from meshd.links.codec import Position, pack, unpack_untrusted
from meshd.system.deletion import delete_own, entries, is_real_file
from meshd.vocabulary import LayerRange

FOLDER: Final = "kv-cache"  # The on-disk KV cache is stored in this subfolder of the node's state folder.
_SUFFIX: Final = ".span"
# This matches the names of cache files. Unfinished files have no suffix.
_NAME: Final = re.compile(r"[0-9a-f]{24}(\.span)?")
# In a cache file, each chunk of KV state is preceded by its length in this format.
_LENGTH: Final = struct.Struct("<I")
# A file ends with the length and the SHA-256 hash of its metadata.
_FOOTER: Final = struct.Struct("<I32s")
_MAX_METADATA_BYTES: Final = 8 << 20  # This limits a file's metadata, which includes the token ids.
_MIN_FREE_DISK_BYTES: Final = 1 << 30  # Nothing is written if the disk has less free space than this.


class Span(Struct, frozen=True):
    """The metadata of a cache file: positions ``[start, end)`` of ``transcript`` in ``layers``.

    ``arithmetic`` identifies everything else that affects the values. A ``windowless`` span omits the sliding-window
    layers.
    """

    digest: str
    arithmetic: str
    layers: LayerRange
    transcript: Transcript
    start: Position
    end: Position
    pieces: int
    windowless: bool = False


@dataclass(slots=True, eq=False)
class SpanFile:
    """One file of the on-disk KV cache.

    ``used`` is the wall-clock time of its last use, and ``sha256`` is the hash of its metadata, ``span``.
    """

    path: Path
    span: Span
    size_bytes: int
    used: float
    sha256: bytes

    def pieces(self) -> Iterator[bytes]:
        """Yield the chunks of KV state in the file.

        The chunks do not record which conversation they belong to, so this first checks that the file's metadata has
        not changed.
        """
        with self.path.open("rb") as file:
            if _end_of(file)[1] != self.sha256:
                raise BadFrame(f"{self.path.name} was replaced")
            file.seek(0)
            for _ in range(self.span.pieces):
                (size,) = _LENGTH.unpack(_exactly(file, _LENGTH.size))
                yield _exactly(file, min(size, self.size_bytes))

    def touch(self, now: float) -> None:
        """Update the file's time of last use. A read-only file system is not an error, because the file can still be loaded."""
        self.used = now
        try:
            os.utime(self.path, (now, now))
        except OSError as error:
            if error.errno != errno.EROFS:
                raise


def own_files(folder: Path) -> list[Path]:
    """Return the cache files that meshd created in ``folder``, which may be a symlink to a folder with unrelated files."""
    paths = (folder / path.name for path in entries(folder.resolve()))
    return list(filter(_is_own, paths))


def _is_own(path: Path) -> bool:
    """Return whether a `SpanWriter` created this file.

    Complete files have the suffix. An unfinished file is recognised by its private permissions, where the system
    supports them.
    """
    if not (_NAME.fullmatch(path.name) and is_real_file(path)):
        return False
    with contextlib.suppress(FileNotFoundError):
        return path.suffix == _SUFFIX or system.is_private(path.stat().st_mode)
    return False


def erase(folder: Path) -> None:
    """Delete all files of the on-disk KV cache. Raises OSError."""
    delete_own(folder, own_files(folder))


def erase_models(folder: Path, digests: Collection[str]) -> None:
    """Delete the cache files of the models with these digests, and all damaged files, whose model is unknown.

    Unfinished files are kept, because a running node may be writing them. Raises OSError.
    """
    finished = [path for path in own_files(folder) if path.suffix == _SUFFIX]
    delete_own(folder, [file.path for file in _intact(finished) if file.span.digest in digests])


def scan(folder: Path) -> list[SpanFile]:
    """Return the intact files of the cache, and delete its damaged and unfinished ones."""
    return _intact(own_files(folder))


def _intact(paths: Iterable[Path]) -> list[SpanFile]:
    """Return the intact files among ``paths``, and delete the others."""
    found: list[SpanFile] = []
    known: dict[bytes, bytes] = {}
    for path in paths:
        try:
            found.append(file := open_untrusted(path))
        except (OSError, BadFrame):
            remove([path])
        else:  # Cache files of the same conversation share one bytes object for their token ids, to save memory.
            file.span.transcript.ids = known.setdefault(file.span.transcript.ids, file.span.transcript.ids)
    return found


def open_untrusted(path: Path) -> SpanFile:
    """Read and validate the metadata at the end of a cache file."""
    with path.open("rb") as file:
        size, digest = _end_of(file)
        file.seek(-_FOOTER.size - min(size, _MAX_METADATA_BYTES), os.SEEK_END)
        data, status = _exactly(file, min(size, _MAX_METADATA_BYTES)), os.fstat(file.fileno())
    if path.suffix != _SUFFIX or hashlib.sha256(data).digest() != digest:
        raise BadFrame(f"{path.name} is damaged")
    return SpanFile(path, unpack_untrusted(data, Span), status.st_size, status.st_mtime, digest)


def _end_of(file: BinaryIO) -> tuple[int, bytes]:
    """Return the length and the hash of a file's metadata."""
    file.seek(-_FOOTER.size, os.SEEK_END)
    size, digest = _FOOTER.unpack(_exactly(file, _FOOTER.size))
    return size, digest


def _exactly(file: BinaryIO, size: int) -> bytes:
    if len(data := file.read(size)) < size:
        raise BadFrame("a file of the cache ends too early")
    return data


class SpanWriter(contextlib.AbstractContextManager["SpanWriter"]):
    """A context manager that writes one KV cache file. The file is deleted on exit unless `finish` was called."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        if shutil.disk_usage(folder).free < _MIN_FREE_DISK_BYTES:
            raise OSError("less than 1 GB of the disk is free")
        self._path = folder / secrets.token_hex(12)
        self._file = open(self._path, "xb", opener=lambda path, flags: os.open(path, flags, 0o600))  # noqa: SIM115 - `__exit__` closes the file
        self.size_bytes = self.pieces = 0

    def add(self, piece: bytes) -> None:
        self.size_bytes += self._file.write(_LENGTH.pack(len(piece))) + self._file.write(piece)
        self.pieces += 1

    def finish(self, span: Span, now: float) -> SpanFile:
        """Finish the file, and drop it from the page cache to leave that memory for the model."""
        data = pack(span)
        digest = hashlib.sha256(data).digest()
        self.size_bytes += self._file.write(data + _FOOTER.pack(len(data), digest))
        self._file.flush()
        if advise := getattr(os, "posix_fadvise", None):
            os.fsync(self._file.fileno())
            advise(self._file.fileno(), 0, 0, vars(os)["POSIX_FADV_DONTNEED"])
        self._file.close()
        os.utime(self._path, (now, now))
        return SpanFile(self._path.replace(self._path.with_suffix(_SUFFIX)), span, self.size_bytes, now, digest)

    def __exit__(self, *_error: object) -> None:
        with contextlib.suppress(OSError):
            self._file.close()
        remove([self._path])


def remove(paths: Iterable[Path]) -> None:
    """Remove files, ignoring errors."""
    for path in paths:
        with contextlib.suppress(OSError):
            delete_own(path.parent, [path])


def chain_for(files: Sequence[SpanFile], wanted: Transcript, have: int = 0) -> list[tuple[SpanFile, int]]:
    """Return the sequence of cache files that restores the longest prefix of ``wanted``.

    The session already holds its first ``have`` tokens. Each file is paired with the token position at which its usable
    state ends. Files that include the sliding-window layers are preferred.
    """
    reaches = [
        (file, min(file.span.end, file.span.transcript.shared(wanted))) for file in files if file.span.end > have
    ]
    chain: list[tuple[SpanFile, int]] = []
    while further := [(file, end) for file, end in reaches if file.span.start <= have < end]:
        file, end = max(further, key=lambda pair: (not pair[0].span.windowless, pair[1]))
        if file.span.windowless:
            windows = (
                other.span.start
                for other, reach in reaches
                if have < other.span.start < reach and not other.span.windowless
            )
            end = min([end, *windows])
        chain.append((file, end))
        have = end
    return chain


def chain_to_window(files: Sequence[SpanFile], wanted: Transcript, have: int = 0) -> list[tuple[SpanFile, int]]:
    """Return the cache files that restore the longest prefix of ``wanted`` from which a session can resume.

    This is the result of `chain_for` without any trailing files that omit the sliding-window layers.
    """
    chain = chain_for(files, wanted, have)
    while chain and chain[-1][0].span.windowless:
        chain.pop()
    return chain


def snapshots_for(files: Sequence[SpanFile], wanted: Transcript) -> dict[int, SpanFile]:
    """Return the files that hold a snapshot of recurrent state for a prefix of ``wanted``, keyed by token position."""
    snapshots = (file for file in files if file.span.start == file.span.end)
    return {file.span.end: file for file in snapshots if file.span.transcript.shared(wanted) >= file.span.end}


def chain_to_snapshot(files: Sequence[SpanFile], wanted: Transcript, have: int = 0) -> list[tuple[SpanFile, int]]:
    """Return the cache files to load for a model with recurrent layers.

    The result is like that of `chain_for`, but ends with the latest snapshot of recurrent state that the cached KV data
    reaches. It is empty if there is no such snapshot.
    """
    chain = chain_for(files, wanted, have)
    # The last token must be computed in order to sample the next one.
    most = min(chain[-1][1] if chain else 0, wanted.end - 1)
    snapshots = (file for position, file in snapshots_for(files, wanted).items() if have < position <= most)
    if (last := max(snapshots, key=lambda file: file.span.end, default=None)) is None:
        return []
    starts = [have, *(end for _, end in chain)]
    return [*(link for link, start in zip(chain, starts, strict=False) if start < last.span.end), (last, last.span.end)]


def least_used(files: Sequence[SpanFile], most_bytes: int) -> list[SpanFile]:
    """Return the least recently used cache files to evict so that the rest fit in ``most_bytes``.

    A conversation's later files are evicted first, because a file is useless without those for the preceding tokens.
    """
    over, going = sum(file.size_bytes for file in files) - most_bytes, []
    for file in sorted(files, key=lambda file: (file.used, -file.span.start)):
        if over <= 0:
            break
        going.append(file)
        over -= file.size_bytes
    return going
