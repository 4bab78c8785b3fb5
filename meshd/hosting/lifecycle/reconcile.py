"""Compares the wanted models with the node's current ones, and decides what to fetch, start, stop or delete. Pure.

A listed model first comes into the store under its name, without weights (`Fetch`, `Rename`). Then it goes the way of every
model: its name is looked up (`Find`), and the digest that turns up gets a host (`Start`), which fetches its own layers.
`deletions.py` decides which files go.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from meshd.gossip.room_list.messages import ListEntry, ListRecord
from meshd.hosting.lifecycle.deletions import Delete, deletion_of_replaced, due_deletions
from meshd.hosting.lifecycle.situation import Origin, Situation, SlotPhase, SlotState
from meshd.hosting.lifecycle.wanted import Wanted, may_serve
from meshd.hosting.stored.store_snapshot import StoreSnapshot
from meshd.vocabulary import MAX_MODELS, stored_name

CONFLICT_S: Final = 0.5  # so long another digest must have the right to a name, since adverts arrive one by one
UNLISTED: Final = "it has left the model list"
DISPLACED: Final = "its place goes to another model of the model list"


@dataclass(frozen=True, slots=True)
class Find:
    """Give a model a slot, and look its name up: in the store, among the neighbours, at its source."""

    model: Wanted


@dataclass(frozen=True, slots=True)
class Start:
    """Start the host of a model that has been found."""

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
    """Point a listed name at the list's files, which are already stored. Its old files get a `second_name`.

    If it meant nothing else, the effects after this one are void. ``keeps_former``: no `Delete` follows.
    """

    model: ListEntry
    keeps_former: bool


@dataclass(frozen=True, slots=True)
class Adopt:
    """Point the stored name of one of the node's own models at the digest that the room uses for it.

    This device's copy stays, under a second name.
    """

    name: str
    digest: str


Effect = Find | Start | Stop | Restart | Fetch | Rename | Adopt | Delete
_Job = tuple[str, list[Effect]]


def reconcile(models: Mapping[str, Wanted], situation: Situation) -> dict[str, list[Effect]]:
    """Return the effects that are due, by model name.

    A name's effects run in order, and it gets no new ones until they are done.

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


def _delete_pending(situation: Situation) -> Iterator[_Job]:
    for delete in due_deletions(situation):
        yield delete.model, [delete]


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
    """The effects for a model that is no longer wanted.

    A model that is still listed keeps its place for as long as it is in use, or has a failure to show.
    """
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
    if slot.retired or _is_outdated(slot, model, situation):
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
    """Whether the room has given a running model's name to another digest.

    Only an own model can. A listed one follows the list, whatever the majority serves.
    """
    if slot.phase is not SlotPhase.RUNNING or model.origin is Origin.LIST or model.digest == slot.digest:
        return False
    is_settled = model.digest == slot.wanted_digest and situation.now - slot.wanted_since >= CONFLICT_S
    return is_settled and _may_try(slot.name, situation)


def _may_try(name: str, situation: Situation) -> bool:
    return situation.now >= situation.retry_at.get(name, situation.now)


# --- the models that it lacks -----------------------------------------------------------------------------------------


def _fill_places(models: Mapping[str, Wanted], situation: Situation) -> Iterator[_Job]:
    """Yield a `Find` job for each wanted model that has no slot yet, within the limit of `MAX_MODELS`.

    A model that leaves keeps its place until it has ended.
    """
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
    """Yield the jobs that store the metadata files of every listed model that this node may serve."""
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


def _replace(record: ListRecord, store: StoreSnapshot, situation: Situation) -> list[Effect]:
    """Return the effects that point a stored name at the list's files.

    Its old files are deleted once nothing runs on them, unless the device keeps them.
    """
    model = record.model
    delete = deletion_of_replaced(record, store, situation)
    effects: list[Effect] = [Rename(model, keeps_former=delete is None)]
    slot = situation.slot_named(model.served_name)
    if slot is not None and slot.digest not in ("", model.digest):
        effects.append(Restart(slot.name))
    if delete is not None:
        effects.append(delete)
    return effects
