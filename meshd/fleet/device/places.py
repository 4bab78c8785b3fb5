"""Paths on the device, file reads and atomic writes."""

from __future__ import annotations

import contextlib
import os
import platform
import shutil
import tarfile
from pathlib import Path
from typing import IO

from meshd import user_text
from meshd.install import bootstrap
from meshd.install.bootstrap import InstallFailed
from meshd.install.services.keepalive import folder_of
from meshd.install.shell import read
from meshd.system import state_folder


def home() -> Path:
    """Return ``~/.meshd``, the folder for the files that only mass-equip needs."""
    return Path.home() / ".meshd"


def state() -> Path:
    """The default state folder of `meshd start` (platformdirs' user_data_dir)."""
    if platform.system() == "Darwin":
        return Path.home() / "Library/Application Support/meshd"
    return Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share") / "meshd"


def environments() -> Path:
    """The folder of all built environments."""
    return bootstrap.environments(bootstrap.environment())


def meshd() -> Path:
    """Return the path of the installed ``meshd`` executable."""
    return bootstrap.environment() / "bin/meshd"


def undo() -> Path:
    """Return the folder of scripts that undo system changes. Each script is saved before its change is made."""
    return home() / "undo"


def outbox() -> Path:
    """The folder of wheels that were made here for other devices."""
    return home() / "outbox"


def untold() -> Path:
    """Return the path of a marker file that exists while a change needs a daemon restart, even across runs."""
    return home() / "untold"


def log() -> Path:
    """The daemon's log file on systems without systemd. Earlier versions kept it in `home`."""
    return next(filter(Path.exists, [own := folder_of(state()) / "log", home() / "log"]), own)


def write_whole(path: Path, text: str, mode: int = 0o600) -> None:
    """Replace a file atomically, creating its folder (0700). Raises InstallFailed."""
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        state_folder.write_whole(path, text.encode())
        path.chmod(mode)
    except OSError as error:
        raise InstallFailed(f"{path} cannot be written: {error.strerror or error}") from error


def receive(files: IO[bytes], folder: Path) -> None:
    """Replace the contents of ``folder`` with the files of an uploaded tar stream. Raises InstallFailed."""
    shutil.rmtree(folder, ignore_errors=True)
    home().mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        with tarfile.open(fileobj=files, mode="r|", bufsize=1 << 16) as tar:
            # Debian 12's Python 3.11.2 has no extraction filters or argument for them.
            tar.extraction_filter = getattr(tarfile, "data_filter", lambda member, _path: member)
            tar.extractall(folder)  # noqa: S202 - An extraction filter is set where Python supports one.
    except tarfile.TarError as error:
        raise InstallFailed(
            f"the files did not arrive whole: {error}; check the connection and run this again"
        ) from None


def remove_home() -> None:
    """Delete the files that any version of mass-equip keeps in `home`, and the folder if it is then empty."""
    for name in ("undo", "outbox", "llama"):
        shutil.rmtree(home() / name, ignore_errors=True)
    for name in ("untold", "building", "pip.zip", "pip.zip.part", "log", "log.1", "run", "run.pid", "meshd.service"):
        with contextlib.suppress(OSError):
            (home() / name).unlink()
    with contextlib.suppress(OSError):
        home().rmdir()


def read_edited(path: Path) -> str:
    """Read a user-editable file; "" if absent.

    A damaged file is read leniently. It then differs from the expected text and gets replaced.
    """
    with contextlib.suppress(OSError, user_text.Unreadable):
        return user_text.read(path)
    return read(path)
