"""Keeps the room's name, and answers for it over mDNS whenever `choice.py` picks this node."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import trio
from msgspec.structs import replace

from meshd.directory import Directory, Roster
from meshd.eventlog import EventLog
from meshd.gossip.addresses import advertised, interfaces, is_literal
from meshd.gossip.mdns import MdnsChannel, RoomRecord
from meshd.node.network import Network
from meshd.node.room_address import saved
from meshd.node.room_address.choice import agreed, host_of, responder, room_port
from meshd.saver import Saver
from meshd.signals import Signal
from meshd.vocabulary import Endpoint, RoomClaim

# A node that has just started waits this long before it answers, to learn the name and who answers for it.
SETTLE_S: Final = 3.0


class RoomAddress:
    """The room's address on a node that has mDNS and serves HTTP at ``http``. Run it in a nursery.

    ``is_certified`` returns whether this node's HTTPS certificate, if it has one, covers a host name. ``renamed`` is
    emitted when `host` changes, and ``changed`` when `claim` does.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        network: Network,
        mdns: MdnsChannel,
        *,
        state: Path,
        http: Endpoint,
        is_certified: Callable[[str], bool],
    ) -> None:
        self._roster = roster
        self._log = log
        self._network = network
        self._mdns = mdns
        self._state = state
        self._http = http
        self._is_certified = is_certified
        self._stored = saved.read(state)
        self._own = saved.with_keys(self._stored, network.ring)
        self._addresses = self._lan_addresses()
        self._is_settled = False
        self._renewed = trio.Event()
        self.claim = RoomClaim(self._own.name)
        self.saver = Saver(log, "the room's name")
        self.renamed: Signal[[]] = Signal()
        self.changed: Signal[[]] = Signal()

    @property
    def host(self) -> str:
        return host_of(self.claim.name)

    @property
    def url(self) -> str | None:
        """The room's URL, or None if no node serves HTTP to the network."""
        served = room_port(self._roster.directory)
        return Endpoint(self.host, served.port).url(https=served.https) if served else None

    async def run(self) -> None:
        """Follow the room, and store every change of the name, until cancelled."""
        self._network.rekeyed.subscribe(self._rekey)
        self._network.gossip.moved.subscribe(self._note_addresses)
        self._roster.changed.subscribe(self._follow)
        self._follow(self._roster.directory)
        await trio.sleep(SETTLE_S)
        self._is_settled = True
        self._follow(self._roster.directory)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.saver.run)
            nursery.start_soon(self._store_changes)

    async def _store_changes(self) -> None:
        while True:
            self._renewed = trio.Event()
            if self._own != self._stored:
                self._stored = self._own
                await self.saver.save(partial(saved.write, self._state, self._own))
            await self._renewed.wait()

    def _rekey(self) -> None:
        self._own = saved.with_keys(self._own, self._network.ring)
        self._renewed.set()
        self._follow(self._roster.directory)

    def _note_addresses(self) -> None:
        self._addresses = self._lan_addresses()
        self._follow(self._roster.directory)

    def _lan_addresses(self) -> tuple[str, ...]:
        """Return the addresses at which other devices of the local network reach this node's HTTP port."""
        advertised_http = self._network.first_advert.http
        if self._http.is_loopback or advertised_http is None or advertised_http.port != self._http.port:
            return ()
        with contextlib.suppress(OSError):  # The gossip service logs this error.
            found = advertised(self._http, None, (each for each in interfaces() if each.is_lan))
            return tuple(each.host for each in found if is_literal(each.host))
        return ()

    def _follow(self, directory: Directory) -> None:
        """Update the name and this node's part in answering for it."""
        claims = (peer.advert.room for peer in directory.peers if peer.is_alive)
        # A rotation to a key that this device lacks leaves it behind, even if it still hears of that rotation.
        name = agreed(self._own.name, (claim.name for claim in claims if claim and claim.name.key in self._own.keys))
        if name != self._own.name:
            self._own = replace(self._own, name=name)
            self._renewed.set()
        host = host_of(name)
        # Devices that have missed a key rotation must leave the name to their former room.
        is_left_behind = self._mdns.rotations_of(host) > name.rotations
        can_answer = (
            bool(self._addresses) and not (self._mdns.has_failed or is_left_behind) and self._is_certified(host)
        )
        answers = can_answer and self._is_settled and responder(directory, self._mdns.neighbours) == directory.self_id
        self._mdns.answer_for(RoomRecord(host, self._addresses, self._http.port, name.rotations) if answers else None)
        before, self.claim = self.claim, RoomClaim(name, can_answer, answers)
        if before.name.number != name.number:
            self.renamed.emit()
        if answers != before.answers:
            text = f"this node {'answers' if answers else 'no longer answers'} for {host}"
            self._log.emit("room_name", text=text, host=host, answers=answers)
        if self.claim != before:
            self.changed.emit()
