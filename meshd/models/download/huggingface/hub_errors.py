"""Classifies and describes the errors of requests to the hub.

Versions of ``huggingface_hub`` use different HTTP clients, so errors are recognised by their attributes and class names.
"""

from __future__ import annotations

import contextlib
import re
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from typing import Final
from urllib.parse import urlsplit

_CONNECT_ERRORS: Final = {"ConnectError", "ConnectTimeout", "ProxyError"}
_NETWORK_ERRORS: Final = {"NetworkError", "TimeoutException", "RemoteProtocolError", "ProxyError", "SSLError"}
# Requests that fail with these HTTP statuses are retried. CDNs such as Cloudflare report failures of the origin server
# with statuses from 520 up.
TRANSIENT_STATUSES: Final = frozenset({408, 425, 429, 500, 502, 503, 504, 509, *range(520, 600)})
_FORBIDDEN_HINT: Final = (
    " without a reason. A private model needs a token in HF_TOKEN that may read it; else a proxy or firewall may refuse"
)


def status_of(error: BaseException) -> int | None:
    """Return the HTTP status of an error; None if no response arrived."""
    return getattr(getattr(error, "response", None), "status_code", None)


def is_connect_error(error: Exception) -> bool:
    """Return whether no connection was established."""
    return bool(_class_names(error) & _CONNECT_ERRORS)


def is_transient(error: Exception) -> bool:
    """Return whether the same request may succeed later."""
    return status_of(error) in TRANSIENT_STATUSES or bool(_class_names(error) & _NETWORK_ERRORS)


def _class_names(error: Exception) -> set[str]:
    return {kind.__name__ for kind in type(error).__mro__}


def retry_after_s(error: BaseException, now: float) -> float | None:
    """Return the delay in seconds that an HTTP 429 response asks for, or None if the error specifies no such delay.

    The delay is read from the ``Retry-After`` header (seconds or a date) or the Hub's ``RateLimit`` header
    (``"api";r=0;t=55``).
    """
    response = getattr(error, "response", None)
    if response is None or response.status_code != HTTPStatus.TOO_MANY_REQUESTS:
        return None
    value = response.headers.get("Retry-After", "").strip()
    if value.isascii() and value.isdigit():
        return float(value)
    with contextlib.suppress(ValueError):
        return max(parsedate_to_datetime(value).timestamp() - now, 0.0)
    window = re.search(r"\bt=([0-9]+)", response.headers.get("RateLimit", ""))
    return float(window[1]) if window else None


def storage_host(outcome: object, endpoint: str) -> str:
    """Return the host that a response or error came from, or "" if the host is unknown or is the Hub at ``endpoint``."""
    try:
        request = getattr(getattr(outcome, "response", outcome), "request", None)
    except RuntimeError:  # The HTTP client raises this for an error that has no request.
        return ""
    host = _host(str(request.url)) if request is not None else ""
    return "" if host == _host(endpoint) else host


def _host(url: str) -> str:
    """Return a URL's host and port, without credentials and without a default port."""
    return urlsplit(url).netloc.rpartition("@")[2].lower().removesuffix(":443").removesuffix(":80")


def error_line(error: Exception, *, from_hub: bool = True) -> str:
    """Return a one-line description of the error, with the HTTP status and the server's reason if present."""
    response = getattr(error, "response", None)
    if response is not None:
        reason = getattr(error, "server_message", None) or response.headers.get("X-Error-Message", "")
        status = f"{response.status_code} {response.reason_phrase}".strip()
        if reason.strip():
            return f"{status}: {reason.strip().splitlines()[0][:200]}"
        return status + (_FORBIDDEN_HINT if from_hub and response.status_code == HTTPStatus.FORBIDDEN else "")
    return (str(error).strip().splitlines() or [type(error).__name__])[0][:200]
