"""Pure functions that decide which models a running node deletes. `store_writer.py` performs the deletions.

A model's files are deleted only for one of these reasons:

* Their name was deleted from the room, and the command applies to this device (`due_deletions`).
* They are an unfinished download of a name that a peer has just deleted from the room (`deletion_by_peer`).
* Their name now refers to other files, and the command applies to this device (`deletion_of_replaced`).
* An operator deleted or overwrote their name on this node (`deletion_of`, `deletion_by_copy`,
  `deletions_of_downloads`).

Replaced files, and layers whose deletion was not requested, must also pass the safety check in `models/eviction`. Only
`forms.py` deletes the qspec of a model's form.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass, replace

from meshd.gossip.room_list.messages import ListEntry, ListRecord
from meshd.gossip.room_list.table import ListTable
from meshd.hosting.lifecycle.situation import Origin, Situation
from meshd.hosting.stored.store_snapshot import StoreSnapshot
from meshd.models.names import exact_model, find_model
from meshd.models.storage.registry import fallback_name
from meshd.vocabulary import stored_name


@dataclass(frozen=True, slots=True)
class Delete:
    """An action that removes exactly this name from the store, if it still refers to ``files``.

    Files are deleted together with their last name. ``model`` is the deleted entry of the model list, if any. ``keys``
    holds the device's mesh keys at the time it accepted the room's command, and is empty for a local operator's
    command. If the files were replaced, ``replaced`` is their former name.
    """

    name: str
    files: str
    model: str = ""
    keys: tuple[str, ...] = ()
    replaced: str = ""


@dataclass(frozen=True, slots=True)
class DeleteDownloads:
    """An action that deletes the unfinished downloads of the model with exactly this name."""

    name: str


def deletion_of_replaced(record: ListRecord, store: StoreSnapshot, situation: Situation) -> Delete | None:
    """Return the action that deletes a model's old files after the model list has replaced them, or None.

    The files are kept if they are a complete model that differs from the version that the list replaced. They are also
    kept if the replacement does not apply to this device.
    """
    name = record.model.stored_name
    former = store.digests.get(name)
    is_own_copy = former != record.replaces and any(each.files == former for each in store.whole)
    if former is None or is_own_copy or situation.rekeyed or record.model.name not in situation.to_give_up:
        return None
    return Delete(fallback_name(name, former), former, keys=situation.table.keys, replaced=name)


def deletion_applies(model: ListEntry, situation: Situation) -> bool:
    """Return whether this node must obey a room-wide deletion of ``model`` that it has just received.

    It must if it follows the room's model list, has joined this model, or is serving it.
    """
    has_slot = situation.slot_named(model.served_name) is not None
    return situation.config.follows_room or model.name in situation.joined or has_slot


def still_pending(situation: Situation) -> set[str]:
    """Return the names of the models whose deletion is still valid but has not been carried out yet.

    This includes models whose files are still being fetched, which are deleted when the fetch completes.
    """

    def is_open(model: ListEntry) -> bool:
        in_progress = model.name in situation.busy or situation.slot_named(model.served_name) is not None
        return in_progress or deletion_of(model, situation) is not None

    return {model.name for model in _ordered_deletions(situation) if is_open(model)}


def _ordered_deletions(situation: Situation) -> Iterator[ListEntry]:
    """Yield the models that the room has ordered this device to delete.

    A deletion is void if the name was changed or pulled meanwhile, or if this node serves the model as its own.
    """
    for name in sorted(situation.pending_deletes & situation.to_give_up):
        record = situation.table.get(name)
        if record is None or not record.deleted:
            continue
        slot = situation.slot_named(record.model.served_name)
        if slot is None or slot.origin is Origin.LIST:
            yield record.model


def due_deletions(situation: Situation) -> Iterator[Delete]:
    """Yield the room-wide deletions that this node should perform now. Each waits until its model has stopped.

    After the mesh key has changed, nothing is deleted until the node meets a peer and so learns whether it is still in
    the same room.
    """
    if situation.read_at is None or situation.rekeyed:
        return
    for model in _ordered_deletions(situation):
        delete = deletion_of(model, situation)
        if delete is not None and situation.slot_named(model.served_name) is None:
            yield replace(delete, keys=situation.table.keys)


def deletion_of(model: ListEntry, situation: Situation) -> Delete | None:
    """Return the action that deletes a model's files, or None unless it is stored and marked as deleted."""
    record = situation.table.get(model.name)
    if record is None or not record.deleted:
        return None
    if situation.store is None or not situation.store.has(model.stored_name, model.files):
        return None
    delete = Delete(model.stored_name, model.files, model.name)
    return delete if still_holds(delete, situation.table) else None


def deletion_by_copy(name: str, former: str | None, files: str) -> Delete | None:
    """Return the action that deletes the ``former`` files of ``name`` after a model is copied to that name.

    Return None if the name is new or its files are unchanged.
    """
    if former is None or former == files:
        return None
    return Delete(fallback_name(name, former), former, replaced=name)


def deletions_of_downloads(
    names: Iterable[str], pulled_as: Iterable[str], unfinished: Set[str]
) -> list[DeleteDownloads]:
    """Return the actions that remove the partial downloads of the deleted models in ``names``.

    ``unfinished`` names the models that have partial downloads. ``pulled_as`` lists the pulls that the deletion
    cancelled, by the names that the user typed.
    """
    meant = {*names, *(exact_model(typed, unfinished) for typed in pulled_as)}
    return [DeleteDownloads(name) for name in sorted(unfinished) if name in meant]


def deletion_by_peer(name: str, situation: Situation) -> DeleteDownloads | None:
    """Return the deletion of the unfinished downloads of a model that a peer has deleted from the room, or None.

    As in `_ordered_deletions`, nothing is deleted if the name is listed again or if this node serves the model
    independently. No deletion record is required, because a model is not listed until its first download finishes.
    """
    own = (slot for slot in situation.slots if slot.origin is not Origin.LIST and not slot.is_adopting)
    is_own = any(find_model(stored_name(slot.name), [name]) for slot in own)
    is_listed = situation.table.files(name) is not None
    if is_own or is_listed:
        return None
    return DeleteDownloads(name)


def still_holds(delete: Delete, table: ListTable) -> bool:
    """Return whether a deletion is still valid.

    A deletion may have waited for a host or for the store, so this is checked again just before it runs. A listed name
    is never deleted. A room-wide deletion is void after a key change, because the device may now be in another room.
    """
    is_rekeyed = bool(delete.keys) and delete.keys != table.keys
    return not is_rekeyed and table.files(delete.name) is None


def names_sharing_files(delete: Delete, table: ListTable) -> list[str]:
    """Return the names on the model list that share the files of a deleted model.

    These names must be added to the store before the deletion, or the files would be deleted too. The result is empty
    for replaced files, because the list may still refer to them by the name that they have just lost.
    """
    if not delete.model:
        return []
    return [record.model.stored_name for record in table.listed() if record.model.files == delete.files]
