"""Runs a new build on trial, as a child of the old daemon, which leaves the room and only monitors it.

A rollback therefore needs neither a supervisor nor any new code. The overlay's symlink changes only once the build is
confirmed, so the old build starts after an earlier power cut. The monitoring process (the watcher) holds its own lock,
so that a command that stops the node can find and stop it too.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Final

from meshd import system
from meshd.errors import StateError
from meshd.install import bootstrap, overlay, shell
from meshd.install.services.keepalive import STOP_S
from meshd.system.python import module_command
from meshd.system.state_folder import ADDRESS_FILE, StateFolder, holder_of
from meshd.system.work_limit import WorkLimit

# This variable names the file in which the new build records whether it was confirmed.
VARIABLE: Final = "_MESHD_TRIAL"
# The new build writes one of these words to its verdict file, to say whether the upgrade was confirmed.
KEPT, REFUSED = "kept", "refused"
LISTEN_S: Final = 60.0  # The new build must start listening within this time. Its bytecode is already compiled.
HAND_OVER_S: Final = 600.0  # A restarting node has this long to hand over its running requests.
_POLL_S: Final = 0.1
_CONSENT_POLL_S: Final = 1.0
# After the owner withdraws consent, the new build has this long to stop before it is killed.
_WITHDRAWN_STOP_S: Final = 3.0
# This subfolder of the state folder holds the lock file of the process that monitors the new build.
_WATCHER_FOLDER: Final = "trial"


@dataclass(frozen=True, slots=True)
class BuildTrial:
    """A new meshd build to test: its virtual environment, and the seconds within which it must be confirmed.

    ``refusal`` returns why the device's owner no longer allows this build, or "".
    """

    place: Path
    limit_s: float
    refusal: Callable[[], str] = str


class TrialStopped(Exception):
    """A stop signal arrived while a new meshd build was being tried out."""


def watcher_of(state: Path) -> str | None:
    """Return the pid of the old daemon while it monitors a new build and may still roll it back, or else None."""
    return holder_of(state / _WATCHER_FOLDER)


def stop_watcher(state: Path) -> None:
    """Abort the test of a new meshd build, if one is running, without restarting the node."""
    if (pid := watcher_of(state)) is not None and pid.isdigit():
        system.ask_to_stop(int(pid))


def run(
    trial: BuildTrial, state: Path, argv: Sequence[str], *, sockets: Sequence[int], alive: Callable[[], None]
) -> str:
    """Run a new build on trial, and activate it once the `meshd upgrade` command confirms that it works.

    Returns why the build failed, or "" on success.

    The build inherits the descriptors in ``sockets``. ``alive`` feeds the watchdog of this process's supervisor. Raises
    TrialStopped.
    """
    verdict, signals = trial.place / "verdict", list[int]()
    variables = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    command = module_command("meshd", "start", *argv, python=overlay.python_of(trial.place))
    handlers = {number: signal.signal(number, lambda each, _: signals.append(each)) for number in system.STOP_SIGNALS}
    before, began = shell.read(state / ADDRESS_FILE), time.monotonic()
    refusal = _throttled(trial.refusal)

    def overdue(start: WorkLimit) -> str:
        passed_s = time.monotonic() - began
        if shell.read(state / ADDRESS_FILE) == before and start.is_over(time.monotonic()):
            return f"it did not start within {LISTEN_S:g} s"
        if passed_s > trial.limit_s + (HAND_OVER_S if verdict.exists() else 0):
            return f"it was not confirmed within {trial.limit_s:g} s"
        return "stopped" if signals else refusal()

    try:
        with (
            StateFolder(state / _WATCHER_FOLDER),
            subprocess.Popen(command, env={**variables, VARIABLE: str(verdict)}, pass_fds=sockets) as child,  # noqa: S603
        ):
            start = WorkLimit(LISTEN_S, partial(system.processor_s, child.pid), began)
            if failure := _watch(child, partial(overdue, start), alive):
                system.ask_to_stop(child.pid)
                give_up = time.monotonic() + (_WITHDRAWN_STOP_S if trial.refusal() else STOP_S / 2)
                if _watch(child, lambda: "hangs" if time.monotonic() > give_up else "", alive):
                    shell.kill_tree(child.pid)
        if not failure and (shell.read(verdict), child.returncode) == (KEPT, 0):
            bootstrap.switch(overlay.link_of(state), trial.place)
        else:
            failure = failure or ("it was refused" if verdict.exists() else f"it ended with status {child.returncode}")
    except (OSError, StateError) as error:
        failure = str(error)
    finally:
        for number, handler in handlers.items():
            signal.signal(number, handler)
    if failure:
        shutil.rmtree(trial.place, ignore_errors=True)
    if signals:
        raise TrialStopped
    return failure


def _throttled(refusal: Callable[[], str]) -> Callable[[], str]:
    """Return a function that calls ``refusal`` at most once in `_CONSENT_POLL_S`, and returns "" in between."""
    due = time.monotonic()

    def poll() -> str:
        nonlocal due
        if time.monotonic() < due:
            return ""
        due = time.monotonic() + _CONSENT_POLL_S
        return refusal()

    return poll


def _watch(child: subprocess.Popen[bytes], overdue: Callable[[], str], alive: Callable[[], None]) -> str:
    """Wait until the child process exits and return "", or return early with the reason that ``overdue`` gives."""
    while child.poll() is None:
        alive()
        if reason := overdue():
            return reason
        time.sleep(_POLL_S)
    return ""
