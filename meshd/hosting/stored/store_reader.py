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

READ_S: Final = 1.0
SLOW_READ_S: Final = 15.0
MISSES: Final = 10  # readings in a row that come too late, after which the store counts as hanging


class StoreReader:
    """Holds the last reading of a store. ``snapshot`` is replaced only when the store has changed."""

    def __init__(self, store: ModelStore) -> None:
        self.store = store
        self.snapshot = StoreSnapshot()
        self.has_read = False
        self.fault: MeshdError | None = None  # why it cannot be read
        self._misses = 0
        self._least_s = 0.0  # what it took to see whether anything has changed
        self.typed: Mapping[str, str] = {}  # see `read_typed`
        self.presets: tuple[PresetRecord, ...] = ()  # see `read_presets`
        self._presets_fault = ""
        self._last = self.snapshot  # a reading that comes too late is kept for the next call
        self._changed_at: int | None = None
        self._one_thread = trio.CapacityLimiter(1)  # a stalled disk must not use up the shared threads

    async def refresh(self) -> bool:
        """Read what has changed. Returns False, and keeps what it knew, if the disk is slow or fails."""
        with trio.move_on_after(self._patience_s) as waiting:
            try:
                with disk_errors(self.store.root):
                    self.snapshot = await trio.to_thread.run_sync(
                        self._read, abandon_on_cancel=True, limiter=self._one_thread
                    )
            except MeshdError as error:
                self.fault = error
                self._changed_at = None  # the last reading may have seen the disk go
                return False
        self._misses = self._misses + 1 if waiting.cancelled_caught else 0
        if self._misses >= MISSES:
            self.fault = self.store.folder.silence()
        if self._misses:
            return False
        self.fault = None
        self.has_read = True
        return True

    @property
    def _patience_s(self) -> float:
        """How long to wait for a reading. A store that is always slow gets the time that it needs."""
        return min(max(READ_S, 3 * self._least_s), SLOW_READ_S)

    def _read(self) -> StoreSnapshot:
        """Return a snapshot of the store, which is made anew only after a change.

        New layers of a model change only the root's time.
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
            with suppress(MeshdError):  # a damaged model is offered to nobody
                if model.open().held() == (model.spec.whole,):
                    whole[model.name] = LocalModel.stored(model)
        return whole

    def _read_presets(self) -> None:
        """Read the store's presets, or log why that fails.

        Without its presets a store still serves, and gets them again from the neighbours.
        """
        try:
            self.presets = read_presets(self.store)
        except StateError as error:
            self.presets = ()
            if error.message != self._presets_fault:
                log.warning("models may lack their system prompts and parameters: %s", error.message)
            self._presets_fault = error.message
