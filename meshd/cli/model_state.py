"""Reads from a node's documents which models the room has, and how far one of them is from answering. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any, Final

from meshd.models.names import find_model
from meshd.status.doctor.finding import span
from meshd.status.doctor.layers import absent, arriving, loading_words

Document = Mapping[str, Any]

ELECTION_S: Final = 15.0  # several rounds of claims
REPORTS_S: Final = 8.0  # until all nodes have said whether they take part
STALL_S: Final = 900.0  # one layer of a large model from a memory card
DOWNLOAD_S: Final = 24 * 3600.0  # the node's own download fails by itself when it stalls


def present(peers: Document) -> list[Document]:
    """The nodes of ``/mesh/peers`` that are in the room now, the asked one first."""
    return [peer for peer in (peers["self"], *peers["peers"]) if peer and peer["state"] not in ("dead", "left")]


def models_of(node: Document) -> list[Document]:
    """The models of a PEER or of ``/status``. Older nodes have one, in the document's own fields."""
    return list(node.get("models", [node] if node["model"] else []))


def room_models(peers: Document) -> dict[str, Document]:
    """Each model that a node offers, by name."""
    found: dict[str, Document] = {}
    for peer in present(peers):
        for model in models_of(peer):
            found.setdefault(model["model"], model)
    return found


def own_model(status: Document, name: str) -> Document | None:
    """The entry of ``/status`` that a name means. A node with ``--dtype`` serves it with that suffix."""
    models = {model["model"]: model for model in models_of(status)}
    models = {**{known.partition("@")[0]: model for known, model in models.items()}, **models}
    return models.get(find_model(name, models) or "")


def state_of(model: Document) -> str | None:
    """A model's state on a node. An observer that still awaits its layers is starting, as in `node.status.settled`."""
    awaits = model["state"] == "observer" and (model.get("reason") or "").endswith("yet")
    return "starting" if awaits else model["state"]


@dataclass(frozen=True, slots=True)
class Waiting:
    """What a model waits for. ``percent`` is None if unknown. If nothing changes for ``patience_s``, ``error`` applies."""

    stage: str
    percent: int | None
    patience_s: float
    error: str


def waiting_for(own: Document, hive: Document | None) -> Waiting | None:
    """None once the model answers. ``own``: its entry in ``/status``. ``hive``: its coverage, once the node knows the model."""
    name, reason = own["model"], own.get("reason") or ""
    stalled = _stalled(name)
    if hive is not None and hive["status"].startswith("healthy"):
        return None
    coming, gaps = (arriving(hive), absent(hive)) if hive else ([], [])
    if own["state"] == "failed" and (gaps or not coming):
        return Waiting("starting", None, 0.0, f"{name} cannot be loaded: {reason}")
    pull = own.get("pull")
    if hive is not None and coming and not pull:
        lacking = sum(end - start for start, end in gaps)
        lacking += sum((1 - part["progress"]) * (part["layers"][1] - part["layers"][0]) for part in coming)
        return Waiting("loading", min(round(100 - 100 * lacking / hive["num_layers"]), 99), STALL_S, stalled)
    if pull or reason.startswith("fetching"):
        stage, percent = (pull["stage"], round(100 * pull["progress"])) if pull else ("download", None)
        return Waiting(stage, percent, DOWNLOAD_S, f"{name} is still being downloaded")
    if hive is None or own["state"] in ("starting", "loading", "proving"):
        return Waiting("starting", None, STALL_S, stalled)
    missing = f"no node takes layers {', '.join(map(span, gaps))} of {name}" + (f" ({reason})" if reason else "")
    cure = "`meshd invite` adds a device's memory, and `meshd run` offers models that fit"
    if gone := hive.get("gone"):
        cure = f"{gone['text']}: {gone['remedy']}. Otherwise {cure}"
    if own["state"] == "draining":
        cure = "`meshd resume` lets this node work again"
    return Waiting("starting", None, ELECTION_S, f"{missing}: {cure}")


def waiting_for_listed(row: Document, own: Document | None, hive: Document | None) -> Waiting | None:
    """Like `waiting_for`, for a model of ``/mesh/models``. This node may take no part in it, or still serve its predecessor."""
    name = row["name"]
    if row["state"] == "ready":
        return None
    if row["state"] == "failed":
        stays = (
            f". It loads by itself once that is mended, unless you run `meshd stop {name} --room`"
            if row["digest"]
            else ""
        )
        error = f"{name} cannot be loaded: {row['reason']}{stays}"
        return Waiting("starting", None, REPORTS_S if row["digest"] else 0.0, error)
    percent = min(round(100 * row.get("progress", 0.0)), 99)
    if row["digest"] is None or row.get("reason"):
        return Waiting(row.get("reason") or row["stage"], percent or None, DOWNLOAD_S, f"{name} is still being fetched")
    untaken = own and hive and own["digest"] == row["digest"] and own["state"] == "observer" and not hive["loading"]
    if own and untaken and (waiting := waiting_for(own, hive)) is not None:
        others = "".join(f". {node['name']} takes no part: {node['reason']}" for node in row["left_out"])
        return replace(waiting, patience_s=max(waiting.patience_s, 2 * ELECTION_S), error=waiting.error + others)
    return Waiting("loading" if percent else "starting", percent or None, STALL_S, _stalled(name))


def awaited(name: str, row: Document | None, hive: Document | None) -> str:
    """What a request for a model waits for; "" if the model can answer. ``row``: its entry in ``/mesh/models``."""
    if hive is None or not hive["missing"]:
        starts = row is not None and row["state"] == "loading"
        return f"the devices are starting {name}" if starts else ""
    parts = [f"layers {span(part['layers'])} of {name} are {loading_words(part)}" for part in arriving(hive)]
    if hive.get("idle"):
        parts.append(f"the room is making room for {name}")
    elif gaps := absent(hive):
        parts.append(f"no device has taken layers {', '.join(map(span, gaps))} of {name} yet")
    if gone := hive.get("gone"):
        parts.append(f"{', '.join(gone['names'])} held them, and went away")
    return "; ".join(parts)


def _stalled(name: str) -> str:
    return f"{name} has not advanced for {STALL_S / 60:g} minutes: `meshd doctor` looks for the cause"
