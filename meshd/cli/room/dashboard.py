"""`meshd dashboard`, which opens the node's dashboard in a browser, with the API key if one is needed."""

from __future__ import annotations

import webbrowser
from pathlib import Path
from typing import Annotated, Literal
from urllib.parse import quote

import typer

from meshd.cli.shared import own_node
from meshd.cli.shared.common import NodeUrl, StateDir, api_key, state_dir, urls_of
from meshd.cli.shared.https import certified_url, served_url
from meshd.client import Client, RequestFailed
from meshd.errors import NotFound, Unauthorized

_REQUEST_TIMEOUT_S = 5.0


def dashboard(
    url: NodeUrl = None,
    state: StateDir = None,
    only_print: Annotated[
        bool,
        typer.Option("--print", help="Print the dashboard's address, with the API key, instead of opening a browser."),
    ] = False,
) -> None:
    """Open the dashboard in a browser, with the key if one is needed."""
    base = served_url(urls_of(url)[0] if url else own_node.url(state_dir(state), state))
    verified = _verified_https_url(base, state_dir(state))
    right = "some" if verified else _keyless_right(base)
    base = verified or base
    # Other users can see the URL in the browser's command line, so it includes the key only if that grants more access.
    key = "" if right == "all" else api_key(state_dir(state))
    if key is None and right == "none":
        raise Unauthorized(
            f"{base} asks for an API key: set MESHD_API_KEY to what `meshd key show --api` prints on its device"
        )
    page = f"{base}/#key={quote(key)}" if key else f"{base}/"
    if only_print or not webbrowser.open(page):
        typer.echo(page)
    else:
        typer.echo(f"opened {base}/")


def _verified_https_url(base: str, state: Path) -> str | None:
    """Check an HTTPS node with this device's key, and return its URL for a browser. None without HTTPS or a key."""
    if not base.lower().startswith("https:") or (key := api_key(state)) is None:
        return None
    with Client(base, key=key, timeout_s=_REQUEST_TIMEOUT_S) as client:
        client.get("/status")
        return certified_url(client, base)


def _keyless_right(base: str) -> Literal["all", "some", "none"]:
    """Return how much access the node grants this user without an API key.

    Raises NoEntry, or RequestFailed if the server is not a node.
    """
    with Client(base, timeout_s=_REQUEST_TIMEOUT_S) as client:
        try:
            client.get("/status")
        except RequestFailed as error:
            if error.http_status != Unauthorized.status:
                raise
            return "none"
        try:
            caller = client.get("/mesh/caller")
        except RequestFailed as error:
            if error.http_status != NotFound.status:
                raise
            return "all"  # Older nodes trust every local caller.
    return "all" if caller["right"] == "admin" and caller["proven"] else "some"
