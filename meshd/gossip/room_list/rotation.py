"""Distinguishes a key rotation from a move to another room, so that deletions never cross rooms.

Both look the same on the device, which gets a new key and drops the old one. A new key is therefore verified as the
room's only when two members sync while both hold it alongside a verified key. They then vouch for it to members that
were offline.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec import Struct

from meshd.gossip.room_list.messages import MAX_KEY_IDS


class KeyHistory(Struct):
    """The ids of the mesh keys that this device has used, split by whether they are verified to belong to its room."""

    proven: list[str] = []
    unproven: list[str] = []

    def begin(self, key: str) -> None:
        """Reset the key history, because the device is now in a new room whose mesh key has the id ``key``."""
        self.proven = [key]
        self.unproven = []

    def note_use(self, key: str) -> None:
        if key not in (*self.proven, *self.unproven):
            self.unproven = [*self.unproven, key][-MAX_KEY_IDS:]

    def compare(self, ours: Sequence[str], theirs: Collection[str], proven_there: Collection[str]) -> None:
        """Update which mesh keys are known to belong to this cluster, after a sync with one of its members.

        ``ours`` and ``theirs`` are the ids of the keys that this node and the peer currently hold. ``proven_there``
        lists the keys that the peer has already verified.
        """
        shared = {key for key in ours if key in theirs}
        witnessed = set() if shared.isdisjoint(self.proven) else shared
        accepted = [key for key in (*self.unproven, *ours) if key in witnessed or key in proven_there]
        self.proven = list(dict.fromkeys([*self.proven, *accepted]))[-MAX_KEY_IDS:]
        self.unproven = [key for key in self.unproven if key not in accepted]
