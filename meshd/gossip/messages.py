"""Gossip wire formats: adverts, signed statements, health records, datagrams and push-pull messages.

A datagram is a msgpack map with integer keys, at most `PAYLOAD_BYTES`. The caller seals it.

======  =========  ==========================================================================
key     in         meaning
======  =========  ==========================================================================
0       all        wire version of the sender
1       all        kind
2       all        sequence number of the ping it is or answers; 0 = none
3       all        digest of the sender's newest statement
4       any        rumours (statements, adverts, accusations, jams)
5       any        health records: the sender's first, then the freshest it knows of others
6       relayed    the target of a PING_REQ, RELAYED or NACK (16 bytes)
7       PULL       ids whose newest statement and advert the sender wants
8       PING       the round of the ring its sender is in
======  =========  ==========================================================================

Unknown keys, kinds and rumours are ignored and missing keys have defaults, so versions N and N-1 talk. Of a datagram of a
version further away only the version is read.
"""

from __future__ import annotations

import dataclasses
import hashlib
import ipaddress
import math
import zlib
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Annotated, Any, Final, TypeVar

from msgspec import Meta, Raw, Struct, field, structs, to_builtins

from meshd.errors import BadDatagram, BadFrame
from meshd.links import codec
from meshd.links.codec import (
    pack,
)
from meshd.vocabulary import (
    MAX_LAYERS,
    MAX_MODELS,
    NO_OFFER,
    WIRE,
    Advert,
    Capability,
    Endpoint,
    Health,
    LayerRange,
    Loading,
    NodeId,
    Offer,
    Residence,
    is_host,
    is_node_name,
    understands,
)

# --- limits -----------------------------------------------------------------------------------------------------------
# No input causes an allocation beyond these caps. Decoders raise only BadDatagram.

DATAGRAM_BYTES: Final = 1200  # below every path MTU in use, IPv6 tunnels included: no fragment ever
SEAL_BYTES: Final = 80  # room for magic, key id, sender, boot, counter and tag of the sealed datagram
PAYLOAD_BYTES: Final = DATAGRAM_BYTES - SEAL_BYTES
EXCHANGE_BYTES: Final = 4 << 20  # one message of a push-pull, over a link
MAX_COUNT: Final = 1 << 48  # epochs and incarnations
MAX_JUMP: Final = MAX_COUNT // 2  # an incarnation gets this high only in steps of one


_Count = Annotated[int, Meta(ge=0, le=MAX_COUNT)]
_Short = Annotated[int, Meta(ge=0, lt=1 << 16)]
_Number = Annotated[float, Meta(gt=-1e12, lt=1e12)]
_Id = Annotated[bytes, Meta(min_length=16, max_length=16)]
_Word = Annotated[str, Meta(max_length=32)]
_Label = Annotated[str, Meta(max_length=64)]
_Text = Annotated[str, Meta(max_length=256)]
_T = TypeVar("_T")


def _unpack(data: bytes, shape: type[_T], limit: int) -> _T:
    if len(data) > limit:
        raise BadDatagram(f"{len(data)} bytes where at most {limit} are allowed")
    try:
        return codec.unpack_untrusted(data, shape)
    except BadFrame as error:
        raise BadDatagram(error.message) from None


def _convert(value: object, shape: type[_T]) -> _T:
    try:
        return codec.convert_untrusted(value, shape)
    except BadFrame as error:
        raise BadDatagram(error.message) from None


def _named(numbered: dict[int, Any], shape: type[Struct]) -> dict[str, Any]:
    """A map whose keys are the positions of the fields in ``shape``, by the names of those fields."""
    return {name: numbered[key] for key, name in enumerate(shape.__struct_fields__) if key in numbered}


# --- adverts ----------------------------------------------------------------------------------------------------------
# An advert is a msgpack map with short keys that always fits one datagram. Epoch and incarnation are in the signed statement,
# which names the advert by hash, so a refutation need not repeat it. Unknown keys are ignored; missing ones take defaults.
# Addresses come best first, and those that do not fit are dropped.

