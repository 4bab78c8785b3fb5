"""Persists the layer range that this node last held of each model. Reloading that range needs no download.

The top-level JSON fields describe the most recent range of any model. Older releases and `mass-equip` read only those.
"""

from __future__ import annotations

import contextlib
import json
import threading
from pathlib import Path
from typing import Any, Final

import msgspec

from meshd.election.service import LastRange
from meshd.system.state_folder import write_whole
from meshd.vocabulary import LayerRange

# This file in the state folder records the layers that the node last held of each model.
RANGE_FILE: Final = "range.json"
# The file remembers the layer ranges of at most this many models.
_MAX_MODELS: Final = 64
# The lock is needed because each model saves its layer range to the same file from its own thread.
_WRITE_LOCK: Final = threading.Lock()


def read_last_range(state: Path, digest: str) -> LastRange | None:
    """Return the layer range that this node last held of a model, or None if none is saved or the file is damaged."""
    return _read(state).get(digest)


def write_last_range(state: Path, digest: str, last: LastRange) -> None:
    """Save the layer range that this node holds.

    Write errors are ignored, because the node can choose its layers again after a restart.
    """
    with _WRITE_LOCK, contextlib.suppress(OSError):
        earlier = [_entry(*each) for each in _read(state).items() if each[0] != digest]
        document = {**_entry(digest, last), "earlier": earlier[: _MAX_MODELS - 1]}
        write_whole(state / RANGE_FILE, json.dumps(document).encode())


def _entry(digest: str, last: LastRange) -> dict[str, object]:
    entry: dict[str, object] = {"digest": digest, "layers": last.layers.json(), "loaded": last.loaded}
    if last.before_takeover:
        layers, tokens = last.before_takeover
        entry["before_takeover"] = [layers.json(), tokens]
    return entry


def _last_range(entry: dict[str, Any]) -> LastRange:
    before = msgspec.convert(entry.get("before_takeover"), tuple[LayerRange, int] | None)
    return LastRange(LayerRange(*entry["layers"]), entry.get("loaded") is not False, before)


def _read(state: Path) -> dict[str, LastRange]:
    """Return the saved layer ranges, keyed by model digest and with the newest first."""
    try:
        document = json.loads((state / RANGE_FILE).read_bytes())
        return {entry["digest"]: _last_range(entry) for entry in (document, *document.get("earlier", ()))}
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return {}
