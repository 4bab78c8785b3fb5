"""The dashboard's static files. They contain no room data, so they need no API key.

The Content Security Policy allows only the page's own scripts, connections to this node, and other nodes' health
checks, which the page uses to verify a node before sending it the API key. All data is inserted as text.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import trio

from meshd.api.http.message import Response
from meshd.errors import NotFound

# The dashboard's files are served under this URL path.
PREFIX: Final = "/dashboard/"
# This maps file extensions to content types. Files with other extensions are not served.
_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "svg": "image/svg+xml",
    "txt": "text/plain; charset=utf-8",
}
# This is the dashboard's Content Security Policy.
_POLICY: Final = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self' data:",
        "connect-src 'self' http://*:*/healthz",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
        "frame-ancestors 'none'",
        "base-uri 'none'",
        "form-action 'none'",
    )
)


def assets() -> dict[str, Path]:
    """Map URL paths to the dashboard's files. The path ``/`` serves index.html."""
    folder = Path(__file__).with_name("dashboard")
    files = sorted(file for file in folder.rglob("*") if file.suffix[1:] in _TYPES)
    found = {PREFIX + file.relative_to(folder).as_posix(): file for file in files}
    return {"/": found.pop(f"{PREFIX}index.html"), **found}


async def asset(file: Path) -> Response:
    """Return a static file as an HTTP response, or raise NotFound. Files are not cached, to save memory."""
    try:
        body = await trio.to_thread.run_sync(file.read_bytes)
    except OSError as error:
        raise NotFound(f"{file.name} cannot be read: {error.strerror}; try `meshd restart`") from None
    headers = ("Content-Security-Policy", _POLICY), ("Cache-Control", "no-cache")
    return Response(200, body, (("Content-Type", _TYPES[file.suffix[1:]]), *headers))
