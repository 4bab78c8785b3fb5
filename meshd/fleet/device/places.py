"""Paths on the device, file reads and atomic writes."""

from __future__ import annotations

import contextlib
import os
import platform
import tempfile
from pathlib import Path

from meshd import user_text
from meshd.install.shell import Trouble


def home() -> Path:
    """The installation folder. The node's identity does not depend on it."""
    return Path.home() / ".meshd"


def state() -> Path:
    """The default state folder of `meshd start` (platformdirs' user_data_dir)."""
    if platform.system() == "Darwin":
        return Path.home() / "Library/Application Support/meshd"
    return Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share") / "meshd"


def environment() -> Path:
    """The Python environment in use: a link into `environments`, so that a switch is one rename."""
    return home() / "env"


def environments() -> Path:
    """The folder of all built environments."""
    return home() / "envs"


def meshd() -> Path:
    """The installed program."""
    return environment() / "bin/meshd"


def undo() -> Path:
    """The folder of undo scripts, each written before its preparation runs."""
    return home() / "undo"


def outbox() -> Path:
    """The folder of wheels that were made here for other devices."""
    return home() / "outbox"


def untold() -> Path:
    """A marker file that exists while a change awaits a daemon restart, across runs."""
    return home() / "untold"


def log() -> Path:
    """The daemon's log file on systems without systemd."""
    return home() / "log"


def is_termux() -> bool:
    """Return whether this is Termux on Android."""
    return "com.termux" in os.environ.get("PREFIX", "")


def write_whole(path: Path, text: str, mode: int = 0o600) -> None:
    """Replace a file atomically, creating its folder (0700). Raises Trouble."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd, temporary = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
        with os.fdopen(fd, "w", encoding="utf-8") as file:
            file.write(text)
            file.flush()
            os.fsync(file.fileno())
        os.chmod(temporary, mode)  # noqa: PTH101 - a path from mkstemp
        os.replace(temporary, path)  # noqa: PTH105 - a path from mkstemp
    except OSError as error:
        raise Trouble(f"{path} cannot be written: {error.strerror or error}") from error


def read(path: Path) -> str:
    """A file's text, "" when there is none."""
    with contextlib.suppress(OSError):
        return path.read_text(encoding="utf-8", errors="replace")
    return ""


def read_edited(path: Path) -> str:
    """Read a user-editable file; "" if absent.

    A damaged file is read leniently. It then differs from the expected text and gets replaced.
    """
    with contextlib.suppress(OSError, user_text.Unreadable):
        return user_text.read(path)
    return read(path)
