"""Watches the store for pulls that replace a model in use, and makes the whole room switch to the new files."""

from __future__ import annotations

from collections.abc import Iterable

from meshd.gossip.room_list.messages import Listing
from meshd.gossip.room_list.service import ListService, wall_us
from meshd.hosting.stored.store_snapshot import StoreSnapshot
from meshd.vocabulary import stored_name


class PullWatch:
    """Detects newly pulled models by comparing snapshots of the store, even across a restart."""

    def __init__(self, model_list: ListService) -> None:
        self._list = model_list
        self._table = model_list.table
        self._members_before = self._table.members  # These were the members at the last store scan.
        self._changes_before = self._changes()

    def announce_pulls(self, store: StoreSnapshot, served: Iterable[str]) -> None:
        """Update the model list with the models pulled since the last scan. ``served`` names this node's models."""
        before = self._list.own.digests
        self._list.own.note_store(store.digests, store.nonces, self._stamps(store))
        # Exclude devices that joined since the last scan. They may have joined after the pull, so it must not replace
        # their files.
        members = {name: stamp for name, stamp in self._members_before.items() if name in self._table.members}
        self._members_before = self._table.members
        changes = self._changes()
        changed_since = {name for name, stamp in changes.items() if self._changes_before.get(name) != stamp}
        self._changes_before = changes
        in_use = {*served, *(record.model.name for record in self._table.listed())}
        for name in sorted(in_use):
            files = store.digests.get(stored_name(name))
            if files is not None and before.get(stored_name(name), files) != files:
                # If the model's list entry changed since the last scan, a user may have run the old version after the
                # pull. In that case no device is asked to delete the old files.
                self._publish_pull(name, files, store, {} if name in changed_since else members)

    def _changes(self) -> dict[str, int]:
        return {record.model.name: record.stamp for record in self._table.records()}

    def _stamps(self, store: StoreSnapshot) -> dict[str, int]:
        """Return a new timestamp for each model name that was pulled since the last snapshot.

        The timestamp protects the files from deletions that were issued without knowledge of the pull. Metadata fetched
        for the model list does not count as a pull, because it has no layers at first.
        """
        seen = self._list.own
        changed = {name for name, files in store.digests.items() if seen.digests.get(name) != files}
        if seen.nonces is not None:
            changed |= {name for name, nonce in store.nonces.items() if seen.nonces.get(name) != nonce}
        pulled = (name for name in sorted(changed) if store.described(name) is not None)
        return {name: self._table.note_pull(wall_us()) for name in pulled}

    def _publish_pull(self, name: str, files: str, store: StoreSnapshot, members: dict[str, int]) -> None:
        record = self._table.get(name)
        if record is not None and record.model.files in (files, ""):
            return
        pulled = store.described(name)
        offered = {offer.digest for peer, _ in self._list.reports()[1:] for offer in peer.advert.offers}
        # If peers already serve this version, this node has only copied it from them, and there is no new version to
        # announce.
        if pulled is None or pulled.digest in offered:
            return
        is_listed = record is not None and record.listed
        self._list.put(pulled, Listing.LISTED if is_listed else Listing.UNLISTED, members)
