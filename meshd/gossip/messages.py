"""The datagram: a small msgpack map with whole-number keys, at most `PAYLOAD_BYTES`, sealed by somebody else.

======  =========  ==========================================================================
key     in         meaning
======  =========  ==========================================================================
0       all        wire version of the sender
1       all        kind
2       all        sequence number of the ping it is or answers; 0 = none
3       all        digest of the sender's newest statement
4       any        rumours (statements, adverts, accusations, jams)
5       any        health records: the sender's first, then the freshest it knows of others
6       relayed    whom a PING_REQ, RELAYED or NACK is about (16 bytes)
7       PULL       ids whose newest statement and advert the sender wants
8       PING       the round of the ring its sender is in
======  =========  ==========================================================================

Unknown keys, kinds and rumours are ignored and missing keys have defaults, so versions N and N-1 talk. Of a datagram of a
version further away only the version is read.
"""

from __future__ import annotations

import hashlib
import ipaddress
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from enum import IntEnum
from typing import Any, Final

import msgpack

from meshd.errors import BadDatagram
from meshd.vocabulary import Advert, Capability, Endpoint, Health, LayerRange, Loading, NodeId, is_host, is_node_name

# --- limits -----------------------------------------------------------------------------------------------------------
# Caps shared by everything that reads gossip bytes, and the one way to unpack them.
#
# Invariant: nothing is allocated beyond these caps whatever the bytes say; the only error is BadDatagram.

DATAGRAM_BYTES: Final = 1200  # below every path MTU in use, IPv6 tunnels included: no fragment ever
SEAL_BYTES: Final = 80  # room for magic, key id, sender, boot, counter and tag of the sealed datagram
PAYLOAD_BYTES: Final = DATAGRAM_BYTES - SEAL_BYTES
EXCHANGE_BYTES: Final = 4 << 20  # one message of a push-pull, over a link
MAX_COUNT: Final = 1 << 48  # epochs and incarnations
MAX_JUMP: Final = MAX_COUNT // 2  # no incarnation rises so far but one by one


def unpack_untrusted(data: bytes, *, limit: int = PAYLOAD_BYTES, array: int = 64) -> Any:
    """One msgpack value, nothing after it. ``limit`` caps bytes, ``array`` the length of any array."""
    if len(data) > limit:
        raise BadDatagram(f"{len(data)} bytes where at most {limit} are allowed")
    try:
        return msgpack.unpackb(
            data,
            strict_map_key=False,
            max_map_len=32,
            max_array_len=array,
            max_str_len=256,
            max_bin_len=PAYLOAD_BYTES,
            max_ext_len=0,
        )
    except (ValueError, TypeError, msgpack.UnpackException) as error:  # TypeError: a list as a key
        raise BadDatagram(f"not msgpack: {error}") from None


def whole(value: Any, what: str, *, low: int = 0, high: int = MAX_COUNT) -> int:
    """An integer between ``low`` and ``high`` (bool is not one)."""
    if type(value) is not int or not low <= value <= high:
        raise BadDatagram(f"{what} is not a number between {low} and {high}")
    return value


def number(value: Any, what: str) -> float:
    """A finite number of sane size."""
    if type(value) not in (int, float) or not -1e12 < value < 1e12:
        raise BadDatagram(f"{what} is not a finite number")
    return float(value)


def text(value: Any, what: str, *, longest: int = 256) -> str:
    """A text."""
    if not isinstance(value, str) or len(value) > longest:
        raise BadDatagram(f"{what} is not a text of at most {longest} characters")
    return value


def raw(value: Any, what: str, *, size: int | None = None) -> bytes:
    """Bytes, of exactly ``size`` where given."""
    if not isinstance(value, bytes) or (size is not None and len(value) != size):
        raise BadDatagram(f"{what} is not {'bytes' if size is None else f'{size} bytes'}")
    return value


def array(value: Any, what: str, *, least: int = 0) -> list[Any]:
    """A list of at least ``least`` entries; more than a reader knows are a newer version's and ignored."""
    if not isinstance(value, list) or len(value) < least:
        raise BadDatagram(f"{what} is not an array of at least {least}")
    return value


