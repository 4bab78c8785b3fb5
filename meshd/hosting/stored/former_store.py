"""Records the location of a model store that an earlier meshd version left unrecorded (`storage/store_folder.py`).

The store's disk may currently be unmounted.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from meshd.errors import StateError
from meshd.gossip.room_list import service as room_list
from meshd.models.storage.store_folder import KNOWN_STORES_FOLDER, StoreFolder
from meshd.system.state_folder import STORE_FILE


def note_former_store(state: Path) -> None:
    """Record the location of the model store that the node's last run used.

    This is done only once per state folder. The function blocks.
    """
    with suppress(OSError, StateError):
        root = Path(os.fsdecode((state / STORE_FILE).read_bytes()))
        if not (state / KNOWN_STORES_FOLDER).exists() and room_list.read(state).own.digests:
            (state / KNOWN_STORES_FOLDER).mkdir()
            StoreFolder(root, state).remember()
