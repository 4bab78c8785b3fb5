"""Performs the reconciliation actions that change the model store. `reconcile` decides which files to delete."""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Final

import trio

from meshd.errors import LocalError, ModelNotFound
from meshd.eventlog import EventLog
from meshd.gossip.room_list.service import ListService
from meshd.hosting import model
from meshd.hosting.lifecycle.deletions import Delete, DeleteDownloads, names_sharing_files, still_holds
from meshd.hosting.lifecycle.reconcile import Adopt, Fetch, Rename
from meshd.hosting.stored.store_reader import StoreReader
from meshd.hosting.stored.store_snapshot import files_of
from meshd.models.eviction.replaced import deleted_text, kept_text
from meshd.models.eviction.service import Evictor
from meshd.models.sharing.fetch import Fetcher
from meshd.models.storage.store_thread import in_store_thread

# Releasing a stopped model's files may take this long, so that a hung store cannot block shutdown. The next cleanup
# sweep does any work that was skipped.
RELEASE_TIMEOUT_S: Final = 5.0


class StoreWriter:
    """Applies the reconciler's effects to the store.

    Methods raise MeshdError. Holding the ``deleting`` lock blocks deletions.
    """

    def __init__(
        self, log: EventLog, *, reader: StoreReader, model_list: ListService, fetcher: Fetcher, evictor: Evictor
    ) -> None:
        self._log = log
        self._reader = reader
        self._store = reader.store
        self._list = model_list
        self._fetcher = fetcher
        self._evictor = evictor
        self._hosts_by_folder: Counter[Path] = Counter()
        self.deleting = trio.Lock()

    async def fetch(self, effect: Fetch) -> None:
        local = await self._fetcher.fetch_metadata(effect.model.digest)
        if files_of(local) != effect.model.files:
            raise ModelNotFound(f"no model {effect.model.files} in {self._store.root}")
        await self._reader.refresh()

    async def rename(self, effect: Rename) -> bool:
        """Point a stored model name at the files that the room's model list specifies.

        Return whether the name referred to other files before.
        """
        name = effect.model.stored_name
        digest = effect.model.digest
        kept = await trio.to_thread.run_sync(self._store.prefer, name, effect.model.files)
        if kept is not None and effect.keeps_former:
            text = f"this device's copy of {name} differs from the room's ({digest[:8]}), and stays as {kept}"
            self._log.emit("adopt", level="warning", text=text, model=name, digest=digest, kept=kept)
        await self._reader.refresh()
        return kept is not None

    async def adopt(self, effect: Adopt) -> str:
        """Point a locally stored model name at the version (digest) that the rest of the room serves.

        Return a warning that gives the new name of the local version, or "" if there was no local version.
        """
        name = effect.name
        digest = effect.digest
        if await in_store_thread(model.by_digest, digest, self._store) is None:
            await self._fetcher.fetch_metadata(digest)
        kept = await trio.to_thread.run_sync(self._store.prefer, name, digest)
        if kept is None:
            return ""
        text = (
            f"this device's copy of {name} differs from the room's: it takes the room's "
            f"({digest[:8]}) from the peers, and keeps its own as {kept}"
        )
        self._log.emit("adopt", level="warning", text=text, model=name, digest=digest, kept=kept)
        return text

    async def delete(self, effect: Delete) -> bool:
        """Perform a deletion. Return False if it is no longer valid."""
        if effect.replaced:
            return await self._delete_replaced(effect)
        async with self.deleting:
            if not still_holds(effect, self._list.table):
                return False
            with suppress(ModelNotFound):  # Another node that shares the store may have deleted the files already.
                for name in names_sharing_files(effect, self._list.table):
                    await trio.to_thread.run_sync(self._store.prefer, name, effect.files)
            with suppress(ModelNotFound):
                await trio.to_thread.run_sync(self._store.remove, effect.name, effect.files)
                why = "a user requested it"
                self._log.emit("store", text=f"{effect.name} is deleted: {why}", model=effect.model, reason=why)
            await self._reader.refresh()
        return True

    async def _delete_replaced(self, effect: Delete) -> bool:
        """Delete a model's old files after a new version has replaced them, if the eviction safety check allows it.

        That check may take minutes, so it runs without the lock. Returns False if the deletion is no longer valid.
        """
        if not still_holds(effect, self._list.table):
            return False
        name = effect.replaced
        ground = await self._evictor.reason_to_delete_replaced(effect.name, name)
        async with self.deleting:
            if not still_holds(effect, self._list.table):
                return False
            if ground:
                await trio.to_thread.run_sync(self._store.give_up, effect.name, effect.files)
                self._log.emit("store", text=deleted_text(name, ground), model=effect.name, reason=ground)
            else:
                self._log.emit(
                    "store", level="warning", text=kept_text(name, effect.name), model=name, kept=effect.name
                )
            await self._reader.refresh()
        return True

    async def delete_downloads(self, effect: DeleteDownloads) -> None:
        await trio.to_thread.run_sync(self._store.remove_downloads, effect.name)

    @asynccontextmanager
    async def retaining(self, folder: Path | None) -> AsyncIterator[None]:
        """Protect a model's files from deletion for the duration of the block, even if a pull brings a newer version.

        The running engine may need to load the files again.
        """
        if folder is None:
            yield
            return
        self._hosts_by_folder[folder] += 1
        try:
            with suppress(LocalError):  # If the store is read-only, no pull can replace the files either.
                await trio.to_thread.run_sync(self._store.retain, folder)
            yield
        finally:
            self._hosts_by_folder -= Counter([folder])
            if folder not in self._hosts_by_folder:
                with trio.move_on_after(RELEASE_TIMEOUT_S, shield=True), suppress(LocalError):
                    await in_store_thread(self._store.release, folder)
