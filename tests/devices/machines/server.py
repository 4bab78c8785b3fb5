"""A Debian server that boots systemd, in a container. Its owner needs a password for sudo."""

import contextlib
import os
import subprocess
import tempfile
from pathlib import Path

from tests import rooms
from tests.devices.machines.devices import PATIENCE_S, Foreign
from tests.devices.supplies import debian, package_index
from tests.devices.supplies.cache import run

OWNER = "ada"
PASSWORD = "open"
PACKAGES = ("systemd", "systemd-sysv", "systemd-container", "dbus", "dbus-user-session", "libpam-systemd", "sudo")
_REBOOT = 133  # nspawn's exit status

# nspawn comes from the container's own root. It needs a control group to itself, and sees no other.
_BOOT = """
    echo $$ > "$GROUP/cgroup.procs"
    mkdir -p tools
    mount --bind -o ro "$LAYERS" tools
    for folder in proc dev; do mount --rbind /$folder tools/$folder; done
    mount -t sysfs sysfs tools/sys
    mount -t tmpfs tmpfs tools/run
    mount -t tmpfs tmpfs tools/tmp
    mount --bind root tools/mnt
    mount --bind other tools/srv
    cd tools
    pivot_root . media
    umount --lazy /media
    exec unshare --cgroup --pid --fork --mount-proc sh -ec '
        mount -t cgroup2 cgroup2 /sys/fs/cgroup
        exec systemd-nspawn --boot --directory=/mnt --bind=/srv:/mnt/disk --machine="$NAME" --register=no --keep-unit \\
            --console=pipe --link-journal=no --resolv-conf=off --timezone=off'
"""
_ACCOUNT = f"""
    id {OWNER} && exit
    useradd --groups sudo {OWNER}
    echo {OWNER}:{PASSWORD} | chpasswd
    chown -R {OWNER}: /home/{OWNER} /mnt/disk
"""


def _own_group():
    """Return this process's folder in the unified hierarchy of control groups."""
    mount = run("findmnt", "--noheadings", "--first-only", "--types=cgroup2", "--output=TARGET").strip()
    path = Path("/proc/self/cgroup").read_text().rpartition("0::")[2].strip()
    return Path(mount + path)


class Server(Foreign):
    """It has another disk at /mnt/disk, which this machine sees as `other_disk`."""

    home = f"home/{OWNER}"
    program = (f"/{home}/.local/bin/meshd",)

    def __init__(self, name):
        super().__init__(name)
        self.layers = (debian.installed_root(*PACKAGES, "python3", "libgomp1", "cron"),)
        self.wheels = package_index.wheels("x86_64")
        self._group = None

    @property
    def other_disk(self):
        return self.folder / "other"

    def _boot(self):
        self.other_disk.mkdir(exist_ok=True)
        self._group = Path(tempfile.mkdtemp(prefix="meshd-test-", dir=_own_group()))
        self._group.chmod(0o755)
        mount, variables = self._mount()
        return mount + _BOOT, {**variables, "GROUP": str(self._group), "NAME": self.name, "SYSTEMD_NSPAWN_LOCK": "0"}

    def _init(self):
        return rooms.children(super()._init())[-1]

    def _is_up(self):
        with contextlib.suppress(IndexError, OSError):
            # Before that, the process is still outside the container.
            if Path(f"/proc/{self._init()}/comm").read_text() == "systemd\n":
                return self._as_root("systemctl", "is-system-running", "--wait").stdout.strip() in (
                    "running",
                    "degraded",
                )
        return False

    def _as_root(self, *command):
        words = ["nsenter", "--all", f"--target={self._init()}", "env", "-i", "PATH=/usr/sbin:/usr/bin", *command]
        return subprocess.run(words, capture_output=True, text=True, stdin=subprocess.DEVNULL, check=False)

    def power_on(self):
        super().power_on()
        made = self._as_root("sh", "-ec", _ACCOUNT)
        assert made.returncode == 0, made.stderr

    def power_off(self):
        super().power_off()
        if self._group is not None:
            for folder, _, _ in os.walk(self._group, topdown=False):
                Path(folder).rmdir()
            self._group = None

    def reboot(self):
        self._as_root("systemctl", "reboot")
        assert self._power.wait(PATIENCE_S) == _REBOOT
        self.power_off()
        self.power_on()

    def _as_owner(self):
        """A login of its own, as over SSH."""
        login = [
            "--pipe",
            "--wait",
            "--quiet",
            "--expand-environment=no",
            f"--uid={OWNER}",
            f"--working-directory=/{self.home}",
        ]
        return ["/usr/bin/systemd-run", *login, "--property=PAMName=login", "--setenv=LANG=C.UTF-8"]

    def sudo(self, *command):
        return self.run(
            "sh", "-c", f'echo {PASSWORD} | sudo --stdin --reset-timestamp --prompt="" "$@"', "sh", *command
        )
