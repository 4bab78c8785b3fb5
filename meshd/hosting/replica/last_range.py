"""The range of each model that this node held last. Its weights are on this disk, so taking it again needs no fetch.

The top of the file names the range that was taken last of all. Released nodes and `mass-equip` know only that part.
"""

from __future__ import annotations

import contextlib
import json
import threading
from pathlib import Path
from typing import Final

from meshd.election.service import LastRange
from meshd.system.state_folder import write_whole
from meshd.vocabulary import LayerRange

RANGE_FILE: Final = "range.json"
_MOST_MODELS: Final = 64
_WRITING: Final = threading.Lock()  # each model's election writes from a thread of its own


def read_last_range(state: Path, digest: str) -> LastRange | None:
    """Return the last range held of this model; None if there is none or the file is damaged."""
    return _read(state).get(digest)


def write_last_range(state: Path, digest: str, last: LastRange) -> None:
    """Save the range. A failed write only costs an election after the next reboot."""
    with _WRITING, contextlib.suppress(OSError):
        earlier = [_entry(*each) for each in _read(state).items() if each[0] != digest]
        document = {**_entry(digest, last), "earlier": earlier[: _MOST_MODELS - 1]}
        write_whole(state / RANGE_FILE, json.dumps(document).encode())


def _entry(digest: str, last: LastRange) -> dict[str, object]:
    return {"digest": digest, "layers": last.layers.json(), "loaded": last.loaded}


def _read(state: Path) -> dict[str, LastRange]:
    """The ranges by digest, the newest first."""
    try:
        document = json.loads((state / RANGE_FILE).read_bytes())
        return {
            entry["digest"]: LastRange(LayerRange(*entry["layers"]), entry.get("loaded") is not False)
            for entry in (document, *document.get("earlier", ()))
        }
    except (OSError, ValueError, KeyError, TypeError, AttributeError):
        return {}
