"""Removes an installation: its environments, and the links to its commands. Raises InstallFailed."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

from meshd.install import shell
from meshd.install.bootstrap import (
    InstallFailed,
    environment,
    environments,
    links_to,
    note,
    own_environments,
    set_aside,
)


def require_own() -> None:
    """Raise InstallFailed unless meshd's installer created this environment and the OS allows deleting it now."""
    place, link = Path(sys.prefix).resolve(), environment()
    if place != link.resolve() and place.parent != environments(link).resolve():
        raise InstallFailed(
            f"the installer did not make {place}: use what did, such as `uv tool uninstall meshd`, `pipx uninstall meshd` "
            "or `pip uninstall meshd`"
        )
    if os.name == "nt":
        raise InstallFailed(
            f"Windows keeps a running program: run `meshd stop`, then delete {link}, {environments(link)} and meshd.exe"
        )


def remove() -> list[Path]:
    """Delete the installation, and return what was deleted."""
    link = environment()
    commands = links_to(link)
    for command in commands:
        failure = f"{command} cannot be deleted"
        shell.must(
            [shutil.which("rm") or "/bin/rm", "-f", command], failure, privileged=not os.access(command.parent, os.W_OK)
        )
    try:
        # The link goes first: a deletion that is interrupted must not leave something that looks like an installation.
        in_use = set_aside(link)
        link.unlink(missing_ok=True)
        if environments(link).exists():
            _delete_environments(link, in_use)
    except OSError as error:
        raise InstallFailed(f"{error.filename} cannot be deleted ({error.strerror}); delete it by hand") from None
    return [*commands, link]


def _delete_environments(link: Path, in_use: Path) -> None:
    folder = environments(link)
    note(f"deleting {folder}")
    own = own_environments(link)
    for each in list(folder.iterdir()):
        if each in own or (each.name == in_use.name and not each.is_symlink()):
            shutil.rmtree(each)
    if others := sorted(each.name for each in folder.iterdir()):
        note(f"{folder} stays, because meshd did not make {', '.join(others)}")
    else:
        folder.rmdir()
