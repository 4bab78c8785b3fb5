"""Asks a node to load a model for `meshd run`, and shows progress on stderr until the model is ready."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from typing import Final, TypeVar

import typer

from meshd.cli.shared import embedders
from meshd.cli.shared.common import TimeLeft, bars, warn
from meshd.cli.shared.load_wait import Waiting, waiting_for, waiting_for_listed
from meshd.cli.shared.reach import order
from meshd.cli.shared.reports import hive_of, listed_in, model_among, peers_of, status_of
from meshd.client import Client, RequestFailed
from meshd.errors import DoesNotFit, Forbidden, LocalError, MeshdError
from meshd.models.names import find_model
from meshd.planning.first_answer import WaitPhase
from meshd.planning.settings import ELECTION_S
from meshd.status.doctor.models import short_context
from meshd.status.documents import ListedEntry, OwnModel
from meshd.status.model import ModelState
from meshd.vocabulary import F16

_POLL_S: Final = 0.2
# A model must report the idle (unloaded) state for this long before the command believes it. A new model is briefly
# idle until the room has allocated memory for it.
_IDLE_S: Final = 3.0
_NO_KV_TYPES: Final = (
    "this node is an older meshd, which has no --kv-type: run "
    "`meshd upgrade` on its device, or choose another node with --url"
)

_Model = TypeVar("_Model", OwnModel, ListedEntry)
Poll = Callable[[], tuple[_Model, Waiting | None, bool]]
"""A function that returns a model's status, what the model is waiting for, and whether it is idle."""


def bring_up(
    client: Client, wanted: str, digest: str, *, here: bool, named: bool, from_disk: bool = False, kv_type: str = ""
) -> str:
    """Load a model, wait until it can serve requests, and return the room's name for it.

    `digest` identifies the exact model, if known. `named` is true if the user asked for the model by name, which makes
    the choice persistent. `from_disk` lets layers that do not fit in memory run from disk. `kv_type` changes the
    model's KV cache type. Raises DoesNotFit if the room has too little memory, and warns if other models lose context.
    """
    before = _contexts(client)
    name = _load(client, wanted, digest, here=here, named=named, from_disk=from_disk, kv_type=kv_type)
    for other, tokens in _contexts(client).items():
        if other != name and tokens < before.get(other, 0):
            warn(
                f"the context of {other} fell from {before[other]} to {tokens} tokens, because {name} shares its memory:"
                f" `meshd stop {name}{'' if here else ' --room'}` restores it"
            )
    return name


def _contexts(client: Client) -> dict[str, int]:
    """Return the context length of each model that is ready, in the room or on this node."""
    rows: dict[str, OwnModel | ListedEntry] = {each.model: each for each in status_of(client).models}
    rows |= listed_in(client) or {}
    return {
        name: row.context_length for name, row in rows.items() if row.context_length and row.state == ModelState.READY
    }


def _load(client: Client, wanted: str, digest: str, *, here: bool, named: bool, from_disk: bool, kv_type: str) -> str:
    name, listed = wanted.partition(",")[0], listed_in(client)
    # A newly started node lists a model in its status before it advertises the model.
    own = model_among(status_of(client).models, name)
    offered = find_model(name, peers_of(client).models) or (own.model if own else None)
    in_list = find_model(name, listed or ())
    if kv_type and listed is None:
        raise LocalError(_NO_KV_TYPES)
    try:
        if listed is None or here or (offered and not in_list and not (named or kv_type)):
            return _on_node(client, wanted, here=here, keep=named)
        if named or from_disk or kv_type or not in_list:
            wishes: dict[str, str | bool] = {"from_disk": from_disk, "kv_type": kv_type}
            given = {key: value for key, value in wishes.items() if value}
            name = order(client, "load", model=wanted, room=True, digest=digest, **given)["model"]
    except RequestFailed as error:
        may_only_ask = error.http_status == Forbidden.status
        if kv_type or not (may_only_ask and (offered or in_list)):
            raise
        return offered or in_list or name
    return _in_room(client, name, kv_type)


def _note(text: str) -> None:
    typer.echo(text, err=True)


