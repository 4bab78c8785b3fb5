"""The device's boot service: detect, install, start and reliably stop it.

The state folder's flock shows whether a daemon runs; the kernel releases it however the process exits. A manually started daemon
also holds it and is stopped the same way, because two cannot share the folder.
"""

from __future__ import annotations

import getpass
import shutil
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

from meshd import system
from meshd.fleet.device import boot_files, places
from meshd.install.shell import Trouble, kill_tree, must, privilege, run

SYSTEM_UNIT = Path("/etc/systemd/system/meshd.service")


def kind() -> str:
    """Return the service kind: ``systemd``, ``systemd --user``, ``termux``, ``cron`` or ``none`` (no way to start at boot)."""
    if places.is_termux():
        return "termux"
    if Path("/run/systemd/system").is_dir():
        if privilege() != "user":
            return "systemd"
        if run(["systemctl", "--user", "show-environment"], timeout_s=10).code == 0:
            return "systemd --user"
    return "cron" if shutil.which("crontab") else "none"


def _user_unit() -> Path:
    return Path.home() / ".config/systemd/user/meshd.service"


def _termux_script() -> Path:
    return Path.home() / ".termux/boot/meshd"


def _wanted(service: str) -> dict[Path, str]:
    """Return the expected files and contents for a service kind."""
    script = boot_files.run_script(places.home(), places.meshd(), places.state())
    if service == "systemd":
        return {SYSTEM_UNIT: boot_files.unit(places.meshd(), places.state(), user=getpass.getuser())}
    if service == "systemd --user":
        return {_user_unit(): boot_files.unit(places.meshd(), places.state(), user=None)}
    found = {places.home() / "run": script}
    if service == "termux":
        found[_termux_script()] = boot_files.termux_script(places.home())
    return found


def _cron_now() -> str:
    table = run(["crontab", "-l"])
    return table.text if table.code == 0 else ""  # crontab -l fails if there is no crontab yet


def is_installed() -> bool:
    """Return whether the service is up to date, so that `install` would change nothing."""
    service = kind()
    if any(places.read(path) != text for path, text in _wanted(service).items()):
        return False
    if service == "cron":
        return boot_files.cron_table(_cron_now(), places.home()) == _cron_now()
    if service == "systemd":
        return run(["systemctl", "is-enabled", "meshd"]).code == 0
    return service != "systemd --user" or run(["systemctl", "--user", "is-enabled", "meshd"]).code == 0


def install() -> None:
    """Write and enable the service without starting it."""
    service = kind()
    for path, text in _wanted(service).items():
        if path == SYSTEM_UNIT:
            copy = places.home() / "meshd.service"
            places.write_whole(copy, text, 0o644)
            must(["install", "-m", "644", copy, path], f"{path} cannot be written", privileged=True)
        else:
            places.write_whole(path, text, 0o644 if path.suffix == ".service" else 0o755)
    if service == "cron":
        _set_cron(boot_files.cron_table(_cron_now(), places.home()))
    elif service == "systemd":
        must(["systemctl", "daemon-reload"], "systemctl daemon-reload", privileged=True)
        must(["systemctl", "enable", "meshd"], "systemctl enable meshd", privileged=True)
    elif service == "systemd --user":
        must(["systemctl", "--user", "daemon-reload"], "systemctl --user daemon-reload")
        must(["systemctl", "--user", "enable", "meshd"], "systemctl --user enable meshd")


def uninstall() -> None:
    """Undo `install`; the daemon must have been stopped."""
    service = kind()
    if service == "systemd" and SYSTEM_UNIT.exists():
        run(["systemctl", "disable", "meshd"], privileged=True)
        must(["rm", "-f", SYSTEM_UNIT], f"{SYSTEM_UNIT} cannot be removed", privileged=True)
        run(["systemctl", "daemon-reload"], privileged=True)
    elif service == "systemd --user" and _user_unit().exists():
        run(["systemctl", "--user", "disable", "meshd"])
        _user_unit().unlink()
        run(["systemctl", "--user", "daemon-reload"])
    elif service == "termux":
        _termux_script().unlink(missing_ok=True)
    if shutil.which("crontab") and (before := _cron_now()) != (after := boot_files.without_cron_line(before)):
        _set_cron(after)


