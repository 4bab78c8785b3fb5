"""``meshd cache``: show or erase the conversations that this device keeps on its disk."""

from __future__ import annotations

import contextlib
import json
from typing import Annotated

import typer

from meshd.cli.common import Json, StateDir, state_dir
from meshd.identity.state_folder import naming_the_folder
from meshd.vocabulary import MB


def cache(
    clear: Annotated[bool, typer.Option("--clear", help="Erase them. A running node may stay on.")] = False,
    state: StateDir = None,
    as_json: Json = False,
) -> None:
    """Show how much of people's conversations this device keeps on its disk (--cache-disk-mb), or erase it."""
    from meshd.copies.disk import FOLDER

    folder, size_bytes = state_dir(state) / FOLDER, 0
    with naming_the_folder(folder):
        for path in folder.iterdir() if folder.is_dir() else ():
            with contextlib.suppress(FileNotFoundError):  # the node has just removed it
                size_bytes += path.stat().st_size
                if clear:
                    path.unlink()
    size_mb = -(-size_bytes // MB)
    if as_json:
        typer.echo(json.dumps({"folder": str(folder), "size_mb": size_mb, "erased": clear}))
    else:
        typer.echo(f"erased {size_mb} MB in {folder}" if clear else f"{size_mb} MB in {folder}")
