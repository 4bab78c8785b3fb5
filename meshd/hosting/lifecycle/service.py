"""The hosting service runs the loop that reconciles this node's models with the desired state.

Each round (`turn`) builds a `Situation`, calls `wanted` and `reconcile`, and applies the resulting effects. A round
follows every change to the model list, to the peers' offers or to this node's own models, and every change that
`DiskWatch` finds in the store.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from meshd.config import Config
from meshd.directory import Directory, Roster
from meshd.errors import CallerError, MeshdError, StoreFull, StoreMissing
from meshd.eventlog import EventLog
from meshd.gossip.room_list.messages import ListEntry
from meshd.gossip.room_list.service import ListService
from meshd.hosting.lifecycle.deletions import Delete, deletion_applies, deletion_by_peer, deletion_of, still_pending
from meshd.hosting.lifecycle.host import ModelHost
from meshd.hosting.lifecycle.hosts import HostTable
from meshd.hosting.lifecycle.kept_models import OwnModels
from meshd.hosting.lifecycle.kv_types import KvTypeSwitcher
from meshd.hosting.lifecycle.participation import Participation
from meshd.hosting.lifecycle.reconcile import Adopt, Effect, Fetch, Find, Rename, Restart, Start, Stop, reconcile
from meshd.hosting.lifecycle.search import NameSearch
from meshd.hosting.lifecycle.situation import Origin, OwnEntry, Situation, SlotPhase
from meshd.hosting.lifecycle.slot import Slot
from meshd.hosting.lifecycle.store_writer import StoreWriter
from meshd.hosting.lifecycle.wanted import DesiredModel, is_contested, wanted
from meshd.hosting.model import checked_name
from meshd.hosting.stored.pull_watch import PullWatch
from meshd.hosting.stored.room_presets import RoomPresets
from meshd.hosting.stored.store_reader import StoreReader
from meshd.hosting.wakeup import Wakeup
from meshd.links.interface import Links
from meshd.models.eviction.service import Evictor
from meshd.models.formats.manifest import digests_in_all_dtypes
from meshd.models.sharing.fetch import Fetcher
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.signals import Signal
from meshd.status.model import Reason, ReasonCode
from meshd.ticks import Rounds

POLL_S: Final = 0.5  # While anything changes, the store is read and the models are reconciled at this interval.
RESYNC_S: Final = 15.0  # This interval applies otherwise.
# A failed fetch of a model's metadata files is retried after this delay.
FETCH_RETRY_S: Final = 3.0
# A failed switch to the room's version of a model is retried after this delay.
ADOPT_RETRY_S: Final = 10.0


class HostingService:
    """Starts and stops this node's models to match the desired state.

    Run it in ``nursery``, which also owns the models' tasks. The constructor creates the slots of the node's own
    models. ``make_host`` builds the host for a resolved slot. ``too_large`` returns whether a model exceeds the room's
    capacity. After each round, ``decided`` is emitted and ``turned`` is set.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        nursery: trio.Nursery,
        *,
        config: Config,
        hosts: HostTable,
        model_list: ListService,
        evictor: Evictor,
        make_host: Callable[[Slot, LocalModel], ModelHost],
        too_large: Callable[[ModelHost], bool],
    ) -> None:
        self._roster = roster
        self._log = log
        self._nursery = nursery
        self._config = config
        self._list = model_list
        self._make_host = make_host
        self._too_large = too_large
        store = ModelStore(config.store, config.state)
        self._new_fetcher = partial(Fetcher, roster, log, links, store)  # Each fetcher handles one model at a time.
        self._pulls = PullWatch(model_list)

        self.hosts = hosts
        self.own_models = OwnModels(config, log)
        self.participation = Participation(config, model_list, hosts)
        self.kv_types = KvTypeSwitcher(roster, config=config, hosts=hosts, model_list=model_list)
        self.reader = StoreReader(store)
        self.fetcher = self._new_fetcher()
        self.writer = StoreWriter(log, reader=self.reader, model_list=model_list, fetcher=self.fetcher, evictor=evictor)
        self.presets = RoomPresets(log, nursery, model_list=model_list, reader=self.reader)
        self.decided: Signal[[]] = Signal()
        self.turned = Wakeup()

        self._has_served = False
        self._store_fault = ""  # This is the last store error that was logged.
        self._adopted: set[str] = set()
        self._busy: dict[str, Effect] = {}  # This maps a model name to the action that is in progress for it.
        self._retry_at: dict[str, float] = {}
        self._offers: set[object] = set()  # This holds the fields of the members' offers that affect reconciliation.
        self._in_use: list[Slot] = []  # These slots had requests in the last round.
        self._running = trio.Event()
        self._rounds = Rounds(RESYNC_S, inputs=self._inputs, is_busy=self._is_busy)
        self._job_ended = Wakeup()
        self.turn()
        roster.changed.subscribe(self._on_directory)
        # Reconcile as soon as a peer changes the model list. Otherwise this node would report missing layers for a
        # model that its peers are unloading on purpose.
        model_list.heard.subscribe(self._rounds.wake)
        hosts.store_changed.subscribe(self._rounds.wake)
        model_list.deleted.subscribe(self._on_deleted)

    async def run(self, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Reconcile the node's models until cancelled.

        ``task_status`` is signalled once the listed models from the previous run have slots.
        """
        self._running.set()
        self._nursery.start_soon(self.own_models.run)
        await self.poll_store()
        task_status.started()
        while True:
            await self._rounds.wait(POLL_S)
            await self.poll_store()

    def _inputs(self) -> object:
        slots = [(slot, slot.phase, slot.is_retired, slot.usage.asked) for slot in self.hosts.slots]
        return self._roster.directory.announced, self._list.version(), self.reader.snapshot, slots

    def _is_busy(self) -> bool:
        has_actions = bool(
            self._busy or self._retry_at or self.participation.pending_deletes or self.kv_types.has_changes
        )
        is_awaited = self.turned.is_awaited or self.hosts.news.is_awaited
        # The last round may have kept a model only because a request was using it.
        is_released = any(not slot.state().in_use for slot in self._in_use)
        lacks_engine = self._config.capacity_mb != 0 and any(host.serving.lacking for host in self.hosts)
        return has_actions or is_awaited or is_released or lacks_engine or self.reader.is_failing

    async def poll_store(self) -> None:
        """Read the store, then run one round of reconciliation."""
        began = trio.current_time()
        is_read = await self.reader.refresh()
        self._note_store_fault()
        if not is_read:
            self.turn()
            return
        if gone := self.own_models.forget_unstored(self.reader.snapshot.digests):
            self._has_served = any(slot.name not in gone for slot in self.hosts.shown())
        self._pulls.announce_pulls(self.reader.snapshot, (slot.name for slot in self.hosts.shown()))
        self.presets.adopt()
        self.turn(read_at=began)

    def _note_store_fault(self) -> None:
        """Log when the store fails or recovers. While it is failing, report that as the reason for not serving listed models."""
        fault = self.reader.fault
        text = fault.message if fault else ""
        if fault is not None:
            self.participation.note_store_fault(fault)
        if text != self._store_fault:
            self._store_fault = text
            is_back = f"the model store {self._config.store} can be read again"
            self._log.emit("store", level="warning" if fault else "info", text=text or is_back)

    # --- operator commands --------------------------------------------------------------------------------------------

    async def drop(self, slot: Slot, why: str) -> None:
        """Stop a model at an operator's request, even if it is in use or is one of the node's own models."""
        self.own_models.forget(slot.name)
        # Publish why the model is stopping before its layers disappear from the node's advertisement.
        self.decided.emit()
        self._rounds.wake()
        with trio.CancelScope(shield=True):  # A client disconnect must not leave the slot half closed.
            await self._stop(slot, why)

    async def delete(self, model: ListEntry) -> None:
        """Delete the files of a model that an operator has just deleted from the list here. Raises LocalError."""
        effect = deletion_of(model, self.situation())
        if effect is not None:
            await self._delete(effect)

    async def delete_downloads(self, name: str) -> None:
        """Delete the unfinished downloads of a model that a peer has deleted from the room.

        Raises ModelNotFound, Conflict, LocalError.
        """
        effect = deletion_by_peer(name, self.situation())
        if effect is not None:
            await self.writer.delete_downloads(effect)

    def choose_default(self) -> None:
        self.participation.choose_default(self._too_large)

    # --- queries ------------------------------------------------------------------------------------------------------

    def pulled(self) -> tuple[ListEntry, ...]:
        """Return the models that are completely stored and not pending deletion."""
        pending = self.participation.pending_deletes
        return tuple(model for model in self.reader.snapshot.whole if model.name not in pending)

    def is_deleted(self, digest: str, is_synthetic: bool) -> bool:
        """Return whether a model was deleted from the store or, if it has no files, from the model list."""
        if is_synthetic:
            models = [record for record in self._list.table.records() if record.model.digest == digest]
            return bool(models) and all(record.deleted for record in models)
        is_known = self.reader.has_read and self.reader.fault is None
        return is_known and digest not in digests_in_all_dtypes(self.reader.snapshot.digests.values())

    def is_changing(self, name: str) -> bool:
        """Return whether this node is about to switch a model name to different files.

        A single failed fetch does not abort the switch, because a peer may be briefly unreachable.
        """
        slot = self.hosts.named(name)
        record = self._list.table.get(name)
        if slot is None or record is None or self.participation.why_unfetched(name):
            return False
        follows_list = record.listed and slot.origin is Origin.LIST
        # A running `Delete` does not count as a switch, because it affects only the model's old files.
        is_at_work = name in self._busy and not isinstance(self._busy[name], Delete)
        return is_at_work or (follows_list and slot.digest not in ("", record.model.digest))

    async def until_idle(self, name: str) -> None:
        """Wait until no reconciliation action is in progress for the model with this name."""
        await self._job_ended.until(lambda: name not in self._busy)

    def situation(self, read_at: float | None = None) -> Situation:
        records = self._list.table.records()
        return Situation(
            self._config,
            self._roster.directory,
            self._list.table,
            now=trio.current_time(),
            own_models=tuple(self.own_models),
            slots=[slot.state() for slot in self.hosts.slots],
            has_served=self._has_served,
            adopted=frozenset(self._adopted),
            joined=tuple(self._list.own.joined),
            declined={record.model.name for record in records if self.participation.declined(record)},
            unavailable={
                record.model.name for record in records if self.participation.why_unfetched(record.model.name)
            },
            to_give_up={record.model.name for record in records if self._list.must_delete_files(record)},
            pending_deletes=frozenset(self.participation.pending_deletes),
            rekeyed=self._list.own.rekeyed,
            store=self.reader.snapshot if self.reader.has_read else None,
            read_at=read_at,
            busy=frozenset(self._busy),
            retry_at=self._retry_at,
        )

    # --- reconciliation -----------------------------------------------------------------------------------------------

    def turn(self, read_at: float | None = None) -> None:
        """Run one round of reconciliation: compute the desired models and start the necessary actions.

        ``read_at`` is the start time of the store scan that has just finished, if there was one.
        """
        self.participation.forget_unlisted()
        self.kv_types.follow(trio.current_time())
        situation = self.situation(read_at)
        models = wanted(situation)
        plan = reconcile(models, situation)
        self._remember(models, situation)
        for name, effects in plan.items():
            self._begin(name, effects)
        self.participation.apply_load_requests()
        self.choose_default()
        self.hosts.note_if_room_is_empty()
        self.decided.emit()
        self.turned.set()
        self.hosts.news.set()

    def _remember(self, models: Mapping[str, DesiredModel], situation: Situation) -> None:
        """Update the node's own models, retry times, pending deletions and slots from this round's decisions."""
        self.own_models.forget_all_but({model.name for model in models.values() if model.origin is not Origin.LIST})
        self._retry_at = {name: at for name, at in self._retry_at.items() if at > situation.now}
        if situation.read_at is not None:
            self.participation.forget_deletions(situation.pending_deletes - still_pending(situation))
        for record in situation.table.listed():
            if situation.is_stored(record):
                self.participation.note_fetched(record.model.name)
        self._in_use = [slot for slot in self.hosts.slots if slot.state().in_use]
        origins = [slot.origin for slot in self.hosts.slots]
        for slot, state in zip(self.hosts.slots, situation.slots, strict=True):
            if slot.name in models and not state.is_adopting:
                slot.follow(models[slot.name])
            if slot.host is not None:
                slot.host.set_name_conflict(contested=is_contested(state, situation.directory))
                slot.host.served.allow_overflow(allowed=situation.table.overflows(slot.host.digest))
        # The advertisement depends on why each model is served (its origin), so it must be refreshed.
        if origins != [slot.origin for slot in self.hosts.slots]:
            self.hosts.changed.emit()

    def _begin(self, name: str, effects: Sequence[Effect]) -> None:
        match effects:
            case [Find(model)]:
                self._find(model)
            case [Start()]:
                self._start(name)
            case _:
                self._busy[name] = effects[0]
                self._nursery.start_soon(self._carry_out, name, effects)

    async def _carry_out(self, name: str, effects: Sequence[Effect]) -> None:
        store_before = self.reader.snapshot
        for effect in effects:
            self._busy[name] = effect
            try:
                goes_on = await self._apply(effect)
            except MeshdError as error:
                self._note_failure(name, effect, error)
                break
            if not goes_on:
                break
        del self._busy[name]
        self._job_ended.set()
        # If the store is unchanged, the next round could plan the same actions again, so leave it to the poll timer.
        if self.reader.snapshot is not store_before:
            self._rounds.wake()

    async def _apply(self, effect: Effect) -> bool:
        """Perform one reconciliation action, and return whether the actions after it should still run."""
        match effect:
            case Fetch():
                await self.writer.fetch(effect)
            case Rename():
                return await self.writer.rename(effect)
            case Delete():
                await self._delete(effect)
            case Adopt(name):
                warning = await self.writer.adopt(effect)
                if slot := self._slot(name):
                    slot.warn(warning)
            case Stop(name, why) if slot := self._slot(name):
                await self._stop(slot, why)
            case Restart(name) if slot := self._slot(name):
                await self._restart(slot)
        return True

    def _note_failure(self, name: str, effect: Effect, error: MeshdError) -> None:
        match effect:
            case Fetch() | Rename():
                self._retry_at[name] = trio.current_time() + FETCH_RETRY_S
                self.participation.note_failed_fetch(name, error)
            case Adopt(digest=digest):
                self._retry_at[name] = trio.current_time() + ADOPT_RETRY_S
                text = f"the room serves another {name} ({digest[:8]}), which did not arrive: {error.message}"
                self._log.emit("adopt", level="warning", text=text, model=name, digest=digest)
            case _:
                self._log.emit("list", level="warning", text=f"{name}: {error.message}", model=name)

    # --- effects ------------------------------------------------------------------------------------------------------

    def _slot(self, name: str) -> Slot | None:
        return next((slot for slot in self.hosts.slots if slot.name == name), None)

    def _find(self, model: DesiredModel, instead_of: Slot | None = None) -> None:
        if model.origin is Origin.LIST and instead_of is None:
            try:
                checked_name(model.given)
            except CallerError as error:  # For example, the name may use a dtype from a newer version.
                self.participation.note_refusal(model.name, Reason(ReasonCode.GIVEN_UP, error.message))
                return
        config = replace(self._config, model=model.given or None, dtype=model.dtype, layers=model.layers)
        # ``--kv-type`` is mandatory only for a node's single configured model. Any other model is served even if it
        # does not support that type.
        if self._config.models != (model.given,):
            config = replace(config, kv_type=None)
        search = NameSearch(
            self._roster, self._log, config=config, fetcher=self._new_fetcher(), writer=self.writer, news=self.turned
        )
        is_first_adoption = not model.given and not self._has_served
        is_setting = model.given in self._config.models and not self._running.is_set()
        warning = instead_of.warning if instead_of else ""
        usage = instead_of.usage if instead_of and instead_of.is_retired else None
        slot = Slot(model, config, search, required=is_setting or is_first_adoption, warning=warning, usage=usage)
        slot.found.subscribe(partial(self._on_found, slot))
        slot.failed.subscribe(partial(self._on_failed, slot))
        self._has_served |= slot.is_shown
        self.hosts.add(slot, instead_of)
        self._nursery.start_soon(self._run_slot, slot)

    async def _run_slot(self, slot: Slot) -> None:
        await self._running.wait()
        await slot.run(self.writer)

    def _start(self, name: str) -> None:
        slot = self._slot(name)
        if slot is None or slot.local is None:
            return
        host = self._make_host(slot, self.kv_types.typed(slot, slot.local))
        host.served.changed.subscribe(self.hosts.changed.emit)
        self.hosts.news.follow_routes(host.roster)
        slot.start(host)
        self.hosts.changed.emit()

    async def _stop(self, slot: Slot, why: str) -> None:
        await slot.close()
        if slot in self.hosts.slots:
            self.hosts.remove(slot)
            self._rounds.wake()
        if why:
            self._log.emit("unload", text=f"{slot.name}: {why}", model=slot.name, why="told")

    async def _restart(self, slot: Slot) -> None:
        is_ending = slot.phase is SlotPhase.STOPPING
        await slot.close()
        if is_ending or slot not in self.hosts.slots:
            return
        model = wanted(self.situation()).get(slot.name)
        if model is None:
            self.hosts.remove(slot)
        else:
            self._find(model, instead_of=slot)
        self._rounds.wake()

    async def _delete(self, effect: Delete) -> None:
        """Delete a model's files and clear the pending deletion.

        A failed deletion is retried only if the disk was missing, or was too full to record the files' other name
        first. A deletion that is no longer valid stays pending, so that `reconcile` can decide again.
        """
        try:
            if not await self.writer.delete(effect):
                return
        except StoreFull:
            # The disk was too full to record another model name that shares these files. Retry later; the deletion
            # would not have freed any space.
            if not effect.model:
                raise
            self.participation.note_deletion(effect.model)
            return
        except StoreMissing:
            if effect.model:
                self.participation.note_deletion(effect.model)
            raise
        except MeshdError:
            self.participation.forget_deletions({effect.model})
            raise
        self.participation.forget_deletions({effect.model})

    # --- signals ------------------------------------------------------------------------------------------------------

    def _on_directory(self, directory: Directory) -> None:
        offers: set[object] = {
            (member.node_id, member.state, offer.digest, offer.private, offer.age_s, offer.kv_type)
            for member in directory.members.values()
            for offer in member.advert.offers
        }
        if offers != self._offers:
            self._offers = offers
            self._rounds.wake()

    def _on_deleted(self, model: ListEntry) -> None:
        if deletion_applies(model, self.situation()):
            self.participation.note_deletion(model.name)
            self.decided.emit()

    def _on_found(self, slot: Slot, local: LocalModel) -> None:
        """Register the model that a slot's search has found, and reconcile again.

        From now on the model goes by the store's name for it. If another slot has that name, it serves the model.
        """
        name = local.spec.name
        name_conflict = self._slot(name)
        if name_conflict is not None and name_conflict.phase is SlotPhase.FAILED:
            self.hosts.remove(name_conflict)
            name_conflict = None
        if slot.origin is Origin.LIST and name != slot.name:
            # The name resolved to a different model. Delay the retry to avoid a busy loop.
            self._retry_at[slot.name] = trio.current_time() + FETCH_RETRY_S
        self.own_models.rename(slot.name, name)
        if name_conflict is None:
            slot.follow(replace(slot.wanted, name=name))
        if slot.config.model is None:
            self._note_adoption(local.spec.digest)
            if slot.name == name:
                self.own_models.add(OwnEntry(name, name, "auto", adopted=True))
        self.turn()

    def _on_failed(self, slot: Slot) -> None:
        if slot.config.model is None:
            self._note_adoption(slot.wanted.digest)
        self.own_models.forget(slot.name)
        self.participation.note_refusal(slot.name, slot.refusal)
        self.hosts.changed.emit()
        self._rounds.wake()

    def _note_adoption(self, digest: str) -> None:
        self._adopted.add(digest)
        self._has_served = True
