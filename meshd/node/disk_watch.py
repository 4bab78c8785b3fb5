"""Monitors the node's disks, so that ``/status`` and ``meshd doctor`` can report problems."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Final

import trio

from meshd.errors import MeshdError
from meshd.hosting.replica.disk_budget import store_free_mb
from meshd.models.storage.downloads import describe
from meshd.models.storage.store import ModelStore
from meshd.system.full_disk import has_no_space

# The disks are checked at this interval.
POLL_S: Final = 2.0
DISK_TIMEOUT_S: Final = 10.0
# A change in free disk space is sent to peers only if it exceeds this fraction, because each update makes every node
# recompute which models the cluster could run.
_MIN_RELATIVE_CHANGE: Final = 0.01


class DiskWatch:
    """Checks the node's disks periodically. ``warnings`` holds the results of the latest check."""

    def __init__(self, store: ModelStore, state: Path) -> None:
        self._store = store
        self._state = state
        # Disk checks use their own thread limit, so that a stalled disk cannot exhaust the shared thread pool.
        self._reader = trio.CapacityLimiter(1)
        self.warnings: list[str] = []
        self.free_mb: int | None = None  # This value is published as `Health.disk_free_mb`.

    async def run(self) -> None:
        while True:
            with trio.move_on_after(DISK_TIMEOUT_S) as waiting:
                self.warnings = await trio.to_thread.run_sync(
                    self._find_faults, abandon_on_cancel=True, limiter=self._reader
                )
            if waiting.cancelled_caught:
                self.warnings = [self._store.folder.silence().message]
            await trio.sleep(POLL_S)

    def _find_faults(self) -> list[str]:
        full = [folder for folder in (self._store.root, self._state) if has_no_space(folder)]
        found = [f"the disk of {full[0]} is full: `meshd rm NAME` frees space"] if full else []
        try:
            found += [describe(each.document()) for each in self._store.downloads.all() if not each.running]
            free_mb = store_free_mb(self._store.root)
            if self.free_mb is None or not math.isclose(free_mb, self.free_mb, rel_tol=_MIN_RELATIVE_CHANGE):
                self.free_mb = free_mb
        except MeshdError as error:
            found.append(error.message)
        return found
