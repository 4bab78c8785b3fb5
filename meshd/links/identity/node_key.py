"""Node identity: the Ed25519 key made at first start, the epoch and boot id of this run, and signatures.

``node_id`` is the first 32 hex characters of SHA-256 of the raw public key. ``epoch`` is persisted and incremented at each start,
so a restarted node supersedes its old run at once. ``boot`` is random and never stored. It separates the datagram keys of two
runs, even on a cloned or restored disk.

Key and epoch live in the locked state folder. An unwritable folder or a damaged key raises StateError: a silent new key would
make the device a different node. A lost or damaged epoch is replaced by the time, which exceeds any count of starts.
"""

from __future__ import annotations

import hashlib
import os
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
    load_pem_private_key,
)

from meshd import system
from meshd.errors import StateError
from meshd.links.identity.sealed import BOOT_BYTES
from meshd.system.state_folder import StateFolder, naming_the_folder, require_privacy
from meshd.vocabulary import NodeId

KEY_FILE: Final = "node.key"
EPOCH_FILE: Final = "epoch"
MAX_EPOCH: Final = (1 << 40) - 1


def node_id_of(public_key: bytes) -> NodeId:
    """Return the node id for a raw 32-byte public key."""
    return NodeId(hashlib.sha256(public_key).hexdigest()[:32])


@dataclass(frozen=True, slots=True)
class NodeKey:
    """The device's key pair."""

    private: Ed25519PrivateKey = field(repr=False)
    public: bytes
    node_id: NodeId

    @classmethod
    def of(cls, private: Ed25519PrivateKey) -> NodeKey:
        public = private.public_key().public_bytes(Encoding.Raw, PublicFormat.Raw)
        return cls(private, public, node_id_of(public))

    @classmethod
    def generate(cls) -> NodeKey:
        return cls.of(Ed25519PrivateKey.generate())

    def pem(self) -> bytes:
        """Return the private key as PKCS#8, unencrypted: the file's mode protects it."""
        return self.private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())


@dataclass(frozen=True, slots=True)
class Identity:
    """The identity of this daemon process: the device's key, its restart count (epoch) and a random boot id."""

    key: NodeKey
    epoch: int
    boot: bytes

    @property
    def node_id(self) -> NodeId:
        return self.key.node_id


def begin_run(folder: StateFolder) -> Identity:
    """Increment and save the epoch, and return the node's identity for this run. The key is created on the first start."""
    key = _load(folder)
    if key is None:
        require_privacy(folder.path)
        key = NodeKey.generate()
        folder.write(EPOCH_FILE, b"0\n")
        folder.write(KEY_FILE, key.pem())
    return Identity(key, raise_epoch(folder), os.urandom(BOOT_BYTES))


def raise_epoch(folder: StateFolder, *, above: int = 0) -> int:
    """Increase the node's restart count (epoch), save it and return it.

    The new value exceeds both the stored one and `above`, which is the value that peers last saw.
    """
    epoch = max(_stored_epoch(folder), above) + 1
    folder.write(EPOCH_FILE, f"{epoch}\n".encode())
    return epoch


def show(state_dir: Path) -> NodeKey | None:
    """Read the node key from a state folder, even if a daemon has locked it; None before the node's first start."""
    return _load(StateFolder(state_dir))


def renew(folder: StateFolder) -> NodeKey:
    """Replace the identity (after a disk was cloned). The caller holds the folder's lock."""
    key = NodeKey.generate()
    folder.write(EPOCH_FILE, b"0\n")
    folder.write(KEY_FILE, key.pem())
    return key


def _load(folder: StateFolder) -> NodeKey | None:
    raw = folder.read(KEY_FILE)
    if raw is None:
        return None
    path = folder.path / KEY_FILE
    with naming_the_folder(folder.path):
        mode = path.stat().st_mode
    if not system.is_private(mode):
        require_privacy(folder.path)
        raise StateError(f"{path} can be read by others; run: chmod 600 {path}", param="--state-dir")
    try:
        private = load_pem_private_key(raw, None)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise _damaged(path) from error
    if not isinstance(private, Ed25519PrivateKey):
        raise _damaged(path)
    return NodeKey.of(private)


def _damaged(path: Path) -> StateError:
    return StateError(
        f"{path} is not an Ed25519 key; restore it, or make this device a new one with: meshd identity new",
        param="--state-dir",
    )


def _stored_epoch(folder: StateFolder) -> int:
    raw = (folder.read(EPOCH_FILE) or b"").strip()
    if raw.isdigit() and len(raw) <= 13 and int(raw) < MAX_EPOCH:
        return int(raw)
    return int(time.time())


# --- signatures -------------------------------------------------------------------------------------------------------
# A signature is the raw public key plus the Ed25519 signature, 96 bytes. The key must hash to the node id, so any node can verify
# a relayed fact without a lookup. ``context`` provides domain separation.

PUBLIC_BYTES: Final = 32
SIGNATURE_BYTES: Final = PUBLIC_BYTES + 64


class Signer:
    """A callable that signs data with the node's key, so that protocol logic can sign without handling keys."""

    def __init__(self, key: NodeKey, context: bytes = b"statement") -> None:
        self._key = key
        self._context = context

    def __call__(self, data: bytes) -> bytes:
        return self._key.public + self._key.private.sign(_message(self._context, data))


def verify_untrusted(node_id: NodeId, data: bytes, signature: bytes, context: bytes = b"statement") -> bool:
    """Return whether the node `node_id` signed `data` in the given context. Never raises."""
    if len(signature) != SIGNATURE_BYTES or node_id_of(signature[:PUBLIC_BYTES]) != node_id:
        return False
    try:
        key = Ed25519PublicKey.from_public_bytes(signature[:PUBLIC_BYTES])
        key.verify(signature[PUBLIC_BYTES:], _message(context, data))
    except (InvalidSignature, ValueError):
        return False
    return True


def _message(context: bytes, data: bytes) -> bytes:
    return b"meshd v1 " + bytes([len(context)]) + context + data
