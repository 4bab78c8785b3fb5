"""The boot service of an equipped device, and its daemon's process.

The state folder's flock shows whether a daemon runs; the kernel releases it however the process exits. A manually started daemon
also holds it and is stopped the same way, because two cannot share the folder.
"""

from __future__ import annotations

import getpass
import shutil

from meshd import system
from meshd.fleet.device import places
from meshd.install.bootstrap import is_termux
from meshd.install.services import keepalive, script, service, systemd
from meshd.install.shell import kill_tree, privilege, run


def chosen() -> service.FileService:
    """Return the best kind of boot service that the current user is allowed to install."""
    manager: type[service.FileService] = script.CronJob if shutil.which("crontab") else script.BareScript
    if is_termux():
        manager = script.TermuxBoot
    elif systemd.has_systemd() and (
        privilege() != "user" or run(["systemctl", "--user", "show-environment"], timeout_s=10).code == 0
    ):
        manager = systemd.SystemdUnit
    return manager(places.state(), getpass.getuser(), privilege() == "user", places.meshd(), "mass-equip")


def kind() -> str:
    """Return ``systemd``, ``systemd --user``, ``termux``, ``cron`` or ``none`` (no way to start at boot)."""
    return chosen().kind


def uninstall() -> None:
    """Remove the boot service, and any crontab entry that is left from before the device had systemd."""
    chosen().uninstall()
    if any((folder / "run").exists() for folder in (keepalive.folder_of(places.state()), places.home())):
        script.remove_cron_line()


def boot_warning() -> str:
    """Return why the node may not start after a reboot, or "" if it will."""
    if kind() == "cron" and all(run(["pgrep", "-x", name]).code == 1 for name in ("cron", "crond")):
        return "cron is installed but does not run: start it, or the device does not come back after a reboot"
    # systemd needs no warning, because a separate setup step enables lingering (`loginctl enable-linger`).
    return "" if kind().startswith("systemd") else chosen().warning()


def running() -> int | None:
    """The pid of the daemon that holds the state folder; None when there is none."""
    try:
        with (places.state() / "lock").open("rb") as file:
            pid = int(file.read(20).decode("ascii", "replace").strip() or 0)
            if pid <= 0 or not system.is_running(pid):
                return None  # Check the pid first, because probing the lock could make a starting daemon find it taken.
            # If the lock is free, another process has reused the pid.
            return None if system.try_lock(file.fileno(), shared=True) else pid
    except (OSError, ValueError):
        return None


def stop(*, hung: bool = False) -> None:
    """Stop the daemon and its supervisor, and wait for both. A ``hung`` daemon gets no time to drain. Raises InstallFailed."""
    if hung and (pid := running()) is not None:
        kill_tree(pid)
    chosen().stop()  # Stop the service first, or it would restart the daemon.
    # A supervisor may remain from an earlier version, or from before the device had systemd.
    service.stop(lambda: keepalive.pid_of(places.state()) or script.earlier_supervisor(places.home()))
    service.stop(running)


def start() -> None:
    """Start the daemon the same way as at boot."""
    chosen().start()
