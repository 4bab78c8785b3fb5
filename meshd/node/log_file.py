"""The log file in the node's state folder, which `meshd logs` reads locally or from another node.

A background node's output is redirected to this file. A node in a terminal or under a service manager writes a copy to
it.
"""

from __future__ import annotations

import contextlib
import logging
import os
import shutil
import sys
from pathlib import Path
from typing import Annotated, ClassVar, Final

import trio
from msgspec import Meta

from meshd.api.admin.devices import MAX_LOG_LINES
from meshd.directory import Member, Roster
from meshd.errors import NotReady, PeerError
from meshd.eventlog import Event, LineFormatter, timed_line
from meshd.install.shell import tail
from meshd.links.codec import Count, Packed
from meshd.links.interface import Links, Message, Stream
from meshd.links.rpc import ask_peer
from meshd.system.state_folder import LOG_BYTES, LOG_FILE
from meshd.vocabulary import NodeId

LOG_REQUEST_TIMEOUT_S: Final = 10.0


class LogCopy(logging.Handler):
    """Appends log records and events to the log file, unless stderr already goes there, and rotates the file.

    Lines are dropped if the disk is full.
    """

    def __init__(self, state: Path) -> None:
        super().__init__()
        self.setFormatter(LineFormatter(timed=True, journal=False))
        self._path, self._is_output = state / LOG_FILE, False
        with contextlib.suppress(OSError, ValueError):
            self._is_output = os.path.samestat(self._path.stat(), os.fstat(sys.stderr.fileno()))

    def emit(self, record: logging.LogRecord) -> None:
        self.write(self.format(record))

    def event(self, event: Event) -> None:
        self.write(timed_line(event))

    def write(self, line: str) -> None:
        with contextlib.suppress(OSError):
            if not self._is_output:
                with self._path.open("ab") as file:
                    file.write(f"{line}\n".encode(errors="replace"))
        with contextlib.suppress(OSError):
            if self._path.stat().st_size > LOG_BYTES:
                self._rotate()

    def _rotate(self) -> None:
        """Rotate the log by copying and truncating, because open descriptors would keep writing to a renamed file."""
        former = self._path.with_suffix(".log.1")
        with contextlib.suppress(OSError):  # If there is no space for the copy, the old lines are lost.
            former.unlink(missing_ok=True)
            shutil.copyfile(self._path, former)
        os.truncate(self._path, 0)
        if self._is_output:
            # On Windows, an inherited file handle does not append automatically.
            os.lseek(sys.stderr.fileno(), 0, os.SEEK_END)


def log_deletion(state: Path, command: str, text: str) -> None:
    """Record in the node's log that a CLI command has deleted something."""
    LogCopy(state).emit(logging.makeLogRecord({"name": f"meshd {command}", "levelname": "INFO", "msg": text}))


class AskLog(Packed, frozen=True):
    """Asks for the last ``count`` lines of a node's log, or for those ``after`` a cursor."""

    KIND: ClassVar[str] = "log.ask"

    count: Annotated[int, Meta(ge=0, le=MAX_LOG_LINES)]
    after: Count | None = None


class LogLines(Packed, frozen=True):
    """The reply with lines of a node's log, and the cursor at which to continue reading."""

    KIND: ClassVar[str] = "log.lines"

    lines: list[str]
    cursor: Count


class LogService:
    """Serves this node's log to its peers, and fetches their logs on request."""

    def __init__(self, roster: Roster, links: Links, state: Path) -> None:
        self._roster, self._links, self._path = roster, links, state / LOG_FILE

    async def serve(self, _peer: NodeId, message: Message, stream: Stream) -> None:
        """Reply to a peer's request for lines of this node's log."""
        found = await self._read(AskLog.read_untrusted(message))
        with trio.move_on_after(LOG_REQUEST_TIMEOUT_S):
            await stream.send(found.message())
            await stream.end()
            return
        stream.cancel()

    async def _read(self, asked: AskLog) -> LogLines:
        return LogLines(*await trio.to_thread.run_sync(tail, self._path, asked.count, asked.after))

    async def read(self, member: Member, count: int, after: int | None) -> tuple[list[str], int]:
        """Return lines of a member's log, and the cursor at which to continue reading. Raises NotReady."""
        asked = AskLog(count, after)
        name = self._roster.directory.label(member.node_id)
        if member.node_id == self._roster.self_id:
            found = await self._read(asked)
        elif not member.is_present:
            raise NotReady(f"{name} is offline; run `meshd logs` on that device")
        else:
            try:
                found = await self._ask_untrusted(member.node_id, asked)
            except (PeerError, trio.TooSlowError):
                raise NotReady(f"{name} does not send its log: it is offline, or its meshd is too old") from None
        return found.lines, found.cursor

    async def _ask_untrusted(self, node: NodeId, asked: AskLog) -> LogLines:
        with trio.fail_after(LOG_REQUEST_TIMEOUT_S):
            return LogLines.read_untrusted(await ask_peer(self._links, node, asked.message()) or Message("end"))
