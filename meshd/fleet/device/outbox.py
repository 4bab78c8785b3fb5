"""Builds wheels for all devices of this platform, and keeps them in an outbox until mass-equip fetches them."""

from __future__ import annotations

import base64
import shutil
import tempfile
from pathlib import Path
from typing import Any

from meshd.fleet.device import pip, places
from meshd.install import source_build

_CHUNK_BYTES = 4 << 20


def bundle(request: dict[str, Any]) -> dict[str, Any]:
    """Download the requested wheels into the outbox, and build the ones that no package index has."""
    place = _new_folder()
    pip.fetch(place, request["order"], ["wheel", "--no-cache-dir", "--prefer-binary", "-w", str(place)])
    return _listing(place)


def compile_llama(request: dict[str, Any]) -> dict[str, Any]:
    """Compile ``requirement`` for this CPU with the CMake settings ``recipe``."""
    source_build.require_compiler()
    place = _new_folder()
    words, settings = source_build.order(place, request["requirement"], request["recipe"])
    pip.call(words, place, env=settings)
    return _listing(place)


def take(request: dict[str, Any]) -> dict[str, Any]:
    """Return the chunk of a wheel file that starts at ``offset``. The file is deleted once its last chunk is read."""
    path = places.outbox() / request["name"]
    with path.open("rb") as file:
        file.seek(request["offset"])
        data = file.read(_CHUNK_BYTES)
    if last := len(data) < _CHUNK_BYTES:
        path.unlink()
    return {"data": base64.b64encode(data).decode(), "last": last}


def _new_folder() -> Path:
    """Empty the outbox and return a new folder in it. An interrupted run's pip may still be writing into an old one."""
    shutil.rmtree(places.outbox(), ignore_errors=True)
    for folder in (places.home(), places.outbox()):
        folder.mkdir(mode=0o700, exist_ok=True)
    return Path(tempfile.mkdtemp(dir=places.outbox()))


def _listing(place: Path) -> dict[str, Any]:
    return {"wheels": sorted(f"{place.name}/{wheel.name}" for wheel in place.glob("*.whl"))}
