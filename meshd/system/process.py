"""A supervised child process on a socketpair: started by exec, stopped with a deadline.

Independent of the protocol on the socket. The child opens its end with `system.worker_socket(argv[1])`, and must exit when
the socket closes.

Invariants: the child is always reaped. Its stderr is always drained to ``log`` line by line, because a full pipe would block it.
After it exits, `gone` is set and `reason` holds the cause, with the last stderr line if there is one.
"""

from __future__ import annotations

import signal
from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager

import trio

from meshd import system
from meshd.system.head_start import HEAD_START, ChildCommand
from meshd.system.work_limit import WorkLimit

# A child process is killed if it has not exited this long after its socket was closed.
KILL_AFTER_S = 3.0
_POLL_INTERVAL_S = 0.1
# This many recent lines of a child's stderr are kept to explain why it exited.
_KEPT_LINES = 20
# Lines from a child's stderr are truncated to this many bytes.
_MAX_LINE = 1000
_SIGKILL = 9  # Windows has no signal.SIGKILL.


class Child:
    """A supervised child process, connected to this process by a socket. Create it with `Child.start`."""

    def __init__(
        self, nursery: trio.Nursery, process: trio.Process, stream: trio.SocketStream, log: Callable[[str], None]
    ) -> None:
        self.stream = stream
        self.gone = trio.Event()
        self._nursery = nursery
        self._process = process
        self._log = log
        self._last: deque[str] = deque(maxlen=_KEPT_LINES)
        self._killed_because = ""

    @classmethod
    async def start(
        cls,
        nursery: trio.Nursery,
        module: str,
        arguments: Sequence[str] = (),
        *,
        environment: Mapping[str, str] | None = None,
        log: Callable[[str], None],
    ) -> Child:
        """Start ``python -m module FD arguments...``, supervised by a task in ``nursery``. Raises OSError."""
        process, ours = await HEAD_START.launch(ChildCommand(module, tuple(arguments), dict(environment or {})))
        child = cls(nursery, process, trio.SocketStream(trio.socket.from_stdlib_socket(ours)), log)
        nursery.start_soon(child._supervise)
        return child

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def reason(self) -> str:
        """The reason why the child process exited, or "" while it is running."""
        code = self._process.returncode
        if code is None:
            return ""
        output = f": {self._last[-1]}" if self._last else ""
        if self._killed_because:
            return f"stopped by meshd, because {self._killed_because}{output}"
        if code < 0:
            name = signal.strsignal(-code) or f"signal {-code}"
            hint = " (out of memory?)" if code == -_SIGKILL else ""
            return f"ended by a signal: {name}{hint}{output}"
        return self._last[-1] if self._last else f"ended with status {code}"

    def used_s(self) -> float:
        """Return the CPU time that the child has used, in seconds."""
        return system.processor_s(self.pid)

    @contextmanager
    def fail_after(self, limit_s: float) -> Iterator[None]:
        """Raise trio.TooSlowError in the ``with`` block if the child process takes too long.

        That is the case once it has used ``limit_s`` seconds of CPU time, or no CPU time at all for that long (see
        `WorkLimit`).
        """
        limit = WorkLimit(limit_s, self.used_s, trio.current_time())
        waiting = trio.CancelScope()
        watching = trio.CancelScope()

        async def watch() -> None:
            with watching:
                try:
                    while not limit.is_over(trio.current_time()):
                        await trio.sleep(_POLL_INTERVAL_S)
                finally:  # Cancel on daemon shutdown too, because the waiting task may be shielded.
                    waiting.cancel()

        self._nursery.start_soon(watch)
        try:
            with waiting:
                yield
        finally:
            watching.cancel()
        if waiting.cancelled_caught:
            raise trio.TooSlowError

    def kill(self, because: str = "") -> None:
        """Kill the child now, without waiting. If given, ``because`` replaces the signal in `reason`."""
        if self._process.returncode is None:
            self._killed_because = self._killed_because or because
            self._process.kill()

    async def aclose(self, deadline_s: float = KILL_AFTER_S) -> None:
        """Close the child's socket, and kill the child if it has not exited after ``deadline_s``.

        This is safe to call twice, and kills the child even if the caller is cancelled.
        """
        try:
            await trio.aclose_forcefully(self.stream)
            with trio.move_on_after(deadline_s):
                await self.gone.wait()
        finally:
            self.kill()
        await self.gone.wait()

    async def _supervise(self) -> None:
        try:
            await self._drain()
            await self._process.wait()
        finally:
            # Kill and reap on daemon shutdown too, leaving no orphan or zombie.
            with trio.CancelScope(shield=True):
                self.kill()
                await self._process.wait()
                self.gone.set()
                await trio.aclose_forcefully(self.stream)

    async def _drain(self) -> None:
        assert self._process.stderr is not None  # noqa: S101 - stderr was opened as a pipe.
        rest = b""
        async for data in self._process.stderr:
            *lines, rest = (rest + data).split(b"\n")
            rest = rest[-_MAX_LINE:]
            for line in lines:
                self._say(line)
        self._say(rest)

    def _say(self, line: bytes) -> None:
        text = line[:_MAX_LINE].decode("utf-8", "replace").rstrip()
        if text:
            self._last.append(text)
            self._log(text)
