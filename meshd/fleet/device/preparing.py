"""Runs system preparations on the device. Each is a check, a change and an undo script in POSIX sh.

A check exits 0 (fine), 10 (change needed) or 20 (manual fix needed; it prints instructions). The undo script is stored before the
change, so `remove` can revert it even after a power cut.
"""

from __future__ import annotations

from typing import Any

from meshd.fleet.device import places
from meshd.install.bootstrap import InstallFailed
from meshd.install.shell import privilege, read, run

# A check script exits with one of these statuses: nothing to do, a change is needed, or a manual fix is needed.
FINE, TO_DO, NOT_OURS = 0, 10, 20
# This line is prepended to every script, so that it finds the system administration tools.
_PRELUDE = "PATH=$PATH:/usr/sbin:/sbin\n"


def check(preparations: list[dict[str, Any]]) -> list[dict[str, str]]:
    """Run each check and return its ``state`` (fine, todo or warn) and message."""
    answers = []
    for preparation in preparations:
        done = run(["sh", "-c", _PRELUDE + preparation["check"]], privileged=True)
        if done.code == FINE:
            state, text = "fine", ""
        elif done.code == TO_DO and preparation["needs_root"] and privilege() == "user":
            state, text = "warn", f"{preparation['change']}: needs root or sudo without a password, so it was skipped"
        elif done.code == TO_DO:
            state, text = "todo", preparation["change"]
        else:
            state, text = "warn", f"{preparation['name']}: {done.last_line}"
        answers.append({"name": preparation["name"], "state": state, "text": text})
    return answers


def do(preparation: dict[str, Any]) -> None:
    """Apply the change and verify it with the check. Raises InstallFailed."""
    name = preparation["name"]
    script = places.undo() / name
    if preparation["undo"] and not script.exists():
        places.write_whole(script, preparation["undo"], 0o700)
    done = run(["sh", "-e", "-c", _PRELUDE + preparation["do"]], timeout_s=3600, privileged=preparation["needs_root"])
    if done.code:
        raise InstallFailed(f"{preparation['change']}: {done.last_line}")
    if run(["sh", "-c", _PRELUDE + preparation["check"]], privileged=True).code == TO_DO:
        raise InstallFailed(
            f"{preparation['change']}: applied, but had no effect; make this change on the device by hand"
        )


def undo_all() -> list[str]:
    """Undo all system changes that mass-equip made, newest first, and return their names.

    If an undo script fails, it is kept and InstallFailed is raised.
    """
    undone = []
    scripts = sorted(places.undo().glob("*"), key=lambda path: path.stat().st_mtime_ns, reverse=True)
    for script in scripts:
        done = run(["sh", "-e", "-c", _PRELUDE + read(script)], timeout_s=120, privileged=True)
        if done.code:
            raise InstallFailed(
                f"undoing {script.name}: {done.last_line}; to undo the change by hand, run the commands in {script}"
            )
        script.unlink()
        undone.append(script.name)
    return undone
