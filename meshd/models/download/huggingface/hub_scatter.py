"""Downloads a GGUF directly into the store's layer files, so each byte is fetched and written once.

Each remote file is hashed sequentially. Tensor data goes to its offset in a layer file, on this disk or on other nodes
(`models/spread`). Headers and padding go to a separate file, because the Hub's SHA-256 covers them too. Local data is
stored in the repository's partial folder, along with the offset reached in each remote file.

A resumed download reads back the existing data and fetches the rest. A remote file that was already verified is not
read back from other nodes, which check their own layers against its tensor hashes. Raises LocalError, ModelRefused or
OSError.
"""

from __future__ import annotations

import contextlib
import hashlib
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from itertools import chain, groupby
from pathlib import Path
from typing import Final, Protocol

from meshd.errors import ModelRefused
from meshd.models.download.huggingface.hub import DamagedDownload, HubRepository, RemoteFile
from meshd.models.download.huggingface.hub_tensors import split_pieces
from meshd.models.download.huggingface.verified_file import VerifiedFile
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import TensorInfo, encode_header
from meshd.models.gguf.keep import stored_form
from meshd.models.gguf.reader import GgufTensor
from meshd.models.storage import downloads
from meshd.models.storage.checksums import Sha256WithChecksum
from meshd.models.storage.own_files import make_download_folder
from meshd.system.open_files import OpenFiles

# Progress is saved each time this many bytes have been downloaded, which limits what a crash or power cut can lose.
_SAVE_PROGRESS_BYTES: Final = 32 << 20
# Data that is already on disk is read back in chunks of this size.
_PIECE_BYTES: Final = 1 << 20
_EMPTY_SHA256: Final = hashlib.sha256().hexdigest()


class LayerFiles(Protocol):
    """The storage for a download's layer files, on this disk or on other devices.

    Each file is written sequentially.
    """

    def size(self, file: str) -> int:
        """Return how many bytes of a file were already written by an earlier download."""

    def write(self, file: str, at: int, data: bytes | memoryview) -> None: ...

    def read(self, file: str, start: int, end: int) -> Iterator[bytes]: ...

    def flush(self) -> None:
        """Block until all written bytes are on the disk and would survive a power cut."""

    def discard(self) -> None: ...


