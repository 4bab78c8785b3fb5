"""The list service: keeps this node's table on the disk and in step with its peers, and collects their reports."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Final

import msgspec
import trio
from msgspec import Struct
from msgspec.structs import replace

from meshd.anti_entropy import AntiEntropy
from meshd.directory import Member, Roster
from meshd.errors import StateError
from meshd.eventlog import EventLog
from meshd.identity.state_folder import naming_the_folder, write_whole
from meshd.links.interface import Links, Message
from meshd.models.names import find_model
from meshd.room_list.messages import KnownModel, Listing, ListRecord, ListRecords, ListSync, NodeReport
from meshd.room_list.table import ListTable
from meshd.signals import Signal
from meshd.vocabulary import NodeId, NodeStatus

FILE: Final = "room-models"
LOOK_S: Final = 0.5
_WORDS: Final = {Listing.LISTED: "is on", Listing.UNLISTED: "is not on", Listing.DELETED: "is deleted from"}


class OwnPart(Struct):
    """What only this node knows about the list, and keeps over a restart."""

    stopped: dict[str, int] = {}  # the models that were unloaded here, each with the ``asked`` that it had then
    joined: list[str] = []  # those that were added here, if this node does not follow the list otherwise
    digests: dict[str, str] = {}  # the store as last seen, so that a pull is noticed even if no node ran


class SavedList(Struct, frozen=True):
    """The file in the state folder."""

    records: ListRecords = ()
    own: OwnPart = msgspec.field(default_factory=OwnPart)


def read(state: Path) -> SavedList:
    """Raises StateError for a file that cannot be read."""
    try:
        return msgspec.json.decode((state / FILE).read_bytes(), type=SavedList)
    except (FileNotFoundError, NotADirectoryError):
        return SavedList()
    except (OSError, ValueError, RecursionError) as error:
        raise StateError(f"the room's list in {state / FILE} cannot be read: {error}") from None


def write(state: Path, saved: SavedList) -> None:
    """Raises StateError."""
    with naming_the_folder(state):
        write_whole(state / FILE, msgspec.json.encode(saved))


def stop_offline(state: Path, typed: str, *, in_room: bool) -> str | None:
    """While no node runs: unload a listed model here, or take it off the list. Return its name, or None. Raises StateError."""
    saved = read(state)
    listed = {record.model.name: record for record in saved.records if record.listed}
    if (name := find_model(typed, listed)) is None:
        return None
    table = ListTable(listed[name].author)  # the author only breaks ties
    table.merge(saved.records)
    if in_room:
        table.put(listed[name].model, Listing.UNLISTED, wall_us())
    else:
        saved.own.stopped[name] = listed[name].asked
    write(state, SavedList(table.records(), saved.own))
    return name


def wall_us() -> int:
    """The wall clock in microseconds."""
    return time.time_ns() // 1000


class ListService:
    """Owns ``table`` and ``own``. `publish` makes a change take effect at once; `run` catches up on the rest.

    ``heard`` is emitted when a peer has changed the table, and ``deleted`` for a model whose files the room gave up while this
    node was a part of it.
    """

    def __init__(self, roster: Roster, log: EventLog, links: Links, *, state: Path, epoch: int) -> None:
        self._roster, self._log, self._state, self._epoch = roster, log, state, epoch
        self._peers = AntiEntropy(roster, links, self, trio.current_time)
        self.serve, self.is_older = self._peers.serve, self._peers.is_older
        self.deleted: Signal[[KnownModel]] = Signal()
        self.heard: Signal[[]] = Signal()
        self._report = NodeReport()
        self._reports: dict[NodeId, tuple[int, NodeReport]] = {}  # with the epoch
        self._saving = trio.Lock()
        try:
            saved = read(state)
        except StateError as error:
            log.emit("list", level="warning", text=f"{error.message}; taking it from the other nodes")
            saved = SavedList()
        self.table, self.own = ListTable(roster.self_id), saved.own
        self.table.merge(saved.records)
        self._saved = self._to_save()

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await trio.sleep(LOOK_S)
            await self._save_or_warn()
            await self._peers.catch_up()

    def put(self, model: KnownModel, listing: Listing) -> None:
        """See `ListTable.put`."""
        old = self.table.get(model.name)
        self.table.put(model, listing, wall_us())
        self._log_change(old, self.table.get(model.name))

    async def publish(self) -> list[str]:
        """Write the table and send it to all peers. Return the names of those that did not take it."""
        await self._save_or_warn()
        return await self._peers.spread()

    def report(self, report: NodeReport) -> None:
        """Set what this node says of itself."""
        if replace(report, serial=self._report.serial) != self._report:
            self._report = replace(report, serial=self._report.serial + 1)

    def reports(self) -> list[tuple[Member, NodeReport | None]]:
        """The members that are here, this node first, each with its report if one has come."""
        directory, gone = self._roster.directory, (NodeStatus.DEAD, NodeStatus.LEFT)
        found: list[tuple[Member, NodeReport | None]] = [(directory.me, self._report)] if directory.me else []
        for peer in directory.peers:
            epoch, report = self._reports.get(peer.node_id, (0, None))
            if peer.state not in gone:
                found.append((peer, report if epoch == peer.advert.epoch else None))
        return found

    # --- see `Replicated` ---------------------------------------------------------------------------------------------

    def version(self) -> int | None:
        return self.table.version + self._report.serial or None

    def message(self) -> Message:
        return ListSync(self.table.records(), self._epoch, self._report).message()

    async def merge_untrusted(self, peer: NodeId, message: Message) -> None:
        sync, before = ListSync.read_untrusted(message), self.table.version
        for old, new in self.table.merge(sync.records):
            self._log_change(old, new)
            # A newcomer hears of deletions from before its time, and may have pulled such a model by itself.
            if new.listing is Listing.DELETED and (old is not None or self._reports):
                self.deleted.emit(new.model)
        if self.table.version != before:
            self.heard.emit()
        self._reports = {node: known for node, known in self._reports.items() if self._roster.directory.get(node)}
        epoch, known = self._reports.get(peer, (-1, NodeReport()))
        if (sync.epoch, sync.report.serial) > (epoch, known.serial):
            self._reports[peer] = sync.epoch, sync.report
        await self._save_or_warn()

    def _log_change(self, old: ListRecord | None, new: ListRecord | None) -> None:
        if new is None or not (new.listed or (old is not None and old.listed)):
            return
        name, digest = new.model.name, new.model.digest
        if old is not None and old.listing is new.listing and old.model.digest == digest:
            return
        text = f"{name} ({digest[:8]}) {_WORDS[new.listing]} the room's list"
        self._log.emit("list", text=text, model=name, digest=digest, listed=new.listed)

    def _to_save(self) -> tuple[int, bytes]:
        return self.table.version, msgspec.json.encode(self.own)

    async def _save_or_warn(self) -> None:
        async with self._saving:
            if (current := self._to_save()) == self._saved:
                return
            self._saved = current
            saved = SavedList(self.table.records(), msgspec.json.decode(current[1], type=OwnPart))
            try:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(write, self._state, saved)
            except StateError as error:
                self._log.emit("list", level="warning", text=f"a restart will forget the room's list: {error.message}")