# --- adverts ----------------------------------------------------------------------------------------------------------
# An advert as bytes, small enough to travel in one datagram whatever a device has to say.
#
# The blob is a msgpack map with short keys; epoch and incarnation are not in it, they stand in the signed statement that names
# the blob by hash (`statement.py`), so a refutation need not repeat the advert. Unknown keys are ignored, missing ones take the
# Advert's defaults. A device with more addresses or models than fit says the first of them: best addresses come first.

ADVERT_BYTES: Final = 820  # with its statement and a datagram's head this stays below the payload limit
MAX_ADDRESSES: Final = 16
MAX_MODELS: Final = 16


def encode_advert(advert: Advert) -> bytes:
    """The blob, models and then addresses cut until it fits. The name and the model always fit."""
    addresses, models = advert.addresses[:MAX_ADDRESSES], advert.capability.models[:MAX_MODELS]
    while True:
        trimmed = replace(advert, addresses=addresses, capability=replace(advert.capability, models=models))
        blob: bytes = msgpack.packb(_map(trimmed))
        if len(blob) <= ADVERT_BYTES:
            return blob
        if models:
            models = models[:-1]
        elif len(addresses) > 1:
            addresses = addresses[:-1]
        else:
            raise ValueError(f"the advert of {advert.name} has {len(blob)} bytes with one address and no models")


def advert_untrusted(blob: bytes, node_id: NodeId, epoch: int, incarnation: int) -> Advert:
    """The advert of a blob under the identity its statement names. Raises BadDatagram."""
    m = unpack_untrusted(blob, limit=ADVERT_BYTES)
    if not isinstance(m, dict):
        raise BadDatagram("advert is not a map")
    name = text(m.get("n", ""), "name")
    if not is_node_name(name):
        raise BadDatagram(f"{name!r} is not a node name")
    return Advert(
        node_id=node_id,
        name=name,
        epoch=epoch,
        incarnation=incarnation,
        addresses=tuple(_endpoint(a) for a in array(m.get("a", []), "addresses")[:MAX_ADDRESSES]),
        http=_endpoint(m["h"]) if m.get("h") is not None else None,
        version=text(m.get("v", ""), "version", longest=64),
        wire=whole(m.get("w", 1), "wire version", high=1 << 16),
        model=text(m.get("m", ""), "model"),
        digest=_digest(m.get("d", "")),
        dtype=text(m.get("t", ""), "dtype", longest=32),
        arith=text(m.get("x", ""), "arith", longest=64),
        num_layers=whole(m.get("L", 0), "num_layers", high=1 << 20),
        layers=_layers(m.get("r")),
        generation=whole(m.get("g", 0), "generation"),
        loading=_loading(m.get("l")),
        capability=_capability(m.get("c")),
        entry=m.get("e", False) is True,
        draining=m.get("D", False) is True,
        former=NodeId(raw(m["f"], "former id", size=16).hex()) if "f" in m else None,
    )


def _map(a: Advert) -> dict[str, Any]:
    c = a.capability
    full: dict[str, Any] = {
        "n": a.name,
        "a": [_pack_endpoint(e) for e in a.addresses],
        "h": _pack_endpoint(a.http) if a.http else None,
        "v": a.version,
        "w": a.wire,
        "m": a.model,
        "d": _pack_digest(a.digest),
        "t": a.dtype,
        "x": a.arith,
        "L": a.num_layers,
        "r": a.layers.json() if a.layers else None,
        "g": a.generation,
        "l": [*a.loading.layers.json(), a.loading.stage, round(a.loading.progress * 100)] if a.loading else None,
        "c": [
            c.device,
            c.capacity_mb,
            _micro(c.layer_ms_1),
            _micro(c.layer_ms_64),
            [_pack_digest(d) for d in c.models],
        ],
        "e": a.entry,
        "D": a.draining,
        "f": bytes.fromhex(a.former) if a.former else None,
    }
    return {key: value for key, value in full.items() if value not in (None, "", False)}