ADVERT_BYTES: Final = 820  # with its statement and a datagram's head this stays below the payload limit
MAX_ADDRESSES: Final = 16
_MORE_BYTES: Final = 4096  # further offers, inflated


class _Address(Struct, array_like=True):
    host: Any  # the bytes of an IP address, or a name
    port: _Short


class _Loading(Struct, array_like=True):
    start: int
    end: int
    stage: _Word
    percent: _Number


class _Capability(Struct, array_like=True):
    device: _Word = "cpu"
    capacity_mb: _Count = 0
    layer_us_1: _Count = 0
    layer_us_64: _Count = 0
    unused: Any = ()  # keeps its place: released nodes read a list here


class _Advert(Struct, omit_defaults=True):
    name: _Label = field(name="n", default="")
    addresses: list[_Address] | None = field(name="a", default=None)
    http: _Address | None = field(name="h", default=None)
    version: _Label = field(name="v", default="")
    wire: _Short = field(name="w", default=0)
    model: _Text = field(name="m", default="")
    digest: Any = field(name="d", default="")  # bytes where it is hexadecimal
    dtype: _Word = field(name="t", default="")
    arith: _Label = field(name="x", default="")
    num_layers: Annotated[int, Meta(ge=0, le=MAX_LAYERS)] = field(name="L", default=0)
    layers: LayerRange | None = field(name="r", default=None)
    generation: _Count = field(name="g", default=0)
    loading: _Loading | None = field(name="l", default=None)
    capability: _Capability | None = field(name="c", default=None)
    entry: bool = field(name="e", default=False)
    draining: bool = field(name="D", default=False)
    former: _Id | None = field(name="f", default=None)
    more: bytes = field(name="o", default=b"")  # further offers, deflated: they repeat each other's words
    layout: _Word = field(name="k", default="")
    guides: bool = field(name="G", default=False)  # capability version 1, as released nodes say and read it
    capability_version: _Short = field(name="V", default=0)
    residence: Residence | None = field(name="R", default=None)
    age_s: _Number | None = field(name="A", default=None)
    own_capability: _Capability | None = field(name="C", default=None)
    own_entry: bool = field(name="E", default=False)
    private: bool = field(name="P", default=False)
    kv_tokens: _Count = field(name="T", default=0)
    split_tokens: _Count = field(name="S", default=0)
    projector: _Word = field(name="p", default="")
    task: _Word = field(name="K", default="")
    free_bytes: Annotated[int, Meta(ge=0, lt=1 << 62)] | None = field(name="F", default=None)
    site: _Id | None = field(name="s", default=None)


_More = Annotated[list[_Advert], Meta(max_length=MAX_MODELS - 1)]  # with only the fields of an offer


def encode_advert(advert: Advert) -> bytes:
    """Encode an advert, dropping addresses and then offers from the end until it fits. Raises ValueError if it cannot."""
    blob = _pack_advert(advert, offers_that_fit(advert))
    if len(blob) > ADVERT_BYTES:
        raise ValueError(f"the advert of {advert.name} has {len(blob)} bytes with one address")
    return blob


def offers_that_fit(advert: Advert) -> int:
    """How many of the advert's offers its peers get to see."""
    count = len(advert.offers)
    while count > 1 and len(_pack_advert(advert, count)) > ADVERT_BYTES:
        count -= 1
    return count


def _pack_advert(advert: Advert, offers: int) -> bytes:
    addresses = [_pack_endpoint(endpoint) for endpoint in advert.addresses[:MAX_ADDRESSES]]
    packed = structs.replace(
        _pack_offer(advert.offer),
        name=advert.name,
        addresses=addresses,
        http=_pack_endpoint(advert.http) if advert.http else None,
        version=advert.version,
        wire=advert.wire,
        capability=_pack_capability(advert.capability),
        entry=advert.entry,
        draining=advert.draining,
        former=bytes.fromhex(advert.former) if advert.former else None,
        more=_pack_more(advert.offers[1:offers]),
        free_bytes=advert.free_bytes,
        site=bytes.fromhex(advert.site) or None,
    )
    # As a dict: a struct with this many fields always takes the long map header.
    while len(blob := pack(to_builtins(packed, builtin_types=(bytes,)))) > ADVERT_BYTES and len(addresses) > 1:
        addresses.pop()
    return blob


