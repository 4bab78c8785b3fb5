"""The daemon's supervisor on macOS and Windows: ``python -m meshd.install.services.keepalive STATE``.

It restarts the daemon and rotates its log. Task Scheduler does neither, and launchd lets a log grow without limit. Exit status 2
(a wrong setting) is not retried. A stop signal is forwarded, and the supervisor exits after the daemon.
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
from meshd.identity.state_folder import StateFolder, holder_of
from meshd.install.services.boot_files import STOP_S
from meshd.install.services.service import folder_of

_WRONG_USAGE: Final = 2
_LOG_BYTES: Final = 10_000_000
_PAUSE_S: Final = 2.0
_LAST_LINES_S: Final = 5.0  # a worker may hold the pipe for longer than the daemon
_POLL_S: Final = 0.25  # Windows runs no signal handler during a blocking wait


def arguments(state: Path) -> list[str]:
    """Python's arguments for the supervisor of ``state``."""
    return ["-P", "-m", "meshd.install.services.keepalive", str(state)]


def pid_of(state: Path) -> int | None:
    """The running supervisor of ``state``."""
    return holder(folder_of(state))


def holder(folder: Path) -> int | None:
    """The process that has locked ``folder``."""
    pid = holder_of(folder) or ""
    return int(pid) if pid.isdigit() else None


def main(state: Path) -> None:
    """Keep the node of ``state`` running until a stop signal."""
    received: list[int] = []
    for number in system.STOP_SIGNALS:
        signal.signal(number, lambda number, _frame: received.append(number))
    system.prepare_daemon()
    folder_of(state).mkdir(exist_ok=True)  # with the access rights of the state folder
    with StateFolder(folder_of(state)) as folder:
        command = [sys.executable, "-P", "-m", "meshd", "start", "--state-dir", str(state), "--log-time"]
        supervise(command, folder.path / "log", lambda: bool(received))


def supervise(command: Sequence[str], log: Path, stopping: Callable[[], bool]) -> None:
    """Run ``command`` again and again, with its output in ``log``."""
    while not stopping():
        if _run_once(command, log, stopping) == _WRONG_USAGE or stopping():
            return
        time.sleep(_PAUSE_S)


def _run_once(command: Sequence[str], log: Path, stopping: Callable[[], bool]) -> int:
    environment = {**os.environ, "_MESHD_KEEPALIVE": "1"}  # see `system.windows.restart`
    reading, writing = os.pipe()
    copier = threading.Thread(target=_copy, args=(reading, log), daemon=True)
    copier.start()
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=writing, stderr=writing, env=environment) as daemon:  # noqa: S603
        os.close(writing)
        while daemon.poll() is None and not stopping():
            time.sleep(_POLL_S)
        if daemon.poll() is None:
            system.ask_to_stop(daemon.pid)
        try:
            daemon.wait(STOP_S)
        except subprocess.TimeoutExpired:
            daemon.kill()
    copier.join(_LAST_LINES_S)
    return daemon.returncode


def _copy(descriptor: int, log: Path) -> None:
    """Append a pipe's lines to the log. A full disk loses lines and does not block the daemon."""
    with os.fdopen(descriptor, "rb") as pipe:
        for line in pipe:
            with contextlib.suppress(OSError), log.open("ab") as file:
                if file.tell() > _LOG_BYTES:  # not renamed: Windows refuses that while the log is being followed
                    shutil.copyfile(log, log.with_suffix(".1"))
                    file.truncate(0)
                file.write(line)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
