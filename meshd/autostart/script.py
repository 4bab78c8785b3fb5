"""Linux without systemd, and Android: a supervisor script that cron or Termux:Boot starts."""

from __future__ import annotations

import shutil
import subprocess
from abc import abstractmethod
from pathlib import Path

from meshd import system
from meshd.autostart.service import AUTHOR, Service, folder_of, program, stop
from meshd.errors import LocalError
from meshd.fleet.device import boot_files
from meshd.fleet.device.service import reboot_warning
from meshd.identity.state_folder import write_whole
from meshd.install import shell


class _Script(Service):
    """Always per user. The script forwards SIGTERM to the daemon and exits after it."""

    @property
    def kind(self) -> str:
        return self.manager

    @property
    def file(self) -> Path:
        return folder_of(self.state) / "run"

    def install(self) -> None:
        script = boot_files.run_script(self.file.parent, program(), self.state).replace("mass-equip", AUTHOR)
        self._register()
        _write_script(self.file, script)
        stop(self.pid)
        detach = ["sh", "-c", '"$0" </dev/null >/dev/null 2>&1 &', str(self.file)]
        subprocess.run(detach, check=True, **system.DETACHED)  # noqa: S603  # our own script

    def uninstall(self) -> None:
        self._unregister()
        stop(self.pid)
        self.file.unlink()

    def pid(self) -> int | None:
        try:
            pid = int(self.file.with_name("run.pid").read_text(encoding="ascii"))
            words = Path(f"/proc/{pid}/cmdline").read_bytes()
        except (OSError, ValueError):
            return None
        return pid if bytes(self.file) in words else None

    @abstractmethod
    def _register(self) -> None: ...

    @abstractmethod
    def _unregister(self) -> None: ...


class CronJob(_Script):
    """An ``@reboot`` line in the user's crontab."""

    manager = "cron"

    def warning(self) -> str:
        return reboot_warning(self.file)

    def _register(self) -> None:
        if shutil.which("crontab") is None:
            raise LocalError("neither systemd nor cron: nothing here starts a program at boot; install cron")
        _set_crontab(boot_files.cron_table(_crontab(), self.file.parent))

    def _unregister(self) -> None:
        _set_crontab(boot_files.without_cron_line(_crontab()))


class TermuxBoot(_Script):
    """A file in the folder of the Termux:Boot app."""

    manager = "termux"

    def warning(self) -> str:
        return (
            "to start at boot, install the Termux:Boot app, open it once, and turn off battery optimisation for Termux"
        )

    @property
    def _hook(self) -> Path:
        return Path.home() / ".termux/boot/meshd"

    def _register(self) -> None:
        _write_script(self._hook, boot_files.termux_script(self.file.parent))

    def _unregister(self) -> None:
        self._hook.unlink(missing_ok=True)
        shell.run(["termux-wake-unlock"])  # the script took the wake lock


def _write_script(path: Path, text: str) -> None:
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    write_whole(path, text.encode())
    path.chmod(0o700)


def _crontab() -> str:
    table = shell.run(["crontab", "-l"])
    return table.text if table.code == 0 else ""  # crontab -l fails if there is no crontab yet


def _set_crontab(table: str) -> None:
    done = shell.run(["crontab", "-"], text=table)
    if done.code:
        raise LocalError(f"the crontab cannot be changed: {done.last_line}")
