"""Reads the store for the daemon, in a thread, and never waits long for a slow disk."""

from __future__ import annotations

import logging
import time
from collections.abc import Mapping
from contextlib import suppress
from itertools import islice
from typing import Final

import trio

from meshd.errors import MeshdError, StateError
from meshd.gossip.room_list.messages import MAX_LISTED
from meshd.hosting.stored.store_snapshot import StoreSnapshot, describe
from meshd.models.files import disk_errors
from meshd.models.presets import PresetRecord, read_presets
from meshd.models.storage.store import LocalModel, ModelStore, StoredModel
from meshd.models.typed_names import read_typed

log = logging.getLogger(__name__)

MIN_READ_TIMEOUT_S: Final = 1.0
MAX_READ_TIMEOUT_S: Final = 15.0
MAX_CONSECUTIVE_TIMEOUTS: Final = 10  # The store counts as hung after this many scans in a row time out.


class StoreReader:
    """Caches the latest scan of a store. ``snapshot`` is replaced only when the store has changed."""

    def __init__(self, store: ModelStore) -> None:
        self.store = store
        self.snapshot = StoreSnapshot()
        self.has_read = False
        self.fault: MeshdError | None = None  # This is set while the store cannot be read.
        self._misses = 0
        self._least_s = 0.0  # This is how long the last check for changes took.
        self.typed: Mapping[str, str] = {}  # These are the model names as users typed them (see `read_typed`).
        self.presets: tuple[PresetRecord, ...] = ()
        self._presets_fault = ""
        self._last = self.snapshot  # A scan that finishes after its timeout is kept for the next call.
        self._changed_at: int | None = None
        self._one_thread = trio.CapacityLimiter(1)  # A stalled disk must not exhaust the shared thread pool.

    async def refresh(self) -> bool:
        """Rescan the store. If the disk is slow or fails, keep the previous snapshot and return False."""
        with trio.move_on_after(self._scan_timeout_s) as waiting:
            try:
                with disk_errors(self.store.root):
                    self.snapshot = await trio.to_thread.run_sync(
                        self._read, abandon_on_cancel=True, limiter=self._one_thread
                    )
            except MeshdError as error:
                self.fault = error
                # Force a full rescan, because the disk may have disappeared during the last scan.
                self._changed_at = None
                return False
        self._misses = self._misses + 1 if waiting.cancelled_caught else 0
        if self._misses >= MAX_CONSECUTIVE_TIMEOUTS:
            self.fault = self.store.folder.silence()
        if self._misses:
            return False
        self.fault = None
        self.has_read = True
        return True

    @property
    def is_failing(self) -> bool:
        """Whether the last scan failed or timed out."""
        return self.fault is not None or self._misses > 0

    @property
    def _scan_timeout_s(self) -> float:
        """The timeout for a scan, which grows for a store that is consistently slow."""
        return min(max(MIN_READ_TIMEOUT_S, 3 * self._least_s), MAX_READ_TIMEOUT_S)

    def _read(self) -> StoreSnapshot:
        """Return a snapshot of the store, rebuilding it only after a change.

        Newly fetched layers are detected only through the root folder's mtime.
        """
        root = self.store.root
        began = time.monotonic()
        registered = self.store.registered()
        digests = {name: entry.digest for name, entry in registered.items()}
        nonces = {name: entry.nonce for name, entry in registered.items() if entry.nonce}
        self.typed = read_typed(root)
        self._read_presets()
        changed_at = root.stat().st_mtime_ns if digests else None
        self._least_s = time.monotonic() - began
        if digests != self._last.digests or nonces != self._last.nonces or changed_at != self._changed_at:
            stored = self.store.models()
            divided = {model.spec.digest: model.manifest.divided for model in stored}
            models = self._whole_models(stored)
            whole = tuple(map(describe, islice(models.values(), MAX_LISTED)))
            self._last = StoreSnapshot(digests, models, whole, nonces, divided)
            self._changed_at = changed_at
        return self._last

    def _whole_models(self, stored: list[StoredModel]) -> dict[str, LocalModel]:
        whole = {}
        for model in stored:
            with suppress(MeshdError):  # A damaged model is not offered.
                if model.open().held() == (model.spec.whole,):
                    whole[model.name] = LocalModel.stored(model)
        return whole

    def _read_presets(self) -> None:
        """Read the store's presets, and log any failure.

        Models are still served without their presets, which are then restored from peers.
        """
        try:
            self.presets = read_presets(self.store)
        except StateError as error:
            self.presets = ()
            if error.message != self._presets_fault:
                log.warning("models may lack their system prompts and parameters: %s", error.message)
            self._presets_fault = error.message
