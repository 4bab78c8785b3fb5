"""Chooses this device's service manager, and the user and state folder of its node."""

from __future__ import annotations

import getpass
import os
import platform
import sys
from pathlib import Path
from typing import Final

from meshd import system
from meshd.config import default_state_dir
from meshd.install import overlay
from meshd.install.bootstrap import is_termux, lasting
from meshd.install.services import systemd
from meshd.install.services.launchd import LaunchdJob
from meshd.install.services.script import CronJob, TermuxBoot
from meshd.install.services.service import Service
from meshd.install.services.task_scheduler import ScheduledTask
from meshd.system.state_folder import holder_of

AUTHOR: Final = "meshd service install"


def choose(*, per_user: bool, state: Path | None) -> Service:
    """Return the boot service that suits this device, whether or not it is installed yet."""
    owner = getpass.getuser() if per_user else os.environ.get("SUDO_USER") or getpass.getuser()
    folder = (state or _state_of(owner)).absolute()
    manager: type[Service] = systemd.SystemdUnit
    if platform.system() in ("Windows", "Darwin"):
        manager = ScheduledTask if platform.system() == "Windows" else LaunchdJob
    elif is_termux() or not systemd.has_systemd():
        manager, per_user = TermuxBoot if is_termux() else CronJob, True
    python = overlay.installed_python() if overlay.is_entered() else Path(sys.executable)
    return manager(folder, owner, per_user, lasting(python.with_name("meshd")), AUTHOR)


def installed(state: Path) -> Service | None:
    """Return the service that starts the node of a state folder at boot, if there is one."""
    try:
        getpass.getuser()
    except (KeyError, OSError):  # A user ID without a name, as in a container, has no service.
        return None
    services = (choose(per_user=per_user, state=state) for per_user in (True, False))
    return next((service for service in services if service.is_installed()), None)


def state_for_root(own: Path) -> Path | None:
    """Return the state folder of the system-wide systemd service for commands that run as root, or None.

    The result is None for other users, and if root has a node in its own state folder, ``own``.
    """
    has_own_node = holder_of(own) is not None or installed(own) is not None
    if has_own_node or not system.is_admin():
        return None
    return systemd.system_unit_state()


def _state_of(owner: str) -> Path:
    """Return the state folder of the user ``owner``. Under sudo, that is the calling user's folder rather than root's."""
    if owner == getpass.getuser():
        return default_state_dir()
    data = "Library/Application Support" if platform.system() == "Darwin" else ".local/share"
    return Path(f"~{owner}").expanduser() / data / "meshd"
