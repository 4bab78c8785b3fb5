"""The dashboard's static files, read once. They contain no room data, so they need no key.

The Content Security Policy allows only the page's own scripts and connections to this node. All data is inserted as text.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Final

from meshd.api.message import Response

PREFIX: Final = "/dashboard/"
_TYPES: Final = {
    "html": "text/html; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "svg": "image/svg+xml",
    "txt": "text/plain; charset=utf-8",
}
_POLICY: Final = "; ".join(
    (
        "default-src 'none'",
        "script-src 'self'",
        "style-src 'self'",
        "img-src 'self' data:",
        "connect-src 'self'",
        "require-trusted-types-for 'script'",
        "trusted-types 'none'",
        "frame-ancestors 'none'",
        "base-uri 'none'",
        "form-action 'none'",
    )
)


def assets() -> dict[str, Response]:
    """Path -> answer, ``/`` being the page."""
    found = dict(_folder(Path(__file__).with_name("dashboard"), PREFIX))
    return {"/": found.pop(f"{PREFIX}index.html"), **found}


def _folder(folder: Path, prefix: str) -> Iterator[tuple[str, Response]]:
    for file in sorted(folder.iterdir(), key=lambda file: file.name):
        if file.is_dir():
            yield from _folder(file, f"{prefix}{file.name}/")
        elif kind := _TYPES.get(file.name.rpartition(".")[2]):
            headers = (("Content-Type", kind), ("Content-Security-Policy", _POLICY), ("Cache-Control", "no-cache"))
            yield prefix + file.name, Response(200, file.read_bytes(), headers)
