"""Persists state across restarts. A failed write (on a full disk, for example) is retried until it succeeds."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import trio

from meshd.errors import StateError
from meshd.eventlog import EventLog

# A failed write is retried after this delay.
RETRY_S: Final = 1.0


class Saver:
    """Saves one file and retries on failure.

    ``what`` describes the content in messages. ``warnings`` holds a warning while the file is out of date.
    """

    def __init__(self, log: EventLog, what: str) -> None:
        self._log = log
        self._what = what
        self._turn = trio.Lock()
        self._unwritten: Callable[[], None] | None = None
        self._failed = trio.Event()
        self.warnings: tuple[str, ...] = ()

    async def save(self, write: Callable[[], None]) -> StateError | None:
        """Run ``write`` in a thread, and return the StateError that it raised, if any.

        This cancels the retries of any earlier write that failed.
        """
        self._unwritten = write
        return await self._write()

    async def run(self) -> None:
        """Retry a failed write periodically until cancelled, and one last time on cancellation."""
        try:
            while True:
                await self._failed.wait()
                self._failed = trio.Event()
                await trio.sleep(RETRY_S)
                await self._write()
        finally:
            await self._write()

    async def _write(self) -> StateError | None:
        with trio.CancelScope(shield=True):
            async with self._turn:
                write = self._unwritten
                if write is None:
                    return None
                try:
                    await trio.to_thread.run_sync(write)
                except StateError as error:
                    self._warn(error)
                    return error
                if self._unwritten is write:
                    self._unwritten = None
                if self.warnings:
                    self.warnings = ()
                    self._log.emit("state", text=f"saved {self._what} after all")
        return None

    def _warn(self, error: StateError) -> None:
        text = f"this node cannot save {self._what}, and keeps trying; a restart now loses the change: {error.message}"
        if not self.warnings:
            self._log.emit("state", level="warning", text=text)
        self.warnings = (text,)
        self._failed.set()
