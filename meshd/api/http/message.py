"""The request and response types for API handlers, independent of sockets and the HTTP library.

A handler takes a `Request` and a `Writer`. It either returns a complete `Response`, or streams through the writer and
returns None. The handler's caller converts a `MeshdError` to an error response or, if the stream has already started,
to a final error event. ``path`` is percent-decoded exactly once, and header names are lower case.
"""

from __future__ import annotations

import json
import math
import re
import uuid
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum
from types import MappingProxyType
from typing import TYPE_CHECKING, Any, Final, Protocol
from urllib.parse import parse_qsl, unquote_to_bytes

from meshd.errors import CallerError, MeshdError, NotFound

if TYPE_CHECKING:
    from meshd.api.journal import Recorder

Headers = tuple[tuple[str, str], ...]

# A client's X-Request-Id is used only if it matches this pattern.
_REQUEST_ID = re.compile(r"[A-Za-z0-9._:-]{1,128}\Z")
_BAD_ESCAPE = re.compile(r"%(?![0-9A-Fa-f]{2})")

SECURITY_HEADERS: Headers = (
    ("Content-Security-Policy", "default-src 'none'; frame-ancestors 'none'; base-uri 'none'; form-action 'none'"),
    ("X-Content-Type-Options", "nosniff"),
    ("Referrer-Policy", "no-referrer"),
    ("Cross-Origin-Resource-Policy", "same-origin"),
    ("Cache-Control", "no-store"),
)
"""These headers are added to every response that does not set them itself."""


class Right(IntEnum):
    """The access level that an HTTP route requires. Each level includes the lower ones."""

    NONE = 0
    READ = 1
    INFER = 2
    ADMIN = 3


@dataclass(frozen=True, slots=True)
class Request:
    """An HTTP request and its connection details.

    - ``client`` is the client's IP address. ``user`` is the OS user of a local client (see
      `meshd.system.socket_owner`).
    - ``tenant`` identifies the API key, so that keys never share cached prompts. It is empty for the room's own key.
    - ``right`` and ``proven`` are copied from the authenticated `Caller`.
    - ``passed_on`` marks a forwarded request, and ``recorder`` lets another entry node resume its response.
    - ``waited_s`` is the time already spent, which counts against the deadline.
    - ``certificate`` is the server's certificate in DER, or empty without TLS.
    - ``exposed`` means that the request crossed the network unencrypted although HTTPS is enabled.
    """

    method: str
    path: str
    query: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    headers: Mapping[str, str] = field(default_factory=lambda: MappingProxyType({}))
    body: bytes = b""
    client: str = ""
    request_id: str = ""
    tenant: str = ""
    passed_on: bool = False
    waited_s: float = 0.0
    user: int | None = None
    right: Right = Right.NONE
    proven: bool = False
    recorder: Recorder | None = None
    certificate: bytes = b""
    exposed: bool = False
    local: str = ""  # This is the node's own IP address on the connection.

    @property
    def is_from_https_proxy(self) -> bool:
        """Whether a reverse proxy says that it received the request over HTTPS."""
        return self.headers.get("x-forwarded-proto", "").lower().startswith("https")

    @property
    def scheme(self) -> str:
        """The URL scheme that this client should use."""
        return "https" if self.certificate or self.exposed else "http"

    def later(self, seconds: float) -> Request:
        """Return a copy of the request with ``seconds`` added to its waiting time."""
        return replace(self, waited_s=self.waited_s + seconds)


@dataclass(frozen=True, slots=True)
class Response:
    """A complete HTTP response, whose length is known."""

    status: int
    body: bytes = b""
    headers: Headers = ()


class Writer(Protocol):
    """Writes a streamed response. Both calls wait for the client (backpressure), with a deadline."""

    @property
    def started(self) -> bool:
        """Whether the status line has been sent."""
        ...

    async def start(self, status: int, headers: Headers) -> None: ...

    async def send(self, data: bytes) -> None: ...


