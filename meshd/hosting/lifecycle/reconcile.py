"""Pure functions that compare the desired models with the current ones and decide what to fetch, start, stop or delete.

A listed model's metadata is first stored under its name, without weights (`Fetch`, `Rename`). Then, as for any model,
its name is resolved (`Find`) and the resulting digest gets a host (`Start`), which fetches its own layers.
`deletions.py` decides which files are deleted.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from typing import Final

from meshd.gossip.room_list.messages import ListEntry, ListRecord
from meshd.hosting.lifecycle.deletions import Delete, deletion_of_replaced, due_deletions
from meshd.hosting.lifecycle.situation import Origin, Situation, SlotPhase, SlotState
from meshd.hosting.lifecycle.wanted import DesiredModel, may_serve
from meshd.hosting.stored.store_snapshot import StoreSnapshot
from meshd.vocabulary import MAX_MODELS, stored_name

# Another digest must win a name conflict for this long before the node switches, because advertisements arrive one at a
# time.
CONFLICT_S: Final = 0.5
UNLISTED: Final = "it has left the model list"
DISPLACED: Final = "its place goes to another model of the model list"


@dataclass(frozen=True, slots=True)
class Find:
    """Create a slot for a model and resolve its name: first in the store, then from peers, then at its source."""

    model: DesiredModel


@dataclass(frozen=True, slots=True)
class Start:
    """Start the host of a model that has been found."""

    name: str


@dataclass(frozen=True, slots=True)
class Stop:
    """Stop a model and free its slot. ``why`` is the reason to log, or "" if no unload should be logged."""

    name: str
    why: str = ""


@dataclass(frozen=True, slots=True)
class Restart:
    """Stop a model and resolve its name again."""

    name: str


@dataclass(frozen=True, slots=True)
class Fetch:
    """Fetch a listed model's metadata files from peers into the store."""

    model: ListEntry


@dataclass(frozen=True, slots=True)
class Rename:
    """Point a listed name at the list's files, which are already stored. The old files get a `fallback_name`.

    If the name had no old files, the following effects are skipped. ``keeps_former`` is true if no `Delete` follows.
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


def reconcile(models: Mapping[str, DesiredModel], situation: Situation) -> dict[str, list[Effect]]:
    """Return the effects that are due, by model name.

    A name's effects run in order, and it gets no new ones until they are done.

    Only a `Start` never waits, since it changes nothing in the store: deleting a name's former files may take minutes.
    """
    jobs = (
        *_delete_pending(situation),
        *_reconcile_slots(models, situation),
        *_fill_places(models, situation),
        *_fetch_listed_metadata(situation),
    )
    plan: dict[str, list[Effect]] = {}
    for name, effects in jobs:
        if name not in situation.busy or effects == [Start(name)]:
            plan.setdefault(name, effects)
    return plan


def _delete_pending(situation: Situation) -> Iterator[_Job]:
    for delete in due_deletions(situation):
        yield delete.model, [delete]


# --- models that have a slot ------------------------------------------------------------------------------------------


def _reconcile_slots(models: Mapping[str, DesiredModel], situation: Situation) -> Iterator[_Job]:
    for slot in situation.slots:
        if slot.phase is SlotPhase.STOPPING:
            continue
        model = models.get(slot.name)
        effects = _kept(slot, model, situation) if model else _unwanted(slot, situation)
        if effects:
            yield slot.name, effects


def _unwanted(slot: SlotState, situation: Situation) -> list[Effect]:
    """Return the effects for a model that is no longer wanted.

    A model that is still listed keeps its slot while it is in use or has a failure to report.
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


def _kept(slot: SlotState, model: DesiredModel, situation: Situation) -> list[Effect]:
    if slot.phase is SlotPhase.FAILED:  # A failed model is retried as if it were new.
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


def _is_outdated(slot: SlotState, model: DesiredModel, situation: Situation) -> bool:
    """Return whether the slot's name now resolves to a different model or storage form (whole or sharded)."""
    if slot.phase is SlotPhase.SEARCHING:
        return False
    if not slot.files:  # This is a synthetic test model, which may be listed with different options.
        return model.origin is Origin.LIST and slot.given not in ("", model.given)
    if situation.store is None or situation.read_at is None or situation.read_at <= slot.found_at:
        return False
    has_other_form = situation.store.divided.get(slot.files, slot.divided) != slot.divided
    return has_other_form or situation.store.digests.get(stored_name(slot.name), slot.files) != slot.files


def _runs_elsewhere(slot: SlotState, situation: Situation) -> bool:
    """Whether the model still has a host under another name."""
    with_host = (each for each in situation.slots if each.phase in (SlotPhase.RUNNING, SlotPhase.STOPPING))
    return any(each.digest == slot.digest for each in with_host)


def _has_lost_its_name(slot: SlotState, model: DesiredModel, situation: Situation) -> bool:
    """Return whether a running model has lost a name conflict to another digest.

    This applies only to the node's own models. A listed model follows the model list, whatever the majority serves.
    """
    if slot.phase is not SlotPhase.RUNNING or model.origin is Origin.LIST or model.digest == slot.digest:
        return False
    is_settled = model.digest == slot.wanted_digest and situation.now - slot.wanted_since >= CONFLICT_S
    return is_settled and _may_try(slot.name, situation)


def _may_try(name: str, situation: Situation) -> bool:
    return situation.now >= situation.retry_at.get(name, situation.now)


# --- models without a slot --------------------------------------------------------------------------------------------


def _fill_places(models: Mapping[str, DesiredModel], situation: Situation) -> Iterator[_Job]:
    """Yield a `Find` job for each wanted model that has no slot yet, up to `MAX_MODELS`.

    A model that is stopping counts towards the limit until it has stopped.
    """
    present = [slot for slot in situation.slots if slot.phase is not SlotPhase.FAILED]
    names = {slot.name for slot in present}
    digests = {slot.digest for slot in present if slot.digest}
    places = MAX_MODELS - sum(not slot.is_adopting for slot in present)
    lacking = [model for model in models.values() if model.name not in names and model.digest not in digests]
    due = [model for model in lacking if _may_find(model, situation)]
    for model in due[: max(places, 0)]:
        yield model.name, [Find(model)]


def _may_find(model: DesiredModel, situation: Situation) -> bool:
    if model.awaits_files or model.name in situation.busy:
        return False
    return model.origin is not Origin.LIST or _may_try(model.name, situation)


def _fetch_listed_metadata(situation: Situation) -> Iterator[_Job]:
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
        elif situation.read_at is not None:  # A stale snapshot could miss a newer pull, which takes precedence.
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
