"""Provides this device's node to commands, starting it if necessary. Functions raise LocalError or UsageError."""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path
from typing import Final

import typer

from meshd import system
from meshd.cli.install import reported
from meshd.cli.shared import background
from meshd.cli.shared.background import RunningNode
from meshd.cli.shared.bring_up import bring_up
from meshd.cli.shared.common import state_dir, warn
from meshd.cli.shared.reach import foreign_urls, kept, returning
from meshd.cli.shared.reports import peers_of
from meshd.cli.shared.restart import wait_for
from meshd.client import NoEntry
from meshd.errors import LocalError, MeshdError
from meshd.install.services.choice import installed, state_for_root
from meshd.install.services.service import FileService
from meshd.links.identity import node_key
from meshd.system.state_folder import holder_of
from meshd.system.work_limit import WorkLimit

MODEL_DISCOVERY_TIMEOUT_S: Final = 15.0
DISCOVERY_S: Final = 4.0  # A newly started node discovers its peers within this time.


def ensure(folder: Path) -> RunningNode:
    """Return the running node of the state folder ``folder``, starting it first if necessary."""
    if (node := background.find(folder)) is not None:
        return node
    node = start(folder)
    typer.echo(f"started this device's node at {node.url}; `meshd stop` stops it", err=True)
    return node


def explained(error: NoEntry) -> NoEntry:
    """Reword a refused connection to say that this device's node is stopped, if that is the cause."""
    with suppress(MeshdError):  # The node's address cannot be determined if its settings are invalid.
        folder = state_dir(None)
        own = background.own_url(folder)
        is_meant = error.refused_at.replace("//localhost:", "//127.0.0.1:") == own
        if is_meant and holder_of(folder) is None:
            remedy = "`meshd restart` or `meshd run MODEL` starts it, and `meshd logs` shows why it stopped"
            return NoEntry(f"this device's node ({own}) is stopped: {remedy}")
    return error


def state_to_control(given: Path | None) -> Path | None:
    """Return the state folder of the node to stop or start, or None for the default folder.

    Under sudo, the default folder is root's and usually has no node, so the system service's folder is used instead.
    """
    if given is not None or os.environ.get("MESHD_STATE_DIR"):
        return given
    return state_for_root(state_dir(None))


def start(folder: Path) -> RunningNode:
    """Start the state folder's node through its boot service, or as a background process if it has no service."""
    if (service := installed(folder)) is None:
        return background.start(folder)
    try:
        with reported():
            service.start()
    except LocalError as error:
        if isinstance(service, FileService):
            raise
        # On a Mac and on Windows, an owner who may stop the service may lack the right to start it.
        warn(
            f"the node runs without its service until the next boot ({error.message}), so it will not be "
            "restarted automatically if it crashes"
        )
        return background.start(folder)
    return of_service(folder)


def of_service(folder: Path) -> RunningNode:
    """Wait for the node that a service is starting."""
    service = installed(folder)
    pid = service.pid() if service else None

    def used_s() -> float:
        return sum(map(system.processor_s, (pid, *system.descendants(pid)))) if pid else 0.0

    limit = WorkLimit(background.START_S, used_s, time.monotonic())
    while (node := wait_for(lambda: background.find(folder), 1.0)) is None:
        if limit.is_over(time.monotonic()):
            raise LocalError(f"the service's node did not start: {background.last_error(folder)}")
    return node


def url(folder: Path, state: Path | None = None) -> str:
    """Return the address of the node that answers on this device, which may be a container's or another user's."""
    return next(iter(foreign_urls(None, state)), None) or ensure(folder).url


def url_for_asking(folder: Path) -> str | None:
    """Return the URL of this device's node. If the node is stopped, start it and wait for the room's model.

    Return None without starting anything if the node has never run, if it has neither a model nor a room, or if another
    node already listens at its address.
    """
    if holder_of(folder):
        return background.own_url(folder)
    if not os.path.exists(folder / node_key.KEY_FILE) or foreign_urls(None, None):  # noqa: PTH110 - Unlike pathlib, os.path never raises here.
        return None
    settings = background.settings(folder)
    if not (settings.models or settings.join or settings.mesh_key_path.exists() or kept(folder) or returning(folder)):
        return None
    node = ensure(folder)
    with node.client() as client:
        if served := wait_for(lambda: peers_of(client).models, MODEL_DISCOVERY_TIMEOUT_S):
            bring_up(client, next(iter(served)), "", here=False, named=False)
    return node.url
