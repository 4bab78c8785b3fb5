"""Sealed datagrams: authenticated encryption (AEAD) with replay protection. This module does no I/O.

The layout is big-endian, with these sizes in bytes: magic 2, version 1, key id 4, sender 16, boot id 8, counter 8, then
the ciphertext and a 16-byte tag. The 39-byte header is the associated data. Each run of each sender has its own
ChaCha20-Poly1305 key, HMAC(gossip key, sender + boot). A counter that starts at zero therefore never repeats a nonce,
although all nodes share the mesh key.

The receiver checks the length, magic, key id and replay window, decrypts, and only then advances the window. Advancing
it earlier would let one forged counter block a sender permanently. State is kept only for senders of verified
datagrams, and only for the most recent `MAX_RUNS` runs.

Without a key ring (on loopback, or on a LAN if configured), the same header precedes an unencrypted payload with no
tag. A node with a ring rejects unencrypted datagrams, and a node without one rejects encrypted datagrams.

A captured datagram can still be replayed after the *receiver* restarts. This has no effect, because gossip updates are
ordered by epoch and incarnation.
"""

from __future__ import annotations

import hmac
import struct
from collections import OrderedDict
from typing import Final, TypeVar

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from meshd.errors import BadDatagram
from meshd.links.identity.mesh_key import KeyRing
from meshd.vocabulary import NodeId

MAX_DATAGRAM_BYTES: Final = 1200
# The anti-replay window covers this many of a sender's most recent counter values.
WINDOW: Final = 1024
# Anti-replay state is kept for at most this many sender processes.
MAX_RUNS: Final = 4096
# At most this many ciphers are cached. Each uses 2 kB, and recreating one takes about as long as processing a datagram.
MAX_CIPHERS: Final = 256
BOOT_BYTES: Final = 8

# The header fields are magic, version, key id, sender, boot id and counter.
_HEAD: Final = struct.Struct(">2sB4s16s8sQ")
_SEALED, _PLAIN = b"mS", b"mP"
_VERSION: Final = 1
_TAG_BYTES: Final = 16
_NO_KEY: Final = bytes(4)
OVERHEAD_BYTES: Final = _HEAD.size + _TAG_BYTES

Key = TypeVar("Key")
Value = TypeVar("Value")
_SenderRun = tuple[bytes, bytes]  # The sender's node id and boot id identify one run of its process.


class RejectedDatagram(BadDatagram):
    """A datagram failed validation or decryption.

    `reason` names the counter to increment: long, short, magic, version, plain, sealed, key, replayed or forged.
    """

    def __init__(self, reason: str) -> None:
        super().__init__(f"datagram refused: {reason}")
        self.reason = reason


def _run_cipher(gossip_key: bytes, sender: bytes, boot: bytes) -> ChaCha20Poly1305:
    return ChaCha20Poly1305(hmac.digest(gossip_key, sender + boot, "sha256"))


def _nonce(counter: int) -> bytes:
    return counter.to_bytes(12, "big")


class Sealer:
    """Encrypts and authenticates this run's outgoing datagrams with the ring's first key, if there is a ring."""

    def __init__(self, ring: KeyRing | None, node_id: NodeId, boot: bytes) -> None:
        if len(boot) != BOOT_BYTES:
            raise ValueError(f"boot has {len(boot)} bytes")
        self._sender = bytes.fromhex(node_id)
        self._boot = boot
        self._counter = 0
        self._key_id = _NO_KEY
        self._cipher: ChaCha20Poly1305 | None = None
        self.rekey(ring)

    def rekey(self, ring: KeyRing | None) -> None:
        """Switch to another key ring. The counter is not reset, so returning to an old key never reuses a nonce."""
        self._key_id = ring.first.key_id() if ring else _NO_KEY
        self._cipher = _run_cipher(ring.first.gossip_key(), self._sender, self._boot) if ring else None

    def seal(self, payload: bytes) -> bytes:
        """Return the sealed datagram for a payload. Raises ValueError if the payload is too large."""
        if len(payload) > MAX_DATAGRAM_BYTES - OVERHEAD_BYTES:
            raise ValueError(f"a payload of {len(payload)} bytes is above {MAX_DATAGRAM_BYTES - OVERHEAD_BYTES}")
        self._counter += 1
        magic = _SEALED if self._cipher else _PLAIN
        head = _HEAD.pack(magic, _VERSION, self._key_id, self._sender, self._boot, self._counter)
        if self._cipher is None:
            return head + payload
        return head + self._cipher.encrypt(_nonce(self._counter), payload, head)


