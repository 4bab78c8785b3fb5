"""Downloads a GGUF straight into the files of the store, so that every weight is written once.

Each remote file is read from its beginning to its end. The bytes of a tensor go to its place in a layer's file; headers and
padding go to a file of their own, because the hub's SHA-256 covers them too. All of it lies in the repository's partial folder,
with a note of how far each file has come, so an interrupted download continues. Errors: LocalError, ModelRefused, OSError.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from meshd import system
from meshd.errors import ModelRefused
from meshd.models import downloads
from meshd.models.checkpoint import encode_header
from meshd.models.download.hub import DamagedDownload, HubRepository, RemoteFile
from meshd.models.files import Progress
from meshd.models.gguf.keep import stored_form
from meshd.models.gguf.reader import GgufTensor

_NOTE_EVERY_BYTES: Final = 32 << 20  # what a killed process or a power cut loses at most
_PIECE_BYTES: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class _Extent:
    """Bytes ``[start, end)`` of a remote file, which lie in ``path`` from ``at`` on. ``tensor`` is "" between tensors."""

    start: int
    end: int
    path: Path
    at: int
    tensor: str = ""


class ScatteredDownload:
    """``remotes``: the remote file that each local header stands for. ``files``: the tensors of each file of the store."""

    def __init__(
        self, repository: HubRepository, remotes: Mapping[Path, RemoteFile], files: Mapping[str, Sequence[GgufTensor]]
    ) -> None:
        self._repository = repository
        key = hashlib.sha256(repr([(remote.etag, remote.size_bytes) for remote in remotes.values()]).encode())
        self.folder = repository.partial / key.hexdigest()[:16]  # bytes of another commit are never continued
        self._headers = {
            self.folder / name: encode_header(map(stored_form, tensors)) for name, tensors in files.items()
        }
        placed: dict[Path, list[_Extent]] = {header: [] for header in remotes}
        for name, tensors in files.items():
            at = len(self._headers[self.folder / name])
            for tensor in tensors:
                placed[tensor.file].append(_Extent(tensor.start, tensor.end, self.folder / name, at, tensor.name))
                at += tensor.size_bytes
        self._extents = {
            remote: _with_gaps(placed[header], remote.size_bytes, self.folder / f"{header.name}.rest")
            for header, remote in remotes.items()
        }

    @property
    def lacking_bytes(self) -> int:
        """Bytes still to download."""
        return sum(remote.size_bytes - self._noted(remote) for remote in self._extents)

    def run(self, tell: Progress) -> dict[str, str]:
        """Complete the files in `folder`, and return each tensor's SHA-256."""
        self.folder.mkdir(parents=True, exist_ok=True)
        for path, header in self._headers.items():
            _write(path, 0, header)
        total, done, hashes = sum(remote.size_bytes for remote in self._extents), 0, {}
        for remote in self._extents:
            self._download(remote, tell, done, total)
            done += remote.size_bytes
        done = 0
        for remote, extents in self._extents.items():
            whole = self._repository.check_of(remote)
            for extent in extents:
                own = hashlib.sha256()
                for piece in _read(extent):
                    whole.update(piece)
                    own.update(piece)
                hashes[extent.tensor] = own.hexdigest()
                tell("hash", done + extent.end, total)
            done += remote.size_bytes
            try:
                self._repository.require_intact(remote, whole)
            except DamagedDownload:
                downloads.discard(self.folder)
                raise
        hashes.pop("", None)
        return hashes

    def _download(self, remote: RemoteFile, tell: Progress, before_bytes: int, total_bytes: int) -> None:
        at = noted = self._noted(remote)
        extents = iter(self._extents[remote])
        unflushed: set[Path] = set()
        extent = next(extents)

        def note() -> None:
            while unflushed:
                system.flush(unflushed.pop())
            self._note(remote).write_text(str(at))

        try:
            for piece in self._repository.stream(remote, at, remote.size_bytes):
                left = memoryview(piece)
                while left:
                    while extent.end <= at:
                        extent = next(extents)
                    part, left = left[: extent.end - at], left[extent.end - at :]
                    unflushed.add(extent.path)
                    _write(extent.path, extent.at + at - extent.start, part)
                    at += len(part)
                if at - noted >= _NOTE_EVERY_BYTES:
                    note()
                    noted = at
                tell("download", before_bytes + at, total_bytes)
        finally:
            note()

    def _note(self, remote: RemoteFile) -> Path:
        return self.folder / f"{Path(remote.name).name}.done"

    def _noted(self, remote: RemoteFile) -> int:
        """How far an earlier download came, if its files are still there."""
        with contextlib.suppress(OSError, ValueError):
            at = min(max(int(self._note(remote).read_text()), 0), remote.size_bytes)
            if all(
                e.path.stat().st_size >= e.at + min(at, e.end) - e.start for e in self._extents[remote] if e.start < at
            ):
                return at
        return 0


def _with_gaps(tensors: Sequence[_Extent], size: int, rest: Path) -> list[_Extent]:
    """Extents that cover a whole file, in order."""
    extents: list[_Extent] = []
    at = kept = 0
    for tensor in [*sorted(tensors, key=lambda extent: extent.start), _Extent(size, size, rest, 0)]:
        if tensor.start < at:
            raise ModelRefused(f"GGUF tensor {tensor.tensor!r} overlaps the one before it")
        extents += [_Extent(at, tensor.start, rest, kept), tensor]
        kept, at = kept + tensor.start - at, tensor.end
    return [extent for extent in extents if extent.start < extent.end]


def _write(path: Path, at: int, data: bytes | memoryview) -> None:
    with path.open("r+b" if path.exists() else "wb") as file:
        file.seek(at)
        file.write(data)


def _read(extent: _Extent) -> Iterator[bytes]:
    with extent.path.open("rb") as file:
        file.seek(extent.at)
        for at in range(extent.start, extent.end, _PIECE_BYTES):
            yield file.read(min(_PIECE_BYTES, extent.end - at))
