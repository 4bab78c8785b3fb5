"""`meshd cache`, which shows or erases this device's on-disk prompt cache."""

from __future__ import annotations

import json
from typing import Annotated

import typer

from meshd.cli.shared.common import Json, StateDir, state_dir
from meshd.system.deletion import size_of
from meshd.system.state_folder import naming_the_folder
from meshd.vocabulary import MB


def cache(
    clear: Annotated[bool, typer.Option("--clear", help="Erase the prompt cache. The node can keep running.")] = False,
    state: StateDir = None,
    as_json: Json = False,
) -> None:
    """Show the size of this device's prompt cache on disk (--cache-disk-mb), or erase it."""
    from meshd.chain.prefix_cache import disk

    folder = state_dir(state) / disk.FOLDER
    with naming_the_folder(folder):
        size_bytes = size_of(disk.own_files(folder))
        if clear:
            disk.erase(folder)
    size_mb = -(-size_bytes // MB)
    if as_json:
        typer.echo(json.dumps({"folder": str(folder), "size_mb": size_mb, "erased": clear}))
    else:
        typer.echo(f"erased {size_mb} MB in {folder}" if clear else f"{size_mb} MB in {folder}")
