"""The interface and shared helpers of the services that start a node at boot. Failures raise InstallFailed."""

from __future__ import annotations

import os
import re
import shlex
import shutil
import sys
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import ClassVar, Final

from meshd import system
from meshd.install import shell
from meshd.install.bootstrap import InstallFailed
from meshd.install.services.keepalive import STOP_S, folder_of

SERVICE_TIMEOUT_S: Final = STOP_S + 15
RUN_AS_ADMIN_HINT: Final = 'open the terminal with "Run as administrator"'


@dataclass(frozen=True)
class Service(ABC):
    """A boot service that runs the node in the state folder ``state`` as the user ``owner``.

    A ``per_user`` service needs no administrator rights. ``program`` is the meshd executable, and ``author`` names the
    command that installs the service.
    """

    manager: ClassVar[str]
    state: Path
    owner: str
    per_user: bool
    program: Path
    author: str

    @property
    def kind(self) -> str:
        return f"{self.manager} --user" if self.per_user else self.manager

    @property
    @abstractmethod
    def file(self) -> Path:
        """The service's definition. It exists while the service is installed."""

    @property
    def log(self) -> str:
        """The command that follows the daemon's log."""
        return f"tail -f {shlex.quote(str(folder_of(self.state) / 'log'))}"

    def is_installed(self) -> bool:
        """Return whether the service is installed for this state folder."""
        return self.file.exists()

    def check_rights(self) -> None:
        if not self.per_user and not system.is_admin():
            raise InstallFailed(
                f"a system service needs root: `sudo {shlex.quote(sys.executable)} -m meshd service …`,"
                " or --user for a service of your own"
            )

    def make_state_folder(self) -> None:
        self.state.mkdir(mode=0o700, parents=True, exist_ok=True)
        if system.is_admin() and self.owner != "root":
            shutil.chown(self.state, self.owner)

    @abstractmethod
    def install(self) -> None:
        """Register the service, and start or restart it."""

    @abstractmethod
    def uninstall(self) -> None:
        """Stop the node and remove what `install` wrote."""

    @abstractmethod
    def start(self) -> None:
        """Start or restart the node, the same way as at boot."""

    @abstractmethod
    def stop(self) -> None:
        """Stop the node if this service runs it, and wait for it to exit."""

    @abstractmethod
    def pid(self) -> int | None:
        """Return the pid of the service's main process, or None if it is not running."""

    @abstractmethod
    def warning(self) -> str:
        """Return what the user must still do for the node to rejoin its room after a reboot, or ""."""


class FileService(Service):
    """A service on Linux or Android. It is a few files, which can be compared and written while the node runs."""

    def install(self) -> None:
        if not self.program.exists():
            raise InstallFailed(f"no {self.program}: install meshd with pip into the environment of {sys.executable}")
        if re.search(r"[\r\n]", f"{self.state}{self.program}"):
            raise InstallFailed(
                f"no service can name a path with a line break: {str(self.state)!r}; choose another folder"
            )
        self.register()
        self.start()

    @abstractmethod
    def is_current(self) -> bool:
        """Return whether the service's files are up to date, so that `register` would change nothing."""

    @abstractmethod
    def register(self) -> None:
        """Write and enable the service, without starting it."""


def require_own(file: Path, written: re.Pattern[str]) -> None:
    """Raise InstallFailed if ``file`` exists and lacks the pattern ``written``, which marks it as meshd's.

    This protects files outside the state folder.
    """
    if os.path.lexists(file) and not written.search(shell.read(file)):
        raise InstallFailed(f"meshd did not write {file}, and leaves it as it is; move it away, then run this again")


def poll_until(condition: Callable[[], object], patience_s: float = SERVICE_TIMEOUT_S) -> bool:
    """Poll ``condition`` for up to ``patience_s`` seconds, and return whether it became true."""
    give_up = time.monotonic() + patience_s
    while not condition():
        if time.monotonic() >= give_up:
            return False
        time.sleep(0.1)
    return True


def wait_until(condition: Callable[[], object], failure: str) -> None:
    """Wait for a condition, and raise InstallFailed with ``failure`` if it does not come true."""
    if not poll_until(condition):
        raise InstallFailed(failure)


def stop(find: Callable[[], int | None]) -> None:
    """Stop the process that ``find`` returns and wait for it to exit. Kill it if it does not drain in time."""
    for end, flag, timeout_s in ((system.ask_to_stop, "-15", SERVICE_TIMEOUT_S), (system.kill, "-9", 10)):
        if (pid := find()) is None:
            return
        try:
            end(pid)
            if not poll_until(lambda: find() is None, 1.0):
                system.resume(pid)  # A suspended process cannot handle the signal.
        except PermissionError:
            if sys.platform != "win32":
                shell.must(["kill", flag, str(pid)], f"process {pid} cannot be stopped", privileged=True)
            else:
                raise InstallFailed(f"process {pid} cannot be stopped; {RUN_AS_ADMIN_HINT}") from None
        poll_until(lambda: find() is None, timeout_s)
    if (pid := find()) is not None:
        raise InstallFailed(f"process {pid} does not end; look at it with: ps -fp {pid}")
