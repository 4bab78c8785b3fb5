"""Detects during hashing that a stored model was imported from an incomplete file, which earlier versions allowed."""

from __future__ import annotations

from collections.abc import Collection

from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.digest import NewHash, RunningHash
from meshd.models.formats.manifest import Manifest
from meshd.models.unfinished.holes import ALLOW_ZEROS_HINT, HoleSearch


class _SearchingHash:
    """A tensor hasher that also scans each chunk for the zero-filled gaps of an incomplete download."""

    def __init__(self, inner: RunningHash, tensor: TensorInfo, search: HoleSearch) -> None:
        self._inner = inner
        self._tensor = tensor
        self._search = search
        self._at = 0

    def update(self, data: memoryview, /) -> None:
        self._inner.update(data)
        self._search.see(self._tensor, self._at, data)
        self._at += len(data)

    def hexdigest(self) -> str:
        return self._inner.hexdigest()


def searching(search: HoleSearch, new: NewHash) -> NewHash:
    """Wrap the hasher factory ``new`` so that all hashed data is also scanned for zero-filled gaps by ``search``."""
    return lambda tensor: _SearchingHash(new(tensor), tensor, search)


def why_unfinished(manifest: Manifest, search: HoleSearch, damaged: Collection[str]) -> str:
    """Return a message if the model was imported from an incomplete file, or else "".

    Runs of zeros in ``damaged`` tensors are ignored. Those tensors no longer match their hashes, so the zeros appeared
    after the import and will be repaired.
    """
    kind, _, file = manifest.source.partition(":")
    holes = sorted(set(search.found).difference(damaged))
    trusts_zeros = kind == "hub" or (manifest.origin is not None and manifest.origin.trusts_zeros)
    if not holes or trusts_zeros:
        return ""
    return (
        f"{file} was unfinished when it was pulled: part of tensor {holes[0]!r} is zeros. "
        f"Pull the finished one. {ALLOW_ZEROS_HINT}"
    )
