"""Decides which models a running node deletes. Pure; `store_writer.py` carries it out.

A model's files go only for one of these reasons:

* the room has deleted their name, and the order means this device (`due_deletions`);
* they are an unfinished download of a name that a peer has just deleted from the room (`deletion_by_peer`);
* the room has given their name to other files, and the order means this device (`deletion_of_replaced`);
* an operator has deleted or overwritten their name on this node (`deletion_of`, `deletion_by_copy`, `deletions_of_downloads`).

Replaced files, and layers that nobody has ordered deleted, must also pass the gate in `models/eviction`.
A form's qspec goes only in `forms.py`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Set
from dataclasses import dataclass, replace

from meshd.gossip.room_list.messages import ListEntry, ListRecord
from meshd.gossip.room_list.table import ListTable
from meshd.hosting.lifecycle.situation import Origin, Situation
from meshd.hosting.stored.store_snapshot import StoreSnapshot
from meshd.models.names import exact_model, find_model
from meshd.models.storage.registry import second_name
from meshd.vocabulary import stored_name


@dataclass(frozen=True, slots=True)
class Delete:
    """Remove exactly this name from the store, if it still refers to ``files``. Files are deleted with their last name.

    ``model``: the name on the list, if that was deleted. ``keys``: the device's mesh keys when the room's order was heeded;
    none for an operator's own word. ``replaced``: the name that the files have lost, if that is the reason.
    """

    name: str
    files: str
    model: str = ""
    keys: tuple[str, ...] = ()
    replaced: str = ""


@dataclass(frozen=True, slots=True)
class DeleteDownloads:
    """Delete the unfinished downloads of exactly this name."""

    name: str


def deletion_of_replaced(record: ListRecord, store: StoreSnapshot, situation: Situation) -> Delete | None:
    """Return the deletion of a name's old files after the room's list has replaced them, or None.

    A device keeps a whole copy that the change did not know of, and everything if the order is not for it.
    """
    name = record.model.stored_name
    former = store.digests.get(name)
    is_own_copy = former != record.replaces and any(each.files == former for each in store.whole)
    if former is None or is_own_copy or situation.rekeyed or record.model.name not in situation.to_give_up:
        return None
    return Delete(second_name(name, former), former, keys=situation.table.keys, replaced=name)


def heeds_deletion(model: ListEntry, situation: Situation) -> bool:
    """Whether a deletion that has just been heard of concerns this node: only if it took part in the model."""
    has_slot = situation.slot_named(model.served_name) is not None
    return situation.config.follows_room or model.name in situation.joined or has_slot


def still_pending(situation: Situation) -> set[str]:
    """Return the model names whose deletion is still valid and not yet done.

    Files that are being fetched are deleted when they have come.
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
    """The room's deletions that this node is to carry out now. Each waits until its model has ended.

    After a change of keys it waits for the first peer, who shows whether this is still its room.
    """
    if situation.read_at is None or situation.rekeyed:
        return
    for model in _ordered_deletions(situation):
        delete = deletion_of(model, situation)
        if delete is not None and situation.slot_named(model.served_name) is None:
            yield replace(delete, keys=situation.table.keys)


def deletion_of(model: ListEntry, situation: Situation) -> Delete | None:
    """Return the deletion of a stored model that the room's list marks as deleted, or None."""
    record = situation.table.get(model.name)
    if record is None or not record.deleted:
        return None
    if situation.store is None or not situation.store.has(model.stored_name, model.files):
        return None
    delete = Delete(model.stored_name, model.files, model.name)
    return delete if still_holds(delete, situation.table) else None


def deletion_by_copy(name: str, former: str | None, files: str) -> Delete | None:
    """Return the deletion of the ``former`` files when a copy of a model overwrites their name, or None."""
    if former is None or former == files:
        return None
    return Delete(second_name(name, former), former, replaced=name)


def deletions_of_downloads(
    names: Iterable[str], pulled_as: Iterable[str], unfinished: Set[str]
) -> list[DeleteDownloads]:
    """Return the deletions of the ``unfinished`` downloads of deleted models.

    ``pulled_as``: the names, as typed, of the pulls that the deletion cancelled.
    """
    meant = {*names, *(exact_model(typed, unfinished) for typed in pulled_as)}
    return [DeleteDownloads(name) for name in sorted(unfinished) if name in meant]


def deletion_by_peer(name: str, situation: Situation) -> DeleteDownloads | None:
    """Return the deletion of the unfinished downloads of a model that a peer has deleted from the room, or None.

    As with `_ordered_deletions`, nothing goes if the name is listed again, or if this node serves the model as its own.
    The word needs no order on the list, which has never had a model whose first download is unfinished.
    """
    own = (slot for slot in situation.slots if slot.origin is not Origin.LIST and not slot.is_adopting)
    is_own = any(find_model(stored_name(slot.name), [name]) for slot in own)
    is_listed = situation.table.files(name) is not None
    if is_own or is_listed:
        return None
    return DeleteDownloads(name)


def still_holds(delete: Delete, table: ListTable) -> bool:
    """Whether a deletion is still valid.

    A deletion may have waited for a host or for the store, so this is asked again at the last moment.

    No name that is listed is deleted. The room's order is void once the keys have changed: the device may be in another room.
    """
    is_rekeyed = bool(delete.keys) and delete.keys != table.keys
    return not is_rekeyed and table.files(delete.name) is None


def heirs(delete: Delete, table: ListTable) -> list[str]:
    """Return the names on the room's list that share the files of a deleted model.

    The store must have them before the deletion, or the files would go too.

    Replaced files have none: the list may still name them by the very name that they have just lost.
    """
    if not delete.model:
        return []
    return [record.model.stored_name for record in table.listed() if record.model.files == delete.files]
