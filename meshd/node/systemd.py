"""systemd's notification protocol (sd_notify), using only the standard library.

Sends datagrams of ``KEY=VALUE`` lines to ``NOTIFY_SOCKET``, if set. Sending never blocks or fails, even if the manager is not
listening. An event loop task sends ``WATCHDOG=1``, so it stops when the loop does. The manager then restarts the daemon.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from collections.abc import Callable, Mapping
from typing import Final

import trio

_MAX_STATUS_CHARS: Final = 200
_STATUS_INTERVAL_S: Final = 5.0


class Notifier:
    """Sends notifications to systemd. Use it as a context manager, so that its socket is closed."""

    def __init__(self, environ: Mapping[str, str] = os.environ) -> None:
        self._address = _address(environ.get("NOTIFY_SOCKET", ""))
        self._socket: socket.socket | None = None
        if sys.platform != "win32" and self._address:
            self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
            self._socket.setblocking(False)
        self.watchdog_s = _watchdog_s(environ)
        self.stopping = False

    def __enter__(self) -> Notifier:
        return self

    def __exit__(self, *_: object) -> None:
        if self._socket is not None:
            self._socket.close()

    def send(self, **fields: str | int) -> None:
        """Send fields such as ``READY=1``, ``STATUS=…`` or ``STOPPING=1`` to systemd. This never blocks or raises."""
        self.stopping = self.stopping or "STOPPING" in fields
        if self._socket is not None:
            text = "\n".join(f"{key}={str(value)[:_MAX_STATUS_CHARS]}" for key, value in fields.items())
            with contextlib.suppress(OSError):
                self._socket.sendto(text.encode(), self._address)

    async def run(self, status: Callable[[], str]) -> None:
        """Ping the watchdog twice per interval and send ``status`` when it changes, until cancelled."""
        if self._socket is None:
            return
        last_line = ""
        while True:
            line = " ".join(status().split())
            if line != last_line:
                last_line = line
                self.send(STATUS=line)
            if self.watchdog_s is not None:
                self.send(WATCHDOG=1)
            await trio.sleep(min(_STATUS_INTERVAL_S, (self.watchdog_s or 2 * _STATUS_INTERVAL_S) / 2))


def _address(text: str) -> str:
    """Return the notification socket's path or abstract name, or "" for an unsupported type such as vsock.

    A leading @ stands for the zero byte of an abstract name.
    """
    if text.startswith("@"):
        return "\0" + text[1:]
    return text if text.startswith("/") else ""


def _watchdog_s(environ: Mapping[str, str]) -> float | None:
    """Return the watchdog interval; None if it is off or meant for another process."""
    limit, pid = environ.get("WATCHDOG_USEC", ""), environ.get("WATCHDOG_PID", "")
    if not limit.isdigit() or int(limit) == 0 or (pid and pid != str(os.getpid())):
        return None
    return int(limit) / 1e6
