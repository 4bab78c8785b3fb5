"""One node's replica of the model list. ``wall`` is this node's wall clock in microseconds.

Each name is a multi-value register (Shapiro et al., 2011). A change supersedes the changes in its version vector. Among
concurrent changes, one wins and the others are kept as its ``rivals``, so tables converge in any merge order. A removed
model remains as a tombstone, so a node that was offline cannot resurrect it.

A deletion always loses to a concurrent change, because it cannot be undone. So does the removal of a model from
the list, if a device made it in another room before it joined this one.

Otherwise the later timestamp wins. Timestamps come from a hybrid logical clock (Kulkarni et al., 2014), so a change is
later than everything that its author had seen, even with clock skew.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping

from msgspec.structs import replace

from meshd.errors import Conflict
from meshd.gossip.room_list.messages import (
    KEYLESS,
    MAX_AUTHORS,
    MAX_CONCURRENT_CHANGES,
    MAX_LISTED,
    MAX_MEMBERS,
    MAX_RECORDS,
    MAX_STAMP,
    ListEntry,
    Listing,
    ListRecord,
    ModelSettings,
    Setting,
    member_id,
)
from meshd.links.codec import pack
from meshd.vocabulary import F16, KV_TYPES, NodeId


class ListTable:
    """The model list, as one mergeable record per name.

    ``version`` increases with each change that must be saved and replicated. ``author`` identifies this node's changes.
    ``keys`` holds the ids of its mesh keys, the active one first. ``members`` maps every node that has shared this list
    to the timestamp of its last pull. ``settings`` is keyed by digest and kept separately, because settings also apply
    to unlisted models.
    """

    def __init__(self, author: NodeId, keys: tuple[str, ...] = (KEYLESS,)) -> None:
        self.author = author
        self.keys = keys
        self.members = {member_id(author): 0}
        self.version = 0
        self.settings: dict[str, ModelSettings] = {}
        self._records: dict[str, ListRecord] = {}

    def get(self, name: str) -> ListRecord | None:
        return self._records.get(name)

    def records(self) -> tuple[ListRecord, ...]:
        """Return all records, ordered by the time at which each model was added."""
        return tuple(sorted(self._records.values(), key=lambda record: (record.since, record.model.name)))

    def listed(self) -> list[ListRecord]:
        return [record for record in self.records() if record.listed]

    def last_run_first(self) -> list[ListRecord]:
        return sorted(self.listed(), key=self.precedence)

    def precedence(self, record: ListRecord) -> tuple[bool, int]:
        """Return the sort key that puts the default model first, which is the most recently run model.

        Models that a device ran before it joined this room are sorted after the room's own models.
        """
        return record.room not in self.keys, -record.ran

    def latest_digest(self, name: str) -> str:
        """Return the digest of the model that was last downloaded under ``name``, or "" if there is none."""
        record = self._records.get(name)
        return record.model.digest if record else ""

    def overflows(self, digest: str) -> bool:
        """Return whether a user has allowed this model, under any of its names, to run layers from disk if memory is short."""
        return any(record.overflows and record.model.digest == digest for record in self._records.values())

    def settings_of(self, digest: str) -> ModelSettings:
        return self.settings.get(digest, ModelSettings())

    def kv_type(self, digest: str) -> str:
        """Return the room's KV cache type for a model. An unknown type from a newer release is treated as f16."""
        chosen = self.settings_of(digest).kv_type.value
        return chosen if chosen in KV_TYPES else F16

    def files(self, stored_name: str) -> ListRecord | None:
        """Return the listed record that determines which files a stored model's name refers to.

        Each dtype of a model has its own record, and these may disagree after a network partition. The latest one wins.
        """
        sharing = (record for record in self.listed() if record.model.stored_name == stored_name)
        return max(sharing, key=rank, default=None)

    def chosen(self, places: int, takes: Callable[[ListRecord], bool]) -> list[ListRecord]:
        """Return the models that a node should serve, in list order.

        These are the ``places`` most recently requested models that pass the filter ``takes``. If a model has several
        names, the first is used.
        """
        first: dict[str, ListRecord] = {}
        wanted: dict[str, int] = {}
        for record in filter(takes, self.listed()):
            digest = first.setdefault(record.model.digest, record).model.digest
            if record.asked:
                wanted[digest] = max(wanted.get(digest, 0), record.asked, record.used)
        last = sorted(wanted, key=lambda digest: (-wanted[digest], digest))[: max(places, 0)]
        return [record for digest, record in first.items() if digest in last]

    # --- Local changes ---

    def put(self, model: ListEntry, listing: Listing, wall: int, members: dict[str, int] | None = None) -> None:
        """Record which model a name refers to, and whether it is listed, unlisted or deleted.

        If the name referred to other files before, ``members`` (by default, all members) delete them. Raises Conflict
        if the list is full.
        """
        stamp = self._stamp(wall)
        old = self._records.get(model.name)
        stays = old is not None and old.listed
        if listing is Listing.LISTED and not stays and len(self.listed()) >= MAX_LISTED:
            raise Conflict(f"the model list has {MAX_LISTED} models; `meshd stop MODEL --room` takes one off")
        new = ListRecord(model, listing, stamp, self.author, since=stamp)
        if old is not None:
            new = replace(new, since=old.since if stays else stamp)
            if old.model.files != model.files:
                new = replace(new, replaces=old.model.files, members=self.members if members is None else members)
            elif old.orders and not old.deleted and old.room in self.keys:
                new = replace(new, replaces=old.replaces, members=old.members)
        if new.deleted:
            new = replace(new, members=self.members)
        self.merge([self._signed(new)])

    def restate(self, record: ListRecord) -> None:
        """Reissue a record with a new timestamp, so that it supersedes all other changes to the same model name.

        The new record causes no files to be deleted.
        """
        self.merge([self._restated(record)])

    def _restated(self, record: ListRecord) -> ListRecord:
        return self._signed(replace(record, stamp=self._stamp(0), replaces="", members={}, rivals=()))

    def _signed(self, record: ListRecord) -> ListRecord:
        old = self._records.get(record.model.name)
        knew = merge_vectors(
            version_vector(old) if old else {}, {member_id(self.author): record.stamp}, most=MAX_AUTHORS
        )
        return replace(record, author=self.author, room=self.keys[0], knew=knew)

    def ask(self, name: str, wall: int, *, run: bool = False, from_disk: bool = False) -> None:
        """Ask the room to serve a model. This never restores a model that was concurrently removed.

        ``run`` means that a user selected the model, which makes it the default. ``from_disk`` records consent to run
        layers from disk.
        """
        record = replace(self._records[name], asked=self._stamp(wall))
        if from_disk:
            record = replace(record, from_disk=record.asked)
        self.merge([replace(record, ran=record.asked) if run else record])

    def use(self, name: str, wall: int) -> None:
        """Record that a model has received a request. Nodes prefer to serve the most recently used models."""
        self.merge([replace(self._records[name], used=self._stamp(wall))])

    def new_setting(self, value: str, wall: int) -> Setting:
        """Return a setting with ``value`` and a timestamp later than that of any known setting."""
        seen = max((setting.stamp for record in self.settings.values() for setting in record.each()), default=0)
        return Setting(min(max(seen + 1, wall), MAX_STAMP), value)

    def note_pull(self, wall: int) -> int:
        """Record that this device has downloaded a model, and return the download's timestamp.

        A deletion applies to that download only if the node that issued it had seen this timestamp.
        """
        me = member_id(self.author)
        stamp = min(max(self.members.get(me, 0) + 1, wall), MAX_STAMP)
        self.meet({me: stamp})
        return stamp

    def rekey(self, keys: tuple[str, ...]) -> None:
        """Replace the ids of the mesh keys by which the table recognises its own room's records."""
        self.keys = keys
        # Give changes that were made without a mesh key a room id specific to this device. Otherwise such changes from
        # unrelated devices would appear to come from the same room.
        self._amend(lambda change: replace(change, room=member_id(self.author)) if change.room == KEYLESS else change)

    def move(self, author: NodeId) -> None:
        """Adapt the table after this device has moved to another room.

        The device gets a new author id, forgets the old room's members and stops propagating its file deletions. The
        new room's settings override this table's.
        """
        self.author = author
        self.members = {member_id(author): 0}
        self.settings = {digest: record.yielding() for digest, record in self.settings.items()}
        self._amend(lambda change: replace(change, members={}))

    def _amend(self, amended: Callable[[ListRecord], ListRecord]) -> None:
        for name, record in self._records.items():
            self._records[name] = replace(amended(record), rivals=tuple(map(amended, record.rivals)))
        self.version += 1

    def _stamp(self, wall: int) -> int:
        changes = (change for record in self._records.values() for change in (record, *record.rivals))
        seen = max((max(each.stamp, each.asked, each.used) for each in changes), default=0)
        return min(max(seen + 1, wall), MAX_STAMP)

    # --- Merging from peers ---

    def meet(self, members: Mapping[str, int]) -> None:
        """Merge a peer's list of the nodes that share this model list into the local one."""
        before = self.members
        self.members = merge_vectors(before, members, most=MAX_MEMBERS)
        self.version += self.members != before

    def merge_settings(self, settings: Mapping[str, ModelSettings]) -> None:
        """Merge settings, keeping the newer value of each. Beyond `MAX_RECORDS`, the oldest records are dropped."""
        before = self.settings
        joined = before | {digest: record.joined(self.settings_of(digest)) for digest, record in settings.items()}
        self.settings = dict(sorted(joined.items(), key=lambda entry: (max(entry[1].each()), entry[0]))[-MAX_RECORDS:])
        self.version += self.settings != before

    def merge(self, records: Iterable[ListRecord]) -> list[tuple[ListRecord | None, ListRecord]]:
        """Merge records into the table.

        Returns an (old, new) pair of records for each model name that was added, or for which a different change now
        wins.
        """
        before = dict(self._records)
        for theirs in records:
            name = theirs.model.name
            ours = self._records.get(name)
            if ours != theirs:
                merged = self._records[name] = _merge_records(ours or theirs, theirs)
                if (displaced := self._displaced(ours or merged, merged)) is not None:
                    self._records[name] = _merge_records(merged, self._restated(displaced))
        if len(self._records) > MAX_RECORDS:
            kept = sorted(self._records.values(), key=lambda record: (record.listed, rank(record)))[-MAX_RECORDS:]
            self._records = {record.model.name: record for record in kept}
        self.version += self._records != before
        pairs = ((before.get(name), new) for name, new in self._records.items())
        return [(old, new) for old, new in pairs if old is None or (old != new and rank(old) != rank(new))]

    def _displaced(self, before: ListRecord, now: ListRecord) -> ListRecord | None:
        """Return this room's listed record for a name if a change from another room has overridden it, else None."""
        if now.room in self.keys:
            return None
        own = [change for change in now.rivals if change.room in self.keys] or [before]
        return own[0] if own[0].listed and own[0].room in self.keys else None


