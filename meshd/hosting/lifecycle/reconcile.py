"""What to do about the difference between the wanted models and those that the node has. Pure.

A listed model first comes into the store under its name, without weights (`Fetch`, `Rename`). Then it goes the way of every
model: its name is looked up (`Find`), and the digest that turns up gets a host (`Start`), which fetches its own layers.

A running node decides here which models it deletes. Their files go only for one of these reasons:

* the room has deleted their name, and the order means this device (`_delete_pending`);
* they are an unfinished download of a name that a peer has just deleted from the room (`deletion_by_peer`);
* the room has given their name to other files, and the order means this device (`_replace`);
* an operator has deleted or overwritten their name on this node (`deletion_of`, `deletion_by_copy`, `deletions_of_downloads`);
* it is the qspec of a form that no device can hold (`drops_whole_form`).

Layers that nobody has ordered deleted go only through the gate in `models/eviction`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass, replace
from typing import Final

from meshd.gossip.room_list.messages import ListEntry, ListRecord
from meshd.gossip.room_list.table import ListTable
from meshd.hosting.lifecycle.situation import Origin, Situation, SlotPhase, SlotState
from meshd.hosting.lifecycle.wanted import Wanted, may_serve
from meshd.hosting.stored.store_snapshot import StoreSnapshot
from meshd.models.names import exact_model, find_model
from meshd.models.storage.registry import second_name
from meshd.planning.capacity import weight_budget
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MAX_MODELS, Advert, ModelSpec, NodeId, stored_name

CONFLICT_S: Final = 0.5  # so long another digest must have the right to a name, since adverts arrive one by one
UNLISTED: Final = "it has left the room's list"
DISPLACED: Final = "its place goes to another model of the room's list"


@dataclass(frozen=True, slots=True)
class Find:
    """Give a model a slot, and look its name up: in the store, among the neighbours, at its source."""

    model: Wanted


@dataclass(frozen=True, slots=True)
class Start:
    """Give a model that was found its host."""

    name: str


@dataclass(frozen=True, slots=True)
class Stop:
    """End a model, and free its slot. ``why`` is for the log; "" if the model was never the node's to unload."""

    name: str
    why: str = ""


@dataclass(frozen=True, slots=True)
class Restart:
    """End a model, and look its name up again."""

    name: str


@dataclass(frozen=True, slots=True)
class Fetch:
    """Bring a listed model's small files from the neighbours into the store."""

    model: ListEntry


@dataclass(frozen=True, slots=True)
class Rename:
    """Make a listed name mean its files, which the store has. What it meant before gets its `second_name`.

    If it meant nothing else, the effects after this one are void. ``keeps_former``: no `Delete` follows.
    """

    model: ListEntry
    keeps_former: bool


@dataclass(frozen=True, slots=True)
class Adopt:
    """Make the name of an own model mean the room's digest in the store. This device's copy stays, under a second name."""

    name: str
    digest: str


@dataclass(frozen=True, slots=True)
class Delete:
    """Take exactly this name out of the store, if it still means these files. They go with their last name.

    ``model``: the name on the list, if that was deleted. ``keys``: the device's mesh keys when the room's order was heeded;
    none for an operator's own word.
    """

    name: str
    files: str
    model: str = ""
    keys: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class DeleteDownloads:
    """Delete the unfinished downloads of exactly this name."""

    name: str


Effect = Find | Start | Stop | Restart | Fetch | Rename | Adopt | Delete
_Job = tuple[str, list[Effect]]


def reconcile(models: Mapping[str, Wanted], situation: Situation) -> dict[str, list[Effect]]:
    """The effects that are due, by name. Those of one name are carried out in order, and until then it gets no others.

    Only a `Start` never waits, since it changes nothing in the store: deleting a name's former files may take minutes.
    """
    jobs = (
        *_delete_pending(situation),
        *_tend_slots(models, situation),
        *_fill_places(models, situation),
        *_stock_listed(situation),
    )
    plan: dict[str, list[Effect]] = {}
    for name, effects in jobs:
        if name not in situation.busy or effects == [Start(name)]:
            plan.setdefault(name, effects)
    return plan


# --- the models that the node has -------------------------------------------------------------------------------------


def _tend_slots(models: Mapping[str, Wanted], situation: Situation) -> Iterator[_Job]:
    for slot in situation.slots:
        if slot.phase is SlotPhase.STOPPING:
            continue
        model = models.get(slot.name)
        effects = _kept(slot, model, situation) if model else _unwanted(slot, situation)
        if effects:
            yield slot.name, effects


def _unwanted(slot: SlotState, situation: Situation) -> list[Effect]:
    """A model that is still listed keeps its place for as long as it is in use, or has a failure to show."""
    failed = slot.phase is SlotPhase.FAILED
    listed = situation.table.listed()
    is_taken_over = not slot.given and bool(slot.digest) and any(each.model.digest == slot.digest for each in listed)
    if slot.origin is not Origin.LIST and not is_taken_over:
        return [] if failed else [Stop(slot.name)]
    if all(record.model.served_name != slot.name for record in listed):
        return [Stop(slot.name, UNLISTED)]
    if failed or slot.in_use:
        return []
    return [Stop(slot.name, DISPLACED)]


