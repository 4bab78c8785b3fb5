"""The room's list of models as one node knows it. Pure: ``wall`` is this node's wall clock in microseconds.

Each name has one record, and the last writer wins. Stamps come from a hybrid logical clock (Kulkarni et al., 2014): a change is
later than all that its author had seen, whatever its clock says, and the clocks only order changes that were made apart. So
tables converge in any order of merging. A removed model stays as a tombstone, so a node that was away cannot bring it back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from msgspec.structs import replace

from meshd.errors import Conflict
from meshd.links.codec import pack
from meshd.room_list.messages import MAX_LISTED, MAX_RECORDS, MAX_STAMP, KnownModel, Listing, ListRecord
from meshd.vocabulary import NodeId


class ListTable:
    """Records by name. ``version`` grows with each change that peers and the disk should get."""

    def __init__(self, self_id: NodeId) -> None:
        self._self_id = self_id
        self.version = 0
        self._records: dict[str, ListRecord] = {}

    def get(self, name: str) -> ListRecord | None:
        return self._records.get(name)

    def records(self) -> tuple[ListRecord, ...]:
        """All records, in the order of the list."""
        return tuple(sorted(self._records.values(), key=lambda record: (record.since, record.model.name)))

    def listed(self) -> list[ListRecord]:
        return [record for record in self.records() if record.listed]

    def meaning(self, name: str) -> str:
        """The digest that was last pulled under a name; "" if none was."""
        record = self._records.get(name)
        return record.model.digest if record else ""

    def files(self, stored_name: str) -> ListRecord | None:
        """The listed record that decides which files a name of the store means. Its dtypes may disagree after a partition."""
        sharing = (record for record in self.listed() if record.model.stored_name == stored_name)
        return max(sharing, key=_rank, default=None)

    def chosen(self, places: int, takes: Callable[[ListRecord], bool]) -> list[ListRecord]:
        """What a node with so many places serves of the records that it ``takes``: the last wanted, in the order of the list.

        Of several names for one model the first is served.
        """
        first: dict[str, ListRecord] = {}
        wanted: dict[str, int] = {}
        for record in filter(takes, self.listed()):
            digest = first.setdefault(record.model.digest, record).model.digest
            if record.asked:
                wanted[digest] = max(wanted.get(digest, 0), record.asked, record.used)
        last = sorted(wanted, key=lambda digest: (-wanted[digest], digest))[: max(places, 0)]
        return [record for digest, record in first.items() if digest in last]

    def put(self, model: KnownModel, listing: Listing, wall: int) -> None:
        """Say what a name means and whether it is on the list. Raises Conflict if the list is full."""
        stamp, old = self._stamp(wall), self._records.get(model.name)
        stays = old is not None and old.listed
        if listing is Listing.LISTED and not stays and len(self.listed()) >= MAX_LISTED:
            raise Conflict(f"the room's list has {MAX_LISTED} models; `meshd stop MODEL --room` takes one off")
        new = ListRecord(model, listing, stamp, self._self_id, since=stamp)
        if old is not None:
            replaces = old.replaces if old.model.files == model.files else old.model.files
            new = replace(new, since=old.since if stays else stamp, replaces=replaces)
        self.merge([new])

    def ask(self, name: str, wall: int) -> None:
        """Tell the room to serve a model. This alone never brings back one that was removed meanwhile."""
        self.merge([replace(self._records[name], asked=self._stamp(wall))])

    def use(self, name: str, wall: int) -> None:
        """Note a request, so that the model keeps its place among those that are served."""
        self.merge([replace(self._records[name], used=self._stamp(wall))])

    def merge(self, records: Iterable[ListRecord]) -> list[tuple[ListRecord | None, ListRecord]]:
        """Take in records. Return the former and the new record of each name that has a new last word."""
        before = dict(self._records)
        for theirs in records:
            ours = self._records.get(theirs.model.name, theirs)
            asked, used = max(ours.asked, theirs.asked), max(ours.used, theirs.used)
            self._records[theirs.model.name] = replace(max(ours, theirs, key=_rank), asked=asked, used=used)
        if len(self._records) > MAX_RECORDS:
            kept = sorted(self._records.values(), key=lambda record: (record.listed, _rank(record)))[-MAX_RECORDS:]
            self._records = {record.model.name: record for record in kept}
        self.version += self._records != before
        pairs = ((before.get(name), new) for name, new in self._records.items())
        return [(old, new) for old, new in pairs if old is None or (old is not new and _rank(old) != _rank(new))]

    def _stamp(self, wall: int) -> int:
        seen = max((max(each.stamp, each.asked, each.used) for each in self._records.values()), default=0)
        return min(max(seen + 1, wall), MAX_STAMP)


def _rank(record: ListRecord) -> tuple[int, bytes]:
    """A total order, also among the records of a cloned node."""
    return record.stamp, pack(replace(record, asked=0, used=0))
