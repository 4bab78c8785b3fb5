"""The boot service on macOS: a launchd job that runs meshd's supervisor, `keepalive`."""

from __future__ import annotations

import plistlib
import re
import sys
from html import escape
from pathlib import Path
from typing import Final

from meshd.install import shell
from meshd.install.bootstrap import lasting
from meshd.install.services import keepalive
from meshd.install.services.service import SERVICE_TIMEOUT_S, Service, require_own, stop, wait_until

_LABEL: Final = "meshd"
_DAEMONS: Final = Path("/Library/LaunchDaemons")
# A job definition that matches this pattern was written by meshd.
_OWN_JOB: Final = re.compile(f"<string>{keepalive.MODULE_NAME_PATTERN}</string>")


class LaunchdJob(Service):
    """A launch daemon, which starts at boot, or a launch agent, which starts at login."""

    manager = "launchd"

    @property
    def file(self) -> Path:
        return (Path.home() / "Library/LaunchAgents" if self.per_user else _DAEMONS) / f"{_LABEL}.plist"

    def is_installed(self) -> bool:
        return f"<string>{escape(str(self.state), quote=False)}</string>" in shell.read(self.file)

    def install(self) -> None:
        require_own(self.file, _OWN_JOB)
        self._unload()
        self.file.parent.mkdir(parents=True, exist_ok=True)
        self.file.write_bytes(self._definition())
        self.file.chmod(0o644)  # launchd rejects a file that other users can write.
        remedy = "allow it in System Settings > General > Login Items"
        if self.per_user:
            remedy = "--user needs a login at the Mac's screen; over SSH, use sudo without --user"
        try:
            shell.must(["launchctl", "enable", self._target], timeout_s=SERVICE_TIMEOUT_S, cure=remedy)
            shell.must(["launchctl", "bootstrap", self._domain, self.file], timeout_s=SERVICE_TIMEOUT_S, cure=remedy)
        except BaseException:
            self.file.unlink()  # Otherwise launchd would load the job at the next login.
            raise
        self._await_start()

    def start(self) -> None:
        self.stop()
        remedy = "it needs a login at the Mac's screen" if self.per_user else "it needs sudo"
        # The -k flag forces a restart even if launchd has not yet noticed that the old process exited.
        command = ["launchctl", "kickstart", "-k", self._target]
        shell.must(command, timeout_s=SERVICE_TIMEOUT_S, cure=remedy, privileged=not self.per_user)
        self._await_start()

    def stop(self) -> None:
        stop(self.pid)  # A signal needs no root, and launchd does not restart a job that exits with status 0.

    def uninstall(self) -> None:
        require_own(self.file, _OWN_JOB)
        self._unload()
        self.file.unlink()

    def pid(self) -> int | None:
        return keepalive.pid_of(self.state)

    def warning(self) -> str:
        if not self.per_user:
            return ""
        return (
            "it starts at your login, and reaches other devices only if Python is allowed in"
            " System Settings > Privacy & Security > Local Network"
        )

    @property
    def _domain(self) -> str:
        return f"gui/{Path.home().stat().st_uid}" if self.per_user else "system"

    @property
    def _target(self) -> str:
        return f"{self._domain}/{_LABEL}"

    def _definition(self) -> bytes:
        job = {
            "Label": _LABEL,
            "ProgramArguments": [str(lasting(Path(sys.executable))), *keepalive.arguments(self.state)],
            "RunAtLoad": True,
            "KeepAlive": {"SuccessfulExit": False},
            "ExitTimeOut": keepalive.STOP_S,
            "ProcessType": "Interactive",  # The default process type throttles CPU and disk.
        }
        return plistlib.dumps(job if self.per_user else {**job, "UserName": self.owner})

    def _await_start(self) -> None:
        wait_until(self.pid, f"the service does not run: see `{self.log}` and `launchctl print {self._target}`")

    def _unload(self) -> None:
        """Unload the job and wait until it is gone.

        ``launchctl bootout`` may return while the node is still draining, and ``launchctl bootstrap`` fails until the
        job is gone.
        """
        shell.run(["launchctl", "bootout", self._target])
        wait_until(
            lambda: shell.run(["launchctl", "print", self._target]).code,
            f"the service does not end: see `launchctl print {self._target}`",
        )
