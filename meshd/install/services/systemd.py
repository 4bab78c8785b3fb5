"""A systemd unit. systemd waits for the daemon's readiness notification, and restarts it if it dies or hangs."""

from __future__ import annotations

import os
import re
from pathlib import Path
from typing import Final

from meshd import system, user_text
from meshd.install import shell
from meshd.install.bootstrap import InstallFailed
from meshd.install.services import boot_files
from meshd.install.services.service import SERVICE_TIMEOUT_S, FileService, require_own
from meshd.install.shell import SYSTEM_UNIT

# This writes a file atomically. It is a shell command so that it can run under sudo.
_WRITE: Final = (
    'umask 022 && mkdir -p "${0%/*}" && new=$(mktemp "$0.XXXXXX") && cat > "$new" && chmod 644 "$new" && mv "$new" "$0"'
)
_DEVICES: Final = Path("/dev")
_GPU_DEVICES: Final = ("dri/renderD*", "kfd", "nvidiactl", "nvmap")
# NVIDIA's tools are run from this folder. They run as root, so they are never looked up on the user's PATH.
_PROGRAMS: Final = Path("/usr/bin")
# CUDA creates its device files on first use after a boot, with a setuid program that the sandbox blocks. These commands
# create the files in advance.
_NVIDIA_COMMANDS: Final = {"nvidia-smi": "-L", "nvidia-modprobe": "-u -c 0"}


def has_systemd() -> bool:
    """Return whether systemd is the init system."""
    return Path("/run/systemd/system").is_dir()


def _gpu_groups() -> list[str]:
    """Return the groups that have access to the GPU devices.

    A desktop grants GPU access to the logged-in user, but not to a service that starts at boot.
    """
    devices = [path for pattern in _GPU_DEVICES for path in _DEVICES.glob(pattern)]
    listed = shell.run(["stat", "-c", "%a %G", *devices]).text if devices else ""
    return sorted(set(re.findall(r"^660 ([\w-]+)$", listed, re.MULTILINE)) - {"root", "UNKNOWN"})


def _gpu_preparations() -> list[str]:
    """Return the installed NVIDIA commands that create CUDA's device files before the service starts."""
    return [f"{_PROGRAMS / name} {words}" for name, words in _NVIDIA_COMMANDS.items() if (_PROGRAMS / name).exists()]


