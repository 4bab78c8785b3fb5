"""Tracks how much of a model fits on this node's disk. The budget is advertised, and the planner stays within it.

Previously served layers count as free space, because they can be evicted for newly assigned ones. If they turn out to
be the room's last copy, the node is temporarily restricted to serving them.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from itertools import pairwise
from pathlib import Path
from typing import Final

import trio

from meshd.errors import MeshdError, StateError, StoreFull
from meshd.hosting.wakeup import Wakeup
from meshd.models.eviction.service import Evictor
from meshd.models.files import disk_errors, usable_bytes
from meshd.models.storage.layer_files import disk_budget, held_layers, short_bytes
from meshd.models.storage.store import LocalModel
from meshd.models.storage.store_thread import in_store_thread
from meshd.planning.room import Room
from meshd.status.model import NO_REASON, Reason, ReasonCode
from meshd.vocabulary import MB, LayerRange, NodeId

# The disk budget is measured only once in this many polls of the model's folder, because on a small disk each
# measurement reads every file's header.
POLLS_PER_MEASUREMENT: Final = 5
# After a load fails on a full or read-only disk, the node may load only the layers that it already stores for this
# long. By then a peer may have copied them, so that they can be deleted to free space.
CONFINED_S: Final = 300.0


def store_free_mb(root: Path) -> int:
    """Return the MB of disk space that the store in ``root`` may still use, even if it does not exist yet.

    This function blocks. Raises StateError.
    """
    with disk_errors(root):
        return usable_bytes(next((folder for folder in (root, *root.parents) if folder.is_dir()), root)) // MB


def with_own_disk(room: Room, me: NodeId, local: LocalModel | None, root: Path) -> Room:
    """Return ``room`` with a new measurement of the disk space that this device has for a model.

    ``local`` is None if the model has not been pulled yet. This function blocks.
    """
    if local is not None and local.folder is None:  # The synthetic test model has no files.
        return room.with_ample_disks()
    if (own := room.device(me)) is not None:
        with suppress(MeshdError):  # A damaged or missing store is reported elsewhere.
            return room.with_device(replace(own, disk_mb=_budget_mb(local) if local else store_free_mb(root)))
    return room


def _budget_mb(local: LocalModel) -> int | None:
    size_bytes = disk_budget(local.folder, local.spec) if local.folder else None
    return None if size_bytes is None else -(-size_bytes // MB)


class DiskBudget:
    """Tracks how much of one model this node's disk can hold.

    ``mb`` is None while all of the model fits. ``on_change`` is called when it has changed.
    """

    def __init__(self, local: LocalModel, evictor: Evictor, on_change: Callable[[], None]) -> None:
        self._evictor = evictor
        self._local = local
        self._on_change = on_change
        spec = local.spec
        pieces = (LayerRange(*ends) for ends in pairwise(spec.boundaries(local.stride)))
        self._least_mb = -(-min(map(spec.stored_bytes, pieces)) // MB)
        self.mb: int | None = None
        self._stored: tuple[LayerRange, ...] = ()
        self._confined_until = -math.inf

    @property
    def confined_to(self) -> tuple[LayerRange, ...]:
        """The stored layers to which a full or read-only disk restricts this node; empty if it is unrestricted."""
        return self._stored if trio.current_time() < self._confined_until else ()

    @property
    def obstacle(self) -> Reason:
        """The reason to report if the disk is too full for even the smallest part of the model."""
        if self.mb is None or self.mb >= self._least_mb or self._local.folder is None:
            return NO_REASON
        text = (
            f"the disk of {self._local.folder.parent} is {self._least_mb - self.mb} MB short for the smallest "
            f"part of {self._local.spec.name}: 'meshd rm NAME' frees space"
        )
        return Reason(ReasonCode.DEVICE_TOO_SMALL, text)

    async def measure(self) -> None:
        """Measure how much of the model fits on the disk, and report any change.

        Free space fluctuates, so small increases are ignored until they add up.
        """
        if self._local.folder is None:
            return
        with suppress(MeshdError):  # Damaged files are repaired elsewhere, and the next load reports other errors.
            mb = await in_store_thread(_budget_mb, self._local)
            is_small_gain = mb is not None and self.mb is not None and 0 < mb - self.mb < self._least_mb / 4
            if mb != self.mb and not is_small_gain:
                if mb is None or (self.mb is not None and mb > self.mb):
                    self._confined_until = -math.inf
                self.mb = mb
                self._on_change()

    async def free_space(self, layers: LayerRange, in_use: Sequence[LayerRange], *, may_pull: bool) -> None:
        """Delete other stored layers if the disk is too full for ``layers``.

        Raises StoreFull if the layers to delete may not be stored anywhere else.
        """
        folder = self._local.folder
        spec = self._local.spec
        await self.measure()
        if folder is None or self.mb is None or spec.stored_bytes(layers) > self.mb * MB:
            return
        size_bytes = await trio.to_thread.run_sync(short_bytes, folder, spec, layers)
        if size_bytes:
            await self._evictor.for_layers(folder, layers, size_bytes, but=in_use, may_pull=may_pull)

    @asynccontextmanager
    async def confining(self) -> AsyncIterator[None]:
        """Restrict the node to the layers that it already stores if the block fails because the disk is full or read-only."""
        try:
            yield
        except (StoreFull, StateError):
            if self._local.folder is not None:
                self._stored = await trio.to_thread.run_sync(held_layers, self._local.folder)
                self._confined_until = trio.current_time() + CONFINED_S
            raise

    async def run(self, polled: Wakeup) -> None:
        """Measure the disk budget after every few polls of the model's folder, until cancelled."""
        while self._local.folder is not None:
            for _ in range(POLLS_PER_MEASUREMENT):
                await polled.wait()
            await self.measure()