def _micro(ms: float) -> int:
    return max(0, min(0xFFFFFFFF, round(ms * 1000)))


def _pack_endpoint(endpoint: Endpoint) -> list[Any]:
    try:
        return [ipaddress.ip_address(endpoint.host).packed, endpoint.port]
    except ValueError:
        return [endpoint.host, endpoint.port]


def _endpoint(value: Any) -> Endpoint:
    host, port = array(value, "address", least=2)[:2]
    if isinstance(host, bytes):
        if len(host) not in (4, 16):
            raise BadDatagram("an address has 4 or 16 bytes")
        host = str(ipaddress.ip_address(host))
    if not is_host(text(host, "host")):
        raise BadDatagram(f"{host!r} is not a host")
    return Endpoint(host, whole(port, "port", low=0, high=65535))


def _pack_digest(digest: str) -> str | bytes:
    """Hex as bytes, half the length; anything else as it is."""
    try:
        packed = bytes.fromhex(digest)
    except ValueError:
        return digest
    return packed if packed and packed.hex() == digest else digest


def _digest(value: Any) -> str:
    return raw(value, "digest").hex() if isinstance(value, bytes) else text(value, "digest", longest=128)


def _layers(value: Any) -> LayerRange | None:
    if value is None:
        return None
    start, end = (whole(v, "layer", high=1 << 20) for v in array(value, "layers", least=2)[:2])
    if start >= end:
        raise BadDatagram(f"{start}..{end} is not a layer range")
    return LayerRange(start, end)


def _loading(value: Any) -> Loading | None:
    if value is None:
        return None
    start, end, stage, percent = array(value, "loading", least=4)[:4]
    layers = _layers([start, end])
    assert layers is not None  # noqa: S101 - a list never decodes to None
    return Loading(layers, text(stage, "stage", longest=32), max(0.0, min(1.0, number(percent, "progress") / 100)))


def _capability(value: Any) -> Capability:
    if value is None:
        return Capability()
    entries = array(value, "capability")[:5]
    defaults: list[Any] = ["cpu", 0, 0, 0, []]
    device, capacity, one, sixty_four, models = entries + defaults[len(entries) :]
    return Capability(
        device=text(device, "device", longest=32),
        capacity_mb=whole(capacity, "capacity"),
        layer_ms_1=whole(one, "layer_ms") / 1000,
        layer_ms_64=whole(sixty_four, "layer_ms") / 1000,
        models=tuple(_digest(d) for d in array(models, "models")[:MAX_MODELS]),
    )


# --- signed statements ------------------------------------------------------------------------------------------------
# What a node says of itself, signed: "I am run ``epoch``, incarnation ``i``, my advert hashes to ``h``" or "I leave".
#
# A statement is 35 bytes and a signature. It is the only thing that can make anybody believe a member alive again, so nobody
# but its owner can; the 8-byte ``digest`` of its bytes, carried by every ping and ack, tells a reader whether it has the
# newest. Signing and checking are handed in: this module knows no keys.

HASH_BYTES: Final = 8
STATEMENT_BYTES: Final = 220

Sign = Callable[[bytes], bytes]
Verify = Callable[[NodeId, bytes, bytes], bool]


def short_hash(data: bytes) -> bytes:
    """The 8-byte name of a blob."""
    return hashlib.sha256(data).digest()[:HASH_BYTES]


@dataclass(frozen=True, slots=True)
class Statement:
    """One signed word of ``node_id``. ``encoded`` is what travels and what ``digest`` is the hash of."""

    node_id: NodeId
    epoch: int
    incarnation: int
    advert_hash: bytes
    left: bool
    encoded: bytes
    digest: bytes

    @property
    def version(self) -> tuple[int, int]:
        """What orders the statements of one node."""
        return (self.epoch, self.incarnation)