def _set_cron(table: str) -> None:
    done = run(["crontab", "-"], text=table)
    if done.code:
        raise Trouble(f"the crontab cannot be changed: {done.last_line}")


def boot_warning() -> str:
    """Why this device may not be back after a reboot; "" when it will."""
    service = kind()
    if service == "none":
        return (
            f"neither systemd nor cron: nothing starts it at boot; install cron, or start {places.home()}/run yourself"
        )
    if service == "cron" and all(run(["pgrep", "-x", name]).code == 1 for name in ("cron", "crond")):
        return "cron is installed but does not run: start it, or the device does not come back after a reboot"
    if service == "cron":
        return reboot_warning(places.home() / "run")
    if service == "termux" and not Path("/data/data/com.termux.boot").exists():
        return "install the Termux:Boot app and open it once, or the phone does not come back after a reboot"
    return ""


def reboot_warning(script: Path) -> str:
    """Why cron may not run ``script`` at boot; "" when it will."""
    crontab = shutil.which("crontab")
    if crontab is None or Path(crontab).resolve().name != "busybox":
        return ""
    return f"most builds of BusyBox's cron ignore @reboot: install cronie, or have this device's init start {script} at boot"


# --- the daemon's process ---------------------------------------------------------------------------------------------


def running() -> int | None:
    """The pid of the daemon that holds the state folder; None when there is none."""
    try:
        with (places.state() / "lock").open("rb") as file:
            pid = int(file.read(20).decode("ascii", "replace").strip() or 0)
            if pid <= 0 or not system.is_running(pid):
                return None  # check the pid first: probing the lock could make a starting daemon find it taken
            return None if system.try_lock(file.fileno(), shared=True) else pid  # free: the pid was reused
    except (OSError, ValueError):
        return None


def stop(*, hung: bool = False) -> None:
    """Stop the daemon and its supervisor, and wait for both to exit. A ``hung`` daemon gets no time to drain. Raises Trouble."""
    if hung and (pid := running()) is not None:
        kill_tree(pid)
    service = kind()
    if service == "systemd" and SYSTEM_UNIT.exists():
        run(["systemctl", "stop", "meshd"], timeout_s=boot_files.STOP_S + 15, privileged=True)
    elif service == "systemd --user" and _user_unit().exists():
        run(["systemctl", "--user", "stop", "meshd"], timeout_s=boot_files.STOP_S + 15)
    _end(_supervisor)  # first: it forwards SIGTERM, and would restart a daemon stopped directly
    _end(running)


def _end(find: Callable[[], int | None]) -> None:
    """Send SIGTERM, wait, then send SIGKILL. Raises Trouble."""
    for end, flag, patience_s in ((system.ask_to_stop, "-15", boot_files.STOP_S), (system.kill, "-9", 10)):
        if (pid := find()) is None:
            return
        try:
            end(pid)
            system.resume(pid)  # a frozen process handles no signal
        except PermissionError:
            must(["kill", flag, str(pid)], f"process {pid} cannot be stopped", privileged=True)
        give_up = time.monotonic() + patience_s
        while find() is not None and time.monotonic() < give_up:
            time.sleep(0.1)
    if (pid := find()) is not None:
        raise Trouble(f"process {pid} holds {places.state()} and does not end; look at it with: ps -fp {pid}")


def _supervisor() -> int | None:
    """The pid of `run`."""
    text = places.read(places.home() / "run.pid").strip()
    if not text.isdigit():
        return None
    words = places.read(Path(f"/proc/{text}/cmdline"))
    return int(text) if str(places.home() / "run") in words else None


def start() -> None:
    """Start the daemon the same way as at boot."""
    service = kind()
    if service == "systemd":
        must(["systemctl", "restart", "meshd"], "systemctl restart meshd", privileged=True)
    elif service == "systemd --user":
        must(["systemctl", "--user", "restart", "meshd"], "systemctl --user restart meshd")
    else:
        subprocess.Popen(  # noqa: S603 - our own script; it stays when this process goes
            [str(places.home() / "run")],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