def _in_room(client: Client, name: str, kv_type: str) -> str:
    def poll() -> tuple[ListedEntry, Waiting | None, bool]:
        listed = listed_in(client) or {}
        if (row := listed.get(find_model(name, listed) or "")) is None:
            raise LocalError(f"{name} was removed from the model list while loading: `meshd run {name}` puts it back")
        if kv_type and row.digest and kv_type != (row.kv_type or F16):
            if not row.kv_type:
                raise LocalError(_NO_KV_TYPES)
            return (
                row,
                Waiting(
                    "starting",
                    None,
                    ELECTION_S,
                    f"{row.name} keeps its KV cache in {row.kv_type} format (the KV cache is the memory that holds "
                    "the context)",
                ),
                False,
            )
        own = model_among(status_of(client).models, row.name)
        hive = hive_of(client, row.name) if own else None
        return row, waiting_for_listed(row, own, hive), row.state.loads_on_request or bool(hive and hive.idle)

    row = _until_it_answers(client, name, poll)
    for node in row.left_out:
        _note(f"{node.name} is not used: {node.reason}")
    _pass_on_warnings(client, row.name)
    return row.name


def _on_node(client: Client, wanted: str, *, here: bool, keep: bool) -> str:
    """Load an additional model on one node, and return the model's name once it is ready.

    If `keep` is set, the node saves the model and reloads it at its next start, even if it originally loaded the model
    only because its peers serve it.
    """
    name = wanted.partition(",")[0]  # This strips the options of a synthetic test model.
    status = status_of(client)
    own = model_among(status.models, name)
    others = [model.model for model in status.models if model is not own]
    body: dict[str, str | bool] = {"model": wanted, **({"room": False} if here else {})}
    if own is None or own.state == ModelState.FAILED:
        order(client, "load", **body)
    elif keep:
        # The model is already loaded, so an older node or a key without admin rights can still use it.
        with suppress(MeshdError):
            order(client, "load", **body)
    if own is None and others:
        _note(f"this node serves {', '.join(others)}; {name} is added")

    def poll() -> tuple[OwnModel, Waiting | None, bool]:
        if (model := model_among(status_of(client).models, name)) is None:
            raise LocalError(f"{name} was unloaded meanwhile: `meshd run {name}` loads it again")
        hive = hive_of(client, model.model)
        return model, waiting_for(model, hive), bool(hive and hive.idle)

    model = _until_it_answers(client, name, poll)
    if model.judged.is_starting:
        _note("other nodes serve the model; this one joins them once it has loaded its layers")
    elif model.state in (ModelState.OBSERVER, ModelState.FAILED) and model.reason:
        _note(f"other nodes serve the model; this node does not: {model.reason}")
    _pass_on_warnings(client, model.model)
    return model.model


def _pass_on_warnings(client: Client, name: str) -> None:
    status = status_of(client)
    for warning in status.warnings:
        if name in warning:
            warn(warning)
    own = model_among(status.models, name)
    if own and (short := short_context(own)):
        _note(short.line)


def _until_it_answers(client: Client, name: str, poll: Poll[_Model]) -> _Model:
    def time_left(_stage: WaitPhase) -> float | None:
        estimates = status_of(client).ready_in_s or {}
        return estimates.get(find_model(name, estimates) or "")

    model, idle = _wait(poll, time_left)
    if idle:
        _note(f"{name} waits for memory; an idle model is being unloaded, and will reload on its next request")
        waking = threading.Thread(target=_wake, args=(client, name), daemon=True)
        waking.start()
        model, _ = _wait(poll, time_left, waking.is_alive)
    return model


def _wake(client: Client, name: str) -> None:
    """Send a minimal request to an idle model, which is the only way to make it load.

    Errors are ignored, because the user's own request will report them.
    """
    with suppress(MeshdError):
        if name in embedders.tasks_in(client):
            client.post("/api/generate", {"model": name})
        else:
            client.ask("Hi", model=name, max_tokens=1)


def _wait(poll: Poll[_Model], time_left: TimeLeft, waking: Callable[[], bool] = lambda: False) -> tuple[_Model, bool]:
    """Show progress until the model is ready or stays idle. Return its status, and whether it is idle."""
    before, since, loaded = None, 0.0, False
    with bars(of_bytes=False, time_left=time_left) as progress:
        while True:
            (model, waiting, idle), now = poll(), time.monotonic()
            if waiting is None:
                if loaded:
                    progress("loading", 100, 100)
                return model, False
            # The error text may include the time since a device went offline, which must not count as progress.
            state = replace(waiting, error=""), idle
            if (idle and waking()) or before != state:
                before, since = state, now
            waited_s = now - since
            if idle and waited_s >= _IDLE_S:
                return model, True
            if waited_s >= waiting.patience_s:
                raise DoesNotFit(waiting.error) if waiting.lacks_memory else LocalError(waiting.error)
            loaded = loaded or waiting.percent is not None
            progress(
                "freeing memory" if idle and waking() else waiting.stage,
                waiting.percent or 0,
                0 if waiting.percent is None else 100,
            )
            time.sleep(_POLL_S)
