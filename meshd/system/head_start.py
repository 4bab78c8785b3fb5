"""Launches child processes, and pre-launches the workers of the node's previous run to speed up startup.

A worker takes as long to import its libraries as the daemon does, and a large tokenizer takes longer. The node
therefore records its workers' commands. At the next start it launches them first, and they wait until the daemon
requests an identical command. A lost or stale record only costs time.
"""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final, NamedTuple

import msgspec
import trio

from meshd import system
from meshd.system import device
from meshd.system.python import module_command
from meshd.system.state_folder import holder_of, write_whole

# This file in the state folder records the commands of the workers to pre-launch at the next start.
FILE: Final = "workers.json"
WAIT_S: Final = 15.0  # A pre-launched worker that is not requested within this time is terminated.
# Steps that can hang on a slow disk, such as listing a worker's files or reaping a killed worker, time out after this
# long.
_DISK_TIMEOUT_S: Final = 1.0
# Worker sockets get buffers of this size on macOS. It is roughly the default size on Linux.
_SOCKET_BYTES: Final = 256 << 10

_Stamps = dict[Path, tuple[int, int, int]]


class ChildCommand(msgspec.Struct, frozen=True):
    """The command ``python -m module FD arguments...``, with extra variables in ``environment``."""

    module: str
    arguments: tuple[str, ...]
    environment: dict[str, str]


class LaunchedChild(NamedTuple):
    """A child process and the parent's end of its socket."""

    process: trio.Process
    sock: socket.socket

    async def end(self) -> None:
        self.sock.close()
        self.process.kill()
        with trio.move_on_after(_DISK_TIMEOUT_S, shield=True):
            if self.process.stderr is not None:
                await self.process.stderr.aclose()
            await self.process.wait()


class PrelaunchPool:
    """A pool of pre-launched child processes. It is empty and records nothing until `begin` is called."""

    def __init__(self) -> None:
        self._file = Path()
        # The daemon has not yet requested a child process for these modules. Only the first command that it requests
        # for each module is recorded.
        self._unasked: set[str] = set()
        self._noted: dict[str, ChildCommand] = {}
        self._waiting: dict[str, tuple[LaunchedChild, _Stamps]] = {}
        self._saving = trio.Lock()

    async def begin(self, state: Path, modules: Collection[str]) -> None:
        """Pre-launch the commands recorded in ``state`` for ``modules``. Their arguments must be folders."""
        self._file = state / FILE
        self._unasked = set(modules)
        with suppress(OSError, ValueError):
            # If another daemon has locked the state folder, this one will fail to start. No workers are launched then,
            # because they would only take memory from the running daemon.
            if holder_of(state):
                return
            commands = msgspec.json.decode(self._file.read_bytes(), type=list[ChildCommand])
            self._noted = {command.module: command for command in commands if command.module in modules}
            for command in self._noted.values():
                if (stamps := await _stamps(command)) is not None:
                    self._waiting[command.module] = await _launch(command), stamps

    async def launch(self, command: ChildCommand) -> LaunchedChild:
        """Return the pre-launched child for this command, or launch a new one. Raises OSError."""
        module = command.module
        if module not in self._unasked:
            return await _launch(command)
        self._unasked.remove(module)
        stamps = None
        if command == self._noted.get(module):
            stamps = await _stamps(command)
        else:
            self._noted[module] = command
            await self._save()
        if module in self._waiting:
            child, stamps_before = self._waiting.pop(module)
            # Reuse the child only if its files are unchanged, because one may have been repaired since the launch.
            if stamps == stamps_before and child.process.returncode is None:
                return child
            await child.end()
        return await _launch(command)

    @property
    def held_bytes(self) -> int:
        """The memory used by pre-launched children that have not been requested yet."""
        return sum(device.private_bytes(child.process.pid) for child, _ in self._waiting.values())

    async def dismiss(self) -> None:
        """Terminate the pre-launched children that have not been requested."""
        while self._waiting:
            _, (child, _) = self._waiting.popitem()
            await child.end()

    async def expire(self) -> None:
        """Terminate and forget children that are not requested within `WAIT_S`. Cancellation also terminates them."""
        try:
            await trio.sleep(WAIT_S)
        finally:
            await self.dismiss()
        if not self._unasked.isdisjoint(self._noted):
            self._noted = {module: command for module, command in self._noted.items() if module not in self._unasked}
            await self._save()

    async def _save(self) -> None:
        async with self._saving:
            with suppress(OSError, UnicodeError):
                await trio.to_thread.run_sync(write_whole, self._file, msgspec.json.encode([*self._noted.values()]))


HEAD_START: Final = PrelaunchPool()
"""The process-wide pool of pre-launched children."""


async def _stamps(command: ChildCommand) -> _Stamps | None:
    """Return the inode, size and ctime of each file that a child may read, or None if the disk is unavailable."""

    def read() -> _Stamps:
        found = {file: file.stat() for folder in command.arguments for file in Path(folder).iterdir()}
        return {file: (status.st_ino, status.st_size, status.st_ctime_ns) for file, status in found.items()}

    with suppress(OSError), trio.move_on_after(_DISK_TIMEOUT_S):
        return await trio.to_thread.run_sync(read, abandon_on_cancel=True)
    return None


async def _launch(command: ChildCommand) -> LaunchedChild:
    ours, theirs = _socket_pair()
    variables = {**os.environ, "PYTHONIOENCODING": "utf-8", **command.environment}
    with theirs:
        try:
            reading, writing = os.pipe()
            with os.fdopen(reading, "rb") as stdin, os.fdopen(writing, "wb") as to_child:
                process = await trio.lowlevel.open_process(
                    module_command(command.module, str(theirs.fileno()), *command.arguments),
                    stdin=stdin,
                    stderr=subprocess.PIPE,
                    **system.worker_options(theirs, variables),
                )
                # The data fits in the pipe's buffer, so this cannot block.
                to_child.write(system.worker_input(theirs, process.pid))
        except BaseException:
            ours.close()
            raise
    ours.setblocking(False)
    return LaunchedChild(process, ours)


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    """Return a socket pair whose buffers are large enough for the hidden states of one inference step.

    The default buffer on macOS is 8 kB, which is less than the hidden state of a single token.
    """
    pair = socket.socketpair()
    if sys.platform == "darwin":
        for end in pair:
            with suppress(OSError):  # This fails if kern.ipc.maxsockbuf was lowered.
                end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BYTES)
                end.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, _SOCKET_BYTES)
    return pair
