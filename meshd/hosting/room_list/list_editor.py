"""Adds, removes and copies entries of the room's model list from this node.

A model is listed only once its digest is known. The node that receives the request therefore finds the model in its
store or on a peer, or else pulls it. No other node ever pulls the whole model.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Final

import trio
from msgspec import structs

from meshd.config import Config
from meshd.directory import Roster
from meshd.errors import CallerError, Conflict, LocalError, MeshdError, ModelNotFound
from meshd.gossip.room_list.messages import MAX_PULLS, REASON_CHARS, ListEntry, Listing, ModelSettings, PullState
from meshd.gossip.room_list.service import ListService, wall_us
from meshd.hosting import model
from meshd.hosting.lifecycle.deletions import deletion_by_copy, deletions_of_downloads
from meshd.hosting.lifecycle.orders import NodeCommands
from meshd.hosting.lifecycle.reconcile import UNLISTED
from meshd.hosting.lifecycle.service import HostingService
from meshd.hosting.lifecycle.situation import Origin
from meshd.hosting.stored.store_snapshot import describe
from meshd.models.hash_model import is_hash_model, parse_hash_model
from meshd.models.names import (
    deletion_hint,
    exact_model,
    existing_spelling,
    find_model,
    is_name_shadowed,
    names_of_digest,
    nearest_model,
    with_host,
)
from meshd.models.presets import NO_PRESET, Preset, set_preset
from meshd.models.storage.store import LocalModel
from meshd.models.storage.store_thread import in_store_thread
from meshd.models.typed_names import is_remembered, note_typed
from meshd.signals import Signal
from meshd.system.job_lines import JobLine
from meshd.vocabulary import MB

# A job that adds a model keeps only this many of its latest warnings.
_MAX_WARNINGS: Final = 32
_PULL_CANCEL_TIMEOUT_S: Final = 30.0
# A model name may have at most this many characters, which leaves space for a dtype suffix.
_MAX_NAME_CHARS: Final = 190


@dataclass(slots=True)
class Addition:
    """A job that adds a model to the model list. Once ``done`` is set, it has a ``model`` or an ``error``."""

    state: PullState
    ask: bool  # If this is True, the room loads the model now instead of on its first request.
    update: bool = False  # If this is True, the model's source is checked for a newer version.
    from_disk: bool = False  # Layers that do not fit in memory may run from disk (see `ListRecord`).
    kv_type: str = ""  # An empty string leaves the KV type unchanged.
    typed: str = ""  # This is the name as the user typed it.
    warnings: list[str] = field(default_factory=list)  # These warnings come from the pull.
    model: ListEntry | None = None
    error: MeshdError | None = None
    done: trio.Event = field(default_factory=trio.Event)
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)

    def join(self, *, ask: bool, from_disk: bool, kv_type: str) -> None:
        """Merge the options of another request that adds the same model."""
        self.ask |= ask
        self.from_disk |= from_disk
        self.kv_type = kv_type or self.kv_type

    def wait_for(self, pull: PullState) -> None:
        """Mark this job as waiting for another node's download of the same model, and mirror that download's progress."""
        self.state = structs.replace(pull, name=self.state.name, stage="waiting")

    def begin_download(self) -> None:
        self.state = PullState(self.state.name, "download")

    def note_line(self, line: JobLine) -> None:
        """Update the progress and the warnings from an output line of `meshd pull`."""
        if line.stage:
            self.state = PullState(self.state.name, line.stage, line.percent, line.size_mb * MB)
        if line.warning:
            self.warn(line.warning)

    def warn(self, warning: str) -> None:
        self.warnings = [*self.warnings, warning][-_MAX_WARNINGS:]

    def arrive(self, known: ListEntry) -> None:
        self.model = known

    def fail(self, error: MeshdError) -> None:
        self.error = error
        self.state = structs.replace(self.state, stage="failed", error=error.message[:REASON_CHARS])


class ListEditor:
    """Adds, removes and copies models on the model list.

    Additions run in ``nursery``, so they continue if the client disconnects. ``changed`` is emitted when an addition is
    discarded. ``deleted`` is emitted with each name that this node deletes from the room.
    """

    def __init__(
        self, roster: Roster, nursery: trio.Nursery, *, config: Config, model_list: ListService, hosting: HostingService
    ) -> None:
        self._roster = roster
        self._nursery = nursery
        self._config = config
        self._list = model_list
        self._hosting = hosting
        self._hosts = hosting.hosts
        self._reader = hosting.reader
        self._store = hosting.reader.store
        self.orders = NodeCommands(config, hosting)  # This handles changes that affect only this node.
        # This holds the running and failed jobs that add a model, keyed by model name.
        self._additions: dict[str, Addition] = {}
        self.changed: Signal[[]] = Signal()
        self.deleted: Signal[[str]] = Signal()

    def pulls(self) -> tuple[PullState, ...]:
        """Return the state of each running or failed model download on this node."""
        return tuple(each.state for each in self._additions.values() if each.state.stage)

    def known(self) -> dict[str, ListEntry]:
        """Return the known models, keyed by name.

        A model is known if it is on the room's model list, or has been downloaded to this node or to a peer that
        follows the list.
        """
        found = {record.model.name: record.model for record in self._list.table.listed()}
        reported = (each for _, report in self._list.reports()[1:] if report for each in report.pulled)
        in_use = [*found, *self.offered()]
        for each in (*self._hosting.pulled(), *reported):
            if not is_name_shadowed(each.name, in_use):
                found.setdefault(each.name, each)
        return found

    def offered(self) -> dict[str, str]:
        """Return the digests of the models that present nodes serve, by name."""
        offers = [offer for member, _ in self._list.reports() for offer in member.advert.offers]
        return {offer.model: offer.digest for offer in reversed(offers)}

    # --- add ----------------------------------------------------------------------------------------------------------

    def add(
        self,
        typed: str,
        *,
        ask: bool,
        digest: str = "",
        update: bool = False,
        from_disk: bool = False,
        kv_type: str = "",
    ) -> Addition:
        """Start adding a model to the model list. Raises CallerError.

        - With ``ask``, the room loads the model now instead of on its first request.
        - ``digest`` selects the model that the name will refer to.
        - With ``update``, an existing model is replaced if its source has a newer version.
        - With ``from_disk``, layers that do not fit in memory run from disk.
        - ``kv_type`` sets the model's KV cache type.
        """
        given = _checked(typed, "model")
        name = given.partition(",")[0]
        if digest and (is_hash_model(name) or "@" in name):
            raise CallerError("digest goes with the plain name of a stored model", param="digest")
        if (running := self._additions.get(name)) is not None and not running.done.is_set():
            running.join(ask=ask, from_disk=from_disk, kv_type=kv_type)
            return running
        self._additions.pop(name, None)
        if len(self._additions) >= MAX_PULLS:
            if (failed := next((key for key, each in self._additions.items() if each.error), None)) is None:
                raise Conflict(f"this node is fetching {MAX_PULLS} models; try again when one has arrived")
            del self._additions[failed]
        addition = self._additions[name] = Addition(
            PullState(name, stage=""), ask, update, from_disk, kv_type, with_host(typed) or given
        )
        self._nursery.start_soon(self._add, given, digest, addition)
        return addition

    def forget(self, addition: Addition) -> None:
        """Cancel a running job that adds a model, or discard a failed one."""
        addition.scope.cancel()
        if self._additions.get(addition.state.name) is addition:
            del self._additions[addition.state.name]
            self.changed.emit()

    async def wake(self, known: ListEntry) -> None:
        """Ask the room to load a listed or pulled model that a request is waiting for. Raises Conflict."""
        record, here = self._list.table.get(known.name), known in self._reader.snapshot.whole
        if record is not None and record.listed:
            self._list.table.ask(known.name, wall_us())
        elif here and self._config.room_models is False:
            self.orders.load_known(known.given, Origin.HERE, exact=True)
        else:
            self._enlist(known, join=here)
            self._list.table.ask(known.name, wall_us())
        await self._publish()

    async def _add(self, given: str, digest: str, addition: Addition) -> None:
        try:
            with addition.scope:
                # The lock prevents the model from being deleted between the lookup and the listing.
                async with self._hosting.writer.deleting:
                    found = (
                        _under(given, describe(await self._fetch_metadata(digest)))
                        if digest
                        else await self._find(given)
                    )
                    if found and not (found.files and addition.update):
                        await self._take(found, addition)
                if addition.model is None:
                    fetched = await (self._update(found, addition) if found else self._pull(given, addition))
                    await self._take(fetched, addition)
            if addition.model is None:
                raise Conflict(f"{addition.state.name} was taken off the model list meanwhile")
            self.forget(addition)
        except MeshdError as error:
            addition.fail(error)
        await self._publish()
        addition.done.set()

    async def _take(self, known: ListEntry, addition: Addition) -> None:
        """Finish the job ``addition`` by putting its model on the room's model list."""
        if addition.kv_type:
            await self._choose_kv_type(known, addition.kv_type)
        addition.arrive(known)
        await self._note_typed(known.name, addition.typed)
        self._enlist(known, join=True)
        if addition.ask:
            self._list.table.ask(known.name, wall_us(), run=True, from_disk=addition.from_disk)

    async def _note_typed(self, name: str, typed: str) -> None:
        if is_remembered(typed):
            await trio.to_thread.run_sync(note_typed, self._store.root, name, typed, self._config.state)

    async def _choose_kv_type(self, known: ListEntry, kv_type: str) -> None:
        """Set a model's KV type for the room. Raises CallerError if the model cannot have it."""
        if known.files and (refusal := (await self._fetch_metadata(known.digest)).kv_refusal(kv_type)):
            raise CallerError(refusal, param="kv_type")
        table = self._list.table
        table.merge_settings({known.digest: ModelSettings(kv_type=table.new_setting(kv_type, wall_us()))})

    def _enlist(self, known: ListEntry, *, join: bool) -> None:
        self._list.put(known, Listing.LISTED)
        if join:
            self._hosting.participation.join(known.name)

    async def _publish(self) -> list[str]:
        await self._hosting.poll_store()
        return await self._list.publish()

    async def _find(self, given: str) -> ListEntry | None:
        """Resolve a name in the room or the local store. Return None if the model must be pulled."""
        await self._hosting.poll_store()
        if is_hash_model(given) and "," in given:
            return _synthetic_model(given)
        listed, offered = {record.model.name: record.model for record in self._list.table.listed()}, self.offered()
        known = self.known()
        stored = [name for name in self._reader.snapshot.digests if not is_name_shadowed(name, [*listed, *offered])]
        name = find_model(given, [*known, *offered, *stored]) or given
        record = self._list.table.get(name)
        pulled_here = any(each.name == name for each in self._reader.snapshot.whole) and not (record and record.listed)
        if name in listed and not listed[name].files:
            return listed[name]
        if is_hash_model(name):
            return await self._offered_synthetic_model(name, offered.get(name))
        digest = "" if pulled_here else known[name].digest if name in known else offered.get(name, "")
        if digest:
            try:
                return _under(name, describe(await self._fetch_metadata(digest)))
            except ModelNotFound:
                pass  # The device that had the model has left.
        return await self._stored(name)

    async def _offered_synthetic_model(self, name: str, digest: str | None) -> ListEntry:
        """Resolve the name of a synthetic test model.

        A name without options refers to the variant that this node serves, or else to the room's.
        """
        if (slot := self._hosts.find(name)) is not None and slot.config.model:
            return _synthetic_model(slot.config.model)
        if digest not in (None, parse_hash_model(name).digest) and (
            found := (await self._fetch_metadata(digest or "")).rehearsal
        ):
            return _synthetic_model(f"{name},seed={found.seed}")
        return _synthetic_model(name)

    async def _fetch_metadata(self, digest: str) -> LocalModel:
        held = await in_store_thread(model.by_digest, digest, self._store)
        return held or await self._hosting.fetcher.fetch_metadata(digest)

    async def _stored(self, name: str) -> ListEntry | None:
        local = await in_store_thread(model.named, replace(self._config, model=name), self._store)
        return describe(local) if local else None

    async def _pull(self, name: str, addition: Addition) -> ListEntry:
        """Download a model from its source. If another node is already downloading it, wait for that node instead."""
        addition.wait_for(PullState(name))
        await self._publish()
        while theirs := self._pulled_elsewhere(name):
            addition.wait_for(theirs)
            await self._hosting.turned.wait()
        if (found := await self._find(name)) is not None:
            return found
        if self._config.offline:
            raise LocalError(f"no node has {name}, and this node's setting `offline` forbids the hub")

        addition.begin_download()
        await model.fetch(name, self._config, addition.note_line, for_answer=addition.ask)
        if (found := await self._stored(name)) is None:
            raise LocalError(f"{name} was pulled under another name: `meshd list` shows it")
        return found

    async def _update(self, known: ListEntry, addition: Addition) -> ListEntry:
        """Pull a newer version of a model if its source has one, and return the model's current list entry."""
        name = known.stored_name
        stored = await in_store_thread(self._store.find, name)
        obstacle = ""
        if stored is None or stored.spec.digest != known.files:
            obstacle = "pull it at a device that has it"
        elif self._config.offline and (stored.manifest.revision or not stored.manifest.source.startswith("gguf:")):
            obstacle = "this node's setting `offline` forbids the hub"
        if obstacle:
            addition.warn(f"could not look for a newer {name}, so the stored one stays: {obstacle}")
            return known
        await model.fetch(name, self._config, addition.note_line, if_newer=True)
        pulled = await self._stored(known.given)
        return known if pulled is None or pulled.files == known.files else _under(known.name, pulled)

    def _pulled_elsewhere(self, name: str) -> PullState | None:
        """Return another node's pull of this model, or None. If neither pull has started, the lower node id goes first."""
        for member, report in self._list.reports()[1:]:
            for pull in report.pulls if report else ():
                first = pull.stage != "waiting" or member.node_id < self._roster.self_id
                if first and not pull.error and (find_model(name, [pull.name]) or find_model(pull.name, [name])):
                    return pull
        return None

    # --- remove and copy ----------------------------------------------------------------------------------------------

    async def remove(self, typed: str, *, delete: bool) -> tuple[str, list[str]]:
        """Remove a model from the list and unload it here. With ``delete``, the devices also delete its files.

        Return the model's name and the nodes that have not received the change yet. Raises ModelNotFound or LocalError.
        """
        await self._hosting.poll_store()
        if delete:
            # Exchange the model list with peers first, because a deletion applies only to the members that this node
            # knows about.
            await self._list.publish()
        known = self._removable(delete=delete)
        candidates = [*known, *(slot.name for slot in self._hosts.shown()), *self._additions]
        wanted = typed.partition(",")[0]
        names: list[str] = []
        hint = ""
        if delete:
            names = await self._exact_names(wanted, known, candidates)
            hint = deletion_hint(wanted[:200], candidates)
        elif nearest := find_model(wanted, candidates):
            names = [nearest]
        if not names:
            raise ModelNotFound(f"{typed[:200]!r} is not on the model list{hint or self._hint(typed)}", param="model")
        if names[0] not in candidates:  # The name refers only to an unfinished download.
            for effect in deletions_of_downloads(names[:1], (), unfinished={names[0]}):
                await self._hosting.writer.delete_downloads(effect)
            self.deleted.emit(names[0])
            return names[0], []
        return names[0], await self._take_off(names, known, delete=delete)

    async def _take_off(self, names: Sequence[str], known: Mapping[str, ListEntry], *, delete: bool) -> list[str]:
        ended = [self._additions[name] for name in names if name in self._additions]
        for addition in ended:
            self.forget(addition)
        for name in names:
            if name in known:
                self._list.put(known[name], Listing.DELETED if delete else Listing.UNLISTED)
        with trio.CancelScope(shield=True):  # A client disconnect must not leave the removal half done.
            unreached = await self._list.publish()
            for name in names:
                if (slot := self._hosts.named(name)) is not None:
                    await self._hosting.drop(slot, UNLISTED)
                if delete and name in known:
                    await self._hosting.delete(known[name])
            await self._publish()
            if delete:
                await self._delete_downloads(names, ended)
        return unreached

    async def _delete_downloads(self, names: Sequence[str], ended: Sequence[Addition]) -> None:
        """Delete this node's partial downloads of these models, after waiting for their cancelled pulls to stop."""
        with trio.move_on_after(_PULL_CANCEL_TIMEOUT_S):
            for addition in ended:
                await addition.done.wait()
        unfinished = await in_store_thread(self._store.download_names)
        for effect in deletions_of_downloads(names, [addition.state.name for addition in ended], unfinished):
            # The download may be running in another process, or may have been deleted under another name.
            with suppress(Conflict, ModelNotFound):
                await self._hosting.writer.delete_downloads(effect)
        for name in names:
            self.deleted.emit(name)

    def _removable(self, *, delete: bool) -> dict[str, ListEntry]:
        records = self._list.table.records()
        if not delete:
            return {each.model.name: each.model for each in records if each.listed}
        # A model that was removed from the list can still be deleted, because devices keep their layers of it even if
        # none has the whole model.
        return {each.model.name: each.model for each in records if each.listing is Listing.UNLISTED} | self.known()

    async def _exact_names(self, typed: str, known: Mapping[str, ListEntry], candidates: Sequence[str]) -> list[str]:
        """Resolve the name (see `exact_model`) or digest that a user typed to the model names to delete.

        A name that is already deleted resolves to none.
        """
        deleted = [record.model.name for record in self._list.table.records() if record.deleted]
        deleted += await in_store_thread(self._store.removed_names)
        candidates = [*candidates, *await in_store_thread(self._store.download_names)]
        if (name := exact_model(typed, [*candidates, *deleted])) is not None:
            return [name] if name in candidates else []
        return names_of_digest(typed, {name: each.digest for name, each in known.items()})

    def _hint(self, typed: str) -> str:
        for member, report in self._list.reports()[1:]:
            names = [offer.model for offer in member.advert.offers] + [
                pull.name for pull in (report.pulls if report else ())
            ]
            if find_model(typed, names):
                return f", but on that of {self._roster.directory.label(member.node_id)}: stop it there"
        listed = [record.model.name for record in self._list.table.listed()]
        return nearest_model(typed[:200], listed) or f", which has {', '.join(listed) or 'no model'}"

    async def copy(
        self, source: str, destination: str, revised: Callable[[Preset], Preset] = lambda same: same
    ) -> None:
        """List a model under an additional name, with the source's preset as modified by ``revised``.

        If ``source`` is a digest, it refers to the weights without a preset. ``destination`` replaces a name that
        differs only in case. Raises CallerError, ModelNotFound or LocalError.
        """
        name = _checked(destination.removesuffix(":latest"), "destination")
        if is_hash_model(name) or "@" in name:
            raise CallerError(f"{name!r} cannot name a copy: leave out hash: and @", param="destination")
        await self._hosting.poll_store()
        digests = self.offered() | {each.name: each.digest for each in self.known().values()}
        names = list(digests)
        name = existing_spelling(name, [*names, *self._reader.snapshot.digests])
        of_weights = [] if find_model(source, names) else names_of_digest(source, digests)
        source = next(iter(of_weights), source)
        if find_model(source, names) is None or (known := await self._find(_checked(source, "source"))) is None:
            raise ModelNotFound(f"model {source[:200]!r} not found{nearest_model(source[:200], names)}", param="source")
        preset = revised(NO_PRESET if of_weights else await self._hosting.presets.of(known.name, known.files))
        if not known.files and preset != NO_PRESET:
            raise CallerError(
                f"{known.name} has no files, so it cannot keep a system prompt or parameters", param="source"
            )
        if known.files:
            former = (await in_store_thread(self._store.digests)).get(name)
            await trio.to_thread.run_sync(self._store.prefer, name, known.files)
            if overwritten := deletion_by_copy(name, former, known.files):
                await self._hosting.writer.delete(overwritten)
            await trio.to_thread.run_sync(set_preset, self._store, name, known.files, preset)
        await self._note_typed(name, with_host(destination))
        self._enlist(_under(name, known), join=True)
        await self._publish()


def _checked(typed: str, param: str) -> str:
    name = model.checked_name(typed, param)
    if len(name) > _MAX_NAME_CHARS:
        raise CallerError(f"{param} is longer than {_MAX_NAME_CHARS} characters", param=param)
    return name


def _synthetic_model(given: str) -> ListEntry:
    synthetic_model = parse_hash_model(given)
    return describe(LocalModel(synthetic_model.spec, rehearsal=synthetic_model), given)


def _under(name: str, known: ListEntry) -> ListEntry:
    """Return a copy of the entry under ``name``, which is the model's name in the room. The local name may differ."""
    suffix = "" if "@" in name else "".join(known.given.partition("@")[1:])
    return structs.replace(known, name=name, given=name + suffix if known.files else known.given)
