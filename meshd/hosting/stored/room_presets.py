"""Shares presets across the room. A preset is the system prompt and parameters attached to a model name."""

from __future__ import annotations

from typing import Final

import trio

from meshd.errors import MeshdError
from meshd.eventlog import EventLog
from meshd.gossip.room_list.service import ListService
from meshd.hosting.stored.store_reader import StoreReader
from meshd.models.presets import Preset, PresetRecord, latest, preset_in, save_presets
from meshd.vocabulary import stored_name

# A failed write is retried after this delay. In the meantime, requests get presets from the peers' reports.
WRITE_RETRY_S: Final = 60.0
_LOG_SUBJECT: Final = "the room's presets"


class RoomPresets:
    """Looks up a model's system prompt and parameters (its preset) on all nodes.

    Presets of locally stored models are also saved to disk, by tasks that run in ``nursery``.
    """

    def __init__(self, log: EventLog, nursery: trio.Nursery, *, model_list: ListService, reader: StoreReader) -> None:
        self._log = log
        self._nursery = nursery
        self._list = model_list
        self._reader = reader
        self._writing = False
        self._retry_at = 0.0

    def any(self) -> bool:
        return bool(self._records())

    async def of(self, name: str, files: str) -> Preset:
        """Return the newest preset that any node has for this model name and these files."""
        if any(record.files == files for record in self._reader.presets):
            await self._reader.refresh()  # A pull may have just changed the preset.
        return preset_in(self._records(), stored_name(name), files)

    def adopt(self) -> None:
        """Save peers' presets for locally stored models, so that they remain after the importing device leaves."""
        if self._writing or trio.current_time() < self._retry_at:
            return
        stored = set(self._reader.snapshot.digests.values())
        records = latest(record for record in self._records() if record.files in stored)
        if records != self._reader.presets:
            self._writing = True
            self._nursery.start_soon(self._write, records)

    def _records(self) -> list[PresetRecord]:
        reported = (record for _, report in self._list.reports()[1:] if report for record in report.presets)
        return [*self._reader.presets, *reported]

    async def _write(self, records: tuple[PresetRecord, ...]) -> None:
        try:
            await trio.to_thread.run_sync(save_presets, self._reader.store, records)
            await self._reader.refresh()
        except MeshdError as error:
            self._retry_at = trio.current_time() + WRITE_RETRY_S
            self._log.emit("list", level="warning", text=f"{_LOG_SUBJECT}: {error.message}", model=_LOG_SUBJECT)
        finally:
            self._writing = False
