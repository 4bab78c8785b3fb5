"""Compiles missing kernels while an engine loads, in case meshd was installed for a different CPU."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Callable
from typing import Final

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.kernels import build
from meshd.system.python import module_command

# Compiling the kernels times out after this many seconds, which also allows for downloading the compiler.
JOB_TIMEOUT_S: Final = 2 * build.COMPILE_S
_PROGRESS_INTERVAL_S: Final = 5.0
# Compilation advances the reported load progress up to this fraction.
_LOAD_PROGRESS_FRACTION: Final = 0.1


def command(target: build.Target, *, offline: bool) -> list[str]:
    """Return the command that compiles a target. On failure, the last line of its output gives the reason."""
    return module_command("meshd.install.kernels", target.file, *(["--offline"] if offline else []))


class KernelCompiler:
    """A callable that compiles a target and reports ``progress``. Raises EngineFailed.

    After one failure it does not try other targets, because they would fail for the same reason.
    """

    def __init__(self, log: Callable[[str], object], progress: Callable[[float], None], *, offline: bool) -> None:
        self._log = log
        self._progress = progress
        self._offline = offline
        self._began = time.monotonic()
        self._failure = ""

    def __call__(self, target: build.Target) -> None:
        if not self._failure:
            self._log(f"compiling meshd's kernels {target.file} for this CPU, once\n")
            self._failure = self._compile(target)
        if self._failure:
            raise EngineFailed(self._failure)

    def _compile(self, target: build.Target) -> str:
        """Compile ``target`` in a subprocess. Returns an error message, or "" on success."""
        words = command(target, offline=self._offline)
        with subprocess.Popen(words, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as job:  # noqa: S603  # This runs meshd itself.
            while (passed_s := time.monotonic() - self._began) < JOB_TIMEOUT_S:
                try:
                    output = job.communicate(timeout=_PROGRESS_INTERVAL_S)[0].decode(errors="replace")
                except subprocess.TimeoutExpired:
                    self._progress(_LOAD_PROGRESS_FRACTION * passed_s / (passed_s + 60))
                    continue
                last_line = output.strip().rpartition("\n")[2]
                return (last_line or f"compiling {target.file} has failed") if job.returncode else ""
            job.kill()
        return f"{target.file} is not compiled after {JOB_TIMEOUT_S / 60:g} minutes"
