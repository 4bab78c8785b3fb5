"""What every boot service offers. Failures raise LocalError."""

from __future__ import annotations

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
from meshd.errors import LocalError
from meshd.fleet.device import boot_files
from meshd.install import shell

AUTHOR: Final = "meshd service install"
PATIENCE_S: Final = boot_files.STOP_S + 15


@dataclass(frozen=True)
class Service(ABC):
    """The service of the node in ``state``, which runs as ``owner``. A ``per_user`` one needs no administrator."""

    manager: ClassVar[str]
    state: Path
    owner: str
    per_user: bool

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

    def check_rights(self) -> None:
        if not self.per_user and not system.is_admin():
            raise LocalError(
                f"a system service needs root: `sudo {sys.executable} -m meshd service …`, or --user for a service of your own"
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
    def pid(self) -> int | None:
        """The service's main process; None if it does not run."""

    @abstractmethod
    def warning(self) -> str:
        """What the user must still do for the node to join its room after a reboot; "" for nothing."""


def folder_of(state: Path) -> Path:
    """The folder of a supervisor's log and pid."""
    return state / "service"


def program() -> Path:
    """Return the full path of the console script; a service has no PATH to find it on."""
    path = Path(sys.executable).with_name("meshd")
    if not path.exists():
        raise LocalError(f"no {path}: install meshd with pip into the environment of {sys.executable}")
    return path


def must(*words: str | Path, cure: str, timeout_s: float = PATIENCE_S) -> None:
    """Run a command of the service manager."""
    done = shell.run(words, timeout_s=timeout_s)
    if done.code:
        raise LocalError(f"{' '.join(map(str, words))}: {done.last_line}; {cure}")


def wait_until(condition: Callable[[], object], failure: str) -> None:
    """Wait for a process to start or end."""
    give_up = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() >= give_up:
            raise LocalError(failure)
        time.sleep(0.1)


def stop(find: Callable[[], int | None]) -> None:
    """Shut down the process that ``find`` returns, and wait for its end."""
    if (pid := find()) is not None:
        system.ask_to_stop(pid)
        wait_until(lambda: find() is None, f"process {pid} does not end: kill it, then run this again")
