"""Records the *pooled* models, which this node has seen fully loaded in the room while it held only a shard.

If such a model later lacks memory, a device must have left, so its layers run from disk without confirmation, even
after a restart. A model that the room has never held is simply too large, and runs from disk only if the user agrees.
The functions do blocking I/O.
"""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Final

import msgspec

from meshd.system.state_folder import write_whole

# This file in the state folder lists the sharded models that the room has fully loaded before.
POOLED_FILE: Final = "pooled.json"
# The file records at most this many models.
_MAX_MODELS: Final = 64
# The lock is needed because each model updates the same file from its own thread.
_WRITE_LOCK: Final = threading.Lock()


def pooled_models(state: Path) -> list[str]:
    """Return the digests of the sharded models that the room has fully loaded before, newest first.

    The list is empty if the file is missing or damaged.
    """
    try:
        return msgspec.json.decode((state / POOLED_FILE).read_bytes(), type=list[str])
    except (OSError, ValueError):
        return []


def note_pooled(state: Path, digest: str) -> None:
    """Record that the room has fully loaded this model across several nodes. Raises OSError."""
    with _WRITE_LOCK:
        digests = list(dict.fromkeys([digest, *pooled_models(state)]))
        write_whole(state / POOLED_FILE, msgspec.json.encode(digests[:_MAX_MODELS]))
