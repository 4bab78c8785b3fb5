"""The mesh key: the shared secret that makes a device a member of a room.

To allow rotation, a node keeps a ring of up to three keys. It sends with the first key and accepts all of them. A
rotation has three steps, each completed on every device before the next: add the new key, make it the first key, and
drop the old key. Two devices that are one step apart always accept each other's first key.

The secret is never used directly. HKDF derives the gossip key, the CA seeds, the API key and the public ids from it.
The key file has mode 0600 and holds one `mesh-key-v1:...` line per key, in ring order.

A malformed key line raises UsageError with the reason, and an unusable file raises StateError.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import os
import re
import stat
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshd import system, user_text
from meshd.errors import StateError, UsageError
from meshd.system.state_folder import require_privacy, write_whole
from meshd.vocabulary import ROOM_NUMBER_BITS

SECRET_BYTES: Final = 32
# The text form of a key ends with a checksum of this size, which detects typos.
CHECK_BYTES: Final = 4
MAX_KEYS: Final = 3
PREFIX: Final = "mesh-key-v1:"
_LINE_CHARS: Final = 58  # A key's secret and checksum (36 bytes) take this many characters in unpadded base32.
_PREFIX: Final = re.compile(re.escape(PREFIX), re.IGNORECASE)
_COMMAND: Final = re.compile(r"\bmeshd\s+key\s+add\b", re.IGNORECASE)
# Base32 padding and surrounding punctuation are stripped from a pasted key.
_STRIPPED_CHARS: Final = "=\"'`<>.,;\u201c\u201d\u2018\u2019"
# Base32 has no 0, 1 or 8, so these digits are treated as mistyped letters.
_LOOKALIKES: Final = str.maketrans("018", "OIB")


@dataclass(frozen=True, slots=True)
class MeshKey:
    """One key in the key ring. The secret is excluded from its repr."""

    secret: bytes = field(repr=False)

    @classmethod
    def generate(cls) -> MeshKey:
        return cls(os.urandom(SECRET_BYTES))

    @classmethod
    def parse(cls, text: str) -> MeshKey:
        """Parse a `mesh-key-v1:...` line, or a pasted command that contains one. Raises UsageError."""
        _, *bodies = _PREFIX.split(text)
        if not bodies:
            raise UsageError(f"a mesh key starts with {PREFIX}; `meshd key show` on a device of the room prints it")
        if len(bodies) > 1:
            raise UsageError(f"this text holds {len(bodies)} mesh keys instead of one")
        body = "".join(bodies[0].split()).strip(_STRIPPED_CHARS).upper().translate(_LOOKALIKES)
        wrong = next((char for char in body if char not in "ABCDEFGHIJKLMNOPQRSTUVWXYZ234567"), None)
        if wrong is not None:
            raise UsageError(f"the mesh key has a typo: {wrong!r} (character {body.index(wrong) + 1}) is in no key")
        if len(body) != _LINE_CHARS:
            raise UsageError(
                f"the mesh key has {len(body)} characters after {PREFIX} instead of {_LINE_CHARS}: copy the whole line"
            )
        try:
            raw = base64.b32decode(body + "=" * (-len(body) % 8))
        except binascii.Error as error:
            raise UsageError("the mesh key has a typo: it is not base32") from error
        key = cls(raw[:SECRET_BYTES])
        # Re-encoding verifies the checksum and the two trailing bits that base32 decoding ignores.
        if key.line() != PREFIX + body:
            raise UsageError("the mesh key has a typo: its checksum does not match; copy the whole line again")
        return key

    def line(self) -> str:
        """Return the key as one line of text, which must be kept secret."""
        return PREFIX + base64.b32encode(self.secret + _check(self.secret)).decode().rstrip("=")

    def add_command(self) -> str:
        """Return the command that adds this key on another device. It contains the secret."""
        return f"meshd key add {self.line()}"

    def gossip_key(self) -> bytes:
        """Derive the 32-byte key that encrypts and authenticates gossip datagrams."""
        return self._derive("gossip", 32)

    def ca_seed(self) -> bytes:
        """Derive the 32-byte Ed25519 seed of the CA for peer links."""
        return self._derive("certificate authority", 32)

    def https_seed(self) -> bytes:
        """Derive the 32-byte seed of the room's CA for HTTPS."""
        return self._derive("https authority", 32)

    def api_key(self) -> str:
        """Derive the secret bearer token for the HTTP API, which is the same on every member."""
        return "mesh-" + self._derive("api", 20).hex()

    def invite_tag_key(self) -> bytes:
        """Derive the 32-byte key that binds invites to this mesh key."""
        return self._derive("invites", 32)

    def mesh_id(self) -> str:
        """Derive the key's public id (12 hex digits), which appears in logs, `/status` and `meshd key show`."""
        return self._derive("mesh id", 6).hex()

    def room_number(self) -> int:
        """Derive the number that the room's first ``.local`` name spells. It is unrelated to the key's other ids."""
        return int.from_bytes(self._derive("room name", 4)) % (1 << ROOM_NUMBER_BITS)

    def key_id(self) -> bytes:
        """Derive the 4-byte id that identifies this key in an encrypted datagram."""
        return self._derive("key id", 4)

    def _derive(self, purpose: str, length: int) -> bytes:
        return HKDF(SHA256(), length, salt=b"meshd v1", info=purpose.encode()).derive(self.secret)


