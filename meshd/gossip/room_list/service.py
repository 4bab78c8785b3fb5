"""The model list service persists the list, synchronises it with peers and collects their reports."""

from __future__ import annotations

import secrets
import time
from collections.abc import Container, Iterable, Mapping
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec import Struct
from msgspec.structs import replace

from meshd.directory import Member, Roster
from meshd.errors import StateError
from meshd.eventlog import EventLog
from meshd.gossip.anti_entropy import AntiEntropy
from meshd.gossip.room_list import older_nodes
from meshd.gossip.room_list.messages import (
    KEYLESS,
    MAX_KEY_IDS,
    KvChoice,
    KvChoices,
    ListEntry,
    Listing,
    ListRecord,
    ListRecords,
    ListSync,
    Members,
    NodeReport,
    Setting,
    SettingsByDigest,
    kv_choices_of,
    member_id,
    with_kv_choices,
)
from meshd.gossip.room_list.older_nodes import SentState
from meshd.gossip.room_list.rotation import KeyHistory
from meshd.gossip.room_list.table import ListTable
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.interface import Links, Message
from meshd.models.names import find_model
from meshd.saver import Saver
from meshd.signals import Signal
from meshd.system.state_folder import naming_the_folder, write_whole
from meshd.ticks import tick
from meshd.vocabulary import NodeId, NodeStatus

FILE: Final = "room-models"
JOINED_FILE: Final = "room-joined"
"""The marker file by which `meshd join` tells the node that its new key belongs to another room."""
# The service checks at this interval whether the model list needs to be saved or sent to peers.
POLL_S: Final = 0.5
# For each peer that runs an older release, the node remembers which version of the model list it last sent. It does so
# for at most this many peers.
MAX_OLDER_NODES: Final = 64
_LISTING_PHRASES: Final = {Listing.LISTED: "is on", Listing.UNLISTED: "is not on", Listing.DELETED: "is deleted from"}


class LocalListState(Struct):
    """This node's local state for the model list, such as its stopped models, which is saved but not replicated."""

    # This maps each model that was stopped on this node to the time at which the room had last been asked to serve it.
    stopped: dict[str, int] = {}
    joined: list[str] = []  # These models were added locally, on a node that does not otherwise follow the list.
    # These are the digests of the models last seen in the local store. They reveal downloads made while the daemon was
    # not running.
    digests: dict[str, str] = {}
    # This maps each model in ``digests`` to the nonce of its `RegistryEntry` in the store. It is None in files that
    # older releases saved.
    nonces: dict[str, str] | None = None
    pulled: dict[str, int] = {}  # This maps each stored model to its pull timestamp (`ListTable.note_pull`).
    # This maps each model that a user ran only on this node to a timestamp that orders those runs.
    ran_here: dict[str, int] = {}
    # This id marks this node's changes to the model list, and is regenerated for each room. Older releases do not save
    # it.
    author: str = ""
    keys: tuple[str, ...] = (KEYLESS,)  # These are the last known ids of this node's mesh keys (`ListTable.keys`).
    keys_held: list[str] = []  # These are the ids of all mesh keys that this device has used with this list.
    rekeyed: bool = False  # This is True if the mesh keys have changed since the last sync with a peer.
    key_history: KeyHistory = msgspec.field(default_factory=KeyHistory)
    told: dict[NodeId, SentState] = {}  # This is the state last sent to each node of an older release.
    deferred: list[str] = []  # These models will be deleted when the store's disk is available again.
    kv_setting: KvChoice | None = None  # This is ``--kv-type``, timestamped at the first startup that used the value.
    kv_models: str = ""  # This is the value of ``--model`` when ``kv_setting`` was recorded.

    def note_kv_setting(self, given: Setting | None, models: str) -> Setting | None:
        """Record ``--kv-type`` and return it with its original timestamp, so a restart cannot override a later change."""
        known = self.kv_setting.setting if self.kv_setting else None
        if given and known and (given.value, models) == (known.value, self.kv_models):
            return known
        self.kv_setting = KvChoice.of(given) if given else None
        self.kv_models = models if given else ""
        return given

    def join(self, name: str) -> None:
        if name not in self.joined:
            self.joined.append(name)

    def stop(self, name: str, asked: int) -> None:
        self.stopped[name] = asked

    def defer(self, names: Iterable[str]) -> None:
        self.deferred = sorted(names)

    def resume(self, name: str) -> None:
        self.stopped.pop(name, None)

    def forget_all_but(self, listed: Container[str]) -> None:
        """Remove the models that are no longer in ``listed`` from this node's lists of locally added and stopped models."""
        self.joined = [name for name in self.joined if name in listed]
        self.stopped = {name: asked for name, asked in self.stopped.items() if name in listed}

    def note_run(self, name: str, *, after: Iterable[int]) -> None:
        """Record that a user ran a model only on this node.

        Its timestamp is later than those of all earlier local runs, and than every value in ``after``.
        """
        self.ran_here[name] = 1 + max([0, *self.ran_here.values(), *after])

    def forget_runs_but(self, names: Container[str]) -> None:
        self.ran_here = {name: ran for name, ran in self.ran_here.items() if name in names}

    def note_store(self, digests: Mapping[str, str], nonces: Mapping[str, str], pulls: Mapping[str, int]) -> None:
        """Record the digests and nonces of the models that are currently in the store.

        ``pulls`` holds the timestamps of the models that were pulled since the previous snapshot.
        """
        self.digests = dict(digests)
        self.nonces = dict(nonces)
        self.pulled = {name: stamp for name, stamp in {**self.pulled, **pulls}.items() if name in digests}


