"""The invite service persists this node's invite table and synchronises it with peers."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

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
from meshd.ticks import tick
from meshd.vocabulary import NodeId

FILE: Final = "invites"
# The service checks at this interval whether the invites need to be saved or sent to peers.
POLL_S: Final = 0.5
# The remaining lifetimes of open invites are saved at this interval. On a device without a battery-backed clock, a
# restart extends an invite by at most this interval plus the downtime.
SAVE_INTERVAL_S: Final = 600.0


def elapsed_s() -> float:
    """Return a monotonic time in seconds that includes system sleep, which `time.monotonic` does only on Windows."""
    if sys.platform == "win32":
        now = time.monotonic()
    else:
        now = time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))
    return now


class InviteService:
    """Persists the invite ``table`` and synchronises it with peers.

    `save` and `spread` apply a change immediately, and `run` handles all other changes in the background.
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
        """Periodically save the invites and synchronise them with peers, until cancelled."""
        while True:
            await tick(POLL_S)
            await self._save_if_due()
            await self._peers.catch_up()

    async def save(self) -> None:
        """Write the table to disk. On failure, raise StateError and keep retrying in the background."""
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
        aged = self.now() - self._saved_at >= SAVE_INTERVAL_S and self.table.open(self._saved_at)
        if aged or self.table.version != self._saved_version:
            with suppress(StateError):  # The saver reports the error.
                await self.save()


def _write(path: Path, data: bytes, *, all_ended: bool) -> None:
    """Write the invites file. Raises StateError.

    If the write fails and no invite is open, the file is deleted. That works even on a full disk, and prevents a
    restart from restoring a revoked invite.
    """
    with naming_the_folder(path.parent):
        try:
            write_whole(path, data)
        except OSError:
            if all_ended:
                path.unlink(missing_ok=True)
            raise
