"""The part of ``meshd run`` between a model's name and its first answer: tells the node, and shows progress on stderr."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final

import typer

from meshd.cli import embedders
from meshd.cli.common import bars, warn
from meshd.cli.model_state import (
    Document,
    Waiting,
    models_of,
    own_model,
    room_models,
    state_of,
    waiting_for,
    waiting_for_listed,
)
from meshd.cli.reach import hive_of, listed_in, order
from meshd.client import Client, RequestFailed
from meshd.errors import Forbidden, LocalError, MeshdError
from meshd.models.names import find_model

_POLL_S: Final = 0.2
_IDLE_S: Final = 3.0  # a model is idle for a moment before the room plans its memory

Look = Callable[[], tuple[Document, Waiting | None, bool]]
"""Returns a model's document, what it waits for, and whether it is idle."""


def bring_up(room: Client, wanted: str, digest: str, *, here: bool, named: bool) -> str:
    """Have a model served, wait until it answers, and return the room's name for it.

    ``digest``: what the name is to mean, if that is known. ``named``: the user named it, so it is to stay.
    """
    name, listed = wanted.partition(",")[0], listed_in(room)
    offered = find_model(name, room_models(room.get("/mesh/peers")))
    in_list = find_model(name, listed or ())
    try:
        if listed is None or here or (offered and not in_list and not named):
            return _on_node(room, wanted, here=here, keep=named)
        if named or not in_list:
            name = order(room, "load", model=wanted, room=True, digest=digest)["model"]
    except RequestFailed as error:
        if error.http_status != Forbidden.status or not (offered or in_list):  # a key that may only ask can use those
            raise
        return offered or in_list or name
    return _in_room(room, name)


def _note(text: str) -> None:
    typer.echo(text, err=True)


def _in_room(room: Client, name: str) -> str:
    def look() -> tuple[Document, Waiting | None, bool]:
        listed = listed_in(room) or {}
        if (row := listed.get(find_model(name, listed) or "")) is None:
            raise LocalError(f"{name} has left the room's list meanwhile: `meshd run {name}` puts it back")
        own = own_model(room.get("/status"), row["name"])
        hive = own and hive_of(room, row["name"])
        return row, waiting_for_listed(row, own, hive), row["state"] == "idle" or bool(hive and hive.get("idle"))

    row = _until_it_answers(room, name, look)
    for node in row["left_out"]:
        _note(f"{node['name']} takes no part: {node['reason']}")
    _pass_on_warnings(room, row["name"])
    return str(row["name"])


def _on_node(room: Client, wanted: str, *, here: bool, keep: bool) -> str:
    """Have one node serve a model beside its others. ``keep``: also one that it took over from its room returns at its start."""
    name = wanted.partition(",")[0]  # without the rehearsal model's options
    status = room.get("/status")
    own = own_model(status, name)
    others = [model["model"] for model in models_of(status) if model is not own]
    body: dict[str, str | bool] = {"model": wanted, **({"room": False} if here else {})}
    if own is None or own["state"] == "failed":
        order(room, "load", **body)
    elif keep:
        with suppress(MeshdError):  # an older node, or a key that may only ask, still gets its answer
            order(room, "load", **body)
    if own is None and others:
        _note(f"this node serves {', '.join(others)}; {name} is added")

    def look() -> tuple[Document, Waiting | None, bool]:
        if (model := own_model(room.get("/status"), name)) is None:
            raise LocalError(f"{name} was unloaded meanwhile: `meshd run {name}` loads it again")
        hive = hive_of(room, model["model"])
        return model, waiting_for(model, hive), bool(hive and hive.get("idle"))

    model = _until_it_answers(room, name, look)
    if state_of(model) == "starting":
        _note("other nodes answer; this one joins them once it has loaded its layers")
    elif model["state"] in ("observer", "failed") and model.get("reason"):
        _note(f"other nodes answer; this one: {model['reason']}")
    _pass_on_warnings(room, model["model"])
    return str(model["model"])


def _pass_on_warnings(room: Client, name: str) -> None:
    for warning in room.get("/status")["warnings"]:
        if name in warning:
            warn(warning)


def _until_it_answers(room: Client, name: str, look: Look) -> Document:
    model, idle = _wait(look)
    if idle:
        _note(f"{name} waits for memory; an unused model makes room for it, and returns when it is asked")
        waking = threading.Thread(target=_wake, args=(room, name), daemon=True)
        waking.start()
        model, _ = _wait(look, waking.is_alive)
    return model


def _wake(room: Client, name: str) -> None:
    """Only a request loads an idle model. If this one fails, the user's question reports the same error."""
    with suppress(MeshdError):
        if name in embedders.tasks_in(room):
            room.post("/api/generate", {"model": name})
        else:
            room.ask("Hi", model=name, max_tokens=1)


def _wait(look: Look, waking: Callable[[], bool] = lambda: False) -> tuple[Document, bool]:
    """Show progress until the model answers or stays idle. Returns its document, and whether it is idle."""
    before, since, loaded = None, 0.0, False
    with bars(of_bytes=False) as progress:
        while True:
            (model, waiting, idle), now = look(), time.monotonic()
            if waiting is None:
                if loaded:
                    progress("loading", 100, 100)
                return model, False
            state = replace(waiting, error=""), idle  # an error may count the seconds since a device has gone
            if (idle and waking()) or before != state:
                before, since = state, now
            waited_s = now - since
            if idle and waited_s >= _IDLE_S:
                return model, True
            if waited_s >= waiting.patience_s:
                raise LocalError(waiting.error)
            loaded = loaded or waiting.percent is not None
            progress(
                "making room" if idle and waking() else waiting.stage,
                waiting.percent or 0,
                0 if waiting.percent is None else 100,
            )
            time.sleep(_POLL_S)
