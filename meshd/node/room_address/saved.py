"""Stores the room's name in the state folder, so that it outlasts the mesh key from which it was derived.

The name is stored with the numbers of the mesh keys. A device that has none of those keys any more is in another room.
"""

from __future__ import annotations

from pathlib import Path
from typing import Final

import msgspec
from msgspec import Struct

from meshd.links.identity.mesh_key import SECRET_BYTES, KeyRing, MeshKey
from meshd.node.room_address.choice import rotated
from meshd.system.state_folder import naming_the_folder, write_whole
from meshd.vocabulary import RoomName

FILE: Final = "room-name"
# Nodes without a mesh key form one room per network, so they all derive the same name.
_NO_KEY: Final = KeyRing((MeshKey(bytes(SECRET_BYTES)),))


class SavedName(Struct, frozen=True):
    """The room's name, and the numbers of this device's mesh keys with the sending key first."""

    name: RoomName
    keys: tuple[int, ...]


def with_keys(saved: SavedName | None, ring: KeyRing | None) -> SavedName:
    """Return the name of a device that had the name ``saved``, and now holds the keys ``ring``."""
    ring = ring or _NO_KEY
    keys = tuple(key.room_number() for key in ring.keys)
    if saved is None or set(keys).isdisjoint(saved.keys):
        return SavedName(RoomName(keys[0], key=keys[0]), keys)
    has_switched = keys[0] not in (saved.keys[0], saved.name.key) or saved.name.key not in keys
    return SavedName(rotated(saved.name, keys[0]) if has_switched else saved.name, keys)


def read(state: Path) -> SavedName | None:
    """Return the stored name, or None if it is missing or damaged. The node then takes the name from its peers."""
    try:
        return msgspec.json.decode((state / FILE).read_bytes(), type=SavedName)
    except (OSError, ValueError, RecursionError):
        return None


def write(state: Path, saved: SavedName) -> None:
    """Store the name atomically. Raises StateError."""
    with naming_the_folder(state):
        write_whole(state / FILE, msgspec.json.encode(saved))


def note_added_key(state: Path, ring: KeyRing) -> None:
    """Tie the stored name to a new key as well, so that it survives a rotation while the node is stopped."""
    if (saved := read(state)) and not {key.room_number() for key in ring.keys}.isdisjoint(saved.keys):
        write(state, with_keys(saved, ring))
