"""Exchanges beacons as text lines (``beacon BASE64``) through a file, serial port, FIFO or the standard streams.

Each class here implements `BeaconChannel`. They never block the event loop, and never queue beacons for a stalled
reader.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import AsyncIterator, Iterator
from io import FileIO
from pathlib import Path
from typing import Final

import trio

from meshd.errors import LocalError
from meshd.eventlog import EventLog
from meshd.gossip.beacons.messages import BeaconLines, line_of

# While there is no input, the channel is polled for new beacons at this interval.
POLL_S: Final = 0.2
BACKLOG_BYTES: Final = 64 << 10  # At startup, this many bytes are read from the end of an existing file.

if sys.platform == "win32":
    _NONBLOCKING_OPEN_FLAGS = (
        0  # No extra `os.open` flags are used on Windows, which cannot open a device in non-blocking mode.
    )
else:
    _NONBLOCKING_OPEN_FLAGS = os.O_NONBLOCK | os.O_NOCTTY
# Input is read in chunks of this size. One holds about 200 beacons, and occupies the event loop for a few milliseconds.
_CHUNK_BYTES: Final = 8 << 10
# This many of the last bytes read are compared on the next read, to detect that the file was rewritten.
_OVERLAP_BYTES: Final = 256
_USAGE_HINT: Final = "give a writable file, a FIFO, a serial port, - or ble"


def bridge_at(path: Path, log: EventLog) -> FileBridge | FifoBridge | SerialBridge:
    """Return the bridge for the file type at ``path``, creating a missing file. Raises LocalError."""
    try:
        if path.is_fifo():
            return FifoBridge(path, log)
        unplugged = not path.exists() and path.parts[1:2] == ("dev",) and path.parts[2:3] != ("shm",)
        if unplugged or path.is_char_device():
            return SerialBridge(path)
        if path.exists() and not path.is_file():
            raise OSError("not a file")
        return FileBridge(path)
    except OSError as error:
        raise LocalError(f"--beacon {path}: {error.strerror or error}; {_USAGE_HINT}", param="--beacon") from None


class _Bridge:
    """The base class of the text-based beacon channels. It polls `_read` for input lines."""

    lifetime_s = 10.0

    def __init__(self, name: str) -> None:
        self.name = name
        self._lines = BeaconLines()

    def opened(self) -> contextlib.AbstractAsyncContextManager[None]:
        return contextlib.nullcontext()

    async def receive(self) -> list[bytes]:
        while not (data := await self._read()):
            await trio.sleep(POLL_S)
        return self._lines.feed_untrusted(data)

    async def _read(self) -> bytes:
        raise NotImplementedError


class StdioBridge(_Bridge):
    """A beacon channel that reads from standard input and writes to the event log. It keeps running after EOF."""

    def __init__(self, log: EventLog) -> None:
        super().__init__("standard input")
        self._log = log

    async def send(self, sealed: bytes) -> bool:
        return self._log.output("beacon", line_of(sealed))

    async def _read(self) -> bytes:
        if not sys.stdin:  # stdin was closed at startup, so descriptor 0 now belongs to another file.
            return b""
        # Read in a thread, because O_NONBLOCK would also affect the shell that shares the terminal.
        return await trio.to_thread.run_sync(os.read, sys.stdin.fileno(), _CHUNK_BYTES, abandon_on_cancel=True)


class FileBridge(_Bridge):
    """A beacon channel that follows a file like ``tail -F``, and appends this node's beacons to it.

    File access runs in threads, because the file may be on a network share.
    """

    def __init__(self, path: Path) -> None:
        super().__init__(str(path))
        self._path = path
        with path.open("a+b") as file:
            self._start_over(file.seek(0, os.SEEK_END))

    async def send(self, sealed: bytes) -> bool:
        await trio.to_thread.run_sync(self._append, f"{line_of(sealed)}\n".encode(), abandon_on_cancel=True)
        return True

    async def _read(self) -> bytes:
        return await trio.to_thread.run_sync(self._follow, abandon_on_cancel=True)

    def _append(self, line: bytes) -> None:
        with self._path.open("ab") as file:
            file.write(line)

    def _start_over(self, size: int) -> None:
        self._offset, self._overlap = max(0, size - BACKLOG_BYTES), b""

    def _follow(self) -> bytes:
        """Return the bytes appended since the last call.

        A rewritten file is detected by comparing the last bytes read. All lines have the same length, so the size may
        not reveal it.
        """
        with contextlib.suppress(FileNotFoundError), self._path.open("rb") as file:
            size = file.seek(0, os.SEEK_END)
            file.seek(self._offset - len(self._overlap))
            if size < self._offset or file.read(len(self._overlap)) != self._overlap:
                self._start_over(size)
                file.seek(self._offset)
            data = file.read(_CHUNK_BYTES)
            self._offset += len(data)
            self._overlap = (self._overlap + data)[-_OVERLAP_BYTES:]
            return data
        return b""


class _SpecialFile(_Bridge):
    """The base class of the beacon channels that keep a FIFO or device open in non-blocking mode."""

    _file: FileIO

    def __init__(self, path: Path, mode: str) -> None:
        super().__init__(str(path))
        self._path, self._mode = path, mode

    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        if not _NONBLOCKING_OPEN_FLAGS:
            raise LocalError("only regular files work on Windows; pipe the device through --beacon -")
        with FileIO(
            self._path, self._mode, opener=lambda path, flags: os.open(path, flags | _NONBLOCKING_OPEN_FLAGS)
        ) as self._file:
            yield

    async def _read(self) -> bytes:
        await trio.lowlevel.checkpoint()
        data = self._file.read(_CHUNK_BYTES) or b""
        if not data and not os.path.samestat(self._path.stat(), os.fstat(self._file.fileno())):
            raise LocalError("it was replaced")
        return data


class FifoBridge(_SpecialFile):
    """Reads beacons from a FIFO, across any number of writers.

    Outgoing beacons go to the event log, because this node would read back anything that it wrote to the FIFO.
    """

    def __init__(self, path: Path, log: EventLog) -> None:
        super().__init__(path, "r")
        self._log = log

    async def send(self, sealed: bytes) -> bool:
        return self._log.output("beacon", line_of(sealed))


class SerialBridge(_SpecialFile):
    """A beacon channel that uses a serial port in raw mode, without changing its baud rate."""

    def __init__(self, path: Path) -> None:
        super().__init__(path, "r+")
        self._unsent = b""

    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        async with super().opened():
            if not self._file.isatty():
                raise LocalError(f"not a serial port; {_USAGE_HINT}")
            with _raw(self._file):
                yield

    async def send(self, sealed: bytes) -> bool:
        self._flush()
        if self._unsent:
            return False
        self._unsent = f"{line_of(sealed)}\n".encode()
        self._flush()
        return True

    def _flush(self) -> None:
        self._unsent = self._unsent[self._file.write(self._unsent) or 0 :]


@contextlib.contextmanager
def _raw(port: FileIO) -> Iterator[None]:
    """Put a serial port in raw mode. With the default echo, the radio would retransmit everything that it receives."""
    if sys.platform == "win32":
        yield
    else:
        import termios  # noqa: PLC0415 - this module does not exist on Windows
        import tty  # noqa: PLC0415 - this module does not exist on Windows

        tty.setraw(port.fileno(), termios.TCSANOW)
        try:
            yield
        finally:
            with contextlib.suppress(termios.error):
                # Discard pending output, or closing would block on a stalled reader.
                termios.tcflush(port, termios.TCOFLUSH)