def advert_untrusted(blob: bytes, node_id: NodeId, epoch: int, incarnation: int) -> Advert:
    """Decode an advert under the identity that its statement names. Raises BadDatagram."""
    read = _unpack(blob, _Advert, ADVERT_BYTES)
    if not is_node_name(read.name):
        raise BadDatagram(f"{read.name!r} is not a node name")
    return Advert(
        node_id=node_id,
        name=read.name,
        epoch=epoch,
        incarnation=incarnation,
        addresses=tuple(_endpoint(address) for address in (read.addresses or ())[:MAX_ADDRESSES]),
        http=_endpoint(read.http) if read.http else None,
        version=read.version,
        wire=read.wire or 1,
        offers=tuple(offer for offer in map(_offer, (read, *_more_untrusted(read.more))) if offer != NO_OFFER),
        capability=_capability(read.capability or _Capability()),
        free_bytes=read.free_bytes,
        entry=read.entry,
        draining=read.draining,
        former=NodeId(read.former.hex()) if read.former else None,
        site=read.site.hex() if read.site else "",
    )


def _pack_more(offers: Sequence[Offer]) -> bytes:
    return zlib.compress(pack([_pack_offer(offer) for offer in offers]), wbits=-zlib.MAX_WBITS) if offers else b""


def _more_untrusted(deflated: bytes) -> list[_Advert]:
    if not deflated:
        return []
    try:
        return _unpack(zlib.decompressobj(-zlib.MAX_WBITS).decompress(deflated, _MORE_BYTES), _More, _MORE_BYTES)
    except zlib.error as error:
        raise BadDatagram(f"further offers: {error}") from None


def _pack_capability(can: Capability) -> _Capability:
    return _Capability(can.device, can.capacity_mb, _micro(can.layer_ms_1), _micro(can.layer_ms_64))


def _capability(can: _Capability) -> Capability:
    return Capability(can.device, can.capacity_mb, can.layer_us_1 / 1000, can.layer_us_64 / 1000)


def _pack_offer(offer: Offer) -> _Advert:
    load = offer.loading
    return _Advert(
        model=offer.model,
        digest=_pack_digest(offer.digest),
        dtype=offer.dtype,
        arith=offer.arith,
        layout=offer.layout,
        guides=offer.guides,
        capability_version=offer.capability_version if offer.capability_version > 1 else 0,
        residence=offer.residence,
        age_s=offer.age_s,
        own_capability=_pack_capability(offer.own_capability) if offer.own_capability else None,
        own_entry=offer.own_entry,
        private=offer.private,
        kv_tokens=offer.kv_tokens,
        split_tokens=offer.split_tokens,
        task=offer.task,
        projector=offer.projector,
        num_layers=offer.num_layers,
        layers=offer.layers,
        generation=offer.generation,
        loading=_Loading(load.layers.start, load.layers.end, load.stage, round(load.progress * 100)) if load else None,
    )


def _offer(read: _Advert) -> Offer:
    digest = read.digest.hex() if isinstance(read.digest, bytes) else _convert(read.digest, _Text)
    loading = None
    if load := read.loading:
        loading = Loading(
            _convert((load.start, load.end), LayerRange), load.stage, max(0.0, min(1.0, load.percent / 100))
        )
    return Offer(
        read.model,
        digest,
        read.dtype,
        read.arith,
        read.num_layers,
        read.layers,
        read.generation,
        loading,
        read.layout,
        read.capability_version or int(read.guides),
        read.residence,
        read.age_s,
        _capability(read.own_capability) if read.own_capability else None,
        read.own_entry,
        private=read.private,
        kv_tokens=read.kv_tokens,
        split_tokens=read.split_tokens,
        task=read.task,
        projector=read.projector,
    )