class SavedList(Struct, frozen=True):
    """The model list as it is saved in the state folder."""

    records: ListRecords = ()
    own: LocalListState = msgspec.field(default_factory=LocalListState)
    members: Members = {}
    kv_types: KvChoices = {}
    settings: SettingsByDigest = {}


def read(state: Path) -> SavedList:
    """Read the saved model list, or return an empty one if there is no file. Raises StateError if it is unreadable."""
    try:
        return msgspec.json.decode((state / FILE).read_bytes(), type=SavedList)
    except (FileNotFoundError, NotADirectoryError):
        return SavedList()
    except (OSError, ValueError, RecursionError) as error:
        raise StateError(f"the model list in {state / FILE} cannot be read: {error}") from None


def write(state: Path, saved: SavedList) -> None:
    """Save the list in the state folder, atomically. Raises StateError."""
    with naming_the_folder(state):
        write_whole(state / FILE, msgspec.json.encode(saved))


def stop_offline(state: Path, typed: str, *, in_room: bool) -> str | None:
    """Stop a listed model by editing the saved list while the daemon is not running.

    With ``in_room`` the model is unlisted, and otherwise it is only stopped locally. Return its name, or None if it is
    not listed. Raises StateError.
    """
    saved = read(state)
    listed = {record.model.name: record for record in saved.records if record.listed}
    if (name := find_model(typed, listed)) is None:
        return None
    table = ListTable(NodeId(saved.own.author) or listed[name].author, saved.own.keys)
    table.merge(saved.records)
    if in_room:
        table.put(listed[name].model, Listing.UNLISTED, wall_us())
    else:
        saved.own.stopped[name] = listed[name].asked
    write(state, replace(saved, records=table.records()))
    return name


def note_join(state: Path) -> None:
    """Create the marker file that records that this device is joining another room.

    Without it, the new mesh key could be mistaken for a key rotation. Raises StateError.
    """
    with naming_the_folder(state):
        (state / JOINED_FILE).touch()


def wall_us() -> int:
    """The wall clock in microseconds."""
    return time.time_ns() // 1000


