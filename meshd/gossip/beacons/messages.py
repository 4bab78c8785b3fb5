"""The wire format of a beacon (24 encrypted bytes), and of the text line that carries it.

A legacy Bluetooth advertisement has 31 bytes, of which its flags and the header of the manufacturer data take 7. The
body is big-endian, and holds a node id prefix (4 bytes), an IPv4 address (4), the mesh port (2), a layer range (2) and
a counter (4). An address or range that does not fit is sent as zeros.

There is no space for a nonce or a 16-byte tag, so encryption uses the SIV construction over HMAC-SHA-256: an 8-byte MAC
of the body also selects the key stream that encrypts it. There is no key id either, so another room's beacon counts as
forged. Without a mesh key the secret is empty, and the MAC is only a checksum. This module does no I/O.
"""

from __future__ import annotations

import base64
import hmac
import re
import struct
from collections import OrderedDict
from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import Final

from meshd.gossip.addresses import is_literal
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.identity.sealed import RejectedDatagram
from meshd.vocabulary import Advert, Endpoint, LayerRange, NodeId

BEACON_BYTES: Final = 24
# Beacons are tracked for at most this many senders.
MAX_SENDERS: Final = 4096
MAX_LINE_BYTES: Final = 1024

# A beacon's body holds the node id prefix, IPv4 address, port, first layer, end layer and counter.
_BODY: Final = struct.Struct(">4sIHBBI")
# This matches a base64-encoded beacon within a line of text.
_LINE: Final = re.compile(rb"beacon[ \t]+([A-Za-z0-9+/]{32})(?=beacon|[^A-Za-z0-9+/=]|$)")


def short_id(node_id: NodeId) -> str:
    """Return the part of a node id that a beacon carries."""
    return node_id[:8]


@dataclass(frozen=True, slots=True)
class Beacon:
    """A decoded beacon. ``sender`` is a `short_id`, and ``counter`` increases with each beacon, even across restarts."""

    sender: str
    address: Endpoint | None
    layers: LayerRange | None
    counter: int

    def __str__(self) -> str:
        return f"{self.sender} at {self.address or 'an unknown address'} (layers {self.layers or 'none'})"

    @classmethod
    def of(cls, advert: Advert, counter: int) -> Beacon:
        """Build a beacon from an advertisement's preferred IPv4 address and the layers of its first model."""
        address = next((each for each in advert.addresses if is_literal(each.host) and ":" not in each.host), None)
        layers = advert.offers[0].layers if advert.offers else None
        return cls(short_id(advert.node_id), address, layers if layers and layers.end < 256 else None, counter)


class BeaconCodec:
    """Encrypts beacons with the first key of a key ring, and decrypts them with any of its keys.

    To prevent replays, it accepts a beacon only if it is newer than the sender's previous one.
    """

    def __init__(self, ring: KeyRing | None) -> None:
        self._newest: OrderedDict[bytes, int] = OrderedDict()
        self.rekey(ring)

    def rekey(self, ring: KeyRing | None) -> None:
        """Switch to another key ring, keeping the counters that detect replays."""
        secrets = [key.gossip_key() for key in ring.keys] if ring else [b""]
        self._keys = [hmac.digest(secret, b"beacon v1", "sha256") for secret in secrets]

    def seal(self, beacon: Beacon) -> bytes:
        """Encode and encrypt a beacon as a packet of `BEACON_BYTES` bytes."""
        address = (int(IPv4Address(beacon.address.host)), beacon.address.port) if beacon.address else (0, 0)
        layers = (beacon.layers.start, beacon.layers.end) if beacon.layers else (0, 0)
        body = _BODY.pack(bytes.fromhex(beacon.sender), *address, *layers, beacon.counter)
        mac = _mac(self._keys[0], body)
        return _crypt(self._keys[0], mac, body) + mac

    def open_untrusted(self, data: bytes) -> Beacon:
        """Authenticate and decode a beacon.

        Raises RejectedDatagram with the reason "malformed", "forged", "repeated" or "old".
        """
        sender, host, port, start, end, counter = _BODY.unpack(self._body_untrusted(data))
        newest = self._newest.get(sender, -1)
        if counter <= newest:
            raise RejectedDatagram("repeated" if counter == newest else "old")
        self._newest[sender] = counter
        self._newest.move_to_end(sender)
        if len(self._newest) > MAX_SENDERS:
            self._newest.popitem(last=False)
        address = Endpoint(str(IPv4Address(host)), port) if host and port else None
        return Beacon(sender.hex(), address, LayerRange(start, end) if start < end else None, counter)

    def _body_untrusted(self, data: bytes) -> bytes:
        if len(data) != BEACON_BYTES:
            raise RejectedDatagram("malformed")
        encrypted, mac = data[: _BODY.size], data[_BODY.size :]
        for key in self._keys:
            body = _crypt(key, mac, encrypted)
            if hmac.compare_digest(_mac(key, body), mac):
                return body
        raise RejectedDatagram("forged")


def _mac(key: bytes, body: bytes) -> bytes:
    return hmac.digest(key, b"mac" + body, "sha256")[: BEACON_BYTES - _BODY.size]


def _crypt(key: bytes, mac: bytes, body: bytes) -> bytes:
    stream = hmac.digest(key, b"stream" + mac, "sha256")[: _BODY.size]
    return (int.from_bytes(body) ^ int.from_bytes(stream)).to_bytes(_BODY.size)


# --- lines ------------------------------------------------------------------------------------------------------------


def line_of(sealed: bytes) -> str:
    """Return the text line that carries a sealed beacon: ``beacon BASE64``."""
    return f"beacon {base64.b64encode(sealed).decode()}"


class BeaconLines:
    """Extracts beacons from a stream of text.

    A beacon may appear anywhere in a line, because radio decoders and the JSON event log put other text around it.
    """

    def __init__(self) -> None:
        self._partial = b""

    def feed_untrusted(self, data: bytes) -> list[bytes]:
        """Return the sealed beacons of all completed lines, and ``b""`` for each line that has only other text.

        Only the last `MAX_LINE_BYTES` of a line count. Zero bytes (UTF-16, an idle serial line) are skipped.
        """
        lines = re.split(rb"[\r\n]+", self._partial + data.replace(b"\0", b""))
        *complete, self._partial = (line[-MAX_LINE_BYTES:] for line in lines)
        return [base64.b64decode(text) for line in complete if line.strip() for text in _LINE.findall(line) or [b""]]
