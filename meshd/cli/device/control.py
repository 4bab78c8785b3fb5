"""`meshd drain`, `resume` and `wait`: move requests off a node, accept them again, or wait until the room is ready."""

from __future__ import annotations

import time
from typing import Annotated, Final

import typer

from meshd.cli.shared.common import NodeUrl, StateDir, Timeout
from meshd.cli.shared.reach import connect
from meshd.cli.shared.reports import first_hive, status_of
from meshd.client import Client, RequestFailed
from meshd.errors import Forbidden, LocalError, MeshdError, Unauthorized
from meshd.status.documents import StatusDocument


def drain(
    url: NodeUrl = None,
    state: StateDir = None,
    timeout: Timeout = 60.0,
) -> None:
    """Move running requests to other nodes and accept no new ones."""
    give_up = time.monotonic() + timeout
    with connect(url, state, timeout_s=10) as client:
        client.post("/admin/drain")
        while running := _running(status_of(client)):
            if time.monotonic() >= give_up:
                raise LocalError(
                    f"timed out: {running} are still running after {timeout:g} s. They continue, and the "
                    "node accepts no new requests until you run `meshd resume`"
                )
            time.sleep(0.1)
    typer.echo("drained")


def _running(status: StatusDocument) -> str:
    """Describe the requests and sessions that are still running on the node."""
    kinds = {"client requests": status.owned, "pipeline sessions": status.relayed}
    return " and ".join(f"{count} {what}" for what, count in kinds.items() if count)


def resume(url: NodeUrl = None, state: StateDir = None) -> None:
    """Accept requests again after `meshd drain`."""
    with connect(url, state, timeout_s=10) as client:
        client.post("/admin/resume")
    typer.echo("accepting requests")


# --- meshd wait -------------------------------------------------------------------------------------------------------

_AUTH_ERROR_STATUSES: Final = (Unauthorized.status, Forbidden.status)


def wait(
    url: NodeUrl = None,
    state: StateDir = None,
    ready: Annotated[
        bool,
        typer.Option(
            "--ready", help="Wait until the room can serve requests, even if part of the model runs slowly from disk."
        ),
    ] = False,
    nodes: Annotated[
        int, typer.Option("--nodes", min=0, help="Wait until at least N nodes are online, this one included.")
    ] = 0,
    replicas: Annotated[
        int, typer.Option("--replicas", min=0, help="Wait until each layer of the model is loaded on at least N nodes.")
    ] = 0,
    timeout: Timeout = 60.0,
) -> None:
    """Wait until the room is ready. After the timeout, print what is missing and exit with 1."""
    give_up = time.monotonic() + timeout
    while True:
        try:
            with connect(url, state, timeout_s=5) as client:
                lacking = _lacking(client, ready=ready, nodes=nodes, replicas=replicas)
        except MeshdError as error:
            if isinstance(error, LocalError) or (
                isinstance(error, RequestFailed) and error.http_status in _AUTH_ERROR_STATUSES
            ):
                raise  # Waiting cannot fix a local error or an authorisation error.
            lacking = error.message
        if not lacking:
            return
        if time.monotonic() >= give_up:
            raise LocalError(
                f"not ready after {timeout:g} s: {lacking}; allow more time with --timeout, or run `meshd doctor`"
            )
        time.sleep(0.1)


def _lacking(client: Client, *, ready: bool, nodes: int, replicas: int) -> str:
    hive = first_hive(client)
    state = status_of(client).state
    if state.is_on_its_way:
        return f"the node is {state}"
    if (ready or replicas) and not hive.can_answer:
        return hive.status
    if hive.min_replicas < replicas:
        return f"{hive.min_replicas} of {replicas} replicas"
    return f"{hive.nodes} of {nodes} nodes" if hive.nodes < nodes else ""
