"""``meshd ps``: the models that are loaded, here and in the room."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from rich.console import RenderableType

from meshd.cli.common import Json, NodeUrl, StateDir, Watch, plain_table, show, state_dir
from meshd.cli.model_state import Document, models_of, present, room_models, state_of
from meshd.cli.reach import foreign_urls, hive_of, listed_in, no_node_hint, reach
from meshd.models.names import short_name
from meshd.status.doctor.finding import span
from meshd.status.doctor.layers import summary
from meshd.system.state_folder import holder_of


def loaded_models(url: Sequence[str] | None, state: Path | None) -> list[dict[str, Any]]:
    """A row for each model of the room. ``state``, ``layers`` and ``device`` are the asked node's."""
    room = reach(foreign_urls(url, state), state_dir(state))
    if room is None:
        return []
    with room:
        status, peers = room.get("/status"), room.get("/mesh/peers")
        own = {model["model"]: model for model in models_of(status)}
        heard = [peer for peer in present(peers) if peer["state"] != "suspect"]
        held = [(peer["name"], model["model"]) for peer in heard for model in models_of(peer) if model["layers"]]
        ready = {name: row for name, row in (listed_in(room) or {}).items() if row["state"] == "ready"}
        rows = []
        for name, model in {**own, **room_models(peers)}.items():
            here, hive = own.get(name, {}), hive_of(room, name)
            rows.append(
                {
                    **{key: model.get(key) for key in ("model", "digest", "dtype")},
                    **{key: here.get(key) or None for key in ("state", "reason", "layers")},
                    "device": status.get("device") if here.get("layers") else None,
                    "context_length": here.get("context_length") or ready.get(name, {}).get("context_length"),
                    "nodes": [node for node, its in held if its == name],
                    "room": hive and ("idle" if hive.get("idle") else summary(hive)),
                }
            )
        return rows


def ps(url: NodeUrl = None, state: StateDir = None, watch: Watch = False, as_json: Json = False) -> None:
    """The models that are loaded, here and in the room."""

    def draw(rows: Sequence[Document]) -> RenderableType:
        if rows or holder_of(state_dir(state)) or foreign_urls(url, state):
            return _ps_table(rows)
        return no_node_hint(state_dir(state))

    show(lambda: loaded_models(url, state), draw, as_json=as_json, watch=watch)


def _ps_table(rows: Sequence[Document]) -> RenderableType:
    cells = [
        {
            "model": row["model"],
            "dtype": row["dtype"],
            "here": f"failed: {row['reason']}" if row["state"] == "failed" else _in_words(state_of(row)),
            "layers": row["layers"] and span(row["layers"]),
            "device": row["device"],
            "context": row["context_length"] and str(row["context_length"]),
            "nodes": str(len(row["nodes"])),
            "room": row["room"],
        }
        for row in rows
    ]
    return models_table(cells, "model") if cells else "no model is loaded: `meshd run` offers some"


def _in_words(state: str | None) -> str | None:
    return "checking" if state == "proving" else state


def models_table(cells: Sequence[Mapping[str, Any]], heading: str) -> RenderableType:
    """A table with the short names beside the names under ``heading``, if any model has one."""
    names = [row[heading] for row in cells]
    shorts = {name: short_name(name, names) for name in names}
    if not any(shorts.values()):
        return plain_table(cells)
    return plain_table(
        [{heading: row[heading], "short name": shorts[row[heading]] or row[heading], **row} for row in cells]
    )
