"""Runs a program on this process's terminal, as if the shell had started it."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from typing import Final

_FROM_KEYBOARD: Final = ("SIGINT", "SIGQUIT", "SIGBREAK")  # the terminal sends these to the program too
_PASSED_ON: Final = ("SIGTERM", "SIGHUP", "SIGCONT")
_POLL_S: Final = 0.1


def run_in_foreground(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a program to its end, and return its exit status: 128 + N if signal N ended it. Raises OSError.

    The program alone decides what Ctrl-C means. Call this in the main thread.
    """
    child: subprocess.Popen[bytes] | None = None
    early: list[int] = []

    def on_signal(number: int, _frame: object) -> None:
        if child is None:
            early.append(number)
        elif signal.Signals(number).name in _PASSED_ON:
            with suppress(ProcessLookupError):
                os.kill(child.pid, number)  # send_signal might take the exit status from `_wait`

    with ExitStack() as handlers:
        for each in signal.Signals:
            is_ignored = signal.getsignal(each) == signal.SIG_IGN  # as under nohup, which the program inherits
            if each.name in (*_FROM_KEYBOARD, *_PASSED_ON) and not is_ignored:
                handlers.callback(signal.signal, each, signal.signal(each, on_signal))
        child = subprocess.Popen(command, env=environment)  # noqa: S603  # the program that the user named
        for number in early:
            on_signal(number, None)
        status = _wait(child)
    return 128 - status if status < 0 else status


def _wait(child: subprocess.Popen[bytes]) -> int:
    """Wait for a child's return code. If it suspends itself, so does this process, or the shell would not come back.

    A blocking wait could report a Ctrl-Z that has stopped both, and this process would stop a second time.
    """
    if sys.platform != "win32":
        while child.returncode is None:
            pid, status = os.waitpid(child.pid, os.WNOHANG | os.WUNTRACED)
            if not pid:
                time.sleep(_POLL_S)
            elif os.WIFSTOPPED(status):
                signal.raise_signal(signal.SIGTSTP)
            else:
                child.returncode = os.waitstatus_to_exitcode(status)
    return child.wait()