def _merge_records(ours: ListRecord, theirs: ListRecord) -> ListRecord:
    """Merge two records for the same model name.

    The result is the change that wins, with the losing concurrent changes stored in ``rivals``.
    """
    changes: dict[tuple[int, bytes], ListRecord] = {}
    for change in (ours, *ours.rivals, theirs, *theirs.rivals):
        # The same change may arrive in two forms, because a node of an older release drops unknown fields when it
        # relays a change.
        twin = changes.get(rank(change), change)
        knew = merge_vectors(twin.knew, change.knew, most=MAX_AUTHORS)
        members = merge_vectors(twin.members, change.members, most=MAX_MEMBERS)
        changes[rank(change)] = replace(
            _base_record(change), room=max(twin.room, change.room), knew=knew, members=members
        )
    current: list[ListRecord] = []
    for _, change in sorted(changes.items(), reverse=True):
        if not any(later.knew.get(member_id(change.author), -1) >= change.stamp for later in current):
            current.append(change)
    rooms_that_list_it = {change.room for change in current if change.listed}

    def yields(change: ListRecord) -> tuple[bool, bool]:
        return change.deleted, not change.listed and bool(rooms_that_list_it - {change.room})

    winner, *rivals = sorted(current, key=yields)
    asked = max(ours.asked, theirs.asked)
    used = max(ours.used, theirs.used)
    ran = max(ours.ran, theirs.ran)
    from_disk = max(ours.from_disk, theirs.from_disk)
    return replace(
        winner, asked=asked, used=used, ran=ran, from_disk=from_disk, rivals=tuple(rivals[:MAX_CONCURRENT_CHANGES])
    )


def rank(record: ListRecord) -> tuple[int, bytes]:
    """Return a key that totally orders records, even those of cloned nodes. All releases use the same order."""
    return record.stamp, pack(_base_record(record))


def _base_record(record: ListRecord) -> ListRecord:
    """Return a record reduced to the fields of the original change, which every version of meshd stores."""
    return ListRecord(record.model, record.listing, record.stamp, record.author, record.since, record.replaces)


def version_vector(record: ListRecord) -> dict[str, int]:
    """Return the combined version vector of a record and its concurrent changes."""
    return merge_vectors(record.knew, *(rival.knew for rival in record.rivals), most=MAX_AUTHORS)


def merge_vectors(*vectors: Mapping[str, int], most: int) -> dict[str, int]:
    """Merge version vectors, keeping only the ``most`` newest entries."""
    joined: dict[str, int] = {}
    for vector in vectors:
        for member, stamp in vector.items():
            joined[member] = max(stamp, joined.get(member, 0))
    return dict(sorted(joined.items(), key=lambda entry: (entry[1], entry[0]))[-most:])
