"""Translates records from and for older nodes, which know only stamps and obey every deletion that they hear of. Pure.

Their records do not say what they knew, or whom they mean. A node knows that all the same: it is what this node had told them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping

from msgspec import Struct
from msgspec.structs import replace

from meshd.gossip.room_list.messages import MAX_AUTHORS, MAX_STAMP, Listing, ListRecord, NodeReport, member_id
from meshd.gossip.room_list.table import ListTable, knowledge, latest, rank
from meshd.vocabulary import NodeId


class Told(Struct, frozen=True):
    """The members, and each model name's version vector, that this node has sent to a node of an older version."""

    members: dict[str, int] = {}
    knew: dict[str, dict[str, int]] = {}

    @classmethod
    def of(cls, table: ListTable) -> Told:
        return cls(table.members, {record.model.name: knowledge(record) for record in table.records()})


def from_older(
    table: ListTable, records: Iterable[ListRecord], sender: NodeId, told: Mapping[NodeId, Told]
) -> list[ListRecord]:
    """Convert the list records of a node of an older version for merging.

    Records that it brings along when it joins belong to no room and delete no files.

    ``told`` is by node. The entry of the table's own author is what all had heard when this node was upgraded.
    """
    completed = []
    for theirs in records:
        heard = told.get(theirs.author) or told.get(sender) or told.get(table.author, Told())
        completed.append(_from_older(theirs, table.get(theirs.model.name), heard, table.keys[0]))
    return completed


def _from_older(theirs: ListRecord, ours: ListRecord | None, heard: Told, room: str) -> ListRecord:
    if ours is not None and rank(theirs) == rank(ours):
        return replace(ours, asked=theirs.asked, used=theirs.used)
    of_this_room = member_id(theirs.author) in heard.members
    is_news = ours is None or rank(theirs) > rank(ours)
    # A change to a listed name keeps its ``since``. So a member that left, and returns with a list of its own, shows.
    continues = theirs.since == ours.since if ours is not None and ours.listed else of_this_room
    if is_news and continues:
        return _completed(theirs, room, heard.knew.get(theirs.model.name, {}), heard.members)
    return _completed(theirs, room if of_this_room else "", {}, {})


def migrate(table: ListTable, records: Collection[ListRecord]) -> None:
    """Take in the list that an older version has stored. A deletion is taken to have known the earlier changes of its authors."""
    table.meet({member_id(record.author): 0 for record in records})
    for record in records:
        knew = dict.fromkeys(table.members, record.stamp) if record.deleted else {}
        table.merge([_completed(record, table.keys[0], knew, table.members)])


def for_older(table: ListTable, peer: NodeId, report: NodeReport) -> tuple[ListRecord, ...]:
    """Return the list's records for a node of an older version, whose own records were just merged.

    It hears only of those deletions that are meant for it.

    A record that holds against a later rival is first restated, since that node goes by stamps.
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
        elif record.model.files in pulled:  # with a higher stamp, it takes the deletion from no older node either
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
        knew=latest(knew, {member_id(record.author): record.stamp}, most=MAX_AUTHORS),
        members=members if gives_up_files else {},
        rivals=(),
    )
