"""httpx helpers for both clients: URL and key validation, settings, timeouts and error text."""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from typing import Any

import httpx

from meshd.client.answer import CONNECT_S, LATE_S, Post
from meshd.client.entries import Entries, NoEntry
from meshd.errors import Unauthorized


def entries_of(urls: Sequence[str] | str) -> Entries:
    """Validate the entry node URLs. Raises NoEntry for a malformed URL, instead of httpx's various errors."""
    entries = Entries(urls)
    for url in entries.urls:
        if wrong := not_an_address(url):
            raise NoEntry(wrong)
    return entries


def not_an_address(url: str) -> str:
    """Return an error message if ``url`` is malformed, or else an empty string. The host name is not resolved."""
    try:
        found = httpx.URL(url)
        found.host.encode("idna")  # The resolver would raise UnicodeError for an empty or overlong label.
        sound = found.scheme in ("http", "https") and bool(found.host) and 0 <= (found.port or 0) <= 65535
    except (httpx.InvalidURL, ValueError):  # A host name that cannot be encoded raises ValueError.
        sound = False
    return "" if sound else f"{url[:200]!r} is not an address such as http://HOST:8090"


def is_sendable(key: str) -> bool:
    """Return whether a key is valid in a header: printable and without spaces."""
    return key.isprintable() and " " not in key


def settings(key: str | None, timeout_s: float) -> dict[str, Any]:
    """Return the constructor arguments for httpx.Client and httpx.AsyncClient.

    Raises Unauthorized for a malformed API key. The error message does not include the key.
    """
    if key and not is_sendable(key):
        raise Unauthorized("the key contains a space, a line break or another invalid character")
    headers = {"Authorization": _credentials(key)} if key else {}
    timeout = httpx.Timeout(timeout_s, connect=CONNECT_S)
    return {"headers": headers, "timeout": timeout, "trust_env": False}


def _credentials(key: str) -> str:
    """Return the Authorization value. Non-ASCII keys use Basic, because Bearer has no agreed encoding for them."""
    return f"Bearer {key}" if key.isascii() else f"Basic {base64.b64encode(f':{key}'.encode()).decode()}"


def sent(post: Post) -> dict[str, Any]:
    """Convert a `Post` action to keyword arguments for httpx's ``stream`` method."""
    timeout = httpx.Timeout(post.read_s, connect=post.connect_s)
    return {"method": "POST", "url": post.url, "json": post.body, "headers": post.headers, "timeout": timeout}


def timeout_of(body: Mapping[str, Any] | None, timeout_s: float) -> httpx.Timeout:
    """Return the timeout of a non-streaming request, extended to its deadline if that is longer."""
    deadline_ms = (body or {}).get("deadline_ms")
    whole_s = deadline_ms / 1000 + LATE_S if isinstance(deadline_ms, int) else 0.0
    return httpx.Timeout(max(timeout_s, whole_s), connect=CONNECT_S)


def why(error: httpx.RequestError) -> str:
    """Return a short description of an httpx error, for use in the message about an unreachable node."""
    return "timed out" if isinstance(error, httpx.TimeoutException) else str(error).rstrip(".") or type(error).__name__
