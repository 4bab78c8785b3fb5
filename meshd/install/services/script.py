"""Boot services for Android and Linux without systemd, where Termux:Boot or cron starts `keepalive`."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

from meshd import system
from meshd.install import bundle, shell
from meshd.install.bootstrap import InstallFailed
from meshd.install.services import boot_files, keepalive
from meshd.install.services.service import FileService, require_own, stop
from meshd.system.state_folder import write_whole

# The `crontab` command times out after this long.
_CRONTAB_S: Final = 60.0
# `crontab -l` prints these messages if the user has no crontab (Vixie cron and derivatives, fcron, BusyBox).
_NO_TABLE: Final = re.compile(r"no crontab for|has no fcrontab|can't open '.*': No such file")


class BareScript(FileService):
    """A per-user service that consists only of the supervisor's start script, with nothing to run it at boot.

    The supervisor is copied next to the script, so it still runs if the installation is damaged or rolled back.
    """

    manager = "none"

    @property
    def kind(self) -> str:
        return self.manager

    @property
    def file(self) -> Path:
        return keepalive.folder_of(self.state) / "run"

    def is_current(self) -> bool:
        return all(shell.read(path) == text for path, text in self._files().items())

    def register(self) -> None:
        for path, text in self._files().items():
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_whole(path, text.encode())
            path.chmod(0o700)

    def start(self) -> None:
        self.stop()
        detach = ["sh", "-c", '"$0" </dev/null >/dev/null 2>&1 &', str(self.file)]
        subprocess.run(detach, check=True, **system.DETACHED)  # noqa: S603 - meshd builds this command itself.

    def stop(self) -> None:
        stop(self.pid)

    def uninstall(self) -> None:
        self.stop()
        for path in self._files():
            path.unlink(missing_ok=True)

    def pid(self) -> int | None:
        return keepalive.pid_of(self.state) or earlier_supervisor(self.file.parent)

    def warning(self) -> str:
        return f"neither systemd nor cron: nothing starts it at boot; install cron, or start {self.file} yourself"

    def _files(self) -> dict[Path, str]:
        supervisor = self.file.with_name("keepalive.py")
        return {
            supervisor: bundle.program(keepalive.MODULES, "module.main(*sys.argv[1:])"),
            self.file: boot_files.run_script(supervisor, self.program, self.state, author=self.author),
        }


class CronJob(BareScript):
    """A boot service that is an ``@reboot`` line in the user's crontab."""

    manager = "cron"

    def is_current(self) -> bool:
        return super().is_current() and boot_files.cron_table(table := _crontab(), self.file.parent) == table

    def register(self) -> None:
        if shutil.which("crontab") is None:
            raise InstallFailed("neither systemd nor cron: nothing here starts a program at boot; install cron")
        _set_crontab(boot_files.cron_table(_crontab(), self.file.parent))
        super().register()

    def uninstall(self) -> None:
        remove_cron_line()
        super().uninstall()

    def warning(self) -> str:
        crontab = shutil.which("crontab")
        if crontab is None or Path(crontab).resolve().name != "busybox":
            return ""
        remedy = f"install cronie, or have this device's init start {self.file} at boot"
        return f"most builds of BusyBox's cron ignore @reboot: {remedy}"


class TermuxBoot(BareScript):
    """A boot service on Android: a script in the folder of the Termux:Boot app."""

    manager = "termux"

    def register(self) -> None:
        require_own(self._boot_script, boot_files.OWN_TERMUX_SCRIPT)
        super().register()

    def uninstall(self) -> None:
        require_own(self._boot_script, boot_files.OWN_TERMUX_SCRIPT)
        super().uninstall()
        shell.run(["termux-wake-unlock"])  # This releases the Android wake lock that the start script acquired.

    def warning(self) -> str:
        if Path("/data/data/com.termux.boot").exists():
            return ""
        return (
            "to start at boot, install the Termux:Boot app, open it once, and turn off battery optimisation for Termux"
        )

    @property
    def _boot_script(self) -> Path:
        return Path.home() / ".termux/boot/meshd"

    def _files(self) -> dict[Path, str]:
        return {**super()._files(), self._boot_script: boot_files.termux_script(self.file.parent)}


def earlier_supervisor(folder: Path) -> int | None:
    """Return the pid of an older version's supervisor script in ``folder``, if it is running."""
    pid = shell.read(folder / "run.pid").strip()
    return int(pid) if pid.isdigit() and str(folder / "run") in shell.read(Path(f"/proc/{pid}/cmdline")) else None


def remove_cron_line() -> None:
    """Take meshd's line out of the user's crontab, if it is there."""
    if (before := _crontab()) != (after := boot_files.without_cron_line(before)):
        _set_crontab(after)


def _crontab() -> str:
    """Return the user's crontab, or "" if there is none.

    Read errors raise InstallFailed, because writing back an empty result would erase the user's entries.
    """
    if shutil.which("crontab") is None:
        return ""
    try:
        return _run_crontab("-l")
    except InstallFailed as failed:
        if _NO_TABLE.search(str(failed)):
            return ""
        raise InstallFailed(f"the crontab cannot be read, and stays as it is: {failed}") from None


def _set_crontab(table: str) -> None:
    try:
        _run_crontab("-", table)
    except InstallFailed as failed:
        raise InstallFailed(f"the crontab cannot be changed: {failed}") from None


def _run_crontab(flag: str, table: str = "") -> str:
    """Run ``crontab``, and return its stdout.

    Unlike `shell.run`, this preserves the crontab byte for byte, and does not mix warnings from stderr into it.
    """
    try:
        done = subprocess.run(  # noqa: S603 - meshd builds this command itself.
            ["crontab", flag],  # noqa: S607 - The program's path differs between systems.
            input=os.fsencode(table),
            capture_output=True,
            timeout=_CRONTAB_S,
            env={**os.environ, "LC_ALL": "C"},
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise InstallFailed(str(error)) from None
    if done.returncode:
        output = (done.stderr or done.stdout).decode(errors="replace")
        raise InstallFailed(" ".join(output.split()) or f"exit status {done.returncode}")
    return os.fsdecode(done.stdout)