def make(node_id: NodeId, epoch: int, incarnation: int, advert_hash: bytes, *, left: bool, sign: Sign) -> Statement:
    """Sign a new statement of our own."""
    body: bytes = msgpack.packb([bytes.fromhex(node_id), epoch, incarnation, advert_hash, left])
    encoded: bytes = msgpack.packb([body, sign(body)])
    return Statement(node_id, epoch, incarnation, advert_hash, left, encoded, short_hash(encoded))


def read_untrusted(encoded: bytes) -> tuple[Statement, bytes, bytes]:
    """The statement, and the body and signature that still have to be checked. Raises BadDatagram."""
    outer = array(unpack_untrusted(encoded, limit=STATEMENT_BYTES), "statement", least=2)
    body, signature = raw(outer[0], "statement body"), raw(outer[1], "signature")
    entries = array(unpack_untrusted(body, limit=STATEMENT_BYTES), "statement", least=5)
    statement = Statement(
        NodeId(raw(entries[0], "node id", size=16).hex()),
        whole(entries[1], "epoch"),
        whole(entries[2], "incarnation"),
        raw(entries[3], "advert hash", size=HASH_BYTES),
        entries[4] is True,
        encoded,
        short_hash(encoded),
    )
    return statement, body, signature


# --- health records ---------------------------------------------------------------------------------------------------
# Health as a short msgpack array, about 35 bytes: ``[who, age, ram_free, ram_total, load, …]``.
#
# ``who`` is the first 6 bytes of a node id (a reader ignores prefixes it cannot place); ``age`` is how old the sample was when
# sent, in tenths of a second and rounded up, so that a copy relayed twice can only look older than it is and clocks never have
# to agree. Health is not signed: a key holder could forge another's, which steers routing and never an election or a verdict.
#
# A newer version may append entries; missing ones take Health's defaults.

WHO_BYTES: Final = 6
_AC_KNOWN, _ON_AC, _JAMMED = 1, 2, 4
_DEFAULTS: Final = [0.0] * 8 + [-1.0, 0.0, -1000.0]


@dataclass(frozen=True, slots=True)
class HealthRecord:
    """A decoded record: whose (a prefix), how old, what."""

    who: bytes
    age_s: float
    health: Health


def who(node_id: NodeId) -> bytes:
    """The short form of a node id."""
    return bytes.fromhex(node_id[: 2 * WHO_BYTES])


def encode_health(node_id: NodeId, health: Health, age_s: float) -> bytes:
    """The record as msgpack bytes, ready to be placed in a datagram."""
    return head(node_id, age_s) + body(health)


def head(node_id: NodeId, age_s: float) -> bytes:
    """The part that changes with every sending: array header, owner and age."""
    age = min(255, math.ceil(max(0.0, age_s) * 10 - 1e-6))
    return b"\x9d\xc4\x06" + who(node_id) + (bytes([age]) if age < 128 else bytes([0xCC, age]))


def body(health: Health) -> bytes:
    """The eleven entries after owner and age, packed once a sample."""
    flags = (_AC_KNOWN if health.on_ac is not None else 0) | (_ON_AC if health.on_ac else 0)
    entries = (
        _count(health.ram_free_mb),
        _count(health.ram_total_mb),
        _count(health.load1 * 100),
        _count(health.in_flight),
        _count(health.queue_depth),
        _count(health.tokens_per_s * 10),
        _count(health.kv_used_mb),
        _count(health.kv_total_mb),
        -1 if health.battery_pct is None else max(0, min(100, health.battery_pct)),
        flags | (_JAMMED if health.jammed else 0),
        -1000 if health.temp_c is None else round(max(-99.0, min(200.0, health.temp_c))),
    )
    return b"".join(msgpack.packb(entry) for entry in entries)


