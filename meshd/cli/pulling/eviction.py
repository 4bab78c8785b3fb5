"""Frees disk space for a pull, through this device's node (which can consult its peers) or else in this process."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import trio

from meshd.cli.pulling.keepers import OwnRoom
from meshd.cli.shared import background
from meshd.cli.shared.common import warn
from meshd.errors import StoreFull
from meshd.models.eviction.service import Eviction, Evictor
from meshd.models.formats.manifest import read_manifest
from meshd.models.spread.download import KeeperAway, KeeperFailed
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange


def evict_for(state: Path, store: ModelStore, room: OwnRoom, needed_bytes: int) -> None:
    """Free `needed_bytes` for a download, using the policy of `Evictor.for_download`.

    Each deletion is reported on stderr and in the state folder's log.
    """
    if not room.nodes():
        trio.run(_evictor(state, store).for_download, needed_bytes)
        return
    try:
        evicted = room.evict(needed_bytes)
    except (KeeperAway, KeeperFailed) as error:
        warn(
            f"could not free disk space automatically ({error}). If the download does not fit, "
            "delete a model with `meshd rm MODEL`"
        )
        return
    if evicted.refusal:
        raise StoreFull(evicted.refusal)
    for text in evicted.texts:
        warn(text)


def _evictor(state: Path, store: ModelStore) -> Evictor:
    def log(eviction: Eviction) -> None:
        from meshd.node.log_file import log_deletion  # This is imported late because it loads the whole API package.

        warn(eviction.text)
        log_deletion(state, "pull", eviction.text)

    def in_use(folder: Path) -> Sequence[LayerRange]:
        """Return all of a model's layers if a node with another state folder is serving it, and none otherwise."""
        return [read_manifest(folder).spec.whole] if store.is_retained(folder) else []

    return Evictor(store, log, neighbours=None, in_use=in_use, offline=background.settings(state).offline)
