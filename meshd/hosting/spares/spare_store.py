"""Manages the files of a model's spares, and the disk space that they may use.

The files are stored in the model's own folder, so peers can fetch them, and loading them into memory needs no download.
The synthetic test model has no files. Failures raise ModelNotFound, ModelRefused, LinkLost, StoreFull or StateError.
"""

from __future__ import annotations

import contextlib
import math
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from typing import Final

import trio

from meshd.config import Config
from meshd.errors import StoreFull
from meshd.hosting.spares.pooled_models import note_pooled, pooled_models
from meshd.inference.engines import why_not_from_disk
from meshd.models.eviction.service import Evictor
from meshd.models.files import MIN_FREE_BYTES, disk_errors
from meshd.models.formats.spec import open_folder
from meshd.models.sharing.fetch import Fetcher
from meshd.models.storage import spare_files
from meshd.models.storage.downloads import is_pulling
from meshd.models.storage.store import LocalModel
from meshd.status.coverage import absent, covered, missing
from meshd.system.disk import owner_reserve_bytes
from meshd.vocabulary import MB, LayerRange, NoSpare

# Fallback layers are downloaded in pieces of about this size, so that the download can pause soon after a request or a
# load starts.
_PIECE_BYTES: Final = 256 * MB
# The advertised free space is rounded down to this many significant bits, so that it does not change with every disk
# write.
_SPACE_SIGNIFICANT_BITS: Final = 5


@dataclass(frozen=True, slots=True)
class DiskUse:
    """A measurement of a model's disk usage.

    ``stored`` lists the layers on disk. ``left_bytes`` is the free space minus `kept_free_bytes`, and may be negative.
    """

    stored: tuple[LayerRange, ...]
    spare_bytes: int
    left_bytes: float

    def has(self, layers: LayerRange) -> bool:
        return not missing(self.stored, layers)


def kept_free_bytes(total_bytes: int, most_mb: int | None) -> int:
    """Return the bytes of disk space that fallback layers (spares) must leave free.

    If ``--spare-disk-mb`` is set to a number, only the minimum that applies to every download is kept free.
    """
    return max(owner_reserve_bytes(total_bytes), MIN_FREE_BYTES) if most_mb is None else MIN_FREE_BYTES


