"""``meshd dashboard``: the node's page in a browser, with the key if it needs one."""

from __future__ import annotations

import webbrowser
from typing import Annotated
from urllib.parse import quote

import typer

from meshd.cli.common import Url, api_key, state_dir, urls_of
from meshd.client import Client, RequestFailed
from meshd.errors import Unauthorized

_ANSWER_S = 5.0


def dashboard(
    url: Url = None,
    only_print: Annotated[
        bool, typer.Option("--print", help="Print the address, with its key, and open nothing.")
    ] = False,
) -> None:
    """Open the dashboard in a browser, with the key if one is needed."""
    base = urls_of(url)[0]
    key = api_key(state_dir(None)) if _needs_key(base) else ""
    if key is None:
        raise Unauthorized(
            f"{base} asks for a key: set MESHD_API_KEY to what `meshd key show --api` prints on its device"
        )
    page = f"{base}/#key={quote(key)}" if key else f"{base}/"
    if only_print or not webbrowser.open(page):
        typer.echo(page)
    else:
        typer.echo(f"opened {base}/")


def _needs_key(base: str) -> bool:
    """Return whether the node requires a key. Raises NoEntry, or RequestFailed if the server is not a node."""
    with Client(base, timeout_s=_ANSWER_S) as room:
        try:
            room.get("/status")
        except RequestFailed as error:
            if error.http_status != Unauthorized.status:
                raise
            return True
    return False
