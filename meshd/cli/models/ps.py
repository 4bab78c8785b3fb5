"""`meshd ps`, which lists the models that are loaded on this device and in the room."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from rich.console import Group, RenderableType
from rich.text import Text

from meshd.cli.models.table import ModelsTable, quantisation_label
from meshd.cli.shared.common import Json, NodeUrl, StateDir, Watch, show, state_dir, warn
from meshd.cli.shared.reach import foreign_urls, no_node_hint, reach
from meshd.cli.shared.reports import hive_of, listed_in, peers_of, status_of
from meshd.client import Client, RequestFailed
from meshd.errors import NotFound
from meshd.models.dtypes import file_format
from meshd.status.documents import HiveDocument, PlacementRow, to_json
from meshd.status.model import ModelState, ModelStatus
from meshd.system.state_folder import holder_of
from meshd.vocabulary import LayerRange

_STATE_WORDS: Final = {ModelState.PROVING: "checking", ModelState.OBSERVER: "no layers"}


@dataclass(frozen=True, slots=True)
class LoadedModel:
    """One model's row in `meshd ps`.

    `here`, `layers`, `device` and `placement` describe the queried node. `room` summarises the model's layer coverage
    across the room.
    """

    model: str
    digest: str | None
    dtype: str | None
    here: ModelStatus | None
    layers: LayerRange | None
    device: str | None
    context_length: int | None
    nodes: list[str]
    room: str | None
    placement: Sequence[PlacementRow] = ()
    quantisation: str | None = None

    def json(self) -> dict[str, Any]:
        return {
            "model": self.model,
            "digest": self.digest,
            "dtype": self.dtype,
            "state": self.here and self.here.state,
            "reason": self.here and (self.here.reason.text or None),
            "layers": self.layers and self.layers.json(),
            "device": self.device,
            "context_length": self.context_length,
            "nodes": self.nodes,
            "room": self.room,
            "placement": to_json(self.placement),
        }


def loaded_models(url: Sequence[str] | None, state: Path | None) -> list[LoadedModel]:
    """Return the room's models, starting with those of the queried node."""
    client = reach(foreign_urls(url, state), state_dir(state))
    if client is None:
        return []
    with client:
        status = status_of(client)
        peers = peers_of(client)
        own = {model.model: model for model in status.models}
        heard = [peer for peer in peers.present if not peer.is_suspect]
        held = [(peer.name, model.model) for peer in heard for model in peer.models if model.layers]
        listed = (listed_in(client) or {}).values()
        contexts = {row.name: row.context_length for row in listed if row.state == ModelState.READY}
        models = {**own, **peers.models}
        has_gguf = any(model.dtype and file_format(model.dtype) == "gguf" for model in models.values())
        quantisations = _quantisations(client) if has_gguf else {}
        rows = []
        for name, model in models.items():
            here = own.get(name)
            hive = hive_of(client, name)
            row = LoadedModel(
                model=name,
                digest=model.digest,
                dtype=model.dtype,
                here=here.judged if here else None,
                layers=here.layers if here else None,
                device=status.device if here and here.layers else None,
                context_length=(here and here.context_length) or contexts.get(name),
                nodes=[node for node, its in held if its == name],
                room=_in_room(hive),
                placement=here.placement if here else (),
                quantisation=quantisations.get(model.digest or ""),
            )
            rows.append(row)
        return rows


def _quantisations(client: Client) -> dict[str, str]:
    """Return the quantisation of each GGUF model by digest. A node too old to have Ollama's API reports none."""
    try:
        tags = client.get("/api/tags")["models"]
    except RequestFailed as error:
        if error.http_status != NotFound.status:
            warn(f"the node did not report its models' quantisations: {error.message}")
        return {}
    return {tag["digest"]: tag["details"]["quantization_level"] for tag in tags if tag["details"]["format"] == "gguf"}


def _in_room(hive: HiveDocument | None) -> str | None:
    if hive is None:
        return None
    return ModelState.IDLE.value if hive.idle else hive.summary


def ps(url: NodeUrl = None, state: StateDir = None, watch: Watch = False, as_json: Json = False) -> None:
    """List the loaded models, on this device and in the room."""

    def fetch() -> Sequence[object]:
        rows = loaded_models(url, state)
        return [row.json() for row in rows] if as_json else rows

    def draw(rows: Sequence[LoadedModel]) -> RenderableType:
        if rows or holder_of(state_dir(state)) or foreign_urls(url, state):
            return _ps_table(rows)
        return no_node_hint(state_dir(state))

    show(fetch, draw, as_json=as_json, watch=watch)


def _ps_table(rows: Sequence[LoadedModel]) -> RenderableType:
    cells = [
        {
            "model": row.model,
            "quant": quantisation_label(row.model, row.quantisation, row.dtype),
            "state": _describe_state(row.here) if row.here else None,
            "layers": str(row.layers) if row.layers else None,
            "device": row.device,
            "context": str(row.context_length) if row.context_length else None,
            "nodes": str(len(row.nodes)),
            "room": row.room,
        }
        for row in rows
    ]
    if not cells:
        return "no model is loaded: `meshd run` offers some"
    beside_gpus = [_placement_text(row) for row in rows if len(row.placement) > 1]
    return Group(ModelsTable(cells), *beside_gpus)


def _placement_text(row: LoadedModel) -> Text:
    lines = [f"  {share.device}: {share.weights_mb} MB, {share.holds}" for share in row.placement]
    return Text("\n".join([f"{row.model} on this node:", *lines]))


def _describe_state(status: ModelStatus) -> str:
    if status.state == ModelState.FAILED:
        return f"failed: {status.reason.text}"
    if status.is_starting:
        return "starting"
    return _STATE_WORDS.get(status.state, status.state.value)
