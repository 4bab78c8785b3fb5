"""`meshd identity`, which shows or replaces this device's node key."""

from __future__ import annotations

import json

import typer

from meshd.cli.shared.common import Json, StateDir, state_dir
from meshd.errors import LocalError
from meshd.links.identity import node_key
from meshd.system.state_folder import StateFolder

app = typer.Typer(help="Show or replace this device's node identity (its unique ID).", no_args_is_help=True)


@app.command()
def show(state: StateDir = None, as_json: Json = False) -> None:
    """Print this device's node ID."""
    folder = state_dir(state)
    key = node_key.show(folder)
    if key is None:
        raise LocalError(f"no identity in {folder} yet; the first `meshd start` creates this device's node ID")
    document = {"node_id": key.node_id, "public_key": key.public.hex(), "state_dir": str(folder)}
    typer.echo(json.dumps(document, indent=2) if as_json else key.node_id)


@app.command()
def new(state: StateDir = None) -> None:
    """Create a new identity for a device whose disk was cloned. Stop the node first."""
    with StateFolder(state_dir(state)) as folder:
        key = node_key.renew(folder)
    typer.echo(key.node_id)
