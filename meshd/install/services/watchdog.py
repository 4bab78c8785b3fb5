"""A replacement for systemd's watchdog, used by the supervisor `keepalive`.

It receives the daemon's sd_notify datagrams and kills a daemon that stops sending them. It counts receive timeouts
(ticks) rather than elapsed time, so the daemon is not killed when the machine wakes from sleep.
"""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
from collections.abc import Callable
from pathlib import Path

assert sys.platform != "win32"  # noqa: S101 - This makes mypy skip the module on Windows.

_TICKS_PER_INTERVAL = 30
# The daemon gets ten watchdog intervals to send its first notification, because its first start compiles bytecode,
# which is slow on an SD card.
_START_TICKS = 10 * _TICKS_PER_INTERVAL


def watch(address: Path, pid: int, interval_s: float, report: Callable[[str], object]) -> None:
    """Kill the process ``pid`` if it sends no notification for ``interval_s``. Return once it has exited or been killed."""
    address.unlink(missing_ok=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener, contextlib.suppress(ProcessLookupError):
        listener.bind(str(address))
        listener.settimeout(interval_s / _TICKS_PER_INTERVAL)
        left = _START_TICKS
        while left:
            os.kill(pid, 0)
            try:
                listener.recv(4096)
                left = _TICKS_PER_INTERVAL
            except TimeoutError:
                left -= 1
        report(f"watchdog: meshd (pid {pid}) hangs; killing it")
        os.kill(pid, signal.SIGKILL)
