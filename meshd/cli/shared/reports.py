"""Fetches and parses a node's JSON reports, such as ``/status`` and ``/mesh/peers``. Raises what the client raises."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar
from urllib.parse import quote

from meshd.client import Client, RequestFailed
from meshd.errors import ModelNotFound, NotFound, NotReady
from meshd.models.names import find_model
from meshd.status.documents import (
    HiveDocument,
    ListedEntry,
    ModelEntry,
    ModelsDocument,
    PeerEntry,
    PeersDocument,
    RoomDocument,
    StatusDocument,
    to_json,
)
from meshd.status.reader import read

_Entry = TypeVar("_Entry", bound=ModelEntry)


def status_of(client: Client) -> StatusDocument:
    """Fetch the node's ``/status``."""
    return read(StatusDocument, client.get("/status"))


def peers_of(client: Client, model: str = "") -> PeersDocument:
    """Fetch the room's nodes, with their layers and verification status for ``model`` (default: each node's first model)."""
    query = f"?model={quote(model, safe='')}" if model else ""
    return read(PeersDocument, client.get(f"/mesh/peers{query}"))


def first_hive(client: Client) -> HiveDocument:
    """Fetch the room's layer coverage for the node's first model."""
    return read(HiveDocument, client.get("/mesh/hive"))


def hive_of(client: Client, name: str) -> HiveDocument | None:
    """Fetch a model's layer coverage, or None if the node does not know it. Older nodes report only their own model."""
    try:
        hive = read(HiveDocument, client.get(f"/mesh/hive?model={quote(name, safe='')}"))
    except RequestFailed as error:
        if error.http_status not in (ModelNotFound.status, NotReady.status):
            raise
        return None
    return hive if hive.model == name else None


def listed_in(client: Client) -> dict[str, ListedEntry] | None:
    """Fetch the room's model list, keyed by name; None if the node's version has no such list."""
    try:
        return {row.name: row for row in read(ModelsDocument, client.get("/mesh/models")).models}
    except RequestFailed as error:
        if error.http_status != NotFound.status:
            raise
    return None


def room_of(client: Client, *, events: bool = False) -> RoomDocument:
    """Fetch `/mesh/room`, a consistent snapshot of all the node's reports."""
    return read(RoomDocument, client.get("/mesh/room?events=1" if events else "/mesh/room"))


def model_among(models: Sequence[_Entry], name: str) -> _Entry | None:
    """Find a node's model by name, with or without the suffix that ``--dtype`` adds; None if there is none."""
    by_name = {model.model.partition("@")[0]: model for model in models} | {model.model: model for model in models}
    return by_name.get(find_model(name, by_name) or "")


def held_alone(node: PeerEntry, others: Sequence[PeerEntry]) -> list[str]:
    """Return the layer ranges that only `node` serves, using the same rule as `mass-equip`."""
    from meshd.fleet.actions.rolling import unreplicated_ranges
    from meshd.fleet.documents.node import SeenPeer

    return unreplicated_ranges(SeenPeer.read(to_json(node)), map(SeenPeer.read, to_json(others)))
