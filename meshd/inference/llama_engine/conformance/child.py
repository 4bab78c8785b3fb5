"""Runs one of meshd's modules on a llama.cpp library in a child process, which may crash or hang."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from subprocess import DEVNULL, PIPE, Popen, TimeoutExpired
from typing import Final

from meshd.inference.gpu_trial import cause_in
from meshd.system.python import module_command

_WAITING_INTERVAL_S: Final = 5.0
# These variables stop ggml from starting a debugger when it aborts, and numpy from starting threads that only spin.
_QUIET: Final = {"GGML_NO_BACKTRACE": "1", "OPENBLAS_NUM_THREADS": "1"}


@dataclass(frozen=True, slots=True)
class ChildReport:
    """The last value that a child printed for each ``key=``, and the ``fault`` that ended it, or "" if it succeeded."""

    values: dict[str, str]
    fault: str
    timed_out: bool = False


def run_child(
    library: Path,
    module: str,
    *arguments: str | Path,
    timeout_s: float,
    waiting: Callable[[], None] = lambda: None,
) -> ChildReport:
    """Run the engine's ``module`` with the llama.cpp in the folder ``library``, and call ``waiting`` now and then."""
    command = module_command(f"meshd.inference.llama_engine.{module}", *arguments)
    deadline = time.monotonic() + timeout_s
    # The child gets a temporary folder of its own, because a crash would leave its files behind.
    with tempfile.TemporaryDirectory() as scratch:
        variables = os.environ | _QUIET | {"LLAMA_CPP_LIB_PATH": str(library.absolute()), "TMPDIR": scratch}
        with Popen(command, env=variables, stdin=DEVNULL, stdout=PIPE, stderr=PIPE) as child:  # noqa: S603  # This runs meshd itself.
            try:
                while (left_s := deadline - time.monotonic()) > 0:
                    with suppress(TimeoutExpired):
                        output, errors = child.communicate(timeout=min(left_s, _WAITING_INTERVAL_S))
                        fault = cause_in(errors.decode(errors="replace"), child.returncode) if child.returncode else ""
                        return ChildReport(_values(output), fault)
                    waiting()
            finally:
                child.kill()
    return ChildReport({}, f"it does not finish in {timeout_s:g} s", timed_out=True)


def report(key: str, value: str) -> None:
    """Send a value from the child to its parent at once, on a line of its own because a library may print too."""
    os.write(1, f"\n{key}={value}\n".encode())


def _values(output: bytes) -> dict[str, str]:
    lines = (line.partition("=") for line in output.decode(errors="replace").splitlines())
    return {key: value for key, _, value in lines}
