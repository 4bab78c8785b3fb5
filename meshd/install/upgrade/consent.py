"""The owner's consent to upgrades from other nodes. A setting overrides the choice made when joining."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from meshd.config import Config
from meshd.system.state_folder import naming_the_folder, write_whole
from meshd.vocabulary import NodeId

# This marker file in the state folder records that the owner allowed upgrades when joining the room.
FILE: Final = "allow-upgrades"


def record(state: Path, *, allowed: bool) -> None:
    """Save whether the owner, when joining, allowed the room to upgrade this device. Raises StateError."""
    with naming_the_folder(state):
        if allowed:
            write_whole(state / FILE, b"Members of this room may upgrade meshd here. Delete this file to end that.\n")
        else:
            (state / FILE).unlink(missing_ok=True)


def is_given(config: Config) -> bool:
    """Return whether the device's owner allows other nodes to upgrade meshd on it."""
    if config.allow_upgrades is not None:
        return config.allow_upgrades
    return bool(config.upgrades_from) or os.path.exists(config.state / FILE)  # noqa: PTH110 - Unlike pathlib, os.path never raises here.


def distrust(config: Config, sender: NodeId, *, keyed: bool) -> str:
    """Return why a meshd build from the node ``sender`` cannot be trusted, or "" if it can.

    This check applies even if the device's owner requested the upgrade. ``keyed`` says whether the cluster has a shared
    key.
    """
    if not keyed:
        return "its room has no mesh key, so anybody could be the sender"
    if config.upgrades_from and sender not in config.upgrades_from:
        return f"its setting upgrades_from does not name {sender}"
    return ""


def refusal(config: Config, sender: NodeId, *, keyed: bool) -> str:
    """Return why this device rejects upgrade requests from the node ``sender``, or ""."""
    if not is_given(config):
        return "its owner has not allowed upgrades (allow_upgrades in its meshd.toml)"
    return distrust(config, sender, keyed=keyed)
