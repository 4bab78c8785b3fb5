"""Finds a node's HTTPS URL and CA certificate for browsers and agents. meshd's own client discovers these itself."""

from __future__ import annotations

from typing import Final

import httpx

from meshd.client import Client, RequestFailed
from meshd.client.https import https_url
from meshd.errors import NotFound
from meshd.vocabulary import AUTHORITY_PATH, HTTPS_HEADER

_REQUEST_TIMEOUT_S: Final = 5.0


def served_url(url: str) -> str:
    """Return a node's URL, switched to https if the node requires it for this device. No API key is sent."""
    if not url.lower().startswith("http://"):
        return url
    try:
        answer = httpx.head(f"{url}/healthz", timeout=_REQUEST_TIMEOUT_S, trust_env=False, verify=False)  # noqa: S501 - The URL is plain HTTP.
    except httpx.HTTPError:  # The next request will report the error.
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
    """Return the CA certificate for a node's HTTPS in PEM format, or "" if it has none."""
    try:
        text = client.text(AUTHORITY_PATH)
    except RequestFailed as error:
        if error.http_status != NotFound.status:
            raise
        return ""
    return text if text.startswith("-----BEGIN CERTIFICATE-----") else ""
