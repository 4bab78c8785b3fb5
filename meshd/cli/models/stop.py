"""`meshd stop`, which unloads a model on one node or on all nodes, or stops this device's node."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Annotated

import typer

from meshd.cli.install import reported
from meshd.cli.shared import background, own_node
from meshd.cli.shared.common import NodeUrl, StateDir, can_ask, state_dir, warn
from meshd.cli.shared.reach import (
    NO_NODE,
    foreign_urls,
    held_only_here,
    kept,
    no_node_hint,
    order,
    reach,
    returning,
    unlist,
)
from meshd.cli.shared.reports import listed_in, model_among, peers_of, status_of
from meshd.client import Client
from meshd.errors import LocalError, UsageError
from meshd.install.services.choice import installed
from meshd.models.names import find_model
from meshd.status.coverage import absent, format_ranges
from meshd.status.documents import ModelEntry
from meshd.system.state_folder import holder_of


def _keep(folder: Path, names: Mapping[str, bool]) -> None:
    from meshd.hosting.lifecycle import kept_models

    kept_models.write(folder, names)


def stop(
    model: Annotated[str | None, typer.Argument(help="A name as `meshd ps` shows it.")] = None,
    in_room: Annotated[
        bool | None,
        typer.Option(
            "--room/--here",
            help="Unload the model on all nodes and remove it from the model list, or unload it only here.",
        ),
    ] = None,
    url: NodeUrl = None,
    state: StateDir = None,
) -> None:
    """Unload a model on this device. Without a model, stop this device's node. Other nodes take over running requests.

    If other devices run the model too, you are asked whether to stop it there as well (only in a terminal)."""
    if model is None and not url:
        state = own_node.state_to_control(state)
    folder, foreign = state_dir(state), foreign_urls(url, state)
    if len(foreign) > 1:
        raise UsageError("--url: give only one node")
    if model is None and in_room:
        raise UsageError("--room unloads a model on all devices: give its name, as in `meshd stop MODEL --room`")
    if model is None and not foreign:
        typer.echo(_end_node(folder))
        return
    client = reach(foreign, folder)
    if client is None:
        typer.echo(_forget(folder, model or "", in_room=bool(in_room)))
        return
    with client:
        if model is None:
            order(client, "stop")
            typer.echo(f"the node at {foreign[0]} is stopping")
        elif in_room:
            _unlist(client, model)
        else:
            _unload(client, model, asks=in_room is None and can_ask())


def _unload(client: Client, model: str, *, asks: bool) -> None:
    """Unload a model on one node. With `asks`, offer to unload it on all devices if it is on the room's model list."""
    status, peers, name = status_of(client), peers_of(client), model.partition(",")[0]
    own, listed = model_among(status.models, name), find_model(name, listed_in(client) or ())
    others = [peer for peer in peers.present if peer is not peers.me]
    theirs = {peer.name: its for peer in others if (its := model_among(peer.models, own.model if own else name))}
    elsewhere = ", ".join(theirs)
    if own is not None:
        order(client, "unload", model=own.model)
        typer.echo(f"unloaded {own.model}")
    question = f"{listed} runs on {elsewhere}{' too' if own else ''}. Stop it in the whole room?"
    if asks and listed and theirs and typer.confirm(question, default=True, err=True):
        _unlist(client, listed)
        return
    everywhere = listed and f"`meshd stop {listed} --room` unloads it on all devices"
    if own is not None:
        if theirs:
            typer.echo(f"{_left_behind(own, theirs)}; {everywhere or 'stop it there too'}", err=True)
    elif everywhere:
        raise LocalError(f"{model[:200]!r} is not loaded on this node; {everywhere}")
    elif theirs:
        raise LocalError(f"{model[:200]!r} is not loaded on this node: it runs on {elsewhere}; stop it there")
    else:
        served = ", ".join(each.model for each in status.models) or "no model"
        raise LocalError(f"{model[:200]!r} is not loaded: this node serves {served}; `meshd stop` alone stops the node")


def _left_behind(own: ModelEntry, theirs: Mapping[str, ModelEntry]) -> str:
    """Return a message on whether the other nodes can still serve a model after this node unloads it."""
    held = [model.layers for model in theirs.values() if model.layers]
    gaps = absent([own.layers] if own.layers else [], held)
    if not gaps:
        return f"it still runs on {', '.join(theirs)}, so `meshd ps` lists it"
    return (
        f"the room can no longer serve the model, unless {' or '.join(theirs)} has the memory to take "
        f"over layers {format_ranges(gaps)}. `meshd run {own.model}` loads it here again"
    )


def _unlist(client: Client, model: str) -> None:
    typer.echo(f"removed {unlist(client, model)} from the model list, so all devices unload it")


def _end_node(folder: Path) -> str:
    runs, service = holder_of(folder) is not None, installed(folder)
    if layers := held_only_here(folder):
        warn(
            f"only this device holds layers {layers}. Unless others have the memory to take them over, the room cannot"
            " serve requests until `meshd restart` is run here"
        )
    if service is not None:  # The service is stopped first, because it would restart the node.
        with reported():
            service.stop()
    if not (background.stop(folder) or runs):
        return no_node_hint(folder)
    names = ", ".join(kept(folder))
    _keep(folder, {})
    listed = ", ".join(returning(folder))
    stays = f"; {listed} will be loaded again at its next start" if listed else ""
    at_boot = "; it starts again at the next boot" if service else ""
    return "stopped this device's node" + (f", and unloaded {names}" if names else "") + stays + at_boot


def _forget(folder: Path, model: str, *, in_room: bool) -> str:
    """Keep a stopped node from loading a model at its next start, and return the message for the user."""
    from meshd.gossip.room_list import service

    if name := service.stop_offline(folder, model.partition(",")[0], in_room=in_room):
        spreads = ", and tell the other nodes" if in_room else ""
        return f"{NO_NODE}; its next start will not load {name}{spreads}"
    names = kept(folder)
    name = find_model(model.partition(",")[0], [given.partition(",")[0] for given in names])
    if name is None:
        raise LocalError(f"{model[:200]!r} is not loaded, as {NO_NODE}; for another device's node add --url ADDRESS")
    _keep(folder, {given: here for given, here in names.items() if given.partition(",")[0] != name})
    return f"{NO_NODE}; its next start will not load {name}"