class SpareStore:
    """Fetches, measures and evicts the files of one model's on-disk fallback layers (spares).

    ``enabled`` is true if the settings allow spares, and ``can_run`` is true if the model can run from disk.
    """

    def __init__(self, local: LocalModel, fetcher: Fetcher, evictor: Evictor, config: Config) -> None:
        self._local = local
        self._fetcher = fetcher
        self._evictor = evictor
        self._state = config.state
        self._most_mb = config.spare_disk_mb
        self.enabled = self._most_mb != 0
        self.can_run = local.embedder is None and not why_not_from_disk(local.spec)
        self._is_pooled = local.spec.digest in pooled_models(config.state)
        self._is_noted = self._is_pooled
        # This is True while a model download that deleted fallback layers to make space is still running. They are not
        # fetched again until it ends.
        self._has_yielded = False
        # The stored layers are cached by the folder's mtime, because file headers are slow to read.
        self._stored: tuple[int, tuple[LayerRange, ...]] = 0, ()

    async def measure(self) -> DiskUse:
        if self._local.folder is None:
            return DiskUse((self._local.spec.whole,), 0, math.inf)
        return await trio.to_thread.run_sync(self._measure, self._local.folder, abandon_on_cancel=True)

    def _measure(self, folder: Path) -> DiskUse:
        with disk_errors(folder):
            changed_at = folder.stat().st_mtime_ns
            if changed_at != self._stored[0]:
                held = open_folder(folder).held()
                self._has_yielded |= bool(absent(self._stored[1], held))
                self._stored = changed_at, held
            self._has_yielded = self._has_yielded and is_pulling(folder.parent)
            usage = shutil.disk_usage(folder)
        left_bytes = usage.free - kept_free_bytes(usage.total, self._most_mb)
        if self._has_yielded:
            left_bytes = min(left_bytes, 0)
        return DiskUse(self._stored[1], spare_files.spare_bytes(folder), left_bytes)

    async def note_pooled(self) -> None:
        """Record that the room holds the whole model, and this node only a part.

        If the write fails, as on a full disk, the next call retries it.
        """
        self._is_pooled = True
        if self.enabled and self.can_run and not self._is_noted:
            with contextlib.suppress(OSError):
                await trio.to_thread.run_sync(note_pooled, self._state, self._local.spec.digest)
                self._is_noted = True

    def offered(self, use: DiskUse) -> list[LayerRange]:
        """Return the stored layers that may run from disk without the user's consent, aligned to shard boundaries.

        This requires that the room has fully loaded the model before. Older versions did not record that, so existing
        spare files also count as evidence.
        """
        if not (self.enabled and self.can_run and (self._is_pooled or use.spare_bytes)):
            return []
        pieces = (LayerRange(*ends) for ends in pairwise(self._local.spec.boundaries(self._local.stride)))
        return covered(filter(use.has, pieces))

    def shortage(self, use: DiskUse) -> tuple[NoSpare, str]:
        """Return why there is too little space for fallback layers, as a code and a message for the user.

        The cause is either the ``--spare-disk-mb`` setting or a full disk.
        """
        space_mb = self.space_mb(use)
        if space_mb == self._most_mb or self._local.folder is None:
            return NoSpare.LIMIT, f"--spare-disk-mb allows only {space_mb} MB"
        remedy = (
            ""
            if self._most_mb
            else ", or set --spare-disk-mb to a number, which lets spares use the last fifth of the disk"
        )
        return (
            NoSpare.FULL,
            f"the disk of {self._local.folder.parent} has only {space_mb} MB for spares: free some{remedy}",
        )

    def space_mb(self, use: DiskUse) -> int:
        """Return how many MB of the model's weights this disk may keep as fallback layers (spares).

        If the whole model is already stored for other reasons, free space is not a limit.
        """
        spec = self._local.spec
        plenty_mb = 2 * spec.stored_bytes(spec.whole) // MB + 1
        needs_space = use.spare_bytes > 0 or not use.has(spec.whole)
        space_mb = plenty_mb
        if needs_space:
            space_mb = int(min(plenty_mb, max(0, use.spare_bytes + use.left_bytes) / MB))
            shift = max(0, space_mb.bit_length() - _SPACE_SIGNIFICANT_BITS)
            space_mb = space_mb >> shift << shift
        return space_mb if self._most_mb is None else min(space_mb, self._most_mb)

    def exceeds_disk_limit(self, use: DiskUse) -> bool:
        """Return whether the files of fallback layers exceed ``--spare-disk-mb`` or leave too little of the disk free."""
        beyond_limit = self._most_mb is not None and use.spare_bytes > self._most_mb * MB
        return use.spare_bytes > 0 and (use.left_bytes < 0 or beyond_limit)

    async def fetch(
        self, layers: LayerRange, turn: Callable[[float], contextlib.AbstractAsyncContextManager[object]]
    ) -> None:
        """Fetch the missing parts of ``layers`` from peers.

        Each piece is fetched in a ``turn``, which is given the seconds that the previous piece took.
        """
        spec, folder = self._local.spec, self._local.folder
        if folder is None:
            return
        worked_s = 0.0
        for piece in self._pieces(missing((await self.measure()).stored, layers)):
            async with turn(worked_s):
                began = trio.current_time()
                use = await self.measure()
                if spec.stored_bytes(piece) > use.left_bytes:
                    raise StoreFull(self.shortage(use)[1])
                await trio.to_thread.run_sync(spare_files.mark_spare, folder, piece)
                await self._fetcher.fetch(spec.digest, piece)
                worked_s = trio.current_time() - began

    def _pieces(self, gaps: Iterable[LayerRange]) -> Iterator[LayerRange]:
        count = max(1, _PIECE_BYTES // max(1, *self._local.spec.layer_bytes))
        for gap in gaps:
            for start in range(gap.start, gap.end, count):
                yield LayerRange(start, min(start + count, gap.end))

    async def keep(self, layers: LayerRange) -> None:
        """Protect the files of layers that are being loaded into memory, by no longer marking them as evictable spares."""
        if self._local.folder is not None:
            await trio.to_thread.run_sync(spare_files.unmark_spare, self._local.folder, layers)

    async def evict(self, but: Sequence[LayerRange]) -> None:
        """Delete the files of all fallback layers outside the ranges in ``but``, as far as the eviction rules allow."""
        if self._local.folder is not None:
            await self._evictor.evict_unused_spares(self._local.folder, but=but)
