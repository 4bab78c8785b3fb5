"""Removes what the installer made: its environment, and the links to its commands. Raises InstallFailed."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

from meshd.install.bootstrap import InstallFailed, command_folder, discarded, environment, note


def own_environment() -> Path:
    """The environment that this process runs from, if the installer made it and the system lets it be deleted now."""
    place = Path(sys.prefix)
    if place.resolve() != environment().resolve():
        raise InstallFailed(
            f"the installer did not make {place}: use what did, such as `uv tool uninstall meshd`, `pipx uninstall meshd`, "
            "`pip uninstall meshd` or `mass-equip remove`"
        )
    if os.name == "nt":
        raise InstallFailed(f"Windows keeps a running program: run `meshd stop`, then delete {place} and meshd.exe")
    return place.resolve()


def remove(place: Path) -> list[Path]:
    """Delete an environment and the commands that lead into it; return what was deleted."""
    folders = dict.fromkeys(folder.resolve() for folder in (command_folder([]), *map(Path, os.get_exec_path())))
    commands = [folder / name for folder in folders for name in ("meshd", "mass-equip")]
    links = [each for each in commands if os.path.islink(each) and each.resolve().is_relative_to(place)]  # noqa: PTH114  never raises
    try:
        for link in links:
            link.unlink()
        note(f"deleting {place}")
        # One rename first: a deletion that is interrupted must not leave something that looks like an installation.
        leftover = place.with_name(discarded().name)
        shutil.rmtree(leftover, ignore_errors=True)
        shutil.rmtree(place.rename(leftover))
    except OSError as error:
        raise InstallFailed(f"{error.filename} cannot be deleted ({error.strerror}); delete it by hand") from None
    return [*links, place]