def _kept(slot: SlotState, model: Wanted, situation: Situation) -> list[Effect]:
    if slot.phase is SlotPhase.FAILED:  # it is tried again like a new one
        return []
    if slot.is_adopting:
        is_other_model = bool(model.given) or model.digest != slot.wanted_digest
        return [Stop(slot.name)] if is_other_model else []
    if _is_outdated(slot, model, situation):
        return [Restart(slot.name)]
    if slot.phase is SlotPhase.FOUND and not _runs_elsewhere(slot, situation):
        return [Start(slot.name)]
    if _has_lost_its_name(slot, model, situation):
        return [Adopt(slot.name, model.digest), Restart(slot.name)]
    return []


def _is_outdated(slot: SlotState, model: Wanted, situation: Situation) -> bool:
    """Whether looking the name up again would give another model, or its other form."""
    if slot.phase is SlotPhase.SEARCHING:
        return False
    if not slot.files:  # a rehearsal model, which the list may have with other options
        return model.origin is Origin.LIST and slot.given not in ("", model.given)
    if situation.store is None or situation.read_at is None or situation.read_at <= slot.found_at:
        return False
    has_other_form = situation.store.divided.get(slot.files, slot.divided) != slot.divided
    return has_other_form or situation.store.digests.get(stored_name(slot.name), slot.files) != slot.files


def _runs_elsewhere(slot: SlotState, situation: Situation) -> bool:
    """Whether the model still has a host under another name."""
    with_host = (each for each in situation.slots if each.phase in (SlotPhase.RUNNING, SlotPhase.STOPPING))
    return any(each.digest == slot.digest for each in with_host)


def _has_lost_its_name(slot: SlotState, model: Wanted, situation: Situation) -> bool:
    """Only an own model can. A listed one follows the list, whatever the majority serves."""
    if slot.phase is not SlotPhase.RUNNING or model.origin is Origin.LIST or model.digest == slot.digest:
        return False
    is_settled = model.digest == slot.wanted_digest and situation.now - slot.wanted_since >= CONFLICT_S
    return is_settled and _may_try(slot.name, situation)


def _may_try(name: str, situation: Situation) -> bool:
    return situation.now >= situation.retry_at.get(name, situation.now)


# --- the models that it lacks -----------------------------------------------------------------------------------------


def _fill_places(models: Mapping[str, Wanted], situation: Situation) -> Iterator[_Job]:
    """A model that leaves keeps its place until it has ended."""
    present = [slot for slot in situation.slots if slot.phase is not SlotPhase.FAILED]
    names = {slot.name for slot in present}
    digests = {slot.digest for slot in present if slot.digest}
    places = MAX_MODELS - sum(not slot.is_adopting for slot in present)
    lacking = [model for model in models.values() if model.name not in names and model.digest not in digests]
    due = [model for model in lacking if _may_find(model, situation)]
    for model in due[: max(places, 0)]:
        yield model.name, [Find(model)]


def _may_find(model: Wanted, situation: Situation) -> bool:
    if model.awaits_files or model.name in situation.busy:
        return False
    return model.origin is not Origin.LIST or _may_try(model.name, situation)


def _stock_listed(situation: Situation) -> Iterator[_Job]:
    """The store gets the small files of every listed model that the node may come to serve."""
    store = situation.store
    if store is None:
        return
    for listed in situation.table.listed():
        if situation.is_stored(listed) or not may_serve(listed, situation):
            continue
        record = situation.table.files(listed.model.stored_name) or listed
        name = record.model.name
        if not _may_try(name, situation):
            continue
        if record.model.files not in store.digests.values():
            yield name, [Fetch(record.model)]
        elif situation.read_at is not None:  # else a pull may have come meanwhile, which is the later word
            yield name, _replace(record, store, situation)


# --- deletions --------------------------------------------------------------------------------------------------------


def _replace(record: ListRecord, store: StoreSnapshot, situation: Situation) -> list[Effect]:
    """Give a name to the list's files. Those that it meant before go once nothing runs on them, unless the device keeps them."""
    model = record.model
    former = store.digests.get(model.stored_name)
    keeps_former = former is None or _keeps_replaced(record, former, store, situation)
    effects: list[Effect] = [Rename(model, keeps_former)]
    slot = situation.slot_named(model.served_name)
    if slot is not None and slot.digest not in ("", model.digest):
        effects.append(Restart(slot.name))
    if former is not None and not keeps_former:
        effects.append(Delete(second_name(model.stored_name, former), former, keys=situation.table.keys))
    return effects


