"""The pooled models: those that this node has seen whole in the room's memory while it held only a part. Blocking.

If such a model lacks memory later, a device is gone, and its layers run from the disks without a question, also after a restart.
A model that the room has never held is simply too large, and runs from disks only if somebody agrees.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Final

import msgspec

from meshd.system.state_folder import write_whole

POOLED_FILE: Final = "pooled.json"
_MOST_MODELS: Final = 64
_WRITING: Final = threading.Lock()  # each model writes from a thread of its own


def pooled_models(state: Path) -> list[str]:
    """Return the digests of the pooled models, the newest first; none if the file is damaged."""
    try:
        return msgspec.json.decode((state / POOLED_FILE).read_bytes(), type=list[str])
    except (OSError, ValueError):
        return []


def note_pooled(state: Path, digest: str) -> None:
    """Record a model as pooled. Raises OSError."""
    with _WRITING:
        digests = list(dict.fromkeys([digest, *pooled_models(state)]))
        write_whole(state / POOLED_FILE, msgspec.json.encode(digests[:_MOST_MODELS]))