class SystemdUnit(FileService):
    """A boot service under systemd: a system unit or a user unit."""

    manager = "systemd"

    @property
    def file(self) -> Path:
        return Path.home() / ".config/systemd/user/meshd.service" if self.per_user else SYSTEM_UNIT

    @property
    def log(self) -> str:
        return " ".join(["journalctl", *self._scope, "-u meshd -f"])

    def is_installed(self) -> bool:
        return f"--state-dir {boot_files.unit_argument(self.state)}" in shell.read(self.file)

    def is_current(self) -> bool:
        return (
            shell.read(self.file) == self._text()
            and shell.run(["systemctl", *self._scope, "is-enabled", "meshd"]).code == 0
        )

    def register(self) -> None:
        require_own(self.file, boot_files.OWN_UNIT)
        # The models folder is created first, because the unit's sandbox can only allow writes to an existing folder. If
        # creating it fails, `warning` tells the user.
        if models := self._models_dir():
            as_owner = ["runuser", "-u", self.owner, "--"] if system.is_admin() else []
            shell.run([*as_owner, "mkdir", "-p", models])
        failure = f"{self.file} cannot be written"
        shell.must(["sh", "-c", _WRITE, self.file], failure, text=self._text(), privileged=not self.per_user)
        self._systemctl("daemon-reload")
        self._systemctl("enable", "meshd")
        if self.per_user:
            shell.run(["loginctl", "enable-linger"])

    def start(self) -> None:
        self._systemctl("restart", "meshd")

    def stop(self) -> None:
        if self._is_active():
            self._systemctl("stop", "meshd")

    def uninstall(self) -> None:
        if self.file.exists():
            require_own(self.file, boot_files.OWN_UNIT)
            self._systemctl("disable", "--now", "meshd")
            shell.must(["rm", "-f", self.file], f"{self.file} cannot be removed", privileged=not self.per_user)
            self._systemctl("daemon-reload")

    def pid(self) -> int | None:
        return int(self._facts().get("MainPID") or 0) or None

    def warning(self) -> str:
        if (models := self._models_dir()) and not os.path.isdir(models):  # noqa: PTH112 - Unlike pathlib, os.path never raises here.
            return (
                f"{self.owner} cannot make {models} (models_dir): make it, give it to {self.owner}, and run this again"
            )
        if not self.per_user:
            return ""
        if "Linger=yes" not in shell.run(["loginctl", "show-user", self.owner]).text:
            return "it starts at your login, not at boot: `sudo loginctl enable-linger $USER` fixes that"
        if groups := ",".join(self._lacking_groups()):
            return f"at boot it may not open the GPU: `sudo usermod -aG {groups} $USER` and a reboot fix that"
        return ""

    def _lacking_groups(self) -> list[str]:
        """Return the GPU groups that the service's user is missing. A user unit cannot add groups itself."""
        needed = [] if self.owner == "root" else _gpu_groups()
        return [group for group in needed if group not in shell.run(["id", "-Gn", self.owner]).text.split()]

    @property
    def _scope(self) -> list[str]:
        return ["--user"] if self.per_user else []

    def _facts(self) -> dict[str, str]:
        if not self.file.exists():
            return {}
        shown = shell.run(["systemctl", *self._scope, "show", "meshd", "--property=MainPID,ActiveState"]).text
        return dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)

    def _is_active(self) -> bool:
        """Return whether the unit's state is neither inactive nor failed.

        Checking for a process would not work, because a unit that is waiting to be restarted has none.
        """
        facts = self._facts()
        return bool(facts) and facts.get("ActiveState") not in ("inactive", "failed")

    def _models_dir(self) -> Path | None:
        """Return the ``models_dir`` in meshd.toml as a system unit's node would resolve it, or None.

        Wrong settings are left for the node to report.
        """
        if self.per_user:
            return None
        try:
            settings = user_text.parse_toml(user_text.read(self.state / "meshd.toml"))
        except (OSError, user_text.Unreadable):
            return None
        given = next((value for key, value in settings.items() if user_text.find_key(key, ["models_dir"])), "")
        text = user_text.unquoted(str(given))
        if not text or re.search(r"[\0\r\n]", text):
            return None
        # Under sudo, a bare ~ would expand to root's home.
        in_home = re.sub(r"^~(?=/|$)", lambda _: f"~{self.owner}", text)
        folder = Path("/", os.path.expanduser(in_home)).resolve()  # noqa: PTH111 - Unlike pathlib, os.path never raises here.
        # A line break would let the node's user inject lines into a unit that root runs.
        if re.search(r"[\r\n]", str(folder)):
            raise InstallFailed(f"models_dir leads to {str(folder)!r}, and a unit cannot name a path with a line break")
        return folder

    def _text(self) -> str:
        user = None if self.per_user else self.owner
        return boot_files.unit(
            self.program,
            self.state,
            user=user,
            author=self.author,
            models=self._models_dir(),
            groups=_gpu_groups(),
            preparations=_gpu_preparations(),
        )

    def _systemctl(self, *words: str) -> None:
        command = ["systemctl", *self._scope, *words]
        if not (self.per_user or system.is_admin()) and shell.privilege() == "user":
            raise InstallFailed(
                f"this device's node is a system service, so that needs root: `sudo {' '.join(command)}`"
            )
        shell.must(
            command, cure=f"{self.log} shows more", timeout_s=SERVICE_TIMEOUT_S + 90, privileged=not self.per_user
        )


def system_unit_state() -> Path | None:
    """Return the state folder of the system unit's node, if there is such a unit."""
    found = re.search(r'^ExecStart=.* --state-dir "(.+)"$', shell.read(SYSTEM_UNIT), re.MULTILINE)
    return Path(re.sub(r"\\(.)|%(%)|\$(\$)", r"\1\2\3", found[1])) if found else None
