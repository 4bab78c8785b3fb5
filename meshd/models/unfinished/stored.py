"""Finds out whether a stored model was made of an unfinished file, as earlier versions allowed, while it is hashed."""

from __future__ import annotations

from collections.abc import Collection

from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.formats.digest import NewHash, RunningHash
from meshd.models.formats.manifest import Manifest
from meshd.models.unfinished.holes import WAY_OUT, HoleSearch


class _SearchingHash:
    """A tensor's hash that also shows each piece to a search for holes."""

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
    """Return the kind of hash ``new``, feeding ``search`` on the way."""
    return lambda tensor: _SearchingHash(new(tensor), tensor, search)


def why_unfinished(manifest: Manifest, search: HoleSearch, damaged: Collection[str]) -> str:
    """Say which unfinished file a model was made of; "" if none. Holes in ``damaged`` tensors came later, and are repaired."""
    kind, _, file = manifest.source.partition(":")
    holes = sorted(set(search.found).difference(damaged))
    trusts_zeros = kind == "hub" or (manifest.origin is not None and manifest.origin.trusts_zeros)
    if not holes or trusts_zeros:
        return ""
    return f"{file} was unfinished when it was pulled: part of tensor {holes[0]!r} is zeros. Pull the finished one. {WAY_OUT}"