def _micro(ms: float) -> int:
    return max(0, min(0xFFFFFFFF, round(ms * 1000)))


def _pack_endpoint(endpoint: Endpoint) -> _Address:
    try:
        return _Address(ipaddress.ip_address(endpoint.host).packed, endpoint.port)
    except ValueError:
        return _Address(endpoint.host, endpoint.port)


def _endpoint(address: _Address) -> Endpoint:
    host = address.host
    if isinstance(host, bytes):
        if len(host) not in (4, 16):
            raise BadDatagram("an address has 4 or 16 bytes")
        host = str(ipaddress.ip_address(host))
    if not is_host(_convert(host, _Text)):
        raise BadDatagram(f"{host!r} is not a host")
    return Endpoint(host, address.port)


def _pack_digest(digest: str) -> str | bytes:
    """Hex as bytes, half the length; anything else as it is."""
    try:
        packed = bytes.fromhex(digest)
    except ValueError:
        return digest
    return packed if packed and packed.hex() == digest else digest


# --- signed statements ------------------------------------------------------------------------------------------------
# A statement is 35 bytes (id, epoch, incarnation, advert hash, left) and a signature. Nothing else marks a member alive again, so
# only the member can do that. Every ping and ack carries its 8-byte ``digest``, which shows whether the receiver is up to date.
# The caller supplies signing and verification.

HASH_BYTES: Final = 8
STATEMENT_BYTES: Final = 220

Sign = Callable[[bytes], bytes]
Verify = Callable[[NodeId, bytes, bytes], bool]


def short_hash(data: bytes) -> bytes:
    """The 8-byte name of a blob."""
    return hashlib.sha256(data).digest()[:HASH_BYTES]


@dataclass(frozen=True, slots=True)
class Statement:
    """A signed statement of ``node_id``. ``encoded`` is its wire form, and ``digest`` the hash of that."""

    node_id: NodeId
    epoch: int
    incarnation: int
    advert_hash: bytes
    left: bool
    encoded: bytes
    digest: bytes

    @property
    def version(self) -> tuple[int, int]:
        """The ordering key of one node's statements."""
        return (self.epoch, self.incarnation)


def make(node_id: NodeId, epoch: int, incarnation: int, advert_hash: bytes, *, left: bool, sign: Sign) -> Statement:
    """Sign a new statement of our own."""
    body: bytes = pack([bytes.fromhex(node_id), epoch, incarnation, advert_hash, left])
    encoded: bytes = pack([body, sign(body)])
    return Statement(node_id, epoch, incarnation, advert_hash, left, encoded, short_hash(encoded))


class _Signed(Struct, array_like=True):
    body: bytes
    signature: bytes


class _Version(Struct, array_like=True):
    node: _Id
    epoch: _Count
    incarnation: _Count


class _StatementBody(_Version):
    advert_hash: Annotated[bytes, Meta(min_length=HASH_BYTES, max_length=HASH_BYTES)]
    left: bool


def read_untrusted(encoded: bytes) -> tuple[Statement, bytes, bytes]:
    """Decode a statement. Also returns its body and signature, which the caller must verify. Raises BadDatagram."""
    signed = _unpack(encoded, _Signed, STATEMENT_BYTES)
    read = _unpack(signed.body, _StatementBody, STATEMENT_BYTES)
    node = NodeId(read.node.hex())
    statement = Statement(node, read.epoch, read.incarnation, read.advert_hash, read.left, encoded, short_hash(encoded))
    return statement, signed.body, signed.signature


