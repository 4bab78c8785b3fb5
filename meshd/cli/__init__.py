"""The command-line interface. `meshd start` runs the daemon directly, and typer handles all other commands.

Start with `app`, which maps each command to its module.

The exit status is 0 for success, 1 for a failure and 2 for a usage error. A few commands document others in their help.
Errors are printed as one line on stderr, or as a traceback if `MESHD_TRACEBACK=1` is set.
"""

from __future__ import annotations

import contextlib
import io
import os
import sys
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path

from meshd.cli.shared.failure import format_internal_error, format_key_error, format_os_error, tell, with_its_flag
from meshd.system.imports import lasting_imports
from meshd.system.python import module_command
from meshd.system.terminal import filter_terminals

_TRACEBACK = "MESHD_TRACEBACK"
# `meshd start` launches these worker processes early, so that they load in parallel with the daemon's imports.
_EARLY_WORKERS = ("meshd.inference.text.worker", "meshd.inference.llama_engine")


def main(argv: Sequence[str] | None = None) -> None:
    """Entry point of the console script: runs a command and exits."""
    _make_outputs()
    filter_terminals()
    words = sys.argv[1:] if argv is None else list(argv)
    # If the node's upgraded build cannot be executed, continue with the installed meshd.
    with contextlib.suppress(OSError):
        _follow_the_node(words)
    sys.exit(run(words))


def run(argv: list[str]) -> int:
    """Run a command and return its exit status."""
    from meshd.errors import MeshdError, Unauthorized, UsageError

    try:
        return _command(argv)
    except MeshdError as error:
        if os.environ.get(_TRACEBACK):
            raise
        # The node's authentication error is worded for HTTP clients, so it is reworded for the CLI.
        of_the_key = getattr(error, "http_status", 0) == Unauthorized.status
        message = with_its_flag(error.message, error.param)
        tell(format_key_error(message, os.environ.get("MESHD_API_KEY", "")) if of_the_key else message)
        return 2 if isinstance(error, UsageError) else 1
    except KeyboardInterrupt:
        return 130
    except BrokenPipeError:
        # The reader closed the pipe (`meshd peers | head`).
        _forget_output()
        return 0
    except OSError as error:
        if os.environ.get(_TRACEBACK):
            raise
        tell(format_os_error(error))
        _forget_output()
        return 1
    except (Exception, BaseExceptionGroup) as error:  # Internal errors are also reported in one line.
        if os.environ.get(_TRACEBACK):
            raise
        tell(f"internal error: {format_internal_error(error)}; {_TRACEBACK}=1 prints the traceback for a bug report")
        return 1


def _make_outputs() -> None:
    """Replace a closed stdout or stderr with /dev/null, and make stdout tolerate unencodable characters."""
    for name in ("stdout", "stderr"):
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(os.open(os.devnull, os.O_WRONLY), "w"))
        elif sys.platform == "win32":  # By default, Windows uses the ANSI code page for pipes and files.
            getattr(sys, name).reconfigure(encoding="utf-8", errors="replace")
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="replace")


def _command(argv: list[str]) -> int:
    if argv[:1] == ["start"]:
        return _start(argv[1:])  # The daemon must not import typer or rich (see tests/test_imports.py).
    with lasting_imports():
        from meshd.cli.app import run_app
        from meshd.cli.shared import own_node
        from meshd.client import NoEntry

    try:
        status = run_app(argv)
    except NoEntry as error:
        raise own_node.explained(error) from None
    sys.stdout.flush()  # Flushing raises any write error here instead of at interpreter exit.
    return status


def _follow_the_node(argv: list[str]) -> None:
    """If the node has been upgraded by a peer, re-execute the command with the meshd build that the node now runs.

    Commands that change the installation, such as `install`, always run from the originally installed meshd.
    """
    from meshd import config, system

    words = [part for word in argv for part in (word.split("=", 1) if word.startswith("--state-dir=") else [word])]
    named = dict(pairwise(words)).get("--state-dir") or os.environ.get("MESHD_STATE_DIR")
    state = Path(os.path.expanduser(named)) if named else config.default_state_dir()  # noqa: PTH111 - Unlike pathlib, os.path never raises here.
    if os.path.exists(state / "env") and not {"start", "install", "uninstall", "service", "join"} & {*argv[:1]}:  # noqa: PTH110 - Unlike pathlib, os.path never raises here.
        from meshd.install import overlay

        if (place := overlay.for_commands(state)) is not None:
            system.execute(module_command("meshd", *argv, python=overlay.python_of(place)))


def _start(flags: list[str]) -> int:
    from meshd import config, system
    from meshd.install import overlay
    from meshd.install.bootstrap import InstallFailed
    from meshd.system.state_folder import naming_the_folder

    settings = config.load(flags)
    try:
        with naming_the_folder(settings.state):
            place = overlay.for_node(settings.state, adds_engines=settings.install_engine is not False)
    except InstallFailed as error:
        # The node can run without its extra virtual environment (the overlay), and reports any missing engine itself.
        tell(f"warning: {error}")
    else:
        if place is not None:
            system.execute(module_command("meshd", "start", *flags, python=overlay.python_of(place)))
    system.prepare_daemon()
    _launch_workers(settings.state)
    # Garbage collection stays enabled during this import, to avoid about a megabyte of heap fragmentation.
    from meshd.daemon import start

    return start(flags, settings)


def _launch_workers(state: Path) -> None:
    """Start the workers that the node used last time, so that they load in parallel with the daemon's imports."""
    import trio

    from meshd.system.head_start import HEAD_START

    if sys.platform != "win32":  # On Windows, a pipe is tied to the event loop that created it.
        trio.run(HEAD_START.begin, state, _EARLY_WORKERS)


def _output_is_lost() -> bool:
    try:
        sys.stdout.flush()
    except (OSError, ValueError):
        return True
    return False


def _forget_output() -> None:
    """Discard unwritable output; otherwise the flush at interpreter exit prints a second error."""
    if _output_is_lost():
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
