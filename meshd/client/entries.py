"""The list of entry nodes, the client's errors, and failover for non-streaming requests.

This module decides which node is tried first and which failures are retried on another. It does no I/O.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Final, Generic, TypeVar
from urllib.parse import urlsplit

from meshd.errors import MeshdError, PeerError
from meshd.status.shapes import DOCUMENTS, ErrorBody, misfit

HTTP_PORT: Final = 8090
DEFAULT_URL: Final = f"http://127.0.0.1:{HTTP_PORT}"
# These HTTP statuses are retried on another node. Any other error status is final.
_ELSEWHERE: Final = frozenset({429, 502, 503, 504})

# This pattern matches paths that users paste along with an address, such as /v1, so that they can be stripped.
_BEHIND: Final = re.compile(
    r"(/v1(/[a-z/]*)?|/chain|/status|/mesh/(peers|hive|model|room|targets))?/*([?#].*)?$", re.IGNORECASE
)
_ERRNO: Final = re.compile(r"^\[Errno -?\d+\] ")  # OSError messages start with this prefix.

Read = TypeVar("Read")


class RequestFailed(MeshdError):
    """An error response from the room, with its HTTP status and the whole error object.

    ``waited_s`` is how long the entry node was silent before it sent the error.
    """

    def __init__(self, status: int, error: Mapping[str, Any], *, waited_s: float = 0.0) -> None:
        param = error.get("param")
        super().__init__(str(error.get("message") or f"HTTP {status}"), param=param if isinstance(param, str) else None)
        self.http_status = status
        self.error = dict(error)
        self.waited_s = waited_s

    @property
    def final(self) -> bool:
        """Whether a retry is pointless, because every other node would return the same error."""
        return self.http_status not in _ELSEWHERE


class NotMeshd(RequestFailed):
    """Raised for a response that is corrupt or does not come from meshd. ``what`` describes what ``url`` returned."""

    def __init__(self, url: str, status: int, what: str) -> None:
        super().__init__(status, {"message": f"{url}: HTTP {status}, {what}: is this meshd?"})

    @property
    def final(self) -> bool:
        return False  # Other entry nodes may still work.


class NoEntry(PeerError):
    """No entry node could be reached. ``refused_at`` is the last URL tried, if it refused the connection."""

    code = "no_entry"
    refused_at: str = ""


def base_of(url: str) -> str:
    """Return a node's base URL. For example, ``http://n1:8090/v1/`` becomes ``http://n1:8090``."""
    return _BEHIND.sub("", url.strip(), count=1)


def unreachable(url: str, why: str) -> NoEntry:
    """Build the error for an unreachable node, with a hint about the likely cause."""
    parts = urlsplit(url)
    cure = "is a node running there? (`meshd run MODEL`, or --url)"
    if "CERTIFICATE_VERIFY_FAILED" in why:
        cure = (
            "a node proves its certificate by an API key (MESHD_API_KEY); else this is a proxy with a certificate of its own,"
            f" or a mesh port: HTTP is on port {HTTP_PORT} by default"
        )
    elif "SSL" in why:
        cure = f"without --tls, nodes speak http: try http://{parts.netloc}"
    elif "without sending a response" in why:
        cure = f"the node stopped, or this is its mesh port: HTTP is on another one, {HTTP_PORT} by default"
    elif parts.port is None:
        cure = f"nodes answer on port {HTTP_PORT} by default: try {url}:{HTTP_PORT}"
    error = NoEntry(f"{url}: {_ERRNO.sub('', why)}; {cure}")
    if "refused" in why:  # httpx exposes only the error text, which contains "refused" on every OS.
        error.refused_at = url
    return error


class Entries:
    """The entry node URLs. ``first`` is the index of the node that last responded, which is tried first."""

    def __init__(self, urls: Sequence[str] | str) -> None:
        self.urls = tuple(base_of(url) for url in ([urls] if isinstance(urls, str) else urls))
        if not self.urls:
            raise NoEntry("no entry given")
        self.first = 0

    def prefer(self, url: str) -> None:
        """Try the node at ``url`` first for the next request."""
        self.first = self.urls.index(base_of(url))

    def after(self, at: int) -> list[int]:
        """Return the indexes of the other nodes in round-robin order, starting after the index ``at``."""
        return [i % len(self.urls) for i in range(at + 1, at + len(self.urls))]


class Call(Generic[Read]):
    """One non-streaming HTTP request, which is tried on each node until it succeeds or gets a non-retryable error."""

    def __init__(self, entries: Entries, path: str, read: Callable[[str, int, bytes], Read]) -> None:
        self._entries, self._path, self._read = entries, path, read
        self._at = entries.first
        self._problem: MeshdError = NoEntry("no entry was asked")
        self._found: list[Read] = []

    def urls(self) -> Iterator[str]:
        """Yield URLs to try until there is a result. Call `answered` or `lost` after each."""
        for at in (self._entries.first, *self._entries.after(self._entries.first)):
            self._at = at
            yield self._url
            if self._found or (isinstance(self._problem, RequestFailed) and self._problem.final):
                return

    def answered(self, status: int, body: bytes) -> None:
        """Record the current node's HTTP response."""
        try:
            self._found = [self._read(self._url, status, body)]
            self._entries.first = self._at
        except RequestFailed as error:
            self._problem = error

    def lost(self, why: str) -> None:
        """Record that the current node did not respond."""
        self._problem = unreachable(self._entries.urls[self._at], why)

    def result(self) -> Read:
        """Return the parsed response, or raise the error from the last node that was tried."""
        if self._found:
            return self._found[0]
        raise self._problem

    @property
    def _url(self) -> str:
        return self._entries.urls[self._at] + self._path


def document(url: str, status: int, body: bytes) -> Any:
    """Parse and validate a JSON response. Raises RequestFailed for an ``error``, NotMeshd for a schema mismatch."""
    if status == 200 and not body and url.endswith("/api/copy"):  # Like Ollama, this route returns an empty body.
        return None
    try:
        found = json.loads(body)
    except (ValueError, RecursionError):  # Deeply nested JSON raises RecursionError.
        raise NotMeshd(url, status, "not JSON") from None
    has_error = isinstance(found, dict) and "error" in found
    if has_error and not misfit(found, ErrorBody):
        raise failure(status, found)
    path = urlsplit(url).path
    shape: Any = next((shape for end, shape in DOCUMENTS.items() if path.endswith(end)), object)
    if wrong := misfit(found, ErrorBody if has_error or status >= 400 else shape):
        raise NotMeshd(url, status, f"but not as meshd answers ({wrong})")
    return found


def text(url: str, status: int, body: bytes) -> str:
    """Decode a text response. An error status raises as in `document`."""
    return body.decode(errors="replace") if status < 400 else str(document(url, status, body))


def failure(status: int, found: Mapping[str, Any]) -> RequestFailed:
    """Convert a response's ``error`` object to an exception."""
    return RequestFailed(status, found["error"])
