"""Confirms that layer files have other copies, deletes those that `gate.py` allows, and logs why.

Files fetched only as spares may be evicted for any download. A model's other layers may be evicted only for new layers
of the same model. Raises StoreFull or StateError.
"""

from __future__ import annotations

import random
import secrets
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from itertools import groupby
from pathlib import Path
from typing import Final

import trio

from meshd.errors import MeshdError, ModelRefused, StoreFull
from meshd.models.eviction import notices, replaced
from meshd.models.eviction.gate import LayerFile, evictions, total_bytes
from meshd.models.storage import layer_files, spare_files
from meshd.models.storage.own_files import SOURCE_FILE
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.models.storage.store_thread import in_store_thread
from meshd.system.jobs import run_job
from meshd.system.python import module_command
from meshd.vocabulary import MB, LayerRange

HUB_CHECK_TIMEOUT_S: Final = 60.0
# An eviction is attempted up to this many times, because nodes that try to delete the same layers at once cancel each
# other's attempts.
_MAX_EVICTION_ROUNDS: Final = 8
# The maximum random delay before an eviction attempt grows by this much with each attempt.
_ROUND_PAUSE_S: Final = 1.0

AskPeersToKeep = Callable[[str, str, Mapping[str, int], int, bool], Awaitable[Mapping[str, str]]]
"""A function that asks peers to keep their copies of files. See `sharing.promises.ask_for_promises`."""


@dataclass(frozen=True, slots=True)
class Eviction:
    """Files of a model that were deleted for one reason."""

    model: str
    files: tuple[str, ...]
    size_bytes: int
    reason: str

    @property
    def text(self) -> str:
        count = len(self.files)
        return f"deleted {count} file{'s' * (count > 1)} of {self.model} ({_mb(self.size_bytes)} MB) {self.reason}"


@dataclass(slots=True)
class _Candidates:
    """One model's files that are candidates for eviction."""

    model: StoredModel
    files: list[LayerFile]
    hub_has_failed: bool = False
    is_replaced: bool = False
    # If this is set, it is another model with the same weights, and peers' copies of its files count as copies of the
    # files of `model`.
    twin: StoredModel | None = None

    @property
    def unproven(self) -> dict[str, int]:
        """The files that could be evicted once another copy is confirmed, as a mapping from file name to size in bytes."""
        return {file.path.name: file.size_bytes for file in self.files if not (file.ground or file.is_in_use)}

    def note_promises(self, promised: Mapping[str, str]) -> None:
        self.files = [replace(file, promised_by=promised.get(file.path.name, "")) for file in self.files]

    def note_hub(self, *, has_them: bool) -> None:
        self.files = [replace(file, is_at_hub=has_them) for file in self.files]
        self.hub_has_failed = not has_them


