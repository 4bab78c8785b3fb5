"""The symbolic link that puts `meshd` on the device's PATH. Another program of that name is never replaced."""

from __future__ import annotations

import os
from pathlib import Path

from meshd.fleet.device import places
from meshd.install.bootstrap import is_termux
from meshd.install.shell import privilege, run


def _links() -> dict[Path, bool]:
    """Return the possible links, the best first, and whether each needs root."""
    if is_termux():
        return {Path(os.environ["PREFIX"], "bin/meshd"): False}
    own = {Path.home() / ".local/bin/meshd": False}
    return own if privilege() == "user" else {Path("/usr/local/bin/meshd"): True, **own}


def _is_ours(link: Path) -> bool:
    return link.is_symlink() and link.readlink() == places.meshd()


def is_installed() -> bool:
    """Return whether the link exists."""
    return any(map(_is_ours, _links()))


def install() -> dict[str, str]:
    """Make the link. Return its path ("" if there is no place for it) and a warning if shells may not find it."""
    for link, privileged in _links().items():
        run(["mkdir", "-p", link.parent], privileged=privileged)
        if not os.path.lexists(link):
            run(["ln", "-s", places.meshd(), link], privileged=privileged)
        if _is_ours(link):
            found = run([os.environ.get("SHELL", "sh"), "-l", "-c", "command -v meshd"], timeout_s=10).text
            warning = "" if str(link) in found else f"to run meshd there by name, put {link.parent} first on its PATH"
            return {"link": str(link), "warning": warning}
    return {"link": "", "warning": f"{next(iter(_links()))} is taken or cannot be written; run {places.meshd()} there"}


def uninstall() -> None:
    """Undo `install`."""
    for link, privileged in _links().items():
        if _is_ours(link):
            run(["rm", "-f", link], privileged=privileged)
