"""The local key, which authenticates CLI commands as the user who runs the node.

It is used when the operating system cannot identify the caller and no mesh key exists yet. Only that user can read the
state folder that stores it. The key is no longer accepted once the node has a mesh key.
"""

from __future__ import annotations

import re
import secrets
from pathlib import Path
from typing import Final

from meshd.system.state_folder import naming_the_folder, write_whole

FILE: Final = "local.key"
_KEY: Final = re.compile(rb"mesh-local-[0-9a-f]{40}")


def load(state: Path) -> str | None:
    """Return the local key from the state folder, or None if it is missing or unreadable."""
    try:
        found = _KEY.search((state / FILE).read_bytes())
    except OSError:
        return None
    return found[0].decode() if found else None


def load_or_make(state: Path) -> str:
    """Return the local key from the state folder, creating it on first use. Raises StateError."""
    if (key := load(state)) is None:
        key = f"mesh-local-{secrets.token_hex(20)}"
        with naming_the_folder(state):
            state.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_whole(state / FILE, f"{key}\n".encode())
    return key