# --- health records ---------------------------------------------------------------------------------------------------
# Health as a short msgpack array, about 35 bytes: ``[who, age, ram_free, ram_total, load, …]``.
#
# ``who`` is the first 6 bytes of a node id (a reader ignores prefixes it cannot place); ``age`` is how old the sample was when
# sent, in tenths of a second and rounded up, so that a copy relayed twice can only look older than it is and clocks never have
# to agree. Health is not signed: a key holder could forge another's, which steers routing and never an election or a verdict.
#
# A newer version may append entries; missing ones take Health's defaults.

WHO_BYTES: Final = 6
_AC_KNOWN, _ON_AC, _JAMMED, _YIELDING = 1, 2, 4, 8


class _Health(Struct, array_like=True):
    """The entries that every version sends. They hold the fields of `Health` up to ``jammed``."""

    who: Annotated[bytes, Meta(min_length=WHO_BYTES, max_length=WHO_BYTES)]
    age: Annotated[float, Meta(ge=0, lt=1e12)]
    ram_free_mb: _Number = 0
    ram_total_mb: _Number = 0
    load1: _Number = 0
    in_flight: _Number = 0
    queue_depth: _Number = 0
    tokens_per_s: _Number = 0
    kv_used_mb: _Number = 0
    kv_total_mb: _Number = 0
    battery_pct: _Number = -1
    flags: _Number = 0
    temp_c: _Number = -1000


_FIXED: Final = len(_Health.__struct_fields__)
_NAMES: Final = [each.name for each in dataclasses.fields(Health)]
_APPENDED: Final = _NAMES[_NAMES.index("jammed") + 1 :]  # later fields of `Health` travel as they are, in order
_Appended = list[Annotated[int, Meta(gt=-(10**12), lt=10**12)] | _Number | bool | None]
HEALTH_BYTES: Final = 53 + 10 * len(_APPENDED)  # the longest record


@dataclass(frozen=True, slots=True)
class HealthRecord:
    """A decoded health record. ``who`` is a node id prefix."""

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
    age = min(0xFFFF, math.ceil(max(0.0, age_s) * 10 - 1e-6))
    return _array_head(_FIXED + len(_APPENDED)) + pack(who(node_id)) + pack(age)


def body(health: Health) -> bytes:
    """The entries after owner and age, packed once a sample."""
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
        flags | (_JAMMED if health.jammed else 0) | (_YIELDING if health.yielding else 0),
        -1000 if health.temp_c is None else round(max(-99.0, min(200.0, health.temp_c))),
        *(getattr(health, name) for name in _APPENDED),
    )
    return b"".join(pack(entry) for entry in entries)


def health_untrusted(entries: list[Any]) -> HealthRecord:
    """Decode the entries of a health record. Raises BadDatagram."""
    read = _convert(entries, _Health)
    flags = max(0, int(read.flags))
    values = {
        "ram_free_mb": int(read.ram_free_mb),
        "ram_total_mb": int(read.ram_total_mb),
        "load1": read.load1 / 100,
        "in_flight": int(read.in_flight),
        "queue_depth": int(read.queue_depth),
        "tokens_per_s": read.tokens_per_s / 10,
        "kv_used_mb": int(read.kv_used_mb),
        "kv_total_mb": int(read.kv_total_mb),
        "battery_pct": int(read.battery_pct) if read.battery_pct >= 0 else None,
        "on_ac": bool(flags & _ON_AC) if flags & _AC_KNOWN else None,
        "temp_c": read.temp_c if read.temp_c > -1000 else None,
        "yielding": bool(flags & _YIELDING),
        "jammed": bool(flags & _JAMMED),
    }
    if appended := entries[_FIXED : _FIXED + len(_APPENDED)]:
        values.update(zip(_APPENDED, _convert(appended, _Appended), strict=False))
    return HealthRecord(read.who, read.age / 10, _convert(values, Health))


def _count(value: float) -> int:
    """A count as the wire holds it: whole, not negative, four bytes at most."""
    return max(0, min(0xFFFFFFFF, round(value))) if math.isfinite(value) else 0


# --- datagrams --------------------------------------------------------------------------------------------------------