class ReplayWindow:
    """A sliding anti-replay window for one sender process, which tracks the `WINDOW` most recent counter values."""

    __slots__ = ("_highest", "_seen")

    def __init__(self) -> None:
        self._highest = -1
        self._seen = 0

    def is_new(self, counter: int) -> bool:
        """Return whether a datagram's counter is unseen and not too old for the window. This does not mark it as seen."""
        if counter > self._highest:
            return True
        age = self._highest - counter
        return age < WINDOW and not self._seen >> age & 1

    def commit(self, counter: int) -> None:
        """Mark a verified datagram's counter as seen."""
        if counter > self._highest:
            shift = min(counter - self._highest, WINDOW)
            self._seen = (self._seen << shift | 1) & ((1 << WINDOW) - 1)
            self._highest = counter
        else:
            self._seen |= 1 << (self._highest - counter)


class Opener:
    """Verifies and decrypts the datagrams that peers sealed with any key of the ring."""

    def __init__(self, ring: KeyRing | None) -> None:
        self._windows: OrderedDict[_SenderRun, ReplayWindow] = OrderedDict()
        # Ciphers are cached by key id, sender and boot id.
        self._ciphers: OrderedDict[tuple[bytes, _SenderRun], ChaCha20Poly1305] = OrderedDict()
        self._gossip_keys: dict[bytes, bytes] = {}
        self.rekey(ring)

    def rekey(self, ring: KeyRing | None) -> None:
        """Switch to a new set of accepted keys. The anti-replay windows are kept."""
        self._gossip_keys = {key.key_id(): key.gossip_key() for key in ring.keys} if ring else {}

    def open_untrusted(self, data: bytes) -> tuple[NodeId, bytes, bytes]:
        """Open a sealed datagram, and return its sender, the sender's boot id and the payload.

        Raises only RejectedDatagram (a BadDatagram).
        """
        key_id, sender, boot, counter = self._head_untrusted(data)
        name = sender, boot
        window = self._windows.get(name)
        if window is not None and not window.is_new(counter):
            raise RejectedDatagram("replayed")
        cipher = self._cipher(key_id, name)
        payload = data[_HEAD.size :]
        if cipher is not None:
            try:
                payload = cipher.decrypt(_nonce(counter), payload, data[: _HEAD.size])
            except InvalidTag:
                raise RejectedDatagram("forged") from None
            _keep(self._ciphers, (key_id, name), cipher, MAX_CIPHERS)
        window = window or ReplayWindow()
        window.commit(counter)
        _keep(self._windows, name, window, MAX_RUNS)
        return NodeId(sender.hex()), boot, payload

    def _head_untrusted(self, data: bytes) -> tuple[bytes, bytes, bytes, int]:
        if len(data) > MAX_DATAGRAM_BYTES:
            raise RejectedDatagram("long")
        if len(data) < _HEAD.size + (_TAG_BYTES if self._gossip_keys else 0):
            raise RejectedDatagram("short")
        magic, version, key_id, sender, boot, counter = _HEAD.unpack_from(data)
        if magic not in (_SEALED, _PLAIN):
            raise RejectedDatagram("magic")
        if version != _VERSION:
            raise RejectedDatagram("version")
        if (magic == _SEALED) != bool(self._gossip_keys):
            raise RejectedDatagram("sealed" if magic == _SEALED else "plain")
        if self._gossip_keys and key_id not in self._gossip_keys:
            raise RejectedDatagram("key")
        return key_id, sender, boot, counter

    def _cipher(self, key_id: bytes, name: _SenderRun) -> ChaCha20Poly1305 | None:
        if not self._gossip_keys:
            return None
        return self._ciphers.get((key_id, name)) or _run_cipher(self._gossip_keys[key_id], *name)


def _keep(kept: OrderedDict[Key, Value], key: Key, value: Value, most: int) -> None:
    """Insert a value into an LRU cache whose capacity is `most` entries."""
    kept[key] = value
    kept.move_to_end(key)
    if len(kept) > most:
        kept.popitem(last=False)
