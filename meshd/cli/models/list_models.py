"""`meshd list`, which lists the models of this device and its room, and `meshd models`, which lists the local store."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from meshd.cli.models.choices import size_text, weight_mb
from meshd.cli.models.ps import loaded_models
from meshd.cli.models.table import ModelsTable, quantisation_label
from meshd.cli.pulling.pull import document_of, held_mb
from meshd.cli.shared import background
from meshd.cli.shared.common import Json, ModelsDir, NodeUrl, StateDir, console, show, state_dir, warn
from meshd.cli.shared.reach import foreign_urls, reach
from meshd.cli.shared.reports import listed_in
from meshd.errors import StateError, StoreFull
from meshd.models.storage.downloads import describe
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.status.documents import ListedEntry, to_json

_Row = Mapping[str, Any]


def _listed(url: Sequence[str] | None, state: Path | None) -> dict[str, ListedEntry]:
    client = reach(foreign_urls(url, state), state_dir(state))
    if client is None:
        return {}
    with client:
        return listed_in(client) or {}


def _readable(store: ModelStore) -> list[StoredModel]:
    """Return the store's readable models, and warn about the others, such as those owned by another user."""
    names = store.names()
    try:
        store.register_unlisted_folders()
    except (StateError, StoreFull) as error:
        warn(f"models that were copied into the models folder by hand are not shown: {error.message}")
    found = store.models()
    for name in sorted(set(names) - {model.name for model in found}):
        warn(f"{name} cannot be read from {store.root}: `meshd verify {name}` says why")
    return found


def list_models(
    url: NodeUrl = None, state: StateDir = None, models_dir: ModelsDir = None, as_json: Json = False
) -> None:
    """List the models on this device and in the room."""
    store = background.store(state_dir(state), models_dir)
    stored = _readable(store)
    rows: dict[str, dict[str, Any]] = {
        model.name: {**document_of(model), "weight_mb": weight_mb(model.spec), "room": None} for model in stored
    }
    for loaded in loaded_models(url, state):
        elsewhere = {"name": loaded.model, "digest": loaded.digest, "dtype": loaded.dtype, "bytes": 0, "path": None}
        if loaded.quantisation:
            elsewhere["quantization"] = loaded.quantisation
        rows.setdefault(loaded.model, elsewhere)["room"] = loaded.room
    for name, listed in _listed(url, state).items():
        row = rows.setdefault(name, {"name": name, "digest": listed.digest, "dtype": None, "bytes": 0, "path": None})
        if listed.state.is_halted or not row.get("room"):
            row["room"] = listed.state.value
        if listed.gone:
            row["gone"] = to_json(listed.gone)
    for download in store.downloads.all():
        name = download.name
        row = rows.setdefault(
            name, {"name": name, "digest": None, "dtype": None, "bytes": 0, "path": None, "room": None}
        )
        row.setdefault("downloads", []).append(download.document())
    show(lambda: list(rows.values()), _list_table, as_json=as_json, watch=False)


def _list_table(rows: Sequence[_Row]) -> RenderableType:
    cells = [
        {
            "name": row["name"],
            "digest": (row["digest"] or "")[:8],
            "quant": quantisation_label(row["name"], row.get("quantization"), row["dtype"]),
            "weights": _weights(row) if row["path"] else row.get("downloads") and "unfinished",
            "room": row["room"],
        }
        for row in rows
    ]
    if not cells:
        return "no models yet: `meshd run` offers some"
    notes = [Text(f"{row['name']}: {gone['text']}: {gone['remedy']}") for row in rows if (gone := row.get("gone"))]
    notes += [Text(describe(download)) for row in rows for download in row.get("downloads", ())]
    return Group(ModelsTable(cells), *notes)


def _weights(row: _Row) -> str:
    """Format the size of a model's weights on this disk, with the number of layers if only some are stored.

    Spare layers (stored only for failover) may be evicted, so they do not count towards a complete model.
    """
    size = size_text(row["weight_mb_on_disk"])
    spares = min(row["spare_layers"], row["layers_on_disk"])
    kept = row["layers_on_disk"] - spares
    if kept == row["num_layers"]:
        return size
    as_spares = f", {spares} more as spares" if spares else ""
    return f"{size} ({kept} of {row['num_layers']} layers{as_spares})"


def models(state: StateDir = None, models_dir: ModelsDir = None, as_json: Json = False) -> None:
    """List the models stored on this device, in detail.

    "test outputs" shows whether the model's reference outputs (its qspec) are recorded. Nodes are verified against them."""
    store = background.store(state_dir(state), models_dir)
    found = _readable(store)
    if as_json:
        typer.echo(json.dumps([document_of(model) for model in found], indent=2))
        return
    rows = [
        {
            "name": model.name,
            "layers": str(model.spec.num_layers),
            "quant": quantisation_label(model.name, model.quantisation, model.spec.dtype),
            "MB": str(held_mb(model)),
            "test outputs": "recorded" if model.qspec.exists() else "missing",
            "digest": model.spec.digest,
        }
        for model in found
    ]
    console.print(ModelsTable(rows) if found else "no models yet: meshd pull smollm2-135m")
    for download in store.downloads.all():
        typer.echo(describe(download.document()))
