"""``meshd logs | restart | leave``: read an unattended node's log, restart it, or take it out of the room."""

from __future__ import annotations

import json
import time
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Annotated, Final
from urllib.parse import urlencode

import typer

from meshd import __version__, node_names
from meshd.cli.install import reported
from meshd.cli.shared import background, own_node
from meshd.cli.shared.common import Json, NodeUrl, StateDir, api_key, state_dir, warn
from meshd.cli.shared.reach import foreign_urls, held_only_here, kept, returning
from meshd.cli.shared.reports import peers_of, status_of
from meshd.cli.shared.restart import restart as restart_node
from meshd.cli.shared.restart import restart_peer
from meshd.client import Client, NoEntry, RequestFailed
from meshd.errors import LocalError, NotFound, NotReady, UsageError
from meshd.install import shell
from meshd.install.services.choice import installed
from meshd.system.state_folder import LOG_FILE, naming_the_folder

# Releases that predate `meshd upgrade` all report this version. They cannot restart into another installation.
LEGACY_VERSION: Final = "0.1.0"
_POLL_S: Final = 0.5

Node = Annotated[
    str | None, typer.Option("--node", metavar="NAME", help="Print the log of this other node of the room.")
]
Tail = Callable[[int | None], tuple[list[str], int]]
"""A function that returns the log lines after a cursor (or the last lines, given None) and the next cursor."""


def logs(
    follow: Annotated[bool, typer.Option("--follow", "-f", help="Print new lines until Ctrl-C.")] = False,
    node: Node = None,
    lines: Annotated[
        int, typer.Option("--lines", "-n", min=0, max=10_000, help="Number of recent lines to print.")
    ] = 100,
    url: NodeUrl = None,
    state: StateDir = None,
    as_json: Json = False,
) -> None:
    """Print the log of this device's node, or of another one."""
    if as_json and follow:
        raise UsageError("--follow cannot be combined with --json, which prints one document and exits; use only one")
    folder, foreign = state_dir(state), foreign_urls(url, state)
    with ExitStack() as stack:
        if foreign or node is not None:
            client = stack.enter_context(Client(foreign or own_node.ensure(folder).url, key=api_key(folder)))
            tail = _over_http(client, node, lines)
        else:
            tail = _from_file(folder / LOG_FILE, lines)
        found, cursor = tail(None)
        if as_json:
            typer.echo(json.dumps({"lines": found}, ensure_ascii=False, indent=2))
            return
        while True:
            for line in found:
                typer.echo(line)
            if not follow:
                return
            time.sleep(_POLL_S)
            found, cursor = _next_lines(tail, cursor)


def _next_lines(tail: Tail, cursor: int) -> tuple[list[str], int]:
    """Return the log lines after `cursor`, and the next cursor. Return no lines while the node is restarting."""
    try:
        with suppress(NoEntry):
            return tail(cursor)
    except RequestFailed as error:
        if error.http_status not in (NotReady.status, NotFound.status):
            raise
    return [], cursor


def _from_file(log: Path, count: int) -> Tail:
    with naming_the_folder(log.parent):
        if not log.exists():
            raise LocalError(f"there is no log in {log.parent} yet: `meshd restart` starts a node that keeps one")
        log.open("rb").close()
    return lambda after: shell.tail(log, count, after)


def _over_http(client: Client, node: str | None, count: int) -> Tail:
    def tail(after: int | None) -> tuple[list[str], int]:
        query = {
            name: value for name, value in (("node", node), ("lines", count), ("after", after)) if value is not None
        }
        answer = client.get(f"/admin/logs?{urlencode(query)}")
        return answer["lines"], answer["cursor"]

    if status_of(client).version == LEGACY_VERSION:
        raise LocalError(
            "that node runs an older meshd, which cannot serve logs; run `meshd upgrade` on its device first"
        )
    if node is not None:
        _wait_for_peer(client, node)
    return tail


def _wait_for_peer(client: Client, name: str) -> None:
    """Wait until a newly started node has discovered the peer ``name``, or its discovery time is over."""
    while status_of(client).uptime_s < own_node.DISCOVERY_S:
        if any(peer.name == node_names.spelled(name) for peer in peers_of(client).everybody):
            return
        time.sleep(_POLL_S)


def restart(node: Node = None, url: NodeUrl = None, state: StateDir = None) -> None:
    """Restart or start this device's node with the installed version. Other nodes take over its requests; models stay."""
    if not url:
        state = own_node.state_to_control(state)
    folder, foreign = state_dir(state), foreign_urls(url, state)
    if len(foreign) > 1:
        raise UsageError("--url: give only one node")
    if node is not None:
        with Client(foreign or own_node.ensure(folder).url, key=api_key(folder)) as client:
            _wait_for_peer(client, node)
            typer.echo(f"{restart_peer(client, node)} is running")
        return
    if foreign:
        with Client(foreign, key=api_key(folder)) as client:
            restart_node(client, anew=True)
    elif background.find(folder) is None:
        own_node.ensure(folder)
    else:
        restart_own(folder)
    names = "" if foreign else ", ".join([*kept(folder), *returning(folder)])
    typer.echo("the node is running" + (f", and reloads {names}" if names else ""))


def restart_own(folder: Path) -> None:
    """Restart the state folder's node, so that it runs the software that is installed now."""
    with own_node.ensure(folder).client() as client:
        if status_of(client).version != LEGACY_VERSION:
            restart_node(client, anew=True)
            return
    if (service := installed(folder)) is not None:
        with reported():
            service.check_rights()
            service.install()
        own_node.of_service(folder)
    else:
        typer.echo(
            f"this node is older than {__version__}: it restarts in the "
            "background, without its previous command-line flags",
            err=True,
        )
        background.stop(folder)
        background.start(folder)


def leave(state: StateDir = None) -> None:
    """Leave the room: stop this device's node, and delete the room's key, addresses, model list and cached prompts.

    Downloaded models are kept."""
    from meshd.node.leaving import forget_room, require_own_key

    folder = state_dir(state)
    # --insecure-lan is safe here, because this only reads the settings and opens no port.
    key = background.settings(folder, ["--insecure-lan"]).mesh_key_path
    if not key.exists():
        typer.echo("this device is in no room: it has no mesh key (a room's shared secret), so nothing changed")
        return
    require_own_key(folder, key)
    service = installed(folder)
    with reported():
        if service is not None:
            service.check_rights()
        if layers := held_only_here(folder):
            warn(
                f"only this device holds layers {layers}, so the model may stop working on the other devices; "
                "`meshd doctor` on another device shows what is missing"
            )
        if service is not None:
            service.uninstall()
    background.stop(folder)
    forget_room(folder, key)
    at_boot = ", and no longer starts at boot" if service else ""
    typer.echo(
        f"this device has left the room{at_boot}; its downloaded models are "
        "kept, and `meshd join LINK` joins the room again"
    )
