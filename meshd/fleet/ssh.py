"""The OpenSSH transport. All requests to a device share one connection and one remote agent for the run.

BatchMode turns a device's prompt into an error. Host keys are trusted on first use and enforced afterwards. Raises DeviceFailed.
"""

from __future__ import annotations

import contextlib
import shlex
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterable
from pathlib import Path
from typing import IO, Any, Final, Protocol, cast

from meshd.errors import LocalError
from meshd.fleet import agent
from meshd.fleet.hosts import Device, parse

# This is the timeout for establishing an SSH connection.
CONNECT_S: Final = 10
# This is the delay between logins through a jump host, whose sshd drops connections beyond ten concurrent logins.
_JUMP_PAUSE_S: Final = 0.1
_OPTIONS: Final = {
    "ConnectTimeout": CONNECT_S,
    "ServerAliveInterval": 15,
    "ServerAliveCountMax": 4,
    "StrictHostKeyChecking": "accept-new",
}
# This maps parts of ssh's error messages to advice for the user.
_HINTS: Final = {
    "Permission denied": "mass-equip never asks for a password: copy a key there with ssh-copy-id, or name one with -i",
    "Host key verification failed": "if the device was reinstalled, forget the old key with ssh-keygen -R",
    "Connection refused": "is SSH switched on there? Termux listens on port 8022",
    "timed out": "is it on, and in this network?",
    "No route to host": "is it on, and in this network?",
    "Could not resolve": "check the name, or give its IP address",
}


class DeviceFailed(Exception):
    """A device is unreachable or a request failed on it. The message goes into the report."""


class DeviceTransport(Protocol):
    """The transport to a device: SSH, or a fake in tests."""

    def ask(self, do: str, *, payload: Path | None = None, timeout_s: float = 300, **request: Any) -> dict[str, Any]:
        """Send a request and return the response. Raises DeviceFailed."""
        ...


def command_line(device: Device) -> list[str]:
    """Return the ssh command that runs the agent on a device."""
    options = device.options
    jumps = [] if options.jump in (None, "", "none") else [parse(hop) for hop in str(options.jump).split(",")]
    flags = ["-oBatchMode=yes"]  # Only a jump host may prompt for a password.
    flags += ["-oIdentitiesOnly=yes"] if options.identity else []
    flags += ["-oProxyJump=none"] if options.jump == "none" else []
    return [*_login([*jumps, device], options.identity, flags), agent.remote_command(options.python)]


def _login(route: list[Device], identity: str | None, flags: list[str]) -> list[str]:
    """Return the ssh command that logs in to the last device of ``route``, with the others as jump hosts.

    It uses ProxyCommand, because with -J a jump host would get neither the options nor the key.
    """
    *jumps, device = route
    words = ["ssh", "-T", *(f"-o{key}={value}" for key, value in _OPTIONS.items()), *flags]
    if jumps:
        join = subprocess.list2cmdline if sys.platform == "win32" else shlex.join
        *proxy, jump = (word.replace("%", "%%") for word in _login(jumps, identity, []))
        words.append(f"-oProxyCommand={join([*proxy, '-W', '[%h]:%p', jump])}")
    if identity:
        words += ["-i", identity]
    if device.port:
        words += ["-p", str(device.port)]
    return [*words, f"{device.user}@{device.host}" if device.user else device.host]


class SshSession:
    """The SSH connections of one run. Closing the session aborts all requests in flight, in any thread."""

    def __init__(self) -> None:
        if shutil.which("ssh") is None:
            raise LocalError("there is no ssh here; install OpenSSH's client")
        self._transports: dict[Device, SshTransport] = {}
        # Raise the open-file limit: each connection takes three descriptors, and macOS allows 256 by default.
        if sys.platform != "win32":
            import resource  # noqa: PLC0415 - This module does not exist on Windows.

            soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
            with contextlib.suppress(OSError, ValueError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, min(hard, 10_240)), hard))

    def asker(self, device: Device) -> SshTransport:
        return self._transports.setdefault(device, SshTransport(command_line(device)))

    def connect(self, devices: Iterable[Device]) -> None:
        """Start logging in to all devices, so that their connection timeouts run concurrently."""
        for device in devices:
            self.asker(device).connect()
            if device.options.jump:
                time.sleep(_JUMP_PAUSE_S)

    def close(self) -> None:
        for transport in list(self._transports.values()):
            transport.close()