MAX_WANTS: Final = 32


class Kind(IntEnum):
    """What a datagram is for. A reader ignores kinds it does not know."""

    NONE = 0
    PING = 1
    ACK = 2
    PING_REQ = 3  # requests an indirect probe
    RELAYED = 4  # the target answered the helper
    NACK = 5  # the target did not answer the helper
    NEWS = 6  # rumours only
    PULL = 7
    BEAT = 8  # a heartbeat that wants no answer (window detector)


class Tag(IntEnum):
    """The first entry of a rumour."""

    STATEMENT = 0
    SUSPECT = 2
    DEAD = 3
    JAM = 4


class SignedAdvert(Struct, frozen=True, array_like=True):
    """A statement (unchecked), with its advert where the sender thought it new."""

    statement: Annotated[bytes, Meta(max_length=STATEMENT_BYTES)]
    advert: Annotated[bytes, Meta(max_length=ADVERT_BYTES)] | None = None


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
    """A health record, sent at once because the node's jammed flag flipped."""

    record: HealthRecord


Rumour = SignedAdvert | Accusation | Jam


@dataclass(frozen=True, slots=True)
class Datagram:
    """A decoded payload. An incompatible ``wire`` version gives ``kind`` NONE."""

    wire: int
    kind: Kind
    seq: int = 0
    digest: bytes = b""
    rumours: tuple[Rumour, ...] = ()
    health: tuple[HealthRecord, ...] = ()
    subject: NodeId | None = None
    wants: tuple[NodeId, ...] = ()
    round: int | None = None


def pack_word(word: SignedAdvert) -> bytes:
    """A statement, with its advert if there is one, as a rumour."""
    body = [Tag.STATEMENT, word.statement] if word.advert is None else [Tag.STATEMENT, word.statement, word.advert]
    return pack(body)


def pack_accusation(a: Accusation) -> bytes:
    """An accusation as a rumour."""
    tag = Tag.DEAD if a.dead else Tag.SUSPECT
    return pack([tag, bytes.fromhex(a.subject), a.epoch, a.incarnation, bytes.fromhex(a.accuser)])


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
    """Build a payload from packed parts. The caller keeps them below `PAYLOAD_BYTES`."""
    fields = [b"\x00", pack(WIRE), b"\x01", pack(int(kind)), b"\x02", pack(seq), b"\x03", pack(digest)]
    if rumours:
        fields += [b"\x04", _array_head(len(rumours)), *rumours]
    if health:
        fields += [b"\x05", _array_head(len(health)), *health]
    if subject is not None:
        fields += [b"\x06", pack(bytes.fromhex(subject))]
    if wants:
        fields += [b"\x07", pack([bytes.fromhex(node) for node in wants[:MAX_WANTS]])]
    if round_ is not None:
        fields += [b"\x08", pack(round_)]
    count = 4 + bool(rumours) + bool(health) + (subject is not None) + bool(wants) + (round_ is not None)
    return bytes((0x80 | count,)) + b"".join(fields)


class _Datagram(Struct):
    """The position of a field is its key."""

    wire: _Short
    kind: _Short = 0
    seq: Annotated[int, Meta(ge=0)] = 0
    digest: bytes = b""
    rumours: tuple[Annotated[list[Any], Meta(min_length=1)], ...] = ()
    health: tuple[list[Any], ...] = ()
    subject: _Id | None = None
    wants: tuple[_Id, ...] = ()
    round: _Short | None = None

    def __post_init__(self) -> None:
        if len(self.digest) not in (0, HASH_BYTES):
            raise ValueError(f"digest: expected {HASH_BYTES} bytes")


class _Accusation(_Version):
    accuser: _Id


class _Jam(Struct, array_like=True):
    health: list[Any]


_KINDS: Final = frozenset(Kind)