class Evictor:
    """Frees disk space in ``store``.

    ``in_use`` returns the layers in a model folder that are needed to serve requests. ``neighbours`` is None if no node
    is running. An ``offline`` device does not count the Hub as another copy.
    """

    def __init__(
        self,
        store: ModelStore,
        log: Callable[[Eviction], None],
        *,
        neighbours: AskPeersToKeep | None,
        in_use: Callable[[Path], Sequence[LayerRange]],
        offline: bool,
    ) -> None:
        self._store = store
        self._log = log
        self._neighbours = neighbours
        self._in_use = in_use
        self._offline = offline
        self._one_at_a_time = trio.Lock()

    async def for_download(self, needed_bytes: int) -> list[Eviction]:
        """Free disk space for a download of ``needed_bytes`` by deleting layers stored only for failover (spares).

        Nothing is deleted unless it frees enough space. Raises StoreFull if the spares are large enough but the
        eviction rules protect them.
        """
        if not await in_store_thread(self._store.short_bytes, needed_bytes):
            return []
        async with self._one_at_a_time:
            short_bytes = await in_store_thread(self._store.short_bytes, needed_bytes)
            spares = await self._spares((await self._models()).values())
            return await self._evict(spares, short_bytes, "to free space for a download", asks_hub=True)

    async def for_layers(
        self, folder: Path, layers: LayerRange, short_bytes: int, *, but: Sequence[LayerRange], may_pull: bool
    ) -> None:
        """Free disk space for ``layers`` of the model in ``folder``, as `for_download` does.

        The model's other layers are evicted first, except for the ranges in ``but``.
        """
        async with self._one_at_a_time:
            others = await self._models()
            if (model := others.pop(folder, None)) is None:
                return
            files = await in_store_thread(layer_files.other_layers, folder, [layers, *but])
            candidates = [_Candidates(model, files), *await self._spares(others.values())]
            await self._evict(candidates, short_bytes, f"to free space for layers {layers}", asks_hub=may_pull)

    async def evict_unused_spares(self, folder: Path, *, but: Sequence[LayerRange]) -> None:
        """Delete the layer files in ``folder`` that were stored only for failover (spares).

        A file is deleted only if a peer promises to keep its own copy. The layer ranges in ``but`` are not deleted.
        """
        async with self._one_at_a_time:
            if (model := (await self._models()).get(folder)) is not None:
                spares = await self._spares([model], but)
                await self._evict(spares, None, "that no spare needs any more", asks_hub=False)

    async def reason_to_delete_replaced(self, kept: str, name: str) -> str:
        """Return the reason why a model that was replaced by another may be deleted, or "" if it may be the last copy.

        ``kept`` is the model's current name, and ``name`` is its old name. If this device got its layers from peers,
        the call also deletes them, provided that peers promise to keep their own copies. The device that originally
        pulled the model skips that step, so that one complete copy remains.
        """
        facts = await in_store_thread(replaced.examine, self._store, kept, name)
        former = await in_store_thread(self._store.find, kept)
        if facts.ground or former is None:
            return facts.ground
        if _is_from_hub(former) and not (facts.has_own_parts or self._offline) and await _is_at_hub(former):
            return replace(facts, is_at_hub=True).ground
        was_pulled_here = await in_store_thread((former.path / SOURCE_FILE).exists)
        if not was_pulled_here and not self._in_use(former.path):
            with suppress(StoreFull, ModelRefused):  # Either a layer has no other copy, or the model is damaged.
                await self._evict_whole(former, await in_store_thread(self._store.find, name))
        return (await in_store_thread(replaced.examine, self._store, kept, name)).ground

    async def _evict_whole(self, model: StoredModel, successor: StoredModel | None) -> None:
        """Delete all layers of a replaced model if peers promise to keep their own copies, or else raise StoreFull.

        All nodes try this at the same time, and a node cancels its own deletion when it promises a peer to keep a file.
        The deletion is therefore retried after random delays.
        """
        is_twin = successor is not None and await in_store_thread(replaced.differs_only_in_template, model, successor)
        for round_ in range(_MAX_EVICTION_ROUNDS):
            if not (files := await in_store_thread(layer_files.other_layers, model.path, [])):
                return
            await trio.sleep(random.uniform(0, round_ * _ROUND_PAUSE_S))  # noqa: S311 - jitter need not be secure
            async with self._one_at_a_time:
                candidates = _Candidates(model, files, is_replaced=True, twin=successor if is_twin else None)
                await self._evict([candidates], total_bytes(files), "since it was replaced", asks_hub=False)

    async def _models(self) -> dict[Path, StoredModel]:
        return {model.path: model for model in await in_store_thread(self._store.models)}

    async def _spares(self, models: Iterable[StoredModel], but: Sequence[LayerRange] = ()) -> list[_Candidates]:
        """Return each model's layer files that are stored only for failover (spares), largest total size first."""
        found = []
        for model in models:
            with suppress(ModelRefused):  # A damaged model is skipped, because other copies of it cannot be confirmed.
                in_use = [*but, *self._in_use(model.path)]
                found.append(_Candidates(model, await in_store_thread(spare_files.stored, model.path, in_use)))
        return sorted(found, key=lambda each: -total_bytes(each.files))

    async def _evict(
        self, candidates: Sequence[_Candidates], short_bytes: int | None, purpose: str, *, asks_hub: bool
    ) -> list[Eviction]:
        all_bytes = total_bytes(_files(candidates))
        wanted_bytes = all_bytes if short_bytes is None else short_bytes
        if not 0 < wanted_bytes <= all_bytes:
            return []
        done: list[Eviction] = []
        async with _marked_for_eviction(candidates) as token:
            await self._prove(candidates, wanted_bytes, token, asks_hub=asks_hub and not self._offline)
            going = evictions(_files(candidates), short_bytes)
            if short_bytes and not going:
                raise StoreFull(self._refusal(candidates, short_bytes))
            for each in candidates:
                if its := [file for file in going if file in each.files]:
                    done += await self._delete(each.model, its, token, purpose)
        return done

    async def _prove(self, candidates: Sequence[_Candidates], wanted_bytes: int, token: str, *, asks_hub: bool) -> None:
        """Ask peers and then the Hub whether they have the candidate files, until ``wanted_bytes`` can be deleted safely."""

        def lacking_bytes() -> int:
            return wanted_bytes - total_bytes(evictions(_files(candidates), None))

        for each in candidates:
            if self._neighbours is not None and each.unproven and lacking_bytes() > 0:
                digest = (each.twin or each.model).spec.digest
                each.note_promises(
                    await self._neighbours(digest, token, each.unproven, lacking_bytes(), each.is_replaced)
                )
        for each in candidates:
            if asks_hub and _is_from_hub(each.model) and each.unproven and lacking_bytes() > 0:
                each.note_hub(has_them=await _is_at_hub(each.model))

    async def _delete(self, model: StoredModel, going: Sequence[LayerFile], token: str, purpose: str) -> list[Eviction]:
        gone: list[LayerFile] = []
        done = []
        try:
            await trio.to_thread.run_sync(gone.extend, notices.carry_out(model.path, going, token))
        finally:  # Files that were deleted before a disk error are logged too.
            for ground, group in groupby(gone, lambda file: file.ground):
                files = list(group)
                names = tuple(file.path.name for file in files)
                done.append(Eviction(model.name, names, total_bytes(files), f"{purpose}: {ground}"))
                self._log(done[-1])
        return done

    def _refusal(self, candidates: Sequence[_Candidates], short_bytes: int) -> str:
        def kept_bytes(each: _Candidates) -> int:
            return total_bytes(file for file in each.files if not file.ground)

        most = max(candidates, key=kept_bytes)
        name = most.model.name
        if not most.unproven:
            why = "the room is serving from them, and they may be the last copy"
        elif self._neighbours is None:
            why = "they may be the last copy, and no node runs here to ask the other devices"
        else:
            why = "they may be the last copy, as no other device has promised to keep them"
        if most.unproven and most.hub_has_failed:
            why += ". The hub is out of reach, or no longer has them"
        return (
            f"{self._store.root} is {_mb(short_bytes)} MB short, and {_mb(kept_bytes(most))} MB of layers of {name} stay: "
            f"{why}. `meshd rm {name}` deletes that model"
        )