class ListService:
    """Persists the model list (``table``) and this node's own records (``own``), and synchronises the list with peers.

    `publish` applies a local change immediately, and `run` synchronises in the background. The signal ``heard`` is
    emitted when a peer changes the table, and ``deleted`` when a deletion applies to this node.
    """

    def __init__(
        self, roster: Roster, log: EventLog, links: Links, *, state: Path, epoch: int, ring: KeyRing | None
    ) -> None:
        self._roster, self._log, self._state, self._epoch = roster, log, state, epoch
        self._peers = AntiEntropy(roster, links, self, trio.current_time)
        self.serve, self.is_older = self._peers.serve, self._peers.is_older
        self.deleted: Signal[[ListEntry]] = Signal()
        self.heard: Signal[[]] = Signal()
        self.saver = Saver(log, "the model list")
        self._report = NodeReport(unpinned=())
        # Each peer's report is stored with the peer's restart count (epoch).
        self._reports: dict[NodeId, tuple[int, NodeReport]] = {}
        try:
            saved = read(state)
        except StateError as error:
            log.emit("list", level="warning", text=f"{error.message}; taking it from the other nodes")
            saved = SavedList()
        self.own = saved.own
        # If the device has just joined another cluster, the saved list was written under its previous mesh keys, even
        # if the file does not record their ids.
        has_joined = (state / JOINED_FILE).exists()
        self.table = _restore(saved, roster.self_id, _key_ids(None if has_joined else ring))
        self.table.merge_settings(with_kv_choices(saved.settings, saved.kv_types))
        self.own.author = self.table.author
        if not self.own.key_history.proven:
            self.own.key_history.begin(self.table.keys[0])
        self.rekey(ring)
        # `meshd join` has moved the device to another cluster, although comparing the mesh keys did not reveal that.
        if self._has_joined():
            self._move()
        # A node with an empty list does not need to write a file.
        self._saved = None if saved.records else self._to_save()

    async def run(self) -> None:
        """Periodically save the list and synchronise it with peers, until cancelled."""
        await self._save()  # Persist any key change from startup immediately.
        while True:
            await tick(POLL_S)
            await self._save()
            await self._peers.catch_up()

    def rekey(self, ring: KeyRing | None) -> None:
        """Update the list and the key history after a change of the mesh keys."""
        keys = _key_ids(ring)
        if keys != self.table.keys:
            self.table.rekey(keys)
            self.own.rekeyed = True
            self.own.key_history.note_use(keys[0])
            if self._has_joined():
                self._move()
        self.own.keys = keys
        former = [key for key in self.own.keys_held if key not in keys]
        self.own.keys_held = [*former, *keys][-MAX_KEY_IDS:]

    def welcome(self) -> None:
        """Reissue the records that were created under earlier mesh keys, before a new device joins.

        This marks them as belonging to this room, so that they win over the new device's records.
        """
        for record in self.table.listed():
            if record.room not in self.table.keys:
                self.table.restate(record)

    def must_delete_files(self, record: ListRecord) -> bool:
        """Return whether this device must delete a model's files.

        The deletion must have been issued in this device's room, by a node that knew about this device's latest
        download of the model.
        """
        me = member_id(self.table.author)
        pulled = self.own.pulled.get(record.model.stored_name, 0)
        return any(order.room in self.own.keys_held and order.members.get(me, -1) >= pulled for order in record.orders)

    def put(self, model: ListEntry, listing: Listing, members: dict[str, int] | None = None) -> None:
        """Change a model's record with `ListTable.put`, and log the change."""
        old = self.table.get(model.name)
        self.table.put(model, listing, wall_us(), members)
        self._log_change(old, self.table.get(model.name))

    async def publish(self) -> list[str]:
        """Save the table and push it to all peers. Return the names of those that did not acknowledge it."""
        await self._save()
        return await self._peers.spread()

    def report(self, report: NodeReport) -> None:
        """Update the report on local models that is sent to peers. Its serial number increases if it has changed."""
        if replace(report, serial=self._report.serial) != self._report:
            self._report = replace(report, serial=self._report.serial + 1)

    def reports(self) -> list[tuple[Member, NodeReport | None]]:
        """Return the live members, this node first, each with its report if one has arrived."""
        directory, gone = self._roster.directory, (NodeStatus.DEAD, NodeStatus.LEFT)
        found: list[tuple[Member, NodeReport | None]] = [(directory.me, self._report)] if directory.me else []
        for peer in directory.peers:
            epoch, report = self._reports.get(peer.node_id, (0, None))
            if peer.state not in gone:
                found.append((peer, report if epoch == peer.advert.epoch else None))
        return found

    # The methods below implement the `Replicated` protocol.

    def version(self) -> int | None:
        if not (self._report.serial or self.table.records() or self.table.settings):
            return None
        return self.table.version + self._report.serial

    def message(self) -> Message:
        return ListSync(
            (),
            self._epoch,
            self._report,
            self.table.records(),
            self.table.members,
            rekeyed=self.own.rekeyed,
            keys=self.table.keys,
            proven_keys=tuple(self.own.key_history.proven),
            kv_types=kv_choices_of(self.table.settings),
            settings=self.table.settings,
        ).message()

    async def merge_untrusted(self, peer: NodeId, message: Message) -> Message | None:
        sync = ListSync.read_untrusted(message)
        members = self._meet(peer, sync)
        if sync.members:
            settings = with_kv_choices(sync.settings, sync.kv_types)
            # Settings from a peer of another room are ignored.
            self._merge(sync.table, members, settings if members else {})
            translated = None
        else:
            self._merge(older_nodes.from_older(self.table, sync.records, peer, self.own.told), members, {})
            records = older_nodes.for_older(self.table, peer, sync.report)
            translated = ListSync(records, self._epoch, self._report).message()
        self._record_sent_state(peer, older=translated is not None)
        self._reports = {node: known for node, known in self._reports.items() if self._roster.directory.get(node)}
        epoch, known = self._reports.get(peer, (-1, NodeReport()))
        if (sync.epoch, sync.report.serial) > (epoch, known.serial):
            self._reports[peer] = sync.epoch, sync.report
        await self._save()
        return translated

    def _meet(self, peer: NodeId, sync: ListSync) -> Mapping[str, int]:
        """Detect whether this device has changed rooms, and return the peer's members that belong to this room.

        Keys alone cannot distinguish a rotation from a move, so the first sync decides. After a rotation, the two nodes
        have a member in common and the new keys are verified. An older peer cannot verify keys, so they are assumed to
        be the room's.
        """
        members = sync.members or {member_id(peer): 0}
        history = self.own.key_history
        are_strangers = self.table.members.keys().isdisjoint(members)
        if not are_strangers:
            history.compare(self.table.keys, sync.keys, sync.proven_keys if sync.members else history.unproven)
        has_moved = self.own.rekeyed and (are_strangers or bool(history.unproven))
        if has_moved:
            self._move()
        self.own.rekeyed = False
        peer_will_move = sync.rekeyed and (are_strangers or has_moved)
        return {} if peer_will_move else members

    def _has_joined(self) -> bool:
        """Delete the marker file that `note_join` creates on joining another room, and return whether it existed."""
        try:
            (self._state / JOINED_FILE).unlink()
        except OSError:
            return False
        return True

    def _move(self) -> None:
        self.table.move(_new_author())
        self.own.author = self.table.author
        self.own.key_history.begin(self.table.keys[0])
        self.own.pulled = {}
        self.own.told = {}

    def _merge(self, records: Iterable[ListRecord], members: Mapping[str, int], settings: SettingsByDigest) -> None:
        version = self.table.version
        heard_before = self._deletions()
        self.table.meet(members)
        self.table.merge_settings(settings)
        for old, new in self.table.merge(records):
            self._log_change(old, new)
        for name, record in self._deletions().items():
            if name not in heard_before or heard_before[name].stamp != record.stamp:
                self.deleted.emit(record.model)
        if self.table.version != version:
            self.heard.emit()

    def _deletions(self) -> dict[str, ListRecord]:
        return {each.model.name: each for each in self.table.records() if each.deleted and self.must_delete_files(each)}

    def _record_sent_state(self, peer: NodeId, *, older: bool) -> None:
        told = {node: each for node, each in self.own.told.items() if node != peer}
        if older:
            told[peer] = SentState.of(self.table)
        self.own.told = dict(list(told.items())[-MAX_OLDER_NODES:])

    def _log_change(self, old: ListRecord | None, new: ListRecord | None) -> None:
        if new is None or not (new.listed or (old is not None and old.listed)):
            return
        name, digest = new.model.name, new.model.digest
        if old is not None and old.listing is new.listing and old.model.digest == digest:
            return
        text = f"{name} ({digest[:8]}) {_LISTING_PHRASES[new.listing]} the model list"
        self._log.emit("list", text=text, model=name, digest=digest, listed=new.listed)

    def _to_save(self) -> tuple[int, bytes]:
        return self.table.version, msgspec.json.encode(self.own, order="deterministic")

    async def _save(self) -> None:
        current = self._to_save()
        if current != self._saved:
            self._saved = current
            own = msgspec.json.decode(current[1], type=LocalListState)  # The writer thread gets its own copy.
            settings = self.table.settings
            saved = SavedList(self.table.records(), own, self.table.members, kv_choices_of(settings), settings)
            await self.saver.save(partial(write, self._state, saved))


def _new_author() -> NodeId:
    return NodeId(secrets.token_hex(16))


def _key_ids(ring: KeyRing | None) -> tuple[str, ...]:
    return tuple(key.mesh_id() for key in ring.keys) if ring else (KEYLESS,)


def _restore(saved: SavedList, self_id: NodeId, keys: tuple[str, ...]) -> ListTable:
    """Rebuild the table from its saved form. ``keys`` is used if the saved list has no key ids."""
    if saved.own.author:
        table = ListTable(NodeId(saved.own.author), saved.own.keys)
        table.meet(saved.members)
        table.merge(saved.records)
    elif saved == SavedList():
        table = ListTable(_new_author(), keys)
    else:
        # An older release saved this list. Such releases mark their changes with the node id, so it remains the author
        # id.
        table = ListTable(self_id, keys)
        older_nodes.migrate(table, saved.records)
        saved.own.told = {self_id: SentState.of(table)}
    return table