def health_untrusted(value: Any) -> HealthRecord:
    """The record of an unpacked array. Raises BadDatagram."""
    entries = array(value, "health", least=2)
    numbers = [number(entry, "health entry") for entry in entries[2:13]]
    numbers += _DEFAULTS[len(numbers) :]
    flags = int(numbers[9]) if numbers[9] >= 0 else 0
    age = number(entries[1], "health age") / 10
    if age < 0:
        raise BadDatagram("health from the future")
    return HealthRecord(
        raw(entries[0], "health owner", size=WHO_BYTES),
        age,
        Health(
            ram_free_mb=int(numbers[0]),
            ram_total_mb=int(numbers[1]),
            load1=numbers[2] / 100,
            in_flight=int(numbers[3]),
            queue_depth=int(numbers[4]),
            tokens_per_s=numbers[5] / 10,
            kv_used_mb=int(numbers[6]),
            kv_total_mb=int(numbers[7]),
            battery_pct=int(numbers[8]) if numbers[8] >= 0 else None,
            on_ac=bool(flags & _ON_AC) if flags & _AC_KNOWN else None,
            temp_c=numbers[10] if numbers[10] > -1000 else None,
            jammed=bool(flags & _JAMMED),
        ),
    )


def _count(value: float) -> int:
    """A count as the wire holds it: whole, not negative, four bytes at most."""
    return max(0, min(0xFFFFFFFF, round(value))) if math.isfinite(value) else 0


# --- datagrams --------------------------------------------------------------------------------------------------------

WIRE: Final = 1
MAX_WANTS: Final = 32


class Kind(IntEnum):
    """What a datagram is for. A reader ignores kinds it does not know."""

    NONE = 0
    PING = 1
    ACK = 2
    PING_REQ = 3  # please ping somebody for me
    RELAYED = 4  # it answered me
    NACK = 5  # it did not answer me either
    NEWS = 6  # rumours only
    PULL = 7
    BEAT = 8  # a heartbeat that wants no answer (window detector)


class Tag(IntEnum):
    """The first entry of a rumour."""

    STATEMENT = 0
    SUSPECT = 2
    DEAD = 3
    JAM = 4


@dataclass(frozen=True, slots=True)
class SignedAdvert:
    """A statement (unchecked), with its advert where the sender thought it new."""

    statement: bytes
    advert: bytes | None = None


@dataclass(frozen=True, slots=True)
class Accusation:
    """``accuser`` thinks ``subject`` in that run and incarnation suspect, or dead."""

    subject: NodeId
    epoch: int
    incarnation: int
    accuser: NodeId
    dead: bool = False


@dataclass(frozen=True, slots=True)
class Jam:
    """A node's jammed flag flipped: its health, told at once."""

    record: HealthRecord


Rumour = SignedAdvert | Accusation | Jam


@dataclass(frozen=True, slots=True)
class Datagram:
    """A decoded payload. ``kind`` NONE with another ``wire``: too far away to be read."""

    wire: int
    kind: Kind
    seq: int = 0
    digest: bytes = b""
    rumours: tuple[Rumour, ...] = ()
    health: tuple[HealthRecord, ...] = ()
    subject: NodeId | None = None
    wants: tuple[NodeId, ...] = ()
    round: int | None = None


def understands(wire: int) -> bool:
    """This version, the one before and the one after."""
    return abs(wire - WIRE) <= 1


def pack_word(word: SignedAdvert) -> bytes:
    """A statement, with its advert if there is one, as a rumour."""
    body = [Tag.STATEMENT, word.statement] if word.advert is None else [Tag.STATEMENT, word.statement, word.advert]
    packed: bytes = msgpack.packb(body)
    return packed


def pack_accusation(a: Accusation) -> bytes:
    """An accusation as a rumour."""
    tag = Tag.DEAD if a.dead else Tag.SUSPECT
    packed: bytes = msgpack.packb([tag, bytes.fromhex(a.subject), a.epoch, a.incarnation, bytes.fromhex(a.accuser)])
    return packed


def pack_jam(record: bytes) -> bytes:
    """A jam rumour around an encoded health record."""
    return bytes((0x92, Tag.JAM)) + record