class _LocalLayerFiles:
    """Implements `LayerFiles` in a folder of this disk."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._files = OpenFiles()

    def size(self, file: str) -> int:
        path = self._folder / file
        return path.stat().st_size if path.is_file() else 0

    def write(self, file: str, at: int, data: bytes | memoryview) -> None:
        self._files.write(self._folder / file, at, data)

    def read(self, file: str, start: int, end: int) -> Iterator[bytes]:
        return _read(self._folder / file, start, end)

    def flush(self) -> None:
        self._files.flush()

    def close(self) -> None:
        self._files.close()

    def discard(self) -> None:
        self.close()
        downloads.discard(self._folder)


@dataclass(frozen=True, slots=True)
class _Extent:
    """Maps bytes ``[start, end)`` of a remote file to offset ``at`` in ``file``. ``tensor`` is "" for headers and padding."""

    start: int
    end: int
    file: str
    at: int
    tensor: str = ""
    is_held: bool = False  # This is true if an earlier download already stored these bytes.

    @property
    def size_bytes(self) -> int:
        return self.end - self.start


class ScatteredDownload:
    """A resumable download of a GGUF into the store's files, one per layer.

    ``remotes`` maps each local header file to its remote file, and ``files`` lists the tensors of each store file. The
    attribute ``tensors`` gives each tensor's final location.
    """

    def __init__(
        self, repository: HubRepository, remotes: Mapping[Path, RemoteFile], files: Mapping[str, Sequence[GgufTensor]]
    ) -> None:
        self._repository = repository
        key = hashlib.sha256(repr([(remote.etag, remote.size_bytes) for remote in remotes.values()]).encode())
        # Keying the folder by version prevents resuming from another commit's data.
        self.version = key.hexdigest()[:16]
        self.folder = repository.partial / self.version
        self.tensors: dict[str, TensorInfo] = {}
        self._own = _LocalLayerFiles(self.folder)
        self.checksums: list[Sha256WithChecksum] = []  # `run` fills this with one checksum per tensor.
        # `run` calls this with the hashes of newly written tensors, and with checksums that include theirs.
        self.on_written: Callable[[Mapping[str, str], Sequence[Sha256WithChecksum]], None] = lambda *_: None
        # `run` calls this before it deletes a damaged download, because Windows cannot delete files that are open.
        self.on_damaged: Callable[[], None] = lambda: None
        self._beginnings = {remote: header for header, remote in remotes.items()}
        self._headers = {name: encode_header(map(stored_form, tensors)) for name, tensors in files.items()}
        placed: dict[Path, list[_Extent]] = {header: [] for header in remotes}
        for name, tensors in files.items():
            at = len(self._headers[name])
            for tensor in tensors:
                _, dtype, shape, size_bytes = stored_form(tensor)
                self.tensors[tensor.name] = TensorInfo(tensor.name, name, dtype, shape, at, at + size_bytes)
                placed[tensor.file].append(_Extent(tensor.start, tensor.end, name, at, tensor.name))
                at += size_bytes
        self._extents = {
            remote: _with_gaps(placed[header], remote.size_bytes, f"{header.name}.rest")
            for header, remote in remotes.items()
        }

    @property
    def lacking_bytes(self) -> int:
        """The number of bytes still to be written to the local disk, assuming that the layers are stored locally."""
        return sum(extent.size_bytes for extent in self._lacking())

    @property
    def missing_non_tensor_bytes(self) -> int:
        """Return the number of bytes still to be written to this disk if other devices store the layers."""
        return sum(extent.size_bytes for extent in self._lacking() if not extent.tensor)

    def run(self, tell: Progress, elsewhere: LayerFiles | None = None) -> dict[str, str]:
        """Finish the download, flush the layer files, and return each tensor's SHA-256.

        The files are written to the remote storage ``elsewhere`` if it is given, and otherwise to `folder`.
        """
        make_download_folder(self.folder)
        with contextlib.closing(self._own):
            return self._complete(tell, elsewhere)

    def _complete(self, tell: Progress, elsewhere: LayerFiles | None) -> dict[str, str]:
        layers = elsewhere or self._own
        parts = {remote: list(self._parts(remote, layers)) for remote in self._extents}
        for file, header in self._headers.items():
            if layers is self._own or layers.size(file) < len(header):
                layers.write(file, 0, header)
        total = sum(remote.size_bytes for remote in parts)
        done = 0

        def advance(stage: str, size_bytes: int) -> None:
            nonlocal done
            done += size_bytes
            tell(stage, done, total)

        hashes: dict[str, str] = {}
        for remote, extents in parts.items():
            proven = self._earlier_verification(remote, extents) if elsewhere else None
            if proven is None:
                proven = self._prove(remote, extents, layers, advance)
            else:
                advance("hash", remote.size_bytes)
            if elsewhere:
                proven.write(self._proof(remote))
            hashes |= proven.hashes
        return {name: hashes.get(name, _EMPTY_SHA256) for name in self.tensors}

    def _prove(
        self, remote: RemoteFile, extents: Sequence[_Extent], layers: LayerFiles, advance: Callable[[str, int], None]
    ) -> VerifiedFile:
        """Finish downloading a remote file, and verify it against the Hub's hash."""
        excerpts = list(self._repository.excerpts.get(remote, ()))
        whole = self._repository.check_of(remote)
        hashes = {extent.tensor: Sha256WithChecksum() for extent in extents if extent.tensor}
        remaining = {name: self.tensors[name].size_bytes for name in hashes}
        # Each byte is hashed twice. Without SHA-256 instructions one core cannot keep up with a fast link, so a second
        # thread computes the whole-file hash.
        with ThreadPoolExecutor(1) as beside, contextlib.closing(self._pieces(remote, extents, layers)) as pieces:
            hashing = beside.submit(whole.update, b"")
            for extent, piece in pieces:
                hashing.result()
                hashing = beside.submit(whole.update, piece)
                if extent.tensor:
                    checksum = hashes[extent.tensor]
                    checksum.update(piece)
                    remaining[extent.tensor] -= len(piece)
                    if not remaining[extent.tensor]:
                        self.on_written({extent.tensor: checksum.hexdigest()}, [checksum])
                advance("hash" if extent.is_held else "download", len(piece))
        try:
            self._repository.require_intact(remote, whole)
        except DamagedDownload:
            self.on_damaged()
            layers.discard()
            self._own.discard()
            raise
        self.checksums += hashes.values()
        return VerifiedFile({name: own.hexdigest() for name, own in hashes.items()}, excerpts)

    def _earlier_verification(self, remote: RemoteFile, extents: Sequence[_Extent]) -> VerifiedFile | None:
        """Return the record of a remote file's earlier verification, if all of its data is still stored."""
        proven = VerifiedFile.read(self._proof(remote))
        if proven is None or not all(extent.is_held for extent in extents):
            return None
        tensors = {extent.tensor for extent in extents if extent.tensor}
        return proven if proven.covers(tensors, self._repository.excerpts.get(remote, ())) else None

    def _proof(self, remote: RemoteFile) -> Path:
        return self.folder / f"{Path(remote.name).name}.notes"

    def _lacking(self) -> Iterator[_Extent]:
        return (part for remote in self._extents for part in self._parts(remote, self._own) if not part.is_held)

    def _parts(self, remote: RemoteFile, layers: LayerFiles) -> Iterator[_Extent]:
        """Yield a remote file's extents, each split into its downloaded part and its missing part.

        Local files are trusted only up to the saved offset, because later bytes may not have been flushed.
        """
        noted = self._noted(remote)
        for extent in self._extents[remote]:
            files = self._files_of(extent, layers)
            held = min(files.size(extent.file) - extent.at, extent.size_bytes)
            if files is self._own:
                held = min(held, noted - extent.start)
            held = max(held, 0)
            if held:
                yield replace(extent, end=extent.start + held, is_held=True)
            if held < extent.size_bytes:
                yield replace(extent, start=extent.start + held, at=extent.at + held)

    def _files_of(self, extent: _Extent, layers: LayerFiles) -> LayerFiles:
        return layers if extent.tensor else self._own

    def _pieces(
        self, remote: RemoteFile, extents: Sequence[_Extent], layers: LayerFiles
    ) -> Generator[tuple[_Extent, bytes], None, None]:
        """Yield all bytes of a remote file in order, from storage if they are already there and otherwise from the Hub.

        Newly downloaded bytes are written to their files, and the offset reached is saved regularly.
        """
        noted = self._noted(remote)
        at = 0

        def note() -> None:
            self._own.flush()
            # The fixed width ensures that the previous offset is fully overwritten.
            self._own.write(self._note(remote).name, 0, b"%-20d" % max(at, noted))

        try:
            for is_held, group in groupby(extents, lambda extent: extent.is_held):
                run = list(group)
                for extent, piece in self._read_back(run, layers) if is_held else self._download(remote, run):
                    if not is_held:
                        self._files_of(extent, layers).write(extent.file, extent.at + at - extent.start, piece)
                    at += len(piece)
                    if at - noted >= _SAVE_PROGRESS_BYTES:
                        note()
                        noted = at
                    yield extent, piece
        finally:
            note()
            layers.flush()

    def _read_back(self, run: Iterable[_Extent], layers: LayerFiles) -> Iterator[tuple[_Extent, bytes]]:
        for extent in run:
            for piece in self._files_of(extent, layers).read(extent.file, extent.at, extent.at + extent.size_bytes):
                yield extent, piece

    def _download(self, remote: RemoteFile, run: Sequence[_Extent]) -> Iterator[tuple[_Extent, bytes]]:
        """Download the adjacent byte ranges in ``run`` with one request, and yield each chunk with its range.

        The start of the file is read from the local disk, because it was already downloaded to parse the header.
        """
        start = run[0].start
        end = run[-1].end
        beginning = self._beginnings[remote]
        known = min(max(beginning.stat().st_size, start), end)
        pieces = chain(_read(beginning, start, known), self._repository.stream(remote, known, end))
        return split_pieces(run, start, pieces)

    def _note(self, remote: RemoteFile) -> Path:
        return self.folder / f"{Path(remote.name).name}.done"

    def _noted(self, remote: RemoteFile) -> int:
        """Return the byte offset that an earlier download of this file reached; 0 if none is saved."""
        with contextlib.suppress(OSError, ValueError):
            return min(max(int(self._note(remote).read_text()), 0), remote.size_bytes)
        return 0


def _with_gaps(tensors: Sequence[_Extent], size: int, rest: str) -> list[_Extent]:
    """Return the tensor extents plus extents for the gaps between them, covering the whole file in order."""
    extents: list[_Extent] = []
    at = kept = 0
    for tensor in [*sorted(tensors, key=lambda extent: extent.start), _Extent(size, size, rest, 0)]:
        if tensor.start < at:
            raise ModelRefused(f"GGUF tensor {tensor.tensor!r} overlaps the one before it")
        extents += [_Extent(at, tensor.start, rest, kept), tensor]
        kept, at = kept + tensor.start - at, tensor.end
    return [extent for extent in extents if extent.start < extent.end]


def _read(path: Path, start: int, end: int) -> Iterator[bytes]:
    with path.open("rb") as file:
        file.seek(start)
        for at in range(start, end, _PIECE_BYTES):
            yield file.read(min(_PIECE_BYTES, end - at))
