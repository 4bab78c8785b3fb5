"""``meshd list | ps | stop``: which models there are, which are loaded, and how to unload them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Final
from urllib.parse import quote, urlsplit

import typer
from rich.console import Group, RenderableType
from rich.text import Text

from meshd.cli import background
from meshd.cli.choices import size_text, weight_mb
from meshd.cli.common import Json, NodeUrl, StateDir, Watch, api_key, plain_table, show, state_dir, urls_of
from meshd.cli.install import reported
from meshd.cli.loading import Document, models_of, own_model, present, room_models, state_of
from meshd.cli.models import ModelsDir, document_of
from meshd.client import Client, NoEntry, RequestFailed
from meshd.doctor.finding import span
from meshd.doctor.layers import absent, summary
from meshd.errors import LocalError, MeshdError, ModelNotFound, NotFound, NotReady, StateError, UsageError
from meshd.identity.state_folder import holder_of
from meshd.install.services.choice import controlled
from meshd.models.names import find_model, short_name

_NO_NODE: Final = "no node runs on this device"


def foreign_urls(given: Sequence[str] | None, state: Path | None) -> list[str]:
    """The addresses of the node that a command means, unless that is the node of its state folder.

    Without ``--url`` and ``--state-dir``, a container or another user's service may answer at this device's address.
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
        with Client(url, timeout_s=5.0) as room:
            room.text("/healthz")
    except (NoEntry, RequestFailed):
        return False
    return True


def reach(foreign: Sequence[str], folder: Path) -> Client | None:
    """A client for those addresses, else for the folder's node; None if that does not run."""
    if foreign:
        return Client(foreign, key=api_key(folder))
    node = background.find(folder)
    return node.client() if node else None


def hive_of(room: Client, name: str) -> Document | None:
    """A model's coverage; None while the node does not know the model. Older nodes show only their own."""
    try:
        hive: Document = room.get(f"/mesh/hive?model={quote(name, safe='')}")
    except RequestFailed as error:
        if error.http_status not in (ModelNotFound.status, NotReady.status):
            raise
        return None
    return hive if hive["model"] == name else None


def listed_in(room: Client) -> dict[str, Document] | None:
    """The room's list by name; None if the node is older than the list."""
    try:
        return {row["name"]: row for row in room.get("/mesh/models")["models"]}
    except RequestFailed as error:
        if error.http_status != NotFound.status:
            raise
    return None


def order(client: Client, action: str, **body: str | bool) -> Document:
    """POST ``/admin/ACTION``. Raises LocalError for a node that is older than the endpoint."""
    if "models" not in client.get("/status"):
        raise LocalError(
            f"this node is an older meshd, which cannot {action} on request: run `meshd stop` on its device"
        )
    answer: Document = client.post(f"/admin/{action}", body)
    return answer


def kept(folder: Path) -> dict[str, bool]:
    """The models of `meshd run` that the folder's node loads at its start."""
    from meshd.hosting import kept_models

    try:
        return kept_models.read(background.settings(folder))
    except MeshdError:  # with wrong settings no node starts
        return {}


def _keep(folder: Path, names: Mapping[str, bool]) -> None:
    from meshd.hosting import kept_models

    kept_models.write(folder, names)


def returning(folder: Path) -> list[str]:
    """The models of the room's list that the folder's node loads at its start, as far as it knows the list."""
    from meshd.room_list import service

    try:
        saved = service.read(folder)
    except StateError:  # the node takes it from the others
        return []
    asked = [record for record in saved.records if record.listed and record.asked]
    return [record.model.name for record in asked if saved.own.stopped.get(record.model.name) != record.asked]


def _no_node(folder: Path) -> str:
    names = ", ".join([*kept(folder), *returning(folder)])
    return f"{_NO_NODE}: `meshd restart` or `meshd run MODEL` starts one" + (
        f", and brings back {names}" if names else ""
    )


def _loaded(url: Sequence[str] | None, state: Path | None) -> list[dict[str, Any]]:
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


