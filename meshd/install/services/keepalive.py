"""The daemon's supervisor wherever there is no systemd: ``python -m meshd.install.services.keepalive STATE [PROGRAM]``.

It restarts a daemon that dies or hangs, and rotates its log. Exit status 2 (a wrong setting) is not retried. A stop signal is
forwarded, and the supervisor exits after the daemon. It imports only `MODULES`, so that it can run apart from the installation.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final

from meshd import system
from meshd.errors import StateError
from meshd.system.state_folder import StateFolder, holder_of

MODULES: Final = (
    "errors",
    "system.full_disk",
    "system.state_folder",
    "install.services.watchdog",
    "install.services.keepalive",
)
# This matches the module's current and former names.
MODULE_NAME_PATTERN: Final = r"meshd\.(install\.services|autostart)\.keepalive"
# A daemon that sends no watchdog notification for this long is killed and restarted.
WATCHDOG_S: Final = 30
# A daemon is killed this long after being asked to stop, which is a little longer than it needs to drain.
STOP_S: Final = 45

# The daemon exits with this status if its settings are invalid. It is not restarted in that case.
_WRONG_USAGE: Final = 2
# The log is rotated when it exceeds this size.
_LOG_BYTES: Final = 10_000_000
# The supervisor waits this long before it restarts a daemon that has exited.
_PAUSE_S: Final = 2.0
# This limits the wait for the last log output, because a worker may keep the pipe open after the daemon exits.
_LOG_DRAIN_TIMEOUT_S: Final = 5.0
# The daemon is polled at this interval, because Windows runs no signal handlers during a blocking wait.
_POLL_S: Final = 0.25


def folder_of(state: Path) -> Path:
    """Return the folder that holds the supervisor's log and lock file."""
    return state / "service"


def arguments(state: Path) -> list[str]:
    """Return the Python arguments that start the supervisor for the state folder ``state``."""
    return ["-P", "-m", "meshd.install.services.keepalive", str(state)]


def pid_of(state: Path) -> int | None:
    """Return the pid of the state folder's supervisor; None if none runs."""
    return holder(folder_of(state))


def holder(folder: Path) -> int | None:
    """Return the pid of the process that has locked ``folder``, if any."""
    pid = holder_of(folder) or ""
    return int(pid) if pid.isdigit() else None


def main(state: str, *program: str) -> None:
    """Keep the node in ``state`` running until a stop signal arrives.

    Return at once if another supervisor is running. Any other error with the supervisor's folder goes to the log and
    stderr, with exit status 1.
    """
    received: list[int] = []
    for number in system.STOP_SIGNALS:
        signal.signal(number, lambda number, _frame: received.append(number))
    system.prepare_daemon()
    folder = folder_of(Path(state))
    command = [*(program or (sys.executable, "-P", "-m", "meshd")), "start", "--state-dir", state]
    try:
        folder.mkdir(exist_ok=True)  # The folder inherits the state folder's access rights.
        with StateFolder(folder):
            supervise(command, folder / "log", lambda: bool(received))
    except (OSError, StateError) as error:
        if holder(folder) is None:
            _report(folder / "log", text := f"meshd cannot be kept running: {error}")
            sys.exit(text)


def supervise(command: Sequence[str], log: Path, stopping: Callable[[], bool]) -> None:
    """Run ``command`` with its output in ``log``, restarting it until a stop request or a usage error."""
    while not stopping():
        if _run_once(command, log, stopping) == _WRONG_USAGE or stopping():
            return
        time.sleep(_PAUSE_S)


def _run_once(command: Sequence[str], log: Path, stopping: Callable[[], bool]) -> int:
    # _MESHD_KEEPALIVE tells `system.windows.restart` that this supervisor will restart the daemon.
    environment = {**os.environ, "MESHD_LOG_TIME": "true", "_MESHD_KEEPALIVE": "1"}
    environment |= {"NOTIFY_SOCKET": str(log.with_name("notify")), "WATCHDOG_USEC": str(round(WATCHDOG_S * 1e6))}
    reading, writing = os.pipe()
    copier = threading.Thread(target=_copy, args=(reading, log), daemon=True)
    copier.start()
    try:
        daemon = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=writing, stderr=writing, env=environment)  # noqa: S603
    except OSError as error:  # The installation is damaged. Keep retrying, because it may be repaired.
        _report(log, f"meshd cannot be started: {error}")
        return 1
    finally:
        os.close(writing)
    with daemon:
        threading.Thread(target=_watch, args=(daemon.pid, log), daemon=True).start()
        while daemon.poll() is None and not stopping():
            time.sleep(_POLL_S)
        if daemon.poll() is None:
            system.ask_to_stop(daemon.pid)
        try:
            daemon.wait(STOP_S)
        except subprocess.TimeoutExpired:
            daemon.kill()
    copier.join(_LOG_DRAIN_TIMEOUT_S)
    if daemon.returncode:
        _report(log, f"meshd ended with status {daemon.returncode}")
    return daemon.returncode


def _watch(pid: int, log: Path) -> None:
    if sys.platform != "win32":  # Windows has no Unix datagram sockets.
        from meshd.install.services.watchdog import watch  # noqa: PLC0415

        try:
            watch(log.with_name("notify"), pid, WATCHDOG_S, lambda text: _report(log, text))
        except OSError as error:
            _report(log, f"watchdog: a daemon that hangs will not be noticed: {error}")


def _copy(descriptor: int, log: Path) -> None:
    with os.fdopen(descriptor, "rb") as pipe:
        for line in pipe:
            _append(log, line)


def _report(log: Path, text: str) -> None:
    _append(log, f"{time.strftime('%Y-%m-%dT%H:%M:%S%z')} ERROR {text}\n".encode(errors="replace"))


def _append(log: Path, line: bytes) -> None:
    """Append a line to the log, which is rotated when it is large. A full disk loses lines and does not block the daemon."""
    with contextlib.suppress(OSError), log.open("ab") as file:
        if file.tell() > _LOG_BYTES:  # Copy and truncate, because Windows cannot rename a log that a reader has open.
            shutil.copyfile(log, log.with_suffix(".1"))
            file.truncate(0)
        file.write(line)


if __name__ == "__main__":
    main(*sys.argv[1:])