@dataclass(frozen=True, slots=True)
class HeadedWriter:
    """A `Writer` that adds headers."""

    writer: Writer
    headers: Sequence[tuple[str, str]]

    @property
    def started(self) -> bool:
        return self.writer.started

    async def start(self, status: int, headers: Headers) -> None:
        await self.writer.start(status, (*headers, *self.headers))

    async def send(self, data: bytes) -> None:
        await self.writer.send(data)


def with_headers(response: Response | None, headers: Headers) -> Response | None:
    """Return a copy of the response with ``headers`` added."""
    return response and replace(response, headers=(*response.headers, *headers))


Handler = Callable[[Request, Writer], Awaitable[Response | None]]


# One encoder is shared, because it runs for every streamed token.
_ENCODER: Final = json.JSONEncoder(ensure_ascii=False, separators=(",", ":"), allow_nan=False)


def dump_json(document: Any) -> bytes:
    """Encode a document as compact JSON. NaN and infinities become null, because JSON cannot represent them."""
    try:
        text = _ENCODER.encode(document)
    except ValueError:
        text = _ENCODER.encode(_finite(document))
    return text.encode("utf-8", "replace")


def _finite(value: Any) -> Any:
    if isinstance(value, float):
        return value if math.isfinite(value) else None
    if isinstance(value, Mapping):
        return {key: _finite(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [_finite(item) for item in value]
    return value


def json_response(document: Any, *, status: int = 200, headers: Headers = ()) -> Response:
    """Return an HTTP response with ``document`` as its JSON body."""
    return Response(status, dump_json(document), (("Content-Type", "application/json"), *headers))


def error_response(error: MeshdError, *, beside: Mapping[str, Any] = MappingProxyType({})) -> Response:
    """Convert an error to a JSON response with the error's status and headers, including any Retry-After.

    ``beside`` holds additional top-level fields for the body.
    """
    retry = getattr(error, "retry_after_s", None)
    more: Headers = (("Retry-After", str(max(1, math.ceil(retry)))),) if retry is not None else ()
    headers = (*more, *getattr(error, "headers", ()))
    return json_response({**beside, "error": error.json()}, status=error.status, headers=headers)


def with_defaults(headers: Iterable[tuple[str, str]], defaults: Headers = SECURITY_HEADERS) -> Headers:
    """Return ``headers`` plus the default headers that they do not already set."""
    own = tuple(headers)
    names = {name.lower() for name, _ in own}
    return (*own, *(pair for pair in defaults if pair[0].lower() not in names))


def request_id(given: str | None) -> str:
    """Return the client's X-Request-Id if it is well-formed, or else a new id."""
    return given if given is not None and _REQUEST_ID.match(given) else uuid.uuid4().hex


def split_target(target: str) -> tuple[str | None, str, dict[str, str]]:
    """Split an origin-form or absolute-form request target into ``(authority, path, query)``.

    The path is percent-decoded once. Raises NotFound for other forms, broken escapes, invalid UTF-8 and control
    characters.
    """
    authority: str | None = None
    rest = target
    if target[:8].lower().startswith(("http://", "https://")):
        authority, slash, rest = target.partition("://")[2].partition("/")
        rest = slash + rest
    if not rest.startswith("/"):
        raise NotFound(f"no such path: {target[:100]!r}")
    raw_path, _, raw_query = rest.partition("#")[0].partition("?")
    if _BAD_ESCAPE.search(raw_path):
        raise NotFound(f"broken percent escape in {raw_path[:100]!r}")
    try:
        path = unquote_to_bytes(raw_path).decode("utf-8")
    except UnicodeDecodeError:
        raise NotFound(f"the path {raw_path[:100]!r} is not UTF-8") from None
    if any(ord(char) < 32 or ord(char) == 127 for char in path):
        raise NotFound(f"control characters in the path {raw_path[:100]!r}")
    try:
        query = dict(parse_qsl(raw_query, keep_blank_values=True, max_num_fields=64))
    except ValueError:
        raise CallerError("the query string has more than 64 fields") from None
    return authority, path, query