def assemble(
    kind: Kind,
    *,
    seq: int,
    digest: bytes,
    rumours: Sequence[bytes] = (),
    health: Sequence[bytes] = (),
    subject: NodeId | None = None,
    wants: Sequence[NodeId] = (),
    round_: int | None = None,
) -> bytes:
    """A payload from packed parts. Whoever chooses the parts keeps them below `PAYLOAD_BYTES`."""
    fields = [b"\x00", _pack(WIRE), b"\x01", _pack(int(kind)), b"\x02", _pack(seq), b"\x03", _pack(digest)]
    if rumours:
        fields += [b"\x04", _array_head(len(rumours)), *rumours]
    if health:
        fields += [b"\x05", _array_head(len(health)), *health]
    if subject is not None:
        fields += [b"\x06", _pack(bytes.fromhex(subject))]
    if wants:
        fields += [b"\x07", _pack([bytes.fromhex(node) for node in wants[:MAX_WANTS]])]
    if round_ is not None:
        fields += [b"\x08", _pack(round_)]
    count = 4 + bool(rumours) + bool(health) + (subject is not None) + bool(wants) + (round_ is not None)
    return bytes((0x80 | count,)) + b"".join(fields)


def datagram_untrusted(data: bytes) -> Datagram:
    """Read a payload. Raises BadDatagram."""
    m = unpack_untrusted(data)
    if not isinstance(m, dict):
        raise BadDatagram("payload is not a map")
    wire = whole(m.get(0), "wire version", high=1 << 16)
    if not understands(wire):
        return Datagram(wire, Kind.NONE)
    kind = whole(m.get(1, 0), "kind", high=1 << 16)
    subject = m.get(6)
    return Datagram(
        wire,
        Kind(kind) if kind in _KINDS else Kind.NONE,
        whole(m.get(2, 0), "sequence", high=1 << 64),
        raw(m.get(3, b""), "digest") if m.get(3, b"") == b"" else raw(m[3], "digest", size=HASH_BYTES),
        read_rumours_untrusted(m.get(4, [])),
        tuple(health_untrusted(entry) for entry in array(m.get(5, []), "health")),
        None if subject is None else NodeId(raw(subject, "subject", size=16).hex()),
        tuple(NodeId(raw(w, "wanted id", size=16).hex()) for w in array(m.get(7, []), "wants")[:MAX_WANTS]),
        None if m.get(8) is None else whole(m[8], "round", high=(1 << 16) - 1),
    )


def read_rumours_untrusted(value: Any) -> tuple[Rumour, ...]:
    """Every rumour of a kind we know. Raises BadDatagram."""
    read = (_rumour(array(entry, "rumour", least=1)) for entry in array(value, "rumours"))
    return tuple(rumour for rumour in read if rumour is not None)


_KINDS: Final = frozenset(Kind)


def _rumour(entry: list[Any]) -> Rumour | None:
    match entry[0]:
        case Tag.STATEMENT:
            return _word(array(entry, "statement", least=2))
        case Tag.SUSPECT | Tag.DEAD:
            _, subject, epoch, incarnation, accuser = array(entry, "accusation", least=5)[:5]
            return Accusation(
                NodeId(raw(subject, "accused", size=16).hex()),
                whole(epoch, "epoch"),
                whole(incarnation, "incarnation"),
                NodeId(raw(accuser, "accuser", size=16).hex()),
                dead=entry[0] == Tag.DEAD,
            )
        case Tag.JAM:
            return Jam(health_untrusted(array(entry, "jam", least=2)[1]))
        case _:
            return None


def _word(entry: list[Any]) -> SignedAdvert:
    statement = raw(entry[1], "statement")
    advert = raw(entry[2], "advert") if len(entry) > 2 and entry[2] is not None else None
    if len(statement) > STATEMENT_BYTES or (advert is not None and len(advert) > ADVERT_BYTES):
        raise BadDatagram("a statement or advert above its size")
    return SignedAdvert(statement, advert)


def _array_head(length: int) -> bytes:
    return bytes((0x90 | length,)) if length < 16 else bytes((0xDC, length >> 8, length & 255))


def _pack(value: Any) -> bytes:
    packed: bytes = msgpack.packb(value)
    return packed