def _keeps_replaced(record: ListRecord, former: str, store: StoreSnapshot, situation: Situation) -> bool:
    """A device keeps a whole copy that the change did not know of, and everything if the order is not for it."""
    is_own_copy = former != record.replaces and any(each.files == former for each in store.whole)
    return is_own_copy or situation.rekeyed or record.model.name not in situation.to_give_up


def heeds_deletion(model: ListEntry, situation: Situation) -> bool:
    """Whether a deletion that has just been heard of concerns this node: only if it took part in the model."""
    has_slot = situation.slot_named(model.served_name) is not None
    return situation.config.follows_room or model.name in situation.joined or has_slot


def still_pending(situation: Situation) -> set[str]:
    """The pending deletions that are neither void nor done. Files that are being fetched are deleted when they have come."""

    def is_open(model: ListEntry) -> bool:
        in_progress = model.name in situation.busy or situation.slot_named(model.served_name) is not None
        return in_progress or deletion_of(model, situation) is not None

    return {model.name for model in _ordered_deletions(situation) if is_open(model)}


def _ordered_deletions(situation: Situation) -> Iterator[ListEntry]:
    """A deletion is void if the name was changed or pulled meanwhile, or if this node serves the model as its own."""
    for name in sorted(situation.pending_deletes & situation.to_give_up):
        record = situation.table.get(name)
        if record is None or not record.deleted:
            continue
        slot = situation.slot_named(record.model.served_name)
        if slot is None or slot.origin is Origin.LIST:
            yield record.model


def _delete_pending(situation: Situation) -> Iterator[_Job]:
    """A deletion waits until the model has ended.

    After a change of keys it waits for the first peer, who shows whether this is still its room.
    """
    if situation.read_at is None or situation.rekeyed:
        return
    for model in _ordered_deletions(situation):
        delete = deletion_of(model, situation)
        if delete is not None and situation.slot_named(model.served_name) is None:
            yield model.name, [replace(delete, keys=situation.table.keys)]


def deletion_of(model: ListEntry, situation: Situation) -> Delete | None:
    """What is to go from the store because the list says that a model is deleted."""
    record = situation.table.get(model.name)
    if record is None or not record.deleted:
        return None
    if situation.store is None or not situation.store.has(model.stored_name, model.files):
        return None
    delete = Delete(model.stored_name, model.files, model.name)
    return delete if still_holds(delete, situation.table) else None


def deletion_by_copy(name: str, former: str | None, files: str) -> Delete | None:
    """What is to go because a copy of ``files`` takes a name that meant ``former``."""
    if former is None or former == files:
        return None
    return Delete(second_name(name, former), former)


def deletions_of_downloads(
    names: Iterable[str], pulled_as: Iterable[str], unfinished: Set[str]
) -> list[DeleteDownloads]:
    """The ``unfinished`` downloads that go with deleted models. ``pulled_as``: what was typed for the pulls that this ended."""
    meant = {*names, *(exact_model(typed, unfinished) for typed in pulled_as)}
    return [DeleteDownloads(name) for name in sorted(unfinished) if name in meant]


def deletion_by_peer(name: str, situation: Situation) -> DeleteDownloads | None:
    """What is to go because a peer says that it has deleted ``name`` from the room.

    As with `_ordered_deletions`, nothing goes if the name is listed again, or if this node serves the model as its own.
    The word needs no order on the list, which has never had a model whose first download is unfinished.
    """
    own = (slot for slot in situation.slots if slot.origin is not Origin.LIST and not slot.is_adopting)
    is_own = any(find_model(stored_name(slot.name), [name]) for slot in own)
    is_listed = situation.table.files(name) is not None
    if is_own or is_listed:
        return None
    return DeleteDownloads(name)


def drops_whole_form(spec: ModelSpec, whole: Sequence[Advert], me: NodeId, settings: ElectionSettings) -> bool:
    """Whether this node takes a neighbour's divided form, because none of the nodes with the ``whole`` one can hold it.

    Not before it is among them: until it has chosen its device, its capacity is not known.
    """

    def may_hold(advert: Advert) -> bool:
        budget_bytes = weight_budget(advert.capability.capacity_mb, settings)
        return advert.offer.assigned is not None or budget_bytes >= spec.weight_bytes(spec.whole)

    return any(advert.node_id == me for advert in whole) and not any(map(may_hold, whole))


def still_holds(delete: Delete, table: ListTable) -> bool:
    """A deletion may have waited for a host or for the store, so this is asked again at the last moment.

    No name that is listed is deleted. The room's order is void once the keys have changed: the device may be in another room.
    """
    is_rekeyed = bool(delete.keys) and delete.keys != table.keys
    return not is_rekeyed and table.files(delete.name) is None


def heirs(delete: Delete, table: ListTable) -> list[str]:
    """The listed names of the same files. The store must have them before the deletion, or the files would go too.

    Replaced files have none: the list may still name them by the very name that they have just lost.
    """
    if not delete.model:
        return []
    return [record.model.stored_name for record in table.listed() if record.model.files == delete.files]
