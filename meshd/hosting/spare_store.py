"""The disk under a model's spares: how much of it they may take, and their files. The rehearsal model has no files.

Spares leave a fifth of the disk free. Their files lie in the model's own folder, so neighbours can fetch them, and loading
them into memory fetches nothing. Errors: ModelNotFound, ModelRefused, LinkLost, StoreFull, StateError.
"""

from __future__ import annotations

import math
import shutil
from collections.abc import Awaitable, Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import trio

from meshd.errors import StoreFull
from meshd.models import spare_files
from meshd.models.files import disk_errors
from meshd.models.sharing.fetch import Fetcher
from meshd.models.spec import open_folder
from meshd.models.store import LocalModel
from meshd.status.coverage import missing
from meshd.vocabulary import MB, LayerRange

KEPT_FREE: Final = 0.2  # of the disk
_PIECE_BYTES: Final = 256 * MB  # fetched in one go; a request or a load competes with no more than that
_ROOM_DIGITS: Final = 5  # binary ones, so that the advert does not change with every file that anybody writes


@dataclass(frozen=True, slots=True)
class DiskUse:
    """``stored``: the layers whose files are here. ``left_bytes``: what is free beyond the fifth; below 0 if that is not."""

    stored: tuple[LayerRange, ...]
    spare_bytes: int
    left_bytes: float

    def has(self, layers: LayerRange) -> bool:
        return not missing(self.stored, layers)


class SpareStore:
    """``most_mb`` is ``--spare-disk-mb``; None for auto."""

    def __init__(self, local: LocalModel, fetcher: Fetcher, most_mb: int | None) -> None:
        self._local = local
        self._fetcher = fetcher
        self._most_mb = most_mb
        self.enabled = most_mb != 0
        self._stored: tuple[int, tuple[LayerRange, ...]] = 0, ()  # with the folder's time, as headers are slow to read

    async def look(self) -> DiskUse:
        if self._local.folder is None:
            return DiskUse((self._local.spec.whole,), 0, math.inf)
        return await trio.to_thread.run_sync(self._look, self._local.folder, abandon_on_cancel=True)

    def _look(self, folder: Path) -> DiskUse:
        with disk_errors(folder):
            changed_at = folder.stat().st_mtime_ns
            if changed_at != self._stored[0]:
                self._stored = changed_at, open_folder(folder).held()
            usage = shutil.disk_usage(folder)
        return DiskUse(self._stored[1], spare_files.spare_bytes(folder), usage.free - KEPT_FREE * usage.total)

    def room_mb(self, use: DiskUse) -> int:
        """`SpareDisk.room_mb`. Layers that are here anyway take no room."""
        spec = self._local.spec
        plenty_mb = 2 * spec.stored_bytes(spec.whole) // MB + 1
        needs_room = use.spare_bytes > 0 or not use.has(spec.whole)
        room_mb = plenty_mb
        if needs_room:
            room_mb = int(min(plenty_mb, max(0, use.spare_bytes + use.left_bytes) / MB))
            shift = max(0, room_mb.bit_length() - _ROOM_DIGITS)
            room_mb = room_mb >> shift << shift
        return room_mb if self._most_mb is None else min(room_mb, self._most_mb)

    def is_overdrawn(self, use: DiskUse) -> bool:
        """Whether the spares' files take more than they may."""
        beyond_limit = self._most_mb is not None and use.spare_bytes > self._most_mb * MB
        return use.spare_bytes > 0 and (use.left_bytes < 0 or beyond_limit)

    async def fetch(self, layers: LayerRange, turn: Callable[[], Awaitable[None]]) -> None:
        """Fetch what is missing of ``layers`` from the neighbours. ``turn`` is awaited before each piece."""
        spec, folder = self._local.spec, self._local.folder
        if folder is None:
            return
        for piece in self._pieces(missing((await self.look()).stored, layers)):
            await turn()
            if spec.stored_bytes(piece) > (await self.look()).left_bytes:
                raise StoreFull(f"less than a fifth of the disk of {folder.parent} would stay free")
            await trio.to_thread.run_sync(spare_files.mark_spare, folder, piece)
            await self._fetcher.fetch(spec.digest, piece)

    def _pieces(self, gaps: Iterable[LayerRange]) -> Iterator[LayerRange]:
        count = max(1, _PIECE_BYTES // max(1, *self._local.spec.layer_bytes))
        for gap in gaps:
            for start in range(gap.start, gap.end, count):
                yield LayerRange(start, min(start + count, gap.end))

    async def keep(self, layers: LayerRange) -> None:
        """These layers go into memory, so their files stay."""
        if self._local.folder is not None:
            await trio.to_thread.run_sync(spare_files.unmark_spare, self._local.folder, layers)

    async def delete(self, but: Iterable[LayerRange]) -> None:
        """Delete the files that were fetched for other spares than these."""
        if self._local.folder is not None:
            await trio.to_thread.run_sync(spare_files.delete_spares, self._local.folder, but)
