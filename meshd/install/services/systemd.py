"""A systemd unit. systemd waits for the daemon's readiness notification, and restarts it if it dies or hangs."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from meshd.install import shell
from meshd.install.services import boot_files
from meshd.install.services.service import PATIENCE_S, FileService

SYSTEM_UNIT: Final = Path("/etc/systemd/system/meshd.service")
_WRITE: Final = 'umask 022 && mkdir -p "${0%/*}" && cat > "$0.new" && mv "$0.new" "$0"'  # in a shell, for sudo


def has_systemd() -> bool:
    """Return whether systemd is the init system."""
    return Path("/run/systemd/system").is_dir()


class SystemdUnit(FileService):
    """A system unit, or a user unit."""

    manager = "systemd"

    @property
    def file(self) -> Path:
        return Path.home() / ".config/systemd/user/meshd.service" if self.per_user else SYSTEM_UNIT

    @property
    def log(self) -> str:
        return " ".join(["journalctl", *self._scope, "-u meshd -f"])

    def is_installed(self) -> bool:
        return f"--state-dir {boot_files.unit_word(str(self.state))}" in shell.read(self.file)

    def is_current(self) -> bool:
        return (
            shell.read(self.file) == self._text()
            and shell.run(["systemctl", *self._scope, "is-enabled", "meshd"]).code == 0
        )

    def register(self) -> None:
        failure = f"{self.file} cannot be written"
        shell.must(["sh", "-c", _WRITE, self.file], failure, text=self._text(), privileged=not self.per_user)
        self._systemctl("daemon-reload")
        self._systemctl("enable", "meshd")
        if self.per_user:
            shell.run(["loginctl", "enable-linger"])

    def start(self) -> None:
        self._systemctl("restart", "meshd")

    def stop(self) -> None:
        if self.file.exists():
            shell.run(["systemctl", *self._scope, "stop", "meshd"], timeout_s=PATIENCE_S, privileged=not self.per_user)

    def uninstall(self) -> None:
        if self.file.exists():
            self._systemctl("disable", "--now", "meshd")
            shell.must(["rm", "-f", self.file], f"{self.file} cannot be removed", privileged=not self.per_user)
            self._systemctl("daemon-reload")

    def pid(self) -> int | None:
        if not self.file.exists():
            return None
        shown = shell.run(["systemctl", *self._scope, "show", "meshd", "--property=MainPID,ActiveState"]).text
        facts = dict(line.split("=", 1) for line in shown.splitlines() if "=" in line)
        return int(facts.get("MainPID") or 0) or None

    def warning(self) -> str:
        if not self.per_user or "Linger=yes" in shell.run(["loginctl", "show-user", self.owner]).text:
            return ""
        return "it starts at your login, not at boot: `sudo loginctl enable-linger $USER` fixes that"

    @property
    def _scope(self) -> list[str]:
        return ["--user"] if self.per_user else []

    def _text(self) -> str:
        return boot_files.unit(self.program, self.state, user=None if self.per_user else self.owner, author=self.author)

    def _systemctl(self, *words: str) -> None:
        command, cure = ["systemctl", *self._scope, *words], f"{self.log} shows more"
        shell.must(command, cure=cure, timeout_s=PATIENCE_S + 90, privileged=not self.per_user)