@asynccontextmanager
async def _marked_for_eviction(candidates: Sequence[_Candidates]) -> AsyncIterator[str]:
    """Mark the candidate files with eviction notices while the block runs, and yield the notices' random token.

    Only files that have no confirmed copy elsewhere are marked.
    """
    token = secrets.token_hex(8)
    noticed = {each.model.path: list(each.unproven) for each in candidates}
    try:
        for folder, names in noticed.items():
            await trio.to_thread.run_sync(notices.post, folder, names, token)
        yield token
    finally:
        for folder, names in noticed.items():
            # Cleanup errors are ignored, because a marker file that is left behind does no harm.
            with trio.CancelScope(shield=True), suppress(MeshdError):
                await trio.to_thread.run_sync(notices.take_down, folder, names)


def _is_from_hub(model: StoredModel) -> bool:
    return model.manifest.source.startswith("hub:")


async def _is_at_hub(model: StoredModel) -> bool:
    """Return whether the Hub still has the model's files. A subprocess checks, to keep the large Hub client out of the daemon."""
    with suppress(OSError, trio.TooSlowError):
        return (
            await run_job(module_command("meshd.models.eviction.hub_check", model.path), limit_s=HUB_CHECK_TIMEOUT_S)
        ).status == 0
    return False


def _files(candidates: Iterable[_Candidates]) -> list[LayerFile]:
    return [file for each in candidates for file in each.files]


def _mb(size_bytes: int) -> int:
    return -(-size_bytes // MB)
