"""Converts model list records to and from the format of older releases.

Those releases order changes by timestamp alone and apply every deletion that they receive. Their records have no
version vector and no target members, so this node reconstructs both from the state that it last sent to them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from meshd.gossip.room_list.messages import MAX_AUTHORS, MAX_STAMP, Listing, ListRecord, NodeReport, member_id
from meshd.gossip.room_list.table import ListTable, merge_vectors, rank, version_vector
from meshd.vocabulary import NodeId


class SentState(Struct, frozen=True):
    """A snapshot of the model list as it was last sent to a peer that runs an older release.

    It holds the nodes that shared the list, and each model's version vector.
    """

    members: dict[str, int] = {}
    knew: dict[str, dict[str, int]] = {}

    @classmethod
    def of(cls, table: ListTable) -> SentState:
        return cls(table.members, {record.model.name: version_vector(record) for record in table.records()})


def from_older(
    table: ListTable, records: Iterable[ListRecord], sender: NodeId, told: Mapping[NodeId, SentState]
) -> list[ListRecord]:
    """Convert an older node's records so that they can be merged.

    Records that the node had before it joined belong to no room and delete no files. ``told`` maps each node to the
    state last sent to it. Its entry for the table's own author is the shared state at the time this node was upgraded.
    """
    completed = []
    for theirs in records:
        heard = told.get(theirs.author) or told.get(sender) or told.get(table.author, SentState())
        completed.append(_from_older(theirs, table.get(theirs.model.name), heard, table.keys[0]))
    return completed


def _from_older(theirs: ListRecord, ours: ListRecord | None, heard: SentState, room: str) -> ListRecord:
    if ours is not None and rank(theirs) == rank(ours):
        return replace(ours, asked=theirs.asked, used=theirs.used)
    of_this_room = member_id(theirs.author) in heard.members
    is_news = ours is None or rank(theirs) > rank(ours)
    # Editing a model's record never changes the time at which the model was added (``since``). A different time
    # therefore means that the sender left the cluster and came back with an unrelated list.
    continues = theirs.since == ours.since if ours is not None and ours.listed else of_this_room
    if is_news and continues:
        return _completed(theirs, room, heard.knew.get(theirs.model.name, {}), heard.members)
    return _completed(theirs, room if of_this_room else "", {}, {})


def migrate(table: ListTable, records: Collection[ListRecord]) -> None:
    """Import a list that an older release saved. A deletion is assumed to supersede all authors' earlier changes."""
    table.meet({member_id(record.author): 0 for record in records})
    for record in records:
        knew = dict.fromkeys(table.members, record.stamp) if record.deleted else {}
        table.merge([_completed(record, table.keys[0], knew, table.members)])


def for_older(table: ListTable, peer: NodeId, report: NodeReport) -> tuple[ListRecord, ...]:
    """Return the records to send to an older node, after its own records have been merged.

    The node receives only the deletions that apply to it. Because it compares only timestamps, a record that won
    against a later concurrent change is first reissued with a new timestamp.
    """
    for record in table.records():
        if any(rank(rival) > rank(record) for rival in record.rivals):
            table.restate(record)
    pulled = {known.files for known in report.pulled}
    shown = []
    for record in table.records():
        plain = replace(record, room="", knew={}, members={}, rivals=())
        if any(order.room in table.keys and member_id(peer) in order.members for order in record.orders):
            shown.append(plain)
        elif not record.deleted:
            shown.append(replace(plain, replaces=""))
        elif record.model.files in pulled:
            # Send the model as unlisted rather than deleted, so that the peer keeps its files. The higher timestamp
            # makes the peer ignore the deletion if another node forwards it.
            shown.append(replace(plain, listing=Listing.UNLISTED, replaces="", stamp=min(record.stamp + 1, MAX_STAMP)))
        else:
            shown.append(replace(plain, listing=Listing.UNLISTED, replaces=""))
    return tuple(shown)


def _completed(record: ListRecord, room: str, knew: Mapping[str, int], members: dict[str, int]) -> ListRecord:
    gives_up_files = record.deleted or bool(record.replaces)
    return replace(
        record,
        ran=min(record.stamp, record.asked),
        room=room,
        knew=merge_vectors(knew, {member_id(record.author): record.stamp}, most=MAX_AUTHORS),
        members=members if gives_up_files else {},
        rivals=(),
    )
