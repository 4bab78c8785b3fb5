"""What this device's store holds, as the daemon last saw it. Other processes change the store: `meshd pull`, `meshd rm`."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

import trio

from meshd.errors import MeshdError, ModelRefused, StateError
from meshd.gossip.room_list.messages import MAX_LISTED, KnownModel
from meshd.hosting.store_snapshot import describe
from meshd.models.manifest import as_dtype
from meshd.models.presets import PresetRecord, read_presets
from meshd.models.store import LocalModel, ModelStore
from meshd.models.typed_names import read_typed

log = logging.getLogger(__name__)

READ_S: Final = 1.0


@dataclass(frozen=True, slots=True)
class _Reading:
    digests: Mapping[str, str]
    changed_at: int | None
    whole: Mapping[str, LocalModel]


class Stock:
    """``digests``: the files that each name means; None until the store is read. ``whole``: the models that lack no layer.
    ``typed``: see `read_typed`. ``presets``: see `read_presets`."""

    def __init__(self, store: ModelStore) -> None:
        self.store = store
        self.digests: Mapping[str, str] | None = None
        self.whole: tuple[KnownModel, ...] = ()
        self.typed: Mapping[str, str] = {}
        self.presets: tuple[PresetRecord, ...] = ()
        self._presets_fault = ""
        self._shown = self._last = _Reading({}, None, {})
        self._reader = trio.CapacityLimiter(1)  # a stalled disk must not use up the shared threads

    async def refresh(self) -> bool:
        """Read what has changed. Returns False, and keeps what it knew, if the disk is slow or fails."""
        with trio.move_on_after(READ_S), suppress(MeshdError, OSError):
            reading = await trio.to_thread.run_sync(self._read, abandon_on_cancel=True, limiter=self._reader)
            if reading is not self._shown:
                self._shown, self.whole = reading, tuple(map(describe, reading.whole.values()))[:MAX_LISTED]
            self.digests = reading.digests
            return True
        return False

    @property
    def models(self) -> list[LocalModel]:
        """The models that ``whole`` describes."""
        return list(self._shown.whole.values())[:MAX_LISTED]

    def has(self, name: str, files: str) -> bool:
        """Whether a name means these files here."""
        return self._shown.digests.get(name) == files

    def described(self, name: str) -> KnownModel | None:
        """The whole model of that name, ``@dtype`` allowed; None if there is none."""
        base, _, dtype = name.partition("@")
        with suppress(KeyError, ModelRefused):
            local = self._shown.whole[base]
            return describe(replace(local, spec=replace(as_dtype(local.spec, dtype or local.spec.dtype), name=name)))
        return None

    def _read_presets(self) -> None:
        """Without its presets a store still serves, and gets them again from the neighbours."""
        try:
            self.presets = read_presets(self.store)
        except StateError as error:
            self.presets = ()
            if error.message != self._presets_fault:
                log.warning("models may lack their system prompts and parameters: %s", error.message)
            self._presets_fault = error.message

    def _read(self) -> _Reading:
        """A reading that comes too late is kept for the next call. New layers of a model change only the root's time."""
        root, digests = self.store.root, self.store.digests()
        self.typed = read_typed(root)
        self._read_presets()
        changed_at = root.stat().st_mtime_ns if digests else None
        if (digests, changed_at) != (self._last.digests, self._last.changed_at):
            whole = {}
            for model in self.store.models():
                with suppress(MeshdError):  # a damaged model is offered to nobody
                    if model.open().held() == (model.spec.whole,):
                        whole[model.name] = LocalModel.stored(model)
            self._last = _Reading(digests, changed_at, whole)
        return self._last
