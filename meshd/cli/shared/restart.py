"""Restarts a node in place, keeping its flags and process, so that it loads its first mesh key or a new engine."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import Final, TypeVar

import typer

from meshd.cli.shared.reports import peers_of
from meshd.client import Client, NoEntry, RequestFailed
from meshd.errors import LocalError, NotFound
from meshd.install.upgrade.trial import HAND_OVER_S

# This is how long to wait for a restarted node to respond again.
RESTART_S: Final = 60.0

_T = TypeVar("_T")


def wait_for(condition: Callable[[], _T], timeout_s: float = RESTART_S) -> _T | None:
    """Poll `condition` until it is truthy and return its value, or None on timeout. An unreachable node is retried."""
    give_up = time.monotonic() + timeout_s
    while time.monotonic() < give_up:
        with suppress(NoEntry):
            if value := condition():
                return value
        time.sleep(0.1)
    return None


def restart(node: Client, *, anew: bool = False) -> None:
    """Restart a node and wait until it responds again. Raises LocalError.

    If `anew` is set, the node restarts with the software that is currently installed.
    """
    before = wait_for(lambda: _epoch(node))
    try:
        node.post("/admin/restart", {"anew": anew})
    except RequestFailed as error:
        if error.http_status == NotFound.status:
            raise LocalError("the node is too old to restart itself: stop it, and start it again") from None
        raise LocalError(f"the node is still running, and was not restarted: {error}") from None
    typer.echo("restarting this device's node", err=True)
    if not wait_for(lambda: _epoch(node) not in (before, None), HAND_OVER_S if anew else RESTART_S):
        raise LocalError("this device's node has not come back; `meshd logs` shows why")


def restart_peer(client: Client, node: str) -> str:
    """Restart any node of the room. Return its name when it is back. Raises LocalError, RequestFailed."""
    before = {(peer.node_id, peer.epoch) for peer in peers_of(client).everybody}
    name: str = client.post("/admin/device", {"node": node, "action": "restart"})["node"]
    typer.echo(f"restarting {name}", err=True)

    def is_back() -> bool:
        alive = (peer for peer in peers_of(client).everybody if peer.is_alive)
        return any(peer.name == name and (peer.node_id, peer.epoch) not in before for peer in alive)

    if not wait_for(is_back, HAND_OVER_S):
        raise LocalError(f"{name} has not come back; `meshd logs` on that device shows why")
    return name


def _epoch(node: Client) -> int | None:
    own = peers_of(node).me
    return own.epoch if own else None
