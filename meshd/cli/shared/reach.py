"""Finds the node that a command targets and queries its models, or reads the state folder if no node is running."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final
from urllib.parse import urlsplit

import typer

from meshd import node_names
from meshd.cli.shared import background
from meshd.cli.shared.common import api_key, state_dir, urls_of
from meshd.cli.shared.reports import held_alone, listed_in
from meshd.client import DEFAULT_URL, Client, NoEntry, RequestFailed
from meshd.errors import LocalError, MeshdError, StateError
from meshd.system.state_folder import holder_of

if TYPE_CHECKING:
    from meshd.gossip.room_list.service import SavedList

NO_NODE: Final = "no node runs on this device"
REMOVING_A_DEVICE: Final = (
    "To remove a device, run `meshd leave` on it, or remove it under Devices in `meshd dashboard`"
)


def default_url(state: Path | None) -> str:
    """Return the actual or configured URL of the state folder's node, falling back to the default port.

    Raises NoEntry if `--state-dir` names a folder without a running node, because another node may be using that
    address.
    """
    folder = state_dir(state)
    is_flag = state is not None and state != Path(os.environ.get("MESHD_STATE_DIR", ""))
    if is_flag and holder_of(folder) is None:
        raise NoEntry(f"no node runs in {folder}: `meshd restart --state-dir {shlex.quote(str(folder))}` starts it")
    with suppress(MeshdError):
        if urlsplit(own := background.own_url(folder)).port:
            return own
    return DEFAULT_URL


def connect(urls: Iterable[str] | None, state: Path | None, *, timeout_s: float = 60.0, flag: str = "--url") -> Client:
    """Return a client for the nodes at ``urls``, or else for the state folder's node.

    Its key is MESHD_API_KEY, or comes from that folder.
    """
    return Client(urls_of(urls or [default_url(state)], flag), key=api_key(state_dir(state)), timeout_s=timeout_s)


def foreign_urls(given: Sequence[str] | None, state: Path | None) -> list[str]:
    """Return the URLs of the node that a command targets, or an empty list if it is the state folder's own node.

    Even without ``--url`` and ``--state-dir`` the target may be another node, because a container or another user's
    service may listen at this device's address.
    """
    folder = state_dir(state)
    if not given and (state is not None or holder_of(folder)):
        return []
    own = background.own_url(folder)
    urls = urls_of(given) if given else [own]
    if [urlsplit(url).netloc.replace("localhost", "127.0.0.1") for url in urls] != [urlsplit(own).netloc]:
        return urls
    return urls if holder_of(folder) is None and _listens(own) else []


def _listens(url: str) -> bool:
    try:
        with Client(url, timeout_s=5.0) as client:
            client.text("/healthz")
    except (NoEntry, RequestFailed):
        return False
    return True


def reach(foreign: Sequence[str], folder: Path) -> Client | None:
    """Return a client for the ``foreign`` URLs, or else for the state folder's node; None if that node is stopped."""
    if foreign:
        return Client(foreign, key=api_key(folder))
    node = background.find(folder)
    return node.client() if node else None


def order(client: Client, action: str, **body: str | bool) -> dict[str, Any]:
    """POST ``/admin/ACTION``. Raises LocalError for a node that is older than the endpoint."""
    if "models" not in client.get("/status"):
        raise LocalError(
            f"this node is an older meshd, which cannot {action} on request: run `meshd stop` on its device"
        )
    answer: dict[str, Any] = client.post(f"/admin/{action}", body)
    return answer


def unlist(client: Client, model: str, *, delete: bool = False) -> str:
    """Remove a model from the model list and return its name. If `delete` is set, all devices also delete its files."""
    if listed_in(client) is None:
        raise LocalError("this node is an older meshd, which has no shared model list: leave out --room, or upgrade it")
    done = order(client, "unload", model=model, room=True, delete=delete)
    if done["unreached"]:
        typer.echo(
            f"the change has not reached {', '.join(done['unreached'])} yet (not responding, or running an "
            "older meshd); until it does, the previous model list applies there",
            err=True,
        )
    return str(done["model"])


def held_only_here(folder: Path) -> str:
    """Return, as text, the layers that only the state folder's node serves; "" if there are none or it has no peers."""
    peers = background.peers(folder)
    if not (peers and peers.me and len(peers.present) > 1):
        return ""
    return ", ".join(held_alone(peers.me, peers.peers))


def is_device(name: str, folder: Path) -> bool:
    """Return whether the state folder's node knows a device with this name, online or offline."""
    peers = background.peers(folder)
    return peers is not None and any(peer.name.lower() == node_names.spelled(name).lower() for peer in peers.everybody)


def kept(folder: Path) -> dict[str, bool]:
    """Return the models that `meshd run` saved for the node to reload at its next start.

    Each name maps to True if the model should run on this node only, rather than across the room.
    """
    from meshd.hosting.lifecycle import kept_models

    try:
        return kept_models.read(background.settings(folder))
    except MeshdError:  # A node with invalid settings cannot start, so it would load no models.
        return {}


def saved_list(folder: Path) -> SavedList:
    """Read the model list and this node's local overrides, as last saved in the state folder."""
    from meshd.gossip.room_list import service

    try:
        return service.read(folder)
    except StateError:  # The node also starts with an empty list in this case, and recovers it from its peers.
        return service.SavedList()


def returning(folder: Path) -> list[str]:
    """Return the models that the node will load at its next start, according to its saved model list.

    The most recently run model comes first.
    """
    saved = saved_list(folder)
    asked = [record for record in saved.records if record.listed and record.asked]
    asked.sort(key=lambda record: -record.ran)
    return [record.model.name for record in asked if saved.own.stopped.get(record.model.name) != record.asked]


def ran_here(folder: Path) -> dict[str, int]:
    """Return a sequence number for each model that was run on this node only. A higher number means a more recent run."""
    return saved_list(folder).own.ran_here


def no_node_hint(folder: Path) -> str:
    """Return a message that says how to start the stopped node, and which models it will reload."""
    names = ", ".join([*kept(folder), *returning(folder)])
    return f"{NO_NODE}: `meshd restart` or `meshd run MODEL` starts one" + (f", and reloads {names}" if names else "")


def last_known_list(state: Path) -> dict[str, str]:
    """Map model names to digests, from this device's last copy of the room's model list."""
    return {record.model.name: record.model.digest for record in saved_list(state).records if record.listed}
