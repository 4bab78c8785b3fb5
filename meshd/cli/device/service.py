"""`meshd service`, which starts this device's node at boot and keeps it running.

`meshd.install.services` implements the service for each operating system. A service takes no flags, and reads its
settings from `meshd.toml` in the state folder.
"""

from __future__ import annotations

import json
from typing import Annotated, Any, Final

import typer

from meshd.cli.install import reported
from meshd.cli.shared import background
from meshd.cli.shared.common import Json, StateDir
from meshd.errors import LocalError
from meshd.install.bootstrap import InstallFailed
from meshd.install.services.choice import choose
from meshd.install.services.service import Service
from meshd.system.state_folder import holder_of

# `meshd service status` exits with this status if the service is not running.
NOT_RUNNING: Final = 3

app = typer.Typer(help="Start this device's node at boot and keep it running.", no_args_is_help=True)
User = Annotated[bool, typer.Option("--user", help="Use a per-user service, which does not need root.")]


@app.command()
def install(user: User = False, state: StateDir = None) -> None:
    """Start this device's node now and at every boot.

    Its settings (model, join …) are in meshd.toml in the state folder. After a change run this again."""
    service = choose(per_user=user, state=state)
    put_in_place(service)
    typer.echo(f"installed and started ({service.kind}): {service.file}")
    typer.echo(f"its log: {service.log}")
    if warning := service.warning():
        typer.echo(f"meshd: warning: {warning}", err=True)
    settings = service.state / "meshd.toml"
    if settings.exists():
        typer.echo(f"the node's settings are in {settings}; after changing them, run this command again")
    else:
        typer.echo(
            f"the node has no settings ({settings}). On the first device of a room, `meshd run MODEL` loads a model"
        )


@app.command()
def uninstall(user: User = False, state: StateDir = None) -> None:
    """Stop the node and remove the service. The state folder stays."""
    service = choose(per_user=user, state=state)
    if not service.file.exists():
        typer.echo("not installed")
        return
    with reported():
        service.check_rights()
        service.uninstall()
    typer.echo(f"removed ({service.kind}); {service.state} stays")


@app.command()
def status(user: User = False, state: StateDir = None, as_json: Json = False) -> None:
    """Print whether the service is installed and runs. Exit with 0 if it runs, 3 if not."""
    service = choose(per_user=user, state=state)
    document = describe(service)
    if as_json:
        typer.echo(json.dumps(document, indent=2))
    else:
        typer.echo(" ".join(f"{key}={value}" for key, value in document.items()))
    if not document["running"]:
        raise typer.Exit(NOT_RUNNING)


def describe(service: Service) -> dict[str, Any]:
    """Return the JSON document that `meshd service status --json` prints."""
    pid = service.pid()
    return {
        "kind": service.kind,
        "file": str(service.file),
        "installed": service.file.exists(),
        "running": pid is not None,
        "pid": pid,
        "state_dir": str(service.state),
    }


def put_in_place(service: Service) -> None:
    """Install and start a service, replacing any node that runs in the background. Raises LocalError."""
    with reported():
        service.check_rights()
        replaces = background.is_plain(service.state)
        # The running node may have been started with flags, which the service would lose.
        if not (replaces or service.file.exists()) and (pid := holder_of(service.state)):
            raise LocalError(
                f"meshd is already running (process {pid}): stop it with `meshd stop`, then run this again"
            )
        service.make_state_folder()
        if replaces:
            background.stop(service.state)
        try:
            service.install()
        except InstallFailed:
            if replaces and not holder_of(service.state):
                background.start(service.state)
            raise