@dataclass(frozen=True, slots=True)
class KeyRing:
    """One to three mesh keys: the first is used for sending, and all are accepted from peers."""

    keys: tuple[MeshKey, ...]

    def __post_init__(self) -> None:
        if not 1 <= len(self.keys) <= MAX_KEYS:
            raise ValueError(f"a ring of {len(self.keys)} keys")

    @property
    def first(self) -> MeshKey:
        return self.keys[0]

    def api_key(self) -> str:
        """Return the API key that clients should send, which is derived from the first mesh key."""
        return self.first.api_key()

    def api_keys(self) -> tuple[str, ...]:
        """Return all API keys that the node accepts. During a key rotation, a client may still send the old key."""
        return tuple(key.api_key() for key in self.keys)

    def mesh_id(self) -> str:
        return self.first.mesh_id()

    def add(self, key: MeshKey) -> KeyRing:
        """Return the ring with ``key`` added, if new. Raises StateError if it is full."""
        if key in self.keys:
            return self
        if len(self.keys) == MAX_KEYS:
            raise StateError(
                f"the ring holds {MAX_KEYS} keys; drop one first: meshd key drop {self.keys[-1].mesh_id()}"
            )
        return KeyRing((*self.keys, key))

    def use(self, mesh_id: str | None = None) -> KeyRing:
        """Return the ring with the key ``mesh_id`` first, so that it is used for sending (default: the one added last)."""
        chosen = self._find(mesh_id) if mesh_id else self.keys[-1]
        return KeyRing((chosen, *(key for key in self.keys if key != chosen)))

    def drop(self, mesh_id: str | None = None) -> KeyRing:
        """Return the ring without the key ``mesh_id`` (default: the last of the ring). The key in use cannot be dropped."""
        chosen = self._find(mesh_id) if mesh_id else self.keys[-1]
        if chosen == self.first:
            raise StateError(
                f"{chosen.mesh_id()} is the key in use; make another the first with: meshd key use MESH_ID"
            )
        return KeyRing(tuple(key for key in self.keys if key != chosen))

    def _find(self, mesh_id: str) -> MeshKey:
        found = [key for key in self.keys if key.mesh_id().startswith(mesh_id.strip().lower())]
        if len(found) != 1:
            known = ", ".join(key.mesh_id() for key in self.keys)
            raise UsageError(f"no key, or more than one, matches {mesh_id!r}; `meshd key show` lists the ids: {known}")
        return found[0]


def parse_keys(text: str) -> tuple[MeshKey, ...]:
    """Return the distinct mesh keys in a text, given as bare lines or within commands. Raises UsageError."""
    first, *bodies = _PREFIX.split(_COMMAND.sub(" ", text))
    return tuple(dict.fromkeys(MeshKey.parse(PREFIX + body) for body in bodies)) or (MeshKey.parse(first),)


def load(path: Path) -> KeyRing:
    """Read a key ring. Raises StateError naming the file and the fix."""
    try:
        mode = path.stat().st_mode
        if stat.S_ISDIR(mode):
            raise StateError(f"the mesh key {path} cannot be read: it is a folder", param="--mesh-key")
        if not system.is_private(mode):
            require_privacy(path.parent)
            raise StateError(f"{path} can be read by others; run: chmod 600 {path}", param="--mesh-key")
        text = user_text.read(path)
    except FileNotFoundError:
        raise StateError(
            f"there is no mesh key at {path}; make one with `meshd key new` or paste the line of another device",
            param="--mesh-key",
        ) from None
    except OSError as error:
        raise StateError(
            f"the mesh key {path} cannot be read: {error.strerror or error}", param="--mesh-key"
        ) from error
    except user_text.Unreadable as error:
        raise StateError(f"the mesh key {path} is damaged: {error}", param="--mesh-key") from error
    lines = [line for _, line in user_text.entries(text)]
    try:
        keys = parse_keys("\n".join(lines)) if lines else ()
    except UsageError as error:
        raise StateError(f"the mesh key {path} is damaged: {error.message}", param="--mesh-key") from error
    if not 1 <= len(keys) <= MAX_KEYS:
        remedy = f"; remove {'keys' if keys else 'the file, then run `meshd key new` or `meshd key add LINE`'}"
        raise StateError(
            f"the mesh key {path} holds {len(keys)} keys instead of 1 to {MAX_KEYS}{remedy}", param="--mesh-key"
        )
    return KeyRing(keys)


def save(path: Path, ring: KeyRing) -> None:
    """Write the key ring atomically with mode 0600. Raises StateError."""
    text = "# The mesh key: whoever has this file is a member of the room. The first key sends, all are accepted.\n"
    text += "".join(f"{key.line()}\n" for key in ring.keys)
    try:
        path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        require_privacy(path.parent)
        write_whole(path, text.encode())
    except OSError as error:
        raise StateError(
            f"the mesh key {path} cannot be written: {error.strerror or error}", param="--mesh-key"
        ) from error


def _check(secret: bytes) -> bytes:
    return hashlib.sha256(b"mesh key checksum" + secret).digest()[:CHECK_BYTES]
