"""``meshd install | uninstall``: add an engine to this installation, or remove all of it."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Annotated

import typer

from meshd.autostart.choice import choose
from meshd.cli import background
from meshd.cli.common import StateDir, state_dir
from meshd.cli.restart import restart
from meshd.errors import LocalError, UsageError


def install(
    engine: Annotated[str, typer.Argument(help="torch, gguf or torch-pypi.")],
    state: StateDir = None,
) -> None:
    """Install an engine, and restart this device's node if it runs.

    torch (built for CPUs) computes safetensors models. gguf (llama.cpp) computes quantised ones, and needs a C++ compiler.
    torch-pypi is PyPI's torch, on Linux with 3 GB of CUDA."""
    from meshd.install.bootstrap import ENGINE_CHOICES, InstallFailed
    from meshd.install.extras import install_engine

    choice = engine.lower()
    if choice not in ENGINE_CHOICES:
        raise UsageError(f"{engine!r} is not one of {', '.join(ENGINE_CHOICES)}; a model is fetched with `meshd pull`")
    try:
        changed = install_engine(choice)
    except InstallFailed as error:
        raise LocalError(str(error)) from None
    if changed and (node := background.find(state_dir(state))):
        with node.client() as client:
            restart(client)
    typer.echo(f"{choice} is installed")


def uninstall(state: StateDir = None) -> None:
    """Stop this device's node and remove meshd. Models and keys stay in the state folder."""
    from meshd.install.bootstrap import InstallFailed
    from meshd.install.removal import own_environment, remove

    folder = state_dir(state)
    try:
        place = own_environment()
        _refuse_a_service(state)
        background.stop(folder)
        removed = remove(place)
    except InstallFailed as error:
        raise LocalError(str(error)) from None
    typer.echo(f"removed {', '.join(map(str, removed))}")
    if folder.exists():
        typer.echo(f"models and keys stay; to delete them too: rm -r {shlex.quote(str(folder))}")


def _refuse_a_service(state: Path | None) -> None:
    for flag in (" --user", ""):
        if choose(per_user=bool(flag), state=state).file.exists():
            raise LocalError(f"meshd starts at boot here: run `meshd service uninstall{flag}` first")
