"""Runs commands on the device as root, through `sudo -n` or as the login user.

Never prompts for a password. Every command has a timeout. Raises InstallFailed, whose message the user sees.
"""

from __future__ import annotations

import contextlib
import functools
import os
import select
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from meshd import system
from meshd.install.bootstrap import WATCH_S, InstallFailed

SYSTEM_UNIT = Path("/etc/systemd/system/meshd.service")
# At most this many bytes of a script's output or of a log are returned.
MAX_OUTPUT = 1 << 20


@dataclass(frozen=True, slots=True)
class CommandResult:
    """The result of a command: its exit status, and its combined stdout and stderr."""

    code: int
    text: str

    @property
    def last_line(self) -> str:
        lines = [line.strip() for line in self.text.splitlines() if line.strip()]
        return lines[-1] if lines else f"exit status {self.code}"


def run(
    argv: Sequence[str | Path],
    *,
    timeout_s: float = 60.0,
    text: str = "",
    privileged: bool = False,
    env: Mapping[str, str] | None = None,
) -> CommandResult:
    """Run a command to completion. The status is 127 if it is missing and 124 on timeout."""
    words = [str(word) for word in argv]
    if privileged and privilege() == "sudo":
        words = ["sudo", "-n", *words]
    environment = {**os.environ, "LC_ALL": "C", **(env or {})}
    if sys.platform == "linux":  # `systemctl --user` needs XDG_RUNTIME_DIR to find its bus, and not every sshd sets it.
        environment.setdefault("XDG_RUNTIME_DIR", f"/run/user/{os.getuid()}")
    try:
        ended = subprocess.run(  # noqa: S603 - meshd builds this command itself.
            words,
            input=text,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            encoding="utf-8",
            errors="replace",
            timeout=timeout_s,
            env=environment,
            check=False,
        )
    except FileNotFoundError:
        return CommandResult(127, f"{words[0]}: not found")
    except (subprocess.TimeoutExpired, PermissionError) as error:
        # sudo can time out, for example on a host name lookup. It runs as root, so killing it raises PermissionError.
        if isinstance(error, PermissionError) and not isinstance(error.__context__, subprocess.TimeoutExpired):
            raise
        return CommandResult(124, f"{words[0]}: timed out after {timeout_s:g} s")
    return CommandResult(ended.returncode, ended.stdout)


def must(argv: Sequence[str | Path], what: str = "", *, cure: str = "", **options: Any) -> str:
    """Run a command that must succeed, and return its output.

    On failure, raises InstallFailed with the description ``what`` (default: the command), the last line of output and
    the advice ``cure``.
    """
    done = run(argv, **options)
    if done.code:
        raise InstallFailed(f"{what or ' '.join(map(str, argv))}: {done.last_line}{cure and '; '}{cure}")
    return done.text


def must_watched(argv: Sequence[str | Path], what: str, watch: Callable[[int], None], *, timeout_s: float) -> None:
    """Run a command like `must`, and call ``watch`` periodically with its process id. ``watch`` may kill it and raise."""
    give_up = time.monotonic() + timeout_s
    streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(argv, encoding="utf-8", errors="replace", **streams) as process:  # noqa: S603 - meshd builds this command itself.
        while time.monotonic() < give_up:
            try:
                output, _ = process.communicate(timeout=WATCH_S)
            except subprocess.TimeoutExpired:
                watch(process.pid)
                continue
            if process.returncode:
                raise InstallFailed(f"{what}: {CommandResult(process.returncode, output).last_line}")
            return
        kill_tree(process.pid)
    raise InstallFailed(f"{what}: timed out after {timeout_s:g} s")


def run_script(script: str, path: str, timeout_s: float) -> CommandResult:
    """Run the administrator's shell script and keep the tail of its output. Background jobs are not awaited."""
    give_up, output = time.monotonic() + timeout_s, b""
    reading, writing = os.pipe()
    streams: dict[str, Any] = {"stdin": subprocess.DEVNULL, "stdout": writing, "stderr": writing}
    words, env = ["sh", "-c", script], {**os.environ, "PATH": path}
    try:
        with subprocess.Popen(words, env=env, **streams) as process:  # noqa: S603 - The administrator asked to run this script.
            while time.monotonic() < give_up:
                code = process.poll()
                if select.select([reading], [], [], 0.05)[0]:
                    output += os.read(reading, 1 << 16)
                    output = output if len(output) <= MAX_OUTPUT else b"[...]" + output[-MAX_OUTPUT:]
                elif code is not None:
                    return CommandResult(code, output.decode("utf-8", "replace"))
            kill_tree(process.pid)
            return CommandResult(124, f"{output.decode('utf-8', 'replace')}killed after {timeout_s:g} s (--wait)\n")
    finally:
        os.close(reading)
        os.close(writing)


def read(path: Path) -> str:
    """Return a file's text, or "" if it cannot be read."""
    with contextlib.suppress(OSError):
        return path.read_text(encoding="utf-8", errors="replace")
    return ""


def tail(log: Path, count: int, after: int | None) -> tuple[list[str], int]:
    """Return complete lines from the end of a log, and the byte offset at which the next call should continue.

    If ``after`` is None, these are the last ``count`` lines. Otherwise they are the lines that follow the offset
    ``after``.
    """
    with contextlib.suppress(OSError), log.open("rb") as file:
        size, known = file.seek(0, os.SEEK_END), after or 0
        # If the file is shorter than the cursor, the log was rotated.
        start = file.seek(max(known if known <= size else 0, size - MAX_OUTPUT))
        data = file.read(MAX_OUTPUT)
        whole = data[: data.rfind(b"\n") + 1]
        lines = whole.decode("utf-8", "replace").splitlines()
        return lines if after is not None else lines[max(len(lines) - count, 0) :], start + len(whole)
    return [], after or 0


def kill_tree(pid: int) -> None:
    """Kill a process and, where /proc lists them, its descendants. Other users' processes are skipped."""
    for each in [pid, *(system.descendants(pid) if sys.platform in ("linux", "android") else ())]:
        with contextlib.suppress(PermissionError):
            system.kill(each)


@functools.cache
def privilege() -> str:
    """Return this process's rights: ``root``, ``sudo`` (without a password) or ``user``."""
    if system.is_admin():
        return "root"
    return "sudo" if shutil.which("sudo") and run(["sudo", "-n", "true"], timeout_s=10).code == 0 else "user"
