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

# These signals are not forwarded, because the terminal also sends them directly to the child process.
_FROM_KEYBOARD: Final = ("SIGINT", "SIGQUIT", "SIGBREAK")
_FORWARDED_SIGNALS: Final = ("SIGTERM", "SIGHUP", "SIGCONT")
_POLL_S: Final = 0.1


def run_in_foreground(command: Sequence[str], environment: Mapping[str, str]) -> int:
    """Run a program and return its exit status, which is 128 + N if signal N killed it. Raises OSError.

    Ctrl-C is left to the program to handle. Call this in the main thread.
    """
    child: subprocess.Popen[bytes] | None = None
    early: list[int] = []

    def on_signal(number: int, _frame: object) -> None:
        if child is None:
            early.append(number)
        elif signal.Signals(number).name in _FORWARDED_SIGNALS:
            with suppress(ProcessLookupError):
                os.kill(child.pid, number)  # Popen.send_signal could reap the child before `_wait` does.

    with ExitStack() as handlers:
        for each in signal.Signals:
            # Ignored signals, as under nohup, must stay ignored so that the child inherits that.
            is_ignored = signal.getsignal(each) == signal.SIG_IGN
            if each.name in (*_FROM_KEYBOARD, *_FORWARDED_SIGNALS) and not is_ignored:
                handlers.callback(signal.signal, each, signal.signal(each, on_signal))
        child = subprocess.Popen(command, env=environment)  # noqa: S603 - The user chose this program.
        for number in early:
            on_signal(number, None)
        status = _wait(child)
    return 128 - status if status < 0 else status


def _wait(child: subprocess.Popen[bytes]) -> int:
    """Wait for a child's return code. If the child is suspended, suspend too, so that the shell regains control.

    This polls, because a blocking wait could report a Ctrl-Z that already stopped both processes, and this one would
    stop twice.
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