def datagram_untrusted(data: bytes) -> Datagram:
    """Decode a payload. Raises BadDatagram."""
    numbered = _unpack(data, dict, PAYLOAD_BYTES)
    wire = _convert(numbered.get(0), _Short)
    if not understands(wire):
        return Datagram(wire, Kind.NONE)
    read = _convert(_named(numbered, _Datagram), _Datagram)
    return Datagram(
        wire,
        Kind(read.kind) if read.kind in _KINDS else Kind.NONE,
        read.seq,
        read.digest,
        tuple(rumour for rumour in map(_rumour, read.rumours) if rumour is not None),
        tuple(map(health_untrusted, read.health)),
        NodeId(read.subject.hex()) if read.subject else None,
        tuple(NodeId(node.hex()) for node in read.wants[:MAX_WANTS]),
        read.round,
    )


def _rumour(entries: list[Any]) -> Rumour | None:
    tag, *rest = entries
    match tag:
        case Tag.STATEMENT:
            return _convert(rest, SignedAdvert)
        case Tag.SUSPECT | Tag.DEAD:
            read = _convert(rest, _Accusation)
            subject, accuser = NodeId(read.node.hex()), NodeId(read.accuser.hex())
            return Accusation(subject, read.epoch, read.incarnation, accuser, dead=tag == Tag.DEAD)
        case Tag.JAM:
            return Jam(health_untrusted(_convert(rest, _Jam).health))
        case _:
            return None


def _array_head(length: int) -> bytes:
    return bytes((0x90 | length,)) if length < 16 else bytes((0xDC, length >> 8, length & 255))


# --- push-pull --------------------------------------------------------------------------------------------------------
# Anti-entropy over a link, in one or two round trips. The responder keeps no state.
# 1. The caller sends SUM: a fingerprint of its live table, and its own statement.
# 2. Equal fingerprints end the exchange, at a cost independent of room size. Otherwise the responder sends ENTRIES.
# 3. The caller sends NEWS (what the responder lacks, what it wants itself) and gets NEWS back.
#
# Only statements and running suspicions travel, never deaths: after a partition heals, the far side's table lists half the room
# as dead. Each such node gets the accusation after its first packet and refutes it.
#
# Messages are msgpack maps ``{0: step, 1: words, 2: fingerprint, 3: accusations, 4: wants, 5: entries}``; unknown keys are
# ignored.

MAX_ENTRIES: Final = 4096
_RawFields = Annotated[dict[int, Raw], Meta(max_length=32)]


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
    return pack({key: value for key, value in fields.items() if value})


class _Exchange(Struct):
    """The position of a field is its key."""

    step: ExchangeStep
    words: Annotated[tuple[SignedAdvert, ...], Meta(max_length=MAX_ENTRIES)] = ()
    fingerprint: Annotated[bytes, Meta(max_length=PAYLOAD_BYTES)] = b""
    accusations: Annotated[tuple[_Version, ...], Meta(max_length=MAX_ENTRIES)] = ()
    wants: Annotated[tuple[_Id, ...], Meta(max_length=MAX_ENTRIES)] = ()
    entries: Annotated[tuple[_Version, ...], Meta(max_length=MAX_ENTRIES)] = ()


def exchange_untrusted(data: bytes, sender: NodeId) -> ExchangeMessage:
    """Decode a push-pull message; its accusations count as those of ``sender``. Raises BadDatagram."""
    # Values stay encoded until their bounds are known: megabytes of empty arrays would take sixty times their size.
    numbered = _unpack(data, _RawFields, EXCHANGE_BYTES)
    read = _unpack(pack(_named(numbered, _Exchange)), _Exchange, 2 * EXCHANGE_BYTES)
    return ExchangeMessage(
        read.step,
        read.words,
        read.fingerprint,
        tuple(DigestEntry(NodeId(e.node.hex()), (e.epoch, e.incarnation)) for e in read.entries),
        tuple(Accusation(NodeId(a.node.hex()), a.epoch, a.incarnation, sender) for a in read.accusations),
        tuple(NodeId(node.hex()) for node in read.wants),
    )