def _listed(url: Sequence[str] | None, state: Path | None) -> dict[str, Document]:
    room = reach(foreign_urls(url, state), state_dir(state))
    if room is None:
        return {}
    with room:
        return listed_in(room) or {}


def ps(url: NodeUrl = None, state: StateDir = None, watch: Watch = False, as_json: Json = False) -> None:
    """The models that are loaded, here and in the room."""

    def draw(rows: Sequence[Document]) -> RenderableType:
        if rows or holder_of(state_dir(state)) or foreign_urls(url, state):
            return _ps_table(rows)
        return _no_node(state_dir(state))

    show(lambda: _loaded(url, state), draw, as_json=as_json, watch=watch)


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
    return _models_table(cells, "model") if cells else "no model is loaded: `meshd run` offers some"


def _in_words(state: str | None) -> str | None:
    return "checking" if state == "proving" else state


def list_models(
    url: NodeUrl = None, state: StateDir = None, models_dir: ModelsDir = None, as_json: Json = False
) -> None:
    """The models on this device and in the room."""
    stored = background.store(state_dir(state), models_dir).models()
    rows = {model.name: {**document_of(model), "weight_mb": weight_mb(model.spec), "room": None} for model in stored}
    for row in _loaded(url, state):
        elsewhere = {"name": row["model"], "digest": row["digest"], "dtype": row["dtype"], "bytes": 0, "path": None}
        rows.setdefault(row["model"], elsewhere)["room"] = row["room"]
    for name, listed in _listed(url, state).items():
        row = rows.setdefault(name, {"name": name, "digest": listed["digest"], "dtype": None, "bytes": 0, "path": None})
        row["room"] = (listed["state"] != "failed" and row.get("room")) or listed["state"]
        if gone := listed.get("gone"):
            row["gone"] = gone
    show(lambda: list(rows.values()), _list_table, as_json=as_json, watch=False)


def _list_table(rows: Sequence[Document]) -> RenderableType:
    cells = [
        {
            "name": row["name"],
            "digest": (row["digest"] or "")[:8],
            "quantisation": row.get("quantization") or row["dtype"],
            "weights": row["path"] and _weights(row),
            "room": row["room"],
        }
        for row in rows
    ]
    if not cells:
        return "no models yet: `meshd run` offers some"
    notes = [Text(f"{row['name']}: {gone['text']}: {gone['remedy']}") for row in rows if (gone := row.get("gone"))]
    return Group(_models_table(cells, "name"), *notes)


def _weights(row: Document) -> str:
    size, held = size_text(row["weight_mb"]), row["layers_on_disk"]
    return size if held == row["num_layers"] else f"{size} ({held} of {row['num_layers']} layers)"


def _models_table(cells: Sequence[Mapping[str, Any]], heading: str) -> RenderableType:
    """A table with the short names beside the names under ``heading``, if any model has one."""
    names = [row[heading] for row in cells]
    shorts = {name: short_name(name, names) for name in names}
    if not any(shorts.values()):
        return plain_table(cells)
    return plain_table(
        [{heading: row[heading], "short name": shorts[row[heading]] or row[heading], **row} for row in cells]
    )


