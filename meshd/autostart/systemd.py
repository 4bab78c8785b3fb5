"""A systemd unit. systemd waits for the daemon's readiness notification, and restarts it if it dies or hangs."""

from __future__ import annotations

from pathlib import Path
from typing import Final

from meshd.autostart.service import AUTHOR, PATIENCE_S, Service, must, program
from meshd.fleet.device import boot_files
from meshd.install import shell

_SYSTEM_UNIT: Final = Path("/etc/systemd/system/meshd.service")


class SystemdUnit(Service):
    """A system unit, or a user unit."""

    manager = "systemd"

    @property
    def file(self) -> Path:
        return Path.home() / ".config/systemd/user/meshd.service" if self.per_user else _SYSTEM_UNIT

    @property
    def log(self) -> str:
        return " ".join(["journalctl", *self._scope, "-u meshd -f"])

    def install(self) -> None:
        text = boot_files.unit(program(), self.state, user=None if self.per_user else self.owner, author=AUTHOR)
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self.file.write_text(text, encoding="utf-8")
        self.file.chmod(0o644)
        self._systemctl("daemon-reload")
        self._systemctl("enable", "meshd")
        self._systemctl("restart", "meshd")
        if self.per_user:
            shell.run(["loginctl", "enable-linger"])

    def uninstall(self) -> None:
        self._systemctl("disable", "--now", "meshd")
        self.file.unlink()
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

    def _systemctl(self, *words: str) -> None:
        must("systemctl", *self._scope, *words, cure=f"{self.log} shows more", timeout_s=PATIENCE_S + 90)
