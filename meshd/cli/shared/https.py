"""What a browser or an agent must be told of a node's HTTPS, which meshd's own client finds out by itself."""

from __future__ import annotations

from typing import Final

import httpx

from meshd.client import Client, RequestFailed
from meshd.client.https import https_url
from meshd.errors import NotFound
from meshd.vocabulary import AUTHORITY_PATH, HTTPS_HEADER

_ANSWER_S: Final = 5.0


def served_url(url: str) -> str:
    """Return a node's URL, with https if the node requires that of this device. No key is sent."""
    if not url.lower().startswith("http://"):
        return url
    try:
        answer = httpx.head(f"{url}/healthz", timeout=_ANSWER_S, trust_env=False, verify=False)  # noqa: S501 - no TLS
    except httpx.HTTPError:  # the request that follows reports it
        return url
    return str(https_url(httpx.URL(url))) if HTTPS_HEADER in answer.headers else url


def certified_url(client: Client, url: str) -> str:
    """Return the URL of the node at ``url`` with a host that its certificate covers, as browsers and agents require."""
    if not url.lower().startswith("https:"):
        return url
    try:
        caller = client.get("/mesh/caller")
    except RequestFailed as error:
        if error.http_status != NotFound.status:  # An older node behind a proxy lacks the route.
            raise
        return url
    return str(caller.get("url", url)) if isinstance(caller, dict) else url


def authority_of(client: Client) -> str:
    """Return the certificate of the authority behind a node's HTTPS, in PEM; "" if it has none."""
    try:
        text = client.text(AUTHORITY_PATH)
    except RequestFailed as error:
        if error.http_status != NotFound.status:
            raise
        return ""
    return text if text.startswith("-----BEGIN CERTIFICATE-----") else ""