def stop(
    model: Annotated[str | None, typer.Argument(help="A name as `meshd ps` shows it.")] = None,
    in_room: Annotated[
        bool, typer.Option("--room", help="Take the model off the room's list: all nodes unload it.")
    ] = False,
    url: NodeUrl = None,
    state: StateDir = None,
) -> None:
    """Unload a model on this device. Without a model, end this device's node. Other nodes take over running answers."""
    folder, foreign = state_dir(state), foreign_urls(url, state)
    if len(foreign) > 1:
        raise UsageError("--url: give the one node that is meant")
    if model is None and in_room:
        raise UsageError("--room takes a model off the room's list: give its name, as in `meshd stop MODEL --room`")
    if model is None and not foreign:
        typer.echo(_end_node(folder))
        return
    room = reach(foreign, folder)
    if room is None:
        typer.echo(_forget(folder, model or "", in_room=in_room))
        return
    with room:
        if model is None:
            order(room, "stop")
            typer.echo(f"the node at {foreign[0]} is stopping")
            return
        listed = listed_in(room)
        if in_room:
            _unlist(room, model, listed)
            return
        status, peers, name = room.get("/status"), room.get("/mesh/peers"), model.partition(",")[0]
        meant = find_model(name, listed or ())
        everywhere = meant and f"`meshd stop {meant} --room` takes it off the room's list"
        own = own_model(status, name)
        others = [peer for peer in present(peers) if peer is not peers["self"]]
        theirs = {peer["name"]: its for peer in others if (its := own_model(peer, own["model"] if own else name))}
        elsewhere = ", ".join(theirs)
        if own is None and everywhere:
            raise LocalError(f"{model[:200]!r} is not loaded on this node; {everywhere}")
        if own is None and elsewhere:
            raise LocalError(f"{model[:200]!r} is not loaded on this node: it runs on {elsewhere}; stop it there")
        if own is None:
            served = ", ".join(each["model"] for each in models_of(status)) or "no model"
            raise LocalError(
                f"{model[:200]!r} is not loaded: this node serves {served}; `meshd stop` alone ends the node"
            )
        order(room, "unload", model=own["model"])
    typer.echo(f"unloaded {own['model']}")
    if elsewhere:
        typer.echo(f"{_left_behind(own, theirs)}; {everywhere or 'stop it there too'}", err=True)


def _left_behind(own: Document, theirs: Mapping[str, Document]) -> str:
    """What becomes of a model that this node unloads, while other nodes still have it."""
    held = [{"layers": model["layers"], "progress": 1.0} for model in theirs.values() if model["layers"]]
    gaps = absent({"missing": [own["layers"]] if own["layers"] else [], "loading": held})
    if not gaps:
        return f"it still runs on {', '.join(theirs)}, so `meshd ps` lists it"
    return (
        f"the room can no longer answer with it, unless {' or '.join(theirs)} has the memory to take over layers"
        f" {', '.join(map(span, gaps))}. `meshd run {own['model']}` loads it here again"
    )


def _unlist(room: Client, model: str, listed: Mapping[str, Document] | None) -> None:
    if listed is None:
        raise LocalError("this node is an older meshd, which has no list for the room: leave out --room, or upgrade it")
    done = order(room, "unload", model=model, room=True)
    typer.echo(f"took {done['model']} off the room's list")
    if done["unreached"]:
        typer.echo(f"not yet known at {', '.join(done['unreached'])}: no answer, or an older meshd", err=True)


def _end_node(folder: Path) -> str:
    runs, service = holder_of(folder) is not None, controlled(folder)
    if service is not None:  # it would start the node again
        with reported():
            service.stop()
    if not (background.stop(folder) or runs):
        return _no_node(folder)
    names = ", ".join(kept(folder))
    _keep(folder, {})
    listed = ", ".join(returning(folder))
    stays = f"; {listed} will return with it, from the room's list" if listed else ""
    at_boot = "; it starts again at the next boot" if service else ""
    return "stopped this device's node" + (f", and unloaded {names}" if names else "") + stays + at_boot


def _forget(folder: Path, model: str, *, in_room: bool) -> str:
    """Unload a model while no node runs: it does not return."""
    from meshd.room_list import service

    if name := service.stop_offline(folder, model.partition(",")[0], in_room=in_room):
        spreads = ", and tell the other nodes" if in_room else ""
        return f"{_NO_NODE}; its next start will not load {name}{spreads}"
    names = kept(folder)
    name = find_model(model.partition(",")[0], [given.partition(",")[0] for given in names])
    if name is None:
        raise LocalError(f"{model[:200]!r} is not loaded, as {_NO_NODE}; for another device's node add --url ADDRESS")
    _keep(folder, {given: here for given, here in names.items() if given.partition(",")[0] != name})
    return f"{_NO_NODE}; its next start will not load {name}"
