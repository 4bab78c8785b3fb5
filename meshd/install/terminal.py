"""Shows a build's progress to the user. pip, pipx and uv hide its output, so it goes straight to their terminal."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from meshd.install.bootstrap import note, output_of

# This many ancestor processes are searched for a terminal. For example, pipx runs pip, which runs the build.
_ANCESTORS: Final = 4
_FLAGS: Final = os.O_WRONLY | getattr(os, "O_NOCTTY", 0) | getattr(os, "O_NONBLOCK", 0)


def say(line: str) -> None:
    """Write a line to stderr, and to the user's terminal if that is elsewhere."""
    note(line)
    if sys.stderr.isatty():
        return
    for path in _terminals():
        with contextlib.suppress(OSError), os.fdopen(os.open(path, _FLAGS), "w", errors="replace") as terminal:
            if terminal.isatty():
                terminal.write(f"\r{' ' * 79}\r{line}\n")  # This overwrites the installer's spinner.
                return


def _terminals() -> Iterator[str]:
    """Yield this process's terminal, and then those of its ancestors: pipx starts pip in a session without one."""
    if os.name == "nt":
        yield "CONOUT$"
        return
    yield "/dev/tty"
    pid = str(os.getppid())
    for _ in range(_ANCESTORS):
        pid, terminal = _parent_and_terminal(pid)
        if terminal:
            yield terminal


def _parent_and_terminal(pid: str) -> tuple[str, str]:
    if not Path("/proc/self").exists():
        parent, _, name = (output_of("ps", "-o", "ppid=", "-o", "tty=", "-p", pid) or "0 ?").partition(" ")
        return parent, "" if "?" in name else f"/dev/{name.strip()}"
    try:
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="ascii", errors="replace")
    except OSError:
        return "0", ""
    _state, parent, _group, _session, number, *_ = stat.rpartition(")")[2].split()
    return parent, f"/proc/{pid}/fd/2" if int(number) else ""
