"""Verifies a stored model's tensors while they are read for another purpose, to avoid reading them twice.

A tensor is verified by its fast checksum (`checksums.py`). If it has none yet, it is verified by the manifest's SHA-256
and its checksum is saved. Calls block, and different tensors may be checked from different threads. Raises
WeightsDamaged, ModelRefused or OSError.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from functools import partial
from pathlib import Path
from typing import Final, TypeVar

from meshd.errors import WeightsDamaged
from meshd.models.files import Progress, suppress_corruption_errors
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.digest import check_shape, damaged_tensors, hash_tensor
from meshd.models.formats.manifest import Manifest, read_manifest
from meshd.models.storage.checksums import Sha256WithChecksum, new_checksum, read_checksums
from meshd.models.unfinished.holes import HoleSearch
from meshd.models.unfinished.stored import searching, why_unfinished
from meshd.system.disk import ReadPieces
from meshd.vocabulary import stored_name

# Tensors are read in chunks of about this size, so that a chunk stays in the CPU cache while it is verified and used.
_PIECE_BYTES: Final = 256 << 10
_Piece = TypeVar("_Piece", bytes, memoryview)


class TensorChecks:
    """Verifies the tensors of the model in ``folder``.

    ``new_hash`` creates a hasher for a tensor, which produces the manifest's SHA-256 only if the bytes are intact.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._manifest = read_manifest(folder)
        self._search = HoleSearch()
        self.new_hash = searching(self._search, partial(_QuickSha256, folder, self._manifest, read_checksums(folder)))
        self._damaged: set[str] = set()

    @property
    def warnings(self) -> list[str]:
        """A warning if the tensors read so far show that the model was imported from an incomplete file."""
        why = why_unfinished(self._manifest, self._search, self._damaged)
        return [f"{stored_name(self._manifest.spec.name)} may produce garbage, as {why}"] if why else []

    def damaged_among(self, tensors: Collection[TensorInfo], progress: Progress | None = None) -> list[str]:
        """Read ``tensors`` into the page cache on several threads, and return the names of the damaged ones."""
        damaged = damaged_tensors(self._folder, self._manifest, tensors, progress, self.new_hash)
        self._damaged.update(damaged)
        return damaged

    def read(self, tensor: TensorInfo, read: ReadPieces) -> Iterator[bytes]:
        """Yield a tensor's bytes in chunks of whole rows, and raise WeightsDamaged at the end if they are corrupt."""
        row_bytes = max(1, tensor.shape[-1]) if tensor.shape else 1
        piece_bytes = max(1, _PIECE_BYTES // row_bytes) * row_bytes
        return self.passing(tensor, read(self._folder / tensor.file, tensor.start, tensor.size_bytes, piece_bytes))

    def is_valid(self, tensor: TensorInfo, read: ReadPieces) -> bool:
        """Read a tensor, and return whether it matches the manifest."""
        try:
            for _ in self.read(tensor, read):
                pass
        except WeightsDamaged:
            return False
        return True

    def passing(self, tensor: TensorInfo, pieces: Iterable[_Piece]) -> Iterator[_Piece]:
        """Yield a tensor's ``pieces`` unchanged, and raise WeightsDamaged at the end if they do not match the manifest.

        ``pieces`` must be all of the tensor's bytes, in order. Callers must not compute with them until the iteration
        completes.
        """
        check_shape(tensor, self._manifest)
        total = self.new_hash(tensor)
        with suppress_corruption_errors():
            for piece in pieces:
                total.update(memoryview(piece))
                yield piece
        if total.hexdigest() != self._manifest.tensors[tensor.name].sha256:
            self._damaged.add(tensor.name)
            raise WeightsDamaged(f"{tensor.file}: tensor {tensor.name!r} is damaged")


class _QuickSha256:
    """A hasher that returns the manifest's SHA-256 if a tensor is intact, or else "".

    If ``checksums`` has a fast checksum for the tensor, only that is computed. Otherwise the SHA-256 is computed too,
    and the fast checksum is saved.
    """

    def __init__(self, folder: Path, manifest: Manifest, checksums: dict[str, str], tensor: TensorInfo) -> None:
        self._folder = folder
        self._checksums = checksums
        self._tensor = tensor
        self._sha256 = manifest.tensors[tensor.name].sha256
        self._total = new_checksum() if self._sha256 in checksums else Sha256WithChecksum()

    def update(self, data: memoryview, /) -> None:
        self._total.update(data)

    def hexdigest(self) -> str:
        if isinstance(self._total, Sha256WithChecksum):
            is_valid = self._learn(self._total)
        else:
            is_valid = self._has_known_checksum() or (self._renew_checksum() and self._has_known_checksum())
        return self._sha256 if is_valid else ""

    def _has_known_checksum(self) -> bool:
        return self._total.hexdigest() == self._checksums[self._sha256]

    def _renew_checksum(self) -> bool:
        """Recompute the checksum, in case the saved checksum is what was corrupted. Returns False if the tensor is damaged."""
        found = Sha256WithChecksum()
        hash_tensor(self._folder, self._tensor, new=lambda _tensor: found)
        return self._learn(found)

    def _learn(self, found: Sha256WithChecksum) -> bool:
        """Return whether ``found`` matches the manifest's SHA-256, and save its checksum if so."""
        is_valid = found.hexdigest() == self._sha256
        if is_valid and self._checksums.get(self._sha256) != found.checksum.hexdigest():
            self._checksums[self._sha256] = found.checksum.hexdigest()
            found.save(self._folder)
        return is_valid
