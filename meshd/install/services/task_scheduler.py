"""A scheduled task on Windows, which runs `keepalive`. A Windows service would need the user's password."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from html import escape
from pathlib import Path
from typing import Final

from meshd import system
from meshd.install import shell
from meshd.install.bootstrap import InstallFailed, lasting
from meshd.install.services import keepalive
from meshd.install.services.service import RUN_AS_ADMIN_HINT, SERVICE_TIMEOUT_S, Service, stop, wait_until
from meshd.vocabulary import HTTP_PORT, MESH_PORT

_NAME: Final = "meshd"

# This XML template defines the scheduled task. It overrides the defaults, under which a task runs at a low priority and
# is stopped after three days or on battery power.
_TASK: Final = """\
<?xml version="1.0" encoding="UTF-16"?>
<Task version="1.2" xmlns="http://schemas.microsoft.com/windows/2004/02/mit/task">
  <RegistrationInfo><Description>This device's meshd node</Description></RegistrationInfo>
  <Triggers>{trigger}</Triggers>
  <Principals>
    <Principal id="Owner"><UserId>{user}</UserId><LogonType>{logon}</LogonType></Principal>
  </Principals>
  <Settings>
    <MultipleInstancesPolicy>Queue</MultipleInstancesPolicy>
    <DisallowStartIfOnBatteries>false</DisallowStartIfOnBatteries>
    <StopIfGoingOnBatteries>false</StopIfGoingOnBatteries>
    <ExecutionTimeLimit>PT0S</ExecutionTimeLimit>
    <Priority>4</Priority>
  </Settings>
  <Actions Context="Owner">
    <Exec><Command>"{python}"</Command><Arguments>{arguments}</Arguments></Exec>
  </Actions>
</Task>
"""


class ScheduledTask(Service):
    """A task that starts at boot, or at the user's login."""

    manager = "schtasks"

    @property
    def file(self) -> Path:
        return self.state / "task.xml"

    @property
    def log(self) -> str:
        quoted = str(keepalive.folder_of(self.state) / "log").replace("'", "''")
        return f"Get-Content -Wait -Tail 20 '{quoted}'"

    def check_rights(self) -> None:
        if not self.per_user and not system.is_admin():
            raise InstallFailed(
                f"a task that starts at boot needs rights: {RUN_AS_ADMIN_HINT}, or use --user to start at login"
            )

    def make_state_folder(self) -> None:
        # No mode is set, because from an elevated terminal 0o700 grants access only to administrators.
        self.state.mkdir(parents=True, exist_ok=True)

    def install(self) -> None:
        _require_own_task()
        draft = self.file.with_name("task.new.xml")
        draft.write_text(self._definition(), encoding="utf-16")
        try:
            shell.must(
                ["schtasks", "/Create", "/TN", _NAME, "/XML", draft, "/F"],
                timeout_s=SERVICE_TIMEOUT_S,
                cure=RUN_AS_ADMIN_HINT,
            )
            system.replace(draft, self.file)
        finally:
            draft.unlink(missing_ok=True)
        self.start()

    def start(self) -> None:
        self.stop()
        shell.must(
            ["schtasks", "/Run", "/TN", _NAME], timeout_s=SERVICE_TIMEOUT_S, cure="see the task in Task Scheduler"
        )
        wait_until(self.pid, f"the service does not run: see `{self.log}` and the task in Task Scheduler")

    def uninstall(self) -> None:
        _require_own_task()
        if shell.run(["schtasks", "/Query", "/TN", _NAME]).code == 0:
            shell.must(["schtasks", "/Delete", "/TN", _NAME, "/F"], timeout_s=SERVICE_TIMEOUT_S, cure=RUN_AS_ADMIN_HINT)
        self.stop()
        self.file.unlink()

    def pid(self) -> int | None:
        return keepalive.pid_of(self.state)

    def warning(self) -> str:
        return (
            f"other devices reach it only if Windows Firewall allows its ports: by default TCP {HTTP_PORT} and {MESH_PORT},"
            f" UDP {MESH_PORT} and 5353"
        )

    def stop(self) -> None:
        # The process is asked to stop directly, because `schtasks /End` would not let the node finish its requests.
        stop(self.pid)
        # The daemon is stopped separately, because it outlives a supervisor that was killed with `schtasks /End`.
        stop(lambda: keepalive.holder(self.state))

    def _definition(self) -> str:
        # OpenSSH sets this variable to WORKGROUP, which is not valid in an account name.
        domain = os.environ.get("USERDOMAIN", "WORKGROUP")
        user = escape(self.owner if domain == "WORKGROUP" else f"{domain}\\{self.owner}")
        windowless = Path(sys.executable).with_name("pythonw.exe")
        return _TASK.format(
            trigger=f"<LogonTrigger><UserId>{user}</UserId></LogonTrigger>" if self.per_user else "<BootTrigger/>",
            user=user,
            # An S4U task runs without a login or a stored password.
            logon="InteractiveToken" if self.per_user else "S4U",
            python=escape(str(lasting(windowless if windowless.exists() else Path(sys.executable)))),
            arguments=escape(subprocess.list2cmdline(keepalive.arguments(self.state))),
        )


def _require_own_task() -> None:
    """Raise InstallFailed if a task named meshd exists that meshd did not create."""
    task = shell.run(["schtasks", "/Query", "/TN", _NAME, "/XML"])
    definition = task.text.replace("\0", "")  # The output may be UTF-16.
    if task.code == 0 and not re.search(keepalive.MODULE_NAME_PATTERN, definition):
        raise InstallFailed(
            f"meshd did not make the task {_NAME}, and leaves it as it is; remove it in Task Scheduler first"
        )
