"""The daemon's log, from the journal or the boot script's file, as lines of "TIME LEVEL TEXT"."""

from __future__ import annotations

import contextlib
import json
import os
import time

from meshd.fleet.device import places, service
from meshd.install.shell import run

_LEVELS = ("ERROR",) * 4 + ("WARNING", "INFO", "INFO", "DEBUG")  # by syslog priority
_MAX_BYTES = 4 << 20


def tail(count: int, cursor: str = "") -> tuple[list[str], str]:
    """Return the last ``count`` lines, or all lines after ``cursor``, and the cursor for the next call."""
    kind = service.kind()
    if not kind.startswith("systemd"):
        return _from_file(count, cursor)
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


def _from_file(count: int, cursor: str) -> tuple[list[str], str]:
    with contextlib.suppress(OSError), places.log().open("rb") as file:
        size = file.seek(0, os.SEEK_END)
        known = int(cursor or 0)
        start = file.seek(max(known if known <= size else 0, size - _MAX_BYTES))  # a shorter file was rotated
        data = file.read(_MAX_BYTES)
        whole = data[: data.rfind(b"\n") + 1]
        lines = whole.decode("utf-8", "replace").splitlines()
        return lines if cursor else lines[-count:], str(start + len(whole))
    return [], cursor


def last_words() -> str:
    """Return the log's end, to explain a failed start."""
    return " | ".join(tail(3)[0])
