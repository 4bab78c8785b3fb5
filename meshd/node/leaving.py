"""Deletes a room's key and data from a device that leaves the room."""

from __future__ import annotations

from pathlib import Path

from meshd.chain.prefix_cache import disk
from meshd.errors import LocalError
from meshd.gossip.invites.service import FILE as INVITES
from meshd.gossip.room_list.service import FILE as ROOM_MODELS
from meshd.install import overlay
from meshd.install.upgrade import consent
from meshd.node.remote.choice import EXCLUDED_FILE
from meshd.node.remote.choice import FILE as REMOTE
from meshd.node.room_address.saved import FILE as ROOM_NAME
from meshd.system.state_folder import naming_the_folder


def require_own_key(state: Path, key: Path) -> None:
    """Raise LocalError if the mesh key is stored outside the state folder, where other nodes may also use it."""
    if key.parent.resolve() != state.resolve():
        raise LocalError(f"the setting mesh_key names {key}, which others may use too: remove that setting first")


def forget_room(state: Path, key: Path) -> None:
    """Delete this device's state for the room. Raises StateError.

    That covers the mesh key, peer addresses, invites, the model list, the room's name, cached conversations, and consent
    to upgrades and remote access. A meshd build received from the room is deactivated.
    """
    with naming_the_folder(state):
        for path in (
            key,
            *(
                state / name
                for name in ("read.key", "peers", INVITES, ROOM_MODELS, ROOM_NAME, REMOTE, EXCLUDED_FILE, consent.FILE)
            ),
        ):
            path.unlink(missing_ok=True)
        overlay.drop_build(state)
    forget_conversations(state)


def forget_conversations(state: Path) -> None:
    """Erase the disk cache, which contains users' conversations. Raises StateError."""
    with naming_the_folder(state):
        disk.erase(state / disk.FOLDER)
