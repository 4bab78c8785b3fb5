"""The read key: a read-only API key for monitoring, which is unaffected by mesh key rotation.

Its file in the state folder contains only the key, which is the format of Prometheus's `credentials_file`.
"""

from __future__ import annotations

import re
import secrets
from pathlib import Path
from typing import Final

from meshd import user_text
from meshd.errors import StateError, UsageError
from meshd.system.state_folder import naming_the_folder, write_whole

FILE: Final = "read.key"
PREFIX: Final = "mesh-read-"
_KEY: Final = re.compile(rf"\b{PREFIX}[0-9a-f]{{40}}\b")


def generate() -> str:
    """Return a new key."""
    return PREFIX + secrets.token_hex(20)


def parse(text: str) -> str:
    """Return the key in ``text``. Raises UsageError."""
    found = _KEY.search(text)
    if found is None:
        raise UsageError(f"a read key is {PREFIX} and 40 hex digits; `meshd key show --read` prints it")
    return found[0]


def load(state: Path) -> str | None:
    """Return the read key from the state folder, or None if there is none. Raises StateError."""
    path = state / FILE
    with naming_the_folder(state):
        try:
            return parse(user_text.read(path))
        except FileNotFoundError:
            return None
        except (UsageError, user_text.Unreadable):
            raise StateError(f"{path} holds no read key; make one with `meshd key new --read`") from None


def save(state: Path, key: str) -> None:
    """Write the read key to the state folder, replacing any existing one. Raises StateError."""
    with naming_the_folder(state):
        state.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_whole(state / FILE, f"{key}\n".encode())
