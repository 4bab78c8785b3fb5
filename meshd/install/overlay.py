"""Manages a node's *overlay*: a virtual environment in its state folder that extends the base installation.

A node installs into the overlay when it cannot or must not modify the base: an engine inside a service's sandbox, or a
meshd build that a peer sent. An overlay is tied to one base installation, and is ignored after meshd is reinstalled.
Failures raise InstallFailed or OSError.
"""

from __future__ import annotations

import json
import os
import site
import sys
from pathlib import Path
from typing import Final

import meshd
from meshd.install import bootstrap
from meshd.install.shell import SYSTEM_UNIT
from meshd.system.state_folder import holder_of

_METADATA_FILE: Final = "overlay.json"


def link_of(state: Path) -> Path:
    """Return the path of the symlink to the node's active overlay, the virtual environment in its state folder."""
    return state.absolute() / "env"


def is_entered() -> bool:
    """Return whether this process runs from an overlay, the extra virtual environment in a node's state folder."""
    return Path(sys.prefix, _METADATA_FILE).exists()


def current(state: Path) -> Path | None:
    """Return the folder of a node's overlay environment, or None if it has none that matches the base installation."""
    place = link_of(state).resolve()
    return place if _about(place) == _installation() else None


def python_of(place: Path) -> Path:
    """Return the path of the Python interpreter in the overlay environment at ``place``."""
    return bootstrap.program_in(place, "python")


def installed_python() -> Path:
    """Return the current interpreter of the base installation."""
    python = Path(_installation()["python"])
    return python.parent.resolve() / python.name


def has_build(place: Path) -> bool:
    """Return whether the overlay environment at ``place`` contains its own copy of meshd."""
    return any((folder / "meshd").is_dir() for folder in bootstrap.sites(place))


def make(state: Path) -> Path:
    """Create a new overlay environment without activating it. It gets all of the active overlay's packages except meshd."""
    place = bootstrap.new_place(link_of(state))
    state.mkdir(mode=0o700, parents=True, exist_ok=True)
    bootstrap.make_environment(place, shared=False)
    if (before := current(state)) is not None:
        bootstrap.share_packages(before, place)
    about = _installation()
    below = "".join(f"import site; site.addsitedir({folder!a})\n" for folder in about["sites"].split(os.pathsep))
    (bootstrap.sites(place)[0] / "meshd-installation.pth").write_text(below, encoding="ascii")
    (place / _METADATA_FILE).write_text(json.dumps(about), encoding="ascii")
    return place


def drop_build(state: Path) -> None:
    """Remove the node's extra virtual environment (overlay) if it contains its own copy of meshd.

    The node then runs the base installation again.
    """
    link = link_of(state)
    if has_build(link) and _about(link):
        link.unlink()
        bootstrap.delete_others(link)


def for_node(state: Path, *, adds_engines: bool) -> Path | None:
    """Return the extra virtual environment (overlay) that a starting node should run from, or None.

    An overlay is created if the node may install engines (``adds_engines``) and the base installation is read-only.
    """
    if is_entered():
        return None
    if bootstrap.environments(link_of(state)).exists() and not link_of(state).exists() and holder_of(state) is None:
        # Delete leftover overlay environments, because `drop_build` cannot delete the one that it is running from.
        bootstrap.delete_others(link_of(state))
    read_only = sys.prefix != sys.base_prefix and not os.access(site.getsitepackages()[0], os.W_OK)
    if adds_engines and read_only and current(state) is None:
        bootstrap.switch(link_of(state), make(state))
    return current(state)


def for_commands(state: Path) -> Path | None:
    """Return the node's upgraded virtual environment (overlay) if the CLI should run from it too, or else None.

    The overlay is not used if it may have been written by a sandboxed system service or by another user, because its
    code would then run with rights that its writer lacks.
    """
    if is_entered() or (place := current(state)) is None or not has_build(place) or SYSTEM_UNIT.exists():
        return None
    return place if sys.platform == "win32" or place.stat().st_uid == os.geteuid() else None


def _installation() -> dict[str, str]:
    """Return the base installation's Python, package folders and meshd version, by which a change is detected."""
    if about := _about(Path(sys.prefix)):
        return about
    python = python_of(Path(sys.prefix)) if sys.prefix != sys.base_prefix else Path(sys.executable).resolve()
    user = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
    return {
        "python": str(bootstrap.lasting(python)),
        "sites": os.pathsep.join([*user, *map(os.path.realpath, site.getsitepackages())]),
        "meshd": f"{meshd.__version__} {Path(meshd.__file__).stat().st_mtime_ns}",
    }


def _about(place: Path) -> dict[str, str]:
    try:
        return dict(json.loads((place / _METADATA_FILE).read_bytes()))
    except (OSError, TypeError, ValueError):
        return {}
