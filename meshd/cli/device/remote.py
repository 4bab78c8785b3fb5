"""`meshd remote on | off | status`, which controls whether members can connect to this device over the internet."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Final

import msgspec
import typer

from meshd.cli.shared import background, own_node
from meshd.cli.shared.common import Json, StateDir, api_key, state_dir, warn
from meshd.cli.shared.reports import status_of
from meshd.cli.shared.restart import wait_for
from meshd.client import Client, RequestFailed
from meshd.config_parsers import outside_address
from meshd.errors import LocalError, NotFound, UsageError
from meshd.node.remote import choice
from meshd.status.documents import OpenPort, RemoteStatus, to_json
from meshd.status.remote import describe_open_port
from meshd.vocabulary import MESH_PORT

_PATH: Final = "/admin/remote"
_REQUEST_TIMEOUT_S: Final = 90.0

app = typer.Typer(help="Let devices reach the room over the internet.", no_args_is_help=True, rich_markup_mode=None)


@app.command(short_help="Open a router port, so that remote devices can join.")
def on(
    address: Annotated[
        str | None,
        typer.Option(
            "--address",
            metavar="HOST[:PORT]",
            help="The public address that remote devices connect to: a DNS name, or a port that you forwarded in "
            "the router.",
        ),
    ] = None,
    state: StateDir = None,
    as_json: Json = False,
) -> None:
    """Open the mesh port to the internet with UPnP, or print the port forward to set up on the router.

    Only members and invited devices can connect. The HTTP port stays closed."""
    folder = state_dir(state)
    if address is not None:
        try:
            outside_address(address, MESH_PORT)
        except ValueError as error:
            raise UsageError(f"--address: {error}") from None
    url = own_node.url(folder, state)
    order = {"on": True, "address": address}
    if (opened := _ask(url, folder, order)) is None:
        typer.echo(
            "The room had no key (its shared secret). This node created one, and restarts to listen on the network.",
            err=True,
        )
        with Client([url], key=api_key(folder), timeout_s=_REQUEST_TIMEOUT_S) as client:
            wait_for(lambda: status_of(client).mesh_ids)
        opened = _ask(url, folder, order)
    if opened is None:
        raise LocalError(
            "the node did not restart with its new mesh key (the room's shared secret), so remote access is "
            "still off; `meshd logs` shows why"
        )
    _show(opened, as_json=as_json)
    if not as_json:
        typer.echo(
            "The room's devices and invites now use that address. "
            "`meshd remote status` shows when the address was last reached."
        )


@app.command(short_help="Close the router port, and disconnect remote devices.")
def off(state: StateDir = None, as_json: Json = False) -> None:
    """Disconnect the remote members, and have the router close the mesh port."""
    folder = state_dir(state)
    node = background.find(folder)
    before = node and _ask(node.url, folder)
    if node is None:
        choice.save(folder, None)
        if folder.is_dir() and not (folder / choice.EXCLUDED_FILE).exists():
            choice.save_excluded(folder, [])
    _show((node and _ask(node.url, folder, {"on": False})) or RemoteStatus(on=False), as_json=as_json)
    if before and before.by == "hand":
        warn(f"{before.address} was forwarded by hand, and stays open until you remove that rule in the router")


@app.command(short_help="Show whether remote access is on, and its address.")
def status(state: StateDir = None, as_json: Json = False) -> None:
    """Show whether this device accepts remote members, and when the room's open ports were last reached."""
    folder = state_dir(state)
    node = background.find(folder)
    remote = (node and _ask(node.url, folder)) or _while_stopped(folder)
    ports: list[OpenPort] = []
    if node is not None:
        with node.client() as client:
            ports = status_of(client).open_ports or []
    if as_json:
        typer.echo(json.dumps(to_json(remote) | {"open_ports": to_json(ports)}, indent=2))
        return
    _show(remote, as_json=False)
    for port in ports:
        typer.echo(describe_open_port(port))


def _while_stopped(folder: Path) -> RemoteStatus:
    if (chosen := choice.load(folder)) is None:
        return RemoteStatus(on=False)
    return RemoteStatus(
        on=True,
        address=str(chosen.outside) if chosen.outside else None,
        by="hand" if chosen.address else None,
        problem="this device's node is stopped; `meshd restart` starts it",
    )


def _ask(url: str, folder: Path, order: Mapping[str, object] | None = None) -> RemoteStatus | None:
    """Send the command `order`, if any, and return the remote access status. Return None if the node restarts first."""
    with Client([url], key=api_key(folder), timeout_s=_REQUEST_TIMEOUT_S) as client:
        try:
            answer = client.get(_PATH) if order is None else client.post(_PATH, order)
        except RequestFailed as error:
            if error.http_status == NotFound.status:
                raise LocalError("this device's node runs an older meshd: run `meshd restart`") from None
            raise
    return None if answer.get("restarts") else msgspec.convert(answer, RemoteStatus)


def _show(remote: RemoteStatus, *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps(msgspec.to_builtins(remote), indent=2))
        return
    typer.echo(f"remote access is {'on' if remote.on else 'off'}{f', at {remote.address}' if remote.address else ''}")
    if remote.address and remote.forward_to and remote.by != "none":
        leads = "has agreed to forward" if remote.by == "upnp" and not remote.problem else "must forward"
        typer.echo(f"The router {leads} that port, for TCP and UDP, to {remote.forward_to}.")
    if remote.disconnected:
        typer.echo(
            f"Disconnected: {', '.join(remote.disconnected)}. They keep the mesh key, and rejoin on the local network."
        )
    if remote.exposed:
        remedy = "run `meshd remote off` on the room's other devices too"
        warn(f"these members can still connect over the internet: {', '.join(remote.exposed)}; {remedy}")
    if remote.problem:
        warn(remote.problem)
