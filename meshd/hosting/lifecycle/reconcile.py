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

# If two different models have the same name, the other one must be preferred for this long before the node switches to
# it. The delay allows all peers' advertisements to arrive.
CONFLICT_S: Final = 0.5
# These two messages are logged as the reason for unloading a model.
UNLISTED: Final = "it has left the model list"
DISPLACED: Final = "its place goes to another model of the model list"


@dataclass(frozen=True, slots=True)
class Find:
    """An action that creates a slot for a model and looks it up in the store, then on peers, then at its source."""

    model: DesiredModel


@dataclass(frozen=True, slots=True)
class Start:
    """An action that starts the services of a model whose name has been resolved."""

    name: str


@dataclass(frozen=True, slots=True)
class Stop:
    """An action that stops serving a model. ``why`` is the reason to log, or "" to log nothing."""

    name: str
    why: str = ""


@dataclass(frozen=True, slots=True)
class Restart:
    """An action that stops a model and then looks up its name again to restart it."""

    name: str


@dataclass(frozen=True, slots=True)
class Fetch:
    """An action that fetches the metadata files of a model on the room's model list from peers."""

    model: ListEntry


@dataclass(frozen=True, slots=True)
class Rename:
    """An action that points a stored model name at the files that the room's model list specifies.

    Those files are already stored, and the old files get a `fallback_name`. If the name had no old files, the actions
    after this one are skipped. ``keeps_former`` is true if no `Delete` follows.
    """

    model: ListEntry
    keeps_former: bool


@dataclass(frozen=True, slots=True)
class Adopt:
    """An action that points a locally stored model name at the version (digest) that the rest of the room serves.

    The local version is kept under a different name.
    """

    name: str
    digest: str


Effect = Find | Start | Stop | Restart | Fetch | Rename | Adopt | Delete
_Job = tuple[str, list[Effect]]


def reconcile(models: Mapping[str, DesiredModel], situation: Situation) -> dict[str, list[Effect]]:
    """Return the actions (effects) that bring the node closer to the desired ``models``, keyed by model name.

    The actions for one name run in order, and no new ones are planned for it until they finish. `Start` is the
    exception: it does not change the store, and should not wait minutes for the model's old files to be deleted.
    """
    jobs = (
        *_delete_pending(situation),
        *_reconcile_slots(models, situation),
        *_fill_free_slots(models, situation),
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
    """Return the actions to take for a model that this node should no longer serve.

    A model that is still on the room's model list is not stopped while it is in use or has a failure to report.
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
    # A model without files is a synthetic test model. It is outdated if the model list now gives it different options.
    if not slot.files:
        return model.origin is Origin.LIST and slot.given not in ("", model.given)
    if situation.store is None or situation.read_at is None or situation.read_at <= slot.found_at:
        return False
    has_other_form = situation.store.divided.get(slot.files, slot.divided) != slot.divided
    return has_other_form or situation.store.digests.get(stored_name(slot.name), slot.files) != slot.files


def _runs_elsewhere(slot: SlotState, situation: Situation) -> bool:
    """Return whether the same model is still running or stopping on this node under a different name."""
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


def _fill_free_slots(models: Mapping[str, DesiredModel], situation: Situation) -> Iterator[_Job]:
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
        elif situation.read_at is not None:
            # Replace files only right after a scan of the store. An older scan could miss a recent pull, whose files
            # take precedence.
            yield name, _replace(record, store, situation)


def _replace(record: ListRecord, store: StoreSnapshot, situation: Situation) -> list[Effect]:
    """Return the actions that point a stored model name at the files that the room's model list specifies.

    If the old files are to be deleted, that happens after any model that runs on them has been restarted.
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
