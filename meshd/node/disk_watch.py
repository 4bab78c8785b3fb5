"""Monitors the node's disks for faults, and the model store for changes that other processes make.

This is an idle node's only frequent poll of the store. File system notifications would miss network shares and disks
that are unplugged.
"""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Final

import trio

from meshd.errors import MeshdError
from meshd.hosting.replica.disk_budget import store_free_mb
from meshd.models.storage.downloads import describe
from meshd.models.storage.store import ModelStore
from meshd.signals import Signal
from meshd.system.full_disk import has_no_space
from meshd.ticks import next_tick

POLL_S: Final = 1.0  # The store is checked for changes at this interval.
FAULT_CHECK_S: Final = 2.0  # The more expensive check for faults and free space runs at this interval.
DISK_TIMEOUT_S: Final = 10.0
# A change in free disk space is sent to peers only if it exceeds this fraction, because each update makes every node
# recompute which models the cluster could run.
_MIN_RELATIVE_CHANGE: Final = 0.01


class DiskWatch:
    """Checks the node's disks periodically. ``warnings`` holds the results of the latest check.

    ``changed`` is emitted when the store, its free space or a file in one of the ``folders`` may have changed.
    """

    def __init__(self, store: ModelStore, state: Path, folders: Callable[[], Iterable[Path]] = tuple) -> None:
        self._store = store
        self._state = state
        self._folders = folders
        self.changed: Signal[[]] = Signal()
        # Disk checks use their own thread limit, so that a stalled disk cannot exhaust the shared thread pool.
        self._reader = trio.CapacityLimiter(1)
        self.warnings: list[str] = []
        self.free_mb: int | None = None  # This value is published as `Health.disk_free_mb`.

    async def run(self) -> None:
        seen: object = None
        faults_due_at = -math.inf
        while True:
            checks_faults = trio.current_time() >= faults_due_at
            faults_due_at = next_tick(FAULT_CHECK_S)
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._report_stall)
                state = await trio.to_thread.run_sync(
                    self._read, list(self._folders()), checks_faults, abandon_on_cancel=True, limiter=self._reader
                )
                nursery.cancel_scope.cancel()
            if state != seen:
                seen = state
                self.changed.emit()
            await trio.sleep(POLL_S)

    async def _report_stall(self) -> None:
        """Alert the store's readers, which have timeouts of their own, and later warn that the store hangs."""
        hangs_at = trio.current_time() + DISK_TIMEOUT_S
        await trio.sleep(min(POLL_S, DISK_TIMEOUT_S))
        self.changed.emit()
        await trio.sleep_until(hangs_at)
        self.warnings = [self._store.folder.silence().message]

    def _read(self, folders: list[Path], checks_faults: bool) -> object:
        """Return a value that changes whenever the store does."""
        if checks_faults:
            self.warnings = self._find_faults()
        return self.warnings, self.free_mb, _change_times(self._store.root, folders)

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


def _change_times(root: Path, folders: list[Path]) -> dict[str, tuple[int, int]]:
    """Return the mtime and ctime of ``root`` and of each file in it or in ``folders``, as far as they can be read."""
    stats = {}
    with suppress(OSError):
        stats[str(root)] = root.stat()
    for folder in (root, *folders):
        with suppress(OSError), os.scandir(folder) as entries:
            stats.update((entry.path, entry.stat()) for entry in entries if entry.is_file())
    return {path: (stat.st_mtime_ns, stat.st_ctime_ns) for path, stat in stats.items()}
