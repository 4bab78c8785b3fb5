"""The invite service: keeps this node's table of invites on the disk and in step with its peers."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import trio

from meshd.directory import Roster
from meshd.errors import StateError
from meshd.eventlog import EventLog
from meshd.gossip.anti_entropy import AntiEntropy
from meshd.gossip.invites.messages import InviteSync
from meshd.gossip.invites.table import InviteTable, SavedInvites
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.interface import Links, Message
from meshd.saver import Saver
from meshd.system.state_folder import naming_the_folder, write_whole
from meshd.vocabulary import NodeId

FILE: Final = "invites"
POLL_S: Final = 0.5
SAVE_S: Final = 600.0  # a device without a battery-backed clock adds at most this and its downtime to an invite


def elapsed_s() -> float:
    """A monotonic clock that also counts while the device sleeps. `time.monotonic` does that only on Windows."""
    if sys.platform == "win32":
        now = time.monotonic()
    else:
        now = time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    return now


class InviteService:
    """Keeps the ``table`` of invites on the disk and in step with the peers.

    `save` and `spread` make a change take effect at once; `run` catches up on the rest.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        state: Path,
        ring: KeyRing | None,
        now: Callable[[], float] = elapsed_s,
    ) -> None:
        self._log = log
        self._path, self.now = state / FILE, now
        self.table = InviteTable(ring)
        self._peers = AntiEntropy(roster, links, self, now)
        self.spread, self.serve = self._peers.spread, self._peers.serve
        self.saver = Saver(log, "the invites")
        self._restore()
        self._saved_version, self._saved_at = self.table.version, now()

    async def run(self) -> None:
        """Keep the invites saved and in step with the peers, until cancelled."""
        while True:
            await trio.sleep(POLL_S)
            await self._save_if_due()
            await self._peers.catch_up()

    async def save(self) -> None:
        """Write the table. Raises StateError, and then goes on trying."""
        self._saved_version = self.table.version
        self._saved_at = self.now()
        data = msgspec.json.encode(self.table.saved(self.now(), time.time()))
        all_ended = not self.table.open(self.now())
        if error := await self.saver.save(partial(_write, self._path, data, all_ended=all_ended)):
            raise error

    def version(self) -> int | None:
        return self.table.version if self.table else None

    def message(self) -> Message:
        return InviteSync(self.table.records(self.now())).message()

    async def merge_untrusted(self, _peer: NodeId, message: Message) -> None:
        self.table.merge(InviteSync.read_untrusted(message).records, self.now())
        await self._save_if_due()

    def _restore(self) -> None:
        try:
            self.table.restore(msgspec.json.decode(self._path.read_bytes(), type=SavedInvites), self.now(), time.time())
        except FileNotFoundError:
            pass
        except (OSError, ValueError) as error:
            self._log.emit("invite", level="warning", text=f"starting without the invites in {self._path}: {error}")

    async def _save_if_due(self) -> None:
        aged = self.now() - self._saved_at >= SAVE_S and self.table.open(self._saved_at)
        if aged or self.table.version != self._saved_version:
            with suppress(StateError):  # the saver tells of it
                await self.save()


def _write(path: Path, data: bytes, *, all_ended: bool) -> None:
    """Write the file of invites, or delete it if that fails and all have ended.

    Raises StateError. A full disk still lets a file go, and then no start brings a revoked invite back.
    """
    with naming_the_folder(path.parent):
        try:
            write_whole(path, data)
        except OSError:
            if all_ended:
                path.unlink(missing_ok=True)
            raise