# --- push-pull --------------------------------------------------------------------------------------------------------
# Push-pull: two nodes make their tables agree, over a link, in one or two round trips.
#
# The caller sends SUM (a fingerprint of the live table and its own word); equal fingerprints end it there, so that anti-entropy
# costs the same whatever the size of the room. Otherwise the other answers ENTRIES (who, which statement, how it stands), the
# caller sends NEWS (what the other lacks, what it wants itself) and gets NEWS back. The answering side keeps no state.
#
# Deaths do not travel this way, only statements and running suspicions: a table from the far side of a healed partition calls
# half the room dead, and each of those hears it at its first packet and answers. So no exchange can bury a healthy room.
#
# Messages are msgpack maps ``{0: step, 1: words, 2: fingerprint, 3: accusations, 4: wants, 5: entries}``; unknown keys are
# ignored.

MAX_ENTRIES: Final = 4096


class ExchangeStep(IntEnum):
    """Where an exchange is."""

    SUM = 1
    SAME = 2
    ENTRIES = 3
    NEWS = 4


@dataclass(frozen=True, slots=True)
class DigestEntry:
    """Which statement of a member the sender has."""

    node_id: NodeId
    version: tuple[int, int]  # epoch, incarnation


@dataclass(frozen=True, slots=True)
class ExchangeMessage:
    """One decoded message of an exchange."""

    step: ExchangeStep
    words: tuple[SignedAdvert, ...] = ()
    fingerprint: bytes = b""
    entries: tuple[DigestEntry, ...] = ()
    accusations: tuple[Accusation, ...] = ()
    wants: tuple[NodeId, ...] = ()


def encode_exchange(message: ExchangeMessage) -> bytes:
    """The message as it travels; empty parts are left out."""
    fields: dict[int, Any] = {
        0: int(message.step),
        1: [[w.statement, w.advert] for w in message.words],
        2: message.fingerprint,
        3: [[bytes.fromhex(a.subject), a.epoch, a.incarnation] for a in message.accusations],
        4: [bytes.fromhex(node) for node in message.wants],
        5: [[bytes.fromhex(e.node_id), *e.version] for e in message.entries],
    }
    packed: bytes = msgpack.packb({key: value for key, value in fields.items() if value})
    return packed


def exchange_untrusted(data: bytes, sender: NodeId) -> ExchangeMessage:
    """Read a message; accusations in it are ``sender``'s. Raises BadDatagram."""
    m = unpack_untrusted(data, limit=EXCHANGE_BYTES, array=MAX_ENTRIES)
    if not isinstance(m, dict) or m.get(0) not in tuple(ExchangeStep):
        raise BadDatagram("not a push-pull message")
    return ExchangeMessage(
        ExchangeStep(m[0]),
        tuple(_exchanged_advert(w) for w in array(m.get(1, []), "words")),
        raw(m.get(2, b""), "fingerprint"),
        tuple(_entry(e) for e in array(m.get(5, []), "entries")),
        tuple(_accusation(a, sender) for a in array(m.get(3, []), "accusations")),
        tuple(NodeId(raw(w, "wanted id", size=16).hex()) for w in array(m.get(4, []), "wants")),
    )


def _exchanged_advert(value: Any) -> SignedAdvert:
    statement, advert = array(value, "word", least=2)[:2]
    if len(raw(statement, "statement")) > STATEMENT_BYTES:
        raise BadDatagram("a statement above its size")
    if advert is not None and len(raw(advert, "advert")) > ADVERT_BYTES:
        raise BadDatagram("an advert above its size")
    return SignedAdvert(statement, advert)


def _entry(value: Any) -> DigestEntry:
    node, epoch, incarnation = array(value, "entry", least=3)[:3]
    version = (whole(epoch, "epoch"), whole(incarnation, "incarnation"))
    return DigestEntry(NodeId(raw(node, "node id", size=16).hex()), version)


def _accusation(value: Any, sender: NodeId) -> Accusation:
    node, epoch, incarnation = array(value, "accusation", least=3)[:3]
    subject = NodeId(raw(node, "accused", size=16).hex())
    return Accusation(subject, whole(epoch, "epoch"), whole(incarnation, "incarnation"), sender)