class SshTransport:
    """The SSH transport to one device. It sends one request at a time, and reconnects after a lost connection."""

    def __init__(self, words: list[str]) -> None:
        self._words = words
        self._turn = threading.Lock()
        self._connection: _Connection | None = None
        self._closed = False

    def connect(self) -> _Connection:
        self._refuse_if_closed()
        if self._connection is None:
            self._connection = _Connection(self._words)
        return self._connection

    def close(self) -> None:
        self._closed = True
        if (connection := self._connection) is not None:
            connection.kill()
            if self._turn.acquire(blocking=False):  # If the lock is taken, the request in flight cleans up.
                self._disconnect()
                self._turn.release()

    def ask(self, do: str, *, payload: Path | None = None, timeout_s: float = 300, **request: Any) -> dict[str, Any]:
        """Send a request with its payload and return the response.

        Raises DeviceFailed if the request fails, or LocalError if the transport has been closed.
        """
        with self._turn:
            give_up = time.monotonic() + timeout_s
            answer = self.connect().exchange({"do": do, **request}, payload, timeout_s)
            if answer is None:
                reason = self._disconnect()
                self._refuse_if_closed()
                raise DeviceFailed(
                    f"{do}: no answer within {timeout_s:g} s; check that the device is online, and run this again"
                    if time.monotonic() >= give_up
                    else reason
                )
        if "trouble" in answer:
            raise DeviceFailed(str(answer["trouble"]))
        return answer

    def _disconnect(self) -> str:
        connection, self._connection = self._connection, None
        return connection.close() if connection is not None else ""

    def _refuse_if_closed(self) -> None:
        if self._closed:
            raise LocalError("interrupted")


class _Connection:
    """One ssh process. Its stderr goes to a file, because a pipe would go unread."""

    def __init__(self, words: list[str]) -> None:
        self._stderr = tempfile.TemporaryFile()  # noqa: SIM115 - The file stays open until `close` is called.
        pipe = subprocess.PIPE
        self._process = subprocess.Popen(words, stdin=pipe, stdout=pipe, stderr=self._stderr)  # noqa: S603 - meshd builds this command itself.
        self._stdin, self._stdout = cast("tuple[IO[bytes], IO[bytes]]", (self._process.stdin, self._process.stdout))
        self._unsent = agent.program()

    def exchange(self, request: dict[str, Any], payload: Path | None, timeout_s: float) -> dict[str, Any] | None:
        """Send a request and return the response, or None if ssh exits or times out first."""
        timer = threading.Timer(timeout_s, self.kill)
        timer.daemon = True
        timer.start()
        try:
            with contextlib.suppress(BrokenPipeError):  # If ssh exited early, its output has the reason.
                self._stdin.write(self._unsent + agent.message(request, payload.stat().st_size if payload else 0))
                self._unsent = b""
                if payload is not None:
                    with payload.open("rb") as file:
                        shutil.copyfileobj(file, self._stdin, 1 << 18)
                self._stdin.flush()
            while line := self._stdout.readline(agent.MAX_RESPONSE_BYTES):
                if (answer := agent.answer_in(line.decode("utf-8", "replace"))) is not None:
                    return answer
            return None
        finally:
            timer.cancel()

    def kill(self) -> None:
        self._process.kill()

    def close(self) -> str:
        """Stop ssh, close its pipes and return the reason why it exited."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(2)
        self.kill()
        status = self._process.wait()
        with contextlib.suppress(OSError), self._stdout:
            self._stdin.close()
        with self._stderr:
            self._stderr.seek(0)
            lines = self._stderr.read().decode("utf-8", "replace").strip().splitlines()
        for line in lines if status == 255 else ():  # With a jump host, the cause is not on the last line.
            if hint := next((hint for sign, hint in _HINTS.items() if sign in line), None):
                return f"{line.strip()} ({hint})"
        return (
            lines[-1].strip()
            if lines
            else f"ssh ended with status {status} and no answer; check that you can log in to the device with ssh"
        )
