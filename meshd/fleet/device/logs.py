"""Reads the daemon's log from the systemd journal or from its log file, as lines of "TIME LEVEL TEXT"."""

from __future__ import annotations

import json
import time

from meshd.fleet.device import places, service
from meshd.install import shell
from meshd.install.shell import run

_LEVELS = ("ERROR",) * 4 + ("WARNING", "INFO", "INFO", "DEBUG")  # The index is the syslog priority.


def tail(count: int, cursor: str = "") -> tuple[list[str], str]:
    """Return the last ``count`` lines, or all lines after ``cursor``, and the cursor for the next call."""
    kind = service.kind()
    if not kind.startswith("systemd"):
        found, end = shell.tail(places.log(), count, int(cursor) if cursor else None)
        return found, str(end)
    user = kind.split()[1:]
    which = [f"--after-cursor={cursor}"] if cursor else ["-n", str(count)]
    output = run(["journalctl", *user, "-u", "meshd", *which, "--all", "-o", "json", "--no-pager"], privileged=not user)
    lines = []
    for entry in (json.loads(line) for line in output.text.split("\n") if line.startswith("{")):
        when = time.strftime("%Y-%m-%dT%H:%M:%S%z", time.localtime(int(entry["__REALTIME_TIMESTAMP"]) / 1e6))
        level, message = _LEVELS[int(entry.get("PRIORITY", 6))], entry.get("MESSAGE") or ""
        text = message if isinstance(message, str) else bytes(message).decode("utf-8", "replace")
        lines.append(f"{when} {level} {text.removeprefix(f'{level} ')}")
        cursor = entry["__CURSOR"]
    return lines, cursor


def last_log_lines() -> str:
    """Return the last three lines of the log, to explain why the daemon failed to start."""
    return " | ".join(tail(3)[0])
