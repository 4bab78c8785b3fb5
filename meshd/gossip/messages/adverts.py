"""The wire format of an advertisement, in which a node describes itself to its peers.

An advertisement is a msgpack map with short keys that always fits in one datagram. The epoch and incarnation are in the
signed statement, which refers to the advertisement by hash, so a refutation need not resend it. Unknown keys are
ignored and missing keys take defaults. Addresses are in order of preference, and those that do not fit are dropped.
"""

from __future__ import annotations

import ipaddress
import zlib
from collections.abc import Sequence
from dataclasses import replace
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, field, structs, to_builtins

from meshd.errors import BadDatagram
from meshd.gossip.messages.encoding import Count, Number, PackedId, Short, convert, unpack_capped
from meshd.links.codec import pack
from meshd.vocabulary import (
    F16,
    MAX_LAYERS,
    MAX_MODELS,
    MAX_SPARES,
    MAX_STORED,
    NO_OFFER,
    Advert,
    Capability,
    Endpoint,
    GpuMemory,
    LayerRange,
    Loading,
    NodeId,
    Offer,
    Residence,
    RoomClaim,
    Spare,
    SpareDisk,
    is_host,
    is_node_name,
)

# An encoded advertisement may have at most this size, so that it fits in one datagram together with the header and the
# node's signed state.
MAX_ADVERT_BYTES: Final = 820
_MAX_UNIX_TIME: Final = (1 << 32) - 1
MAX_ADDRESSES: Final = 16
# An advertisement lists at most this many peers that this node's large packets do not reach (MTU black holes).
MAX_BLACK_HOLES: Final = 3
# An advertisement lists at most this many GPUs. The memory of any additional GPUs is counted as RAM.
_MAX_GPUS: Final = 8
# An advertisement has one entry (offer) per model, and all but the first are compressed. This limits their decompressed
# size.
_MAX_EXTRA_OFFERS_BYTES: Final = 4096

_Word = Annotated[str, Meta(max_length=32)]
_Label = Annotated[str, Meta(max_length=64)]
_Text = Annotated[str, Meta(max_length=256)]


class _Address(Struct, array_like=True):
    host: Any  # The host is a packed IP address or a host name.
    port: Short


class _Loading(Struct, array_like=True):
    start: int
    end: int
    stage: _Word
    percent: Number


class _Capability(Struct, array_like=True):
    device: _Word = "cpu"
    capacity_mb: Count = 0
    layer_us_1: Count = 0
    layer_us_64: Count = 0
    unused: Any = ()  # This placeholder remains because older releases expect a list here.


class _Memories(Struct, array_like=True):
    """The capability fields that older releases lack: memory bandwidth, GPU memory and disk space."""

    ram_mb_per_s: Count = 0
    gpus: Annotated[tuple[GpuMemory, ...], Meta(max_length=_MAX_GPUS)] = ()
    disk_mb: Count | None = None


class _Concealed(Struct, array_like=True):
    """The real values of the `_Advert` fields that must be hidden from older releases."""

    layers: LayerRange | None
    loading: _Loading | None
    residence: Residence | None
    capability: _Capability | None
    own_capability: _Capability | None


class _Advert(Struct, omit_defaults=True):
    name: _Label = field(name="n", default="")
    addresses: list[_Address] | None = field(name="a", default=None)
    http: _Address | None = field(name="h", default=None)
    # An HTTPS address has its own field, because older releases would send API keys to ``http`` unencrypted.
    https: _Address | None = field(name="I", default=None)
    https_host: _Text = field(name="In", default="")
    version: _Label = field(name="v", default="")
    wire: Short = field(name="w", default=0)
    model: _Text = field(name="m", default="")
    digest: Any = field(name="d", default="")  # A hexadecimal digest is packed as bytes.
    dtype: _Word = field(name="t", default="")
    arith: _Label = field(name="x", default="")
    num_layers: Annotated[int, Meta(ge=0, le=MAX_LAYERS)] = field(name="L", default=0)
    layers: LayerRange | None = field(name="r", default=None)
    generation: Count = field(name="g", default=0)
    loading: _Loading | None = field(name="l", default=None)
    capability: _Capability | None = field(name="c", default=None)
    entry: bool = field(name="e", default=False)
    draining: bool = field(name="D", default=False)
    former: PackedId | None = field(name="f", default=None)
    # This holds the entries for all models after the first. They are deflate-compressed, since they share many strings.
    more: bytes = field(name="o", default=b"")
    layout: _Word = field(name="k", default="")
    guides: bool = field(name="G", default=False)  # Older releases use this flag to signal capability version 1.
    capability_version: Short = field(name="V", default=0)
    residence: Residence | None = field(name="R", default=None)
    age_s: Number | None = field(name="A", default=None)
    own_capability: _Capability | None = field(name="C", default=None)
    memories: _Memories | None = field(name="M", default=None)
    own_memories: _Memories | None = field(name="N", default=None)
    own_entry: bool = field(name="E", default=False)
    private: bool = field(name="P", default=False)
    kv_tokens: Count = field(name="T", default=0)
    held_context: Count = field(name="hc", default=0)
    awaited_context: Count = field(name="ac", default=0)
    lasting_tokens: Count = field(name="lt", default=0)
    awake_tokens: Count = field(name="at", default=0)
    split_tokens: Count = field(name="S", default=0)
    projector: _Word = field(name="p", default="")
    task: _Word = field(name="K", default="")
    free_bytes: Annotated[int, Meta(ge=0, lt=1 << 62)] | None = field(name="F", default=None)
    site: PackedId | None = field(name="s", default=None)
    spares: Annotated[tuple[Spare, ...], Meta(max_length=MAX_SPARES)] = field(name="Z", default=())
    spare_disk: SpareDisk | None = field(name="Y", default=None)
    no_spare: _Word = field(name="W", default="")
    can_spare: bool = field(name="cs", default=False)
    stored: Annotated[tuple[LayerRange, ...], Meta(max_length=MAX_STORED)] = field(name="U", default=())
    overflows: bool = field(name="O", default=False)
    divided: bool = field(name="X", default=False)
    concealed: _Concealed | None = field(name="H", default=None)
    kv_type: _Word | None = field(name="q", default=None)
    trial_percent: Annotated[int, Meta(ge=0, le=100)] | None = field(name="Q", default=None)
    no_trial: _Word = field(name="J", default="")
    outside: _Address | None = field(name="u", default=None)
    outside_reached: Annotated[int, Meta(ge=0, le=_MAX_UNIX_TIME)] | None = field(name="ur", default=None)
    black_holes: Annotated[tuple[PackedId, ...], Meta(max_length=MAX_BLACK_HOLES)] = field(name="bh", default=())
    room: RoomClaim | None = field(name="rn", default=None)


# The entries for a node's additional models reuse the `_Advert` struct, but set only its per-model fields.
_ExtraOffers = Annotated[list[_Advert], Meta(max_length=MAX_MODELS - 1)]


def encode_advert(advert: Advert) -> bytes:
    """Encode an advertisement within the size limit.

    If it is too large, extra addresses are dropped first, then the information about layers on disk, and then whole
    models. Raises ValueError if it still does not fit.
    """
    blob = _pack_advert(advert, len(advert.offers))
    if len(blob) > MAX_ADVERT_BYTES:
        blob = _pack_advert(_without_spares(advert), offers_that_fit(advert))
    if len(blob) > MAX_ADVERT_BYTES:
        raise ValueError(f"the advertisement of {advert.name} has {len(blob)} bytes with one address")
    return blob


def offers_that_fit(advert: Advert) -> int:
    """Return how many model offers fit within the advertisement's size limit."""
    count = len(advert.offers)
    while count > 1 and len(_pack_advert(_without_spares(advert), count)) > MAX_ADVERT_BYTES:
        count -= 1
    return count


def _without_spares(advert: Advert) -> Advert:
    return replace(
        advert,
        offers=tuple(replace(offer, spares=(), spare_disk=None, no_spare="", stored=()) for offer in advert.offers),
    )


def _pack_advert(advert: Advert, offers: int) -> bytes:
    addresses = [_pack_endpoint(endpoint) for endpoint in advert.addresses[:MAX_ADDRESSES]]
    http = _pack_endpoint(advert.http) if advert.http else None
    packed = structs.replace(
        _pack_offer(advert.offer),
        name=advert.name,
        addresses=addresses,
        http=None if advert.https else http,
        https=http if advert.https else None,
        https_host=advert.https_host,
        version=advert.version,
        wire=advert.wire,
        capability=_pack_capability(advert.capability),
        memories=_pack_memories(advert.capability),
        entry=advert.entry,
        draining=advert.draining,
        former=bytes.fromhex(advert.former) if advert.former else None,
        more=_pack_more(advert.offers[1:offers]),
        free_bytes=advert.free_bytes,
        site=bytes.fromhex(advert.site) or None,
        outside=_pack_endpoint(advert.outside) if advert.outside else None,
        outside_reached=advert.outside_reached and min(max(advert.outside_reached, 0), _MAX_UNIX_TIME),
        black_holes=tuple(map(bytes.fromhex, advert.black_holes)),
        room=advert.room,
    )
    packed = _conceal(packed, advert.offer)
    # The struct is converted to a dict to save bytes. msgspec gives a struct with this many fields the longer msgpack
    # map header, even if most fields are omitted.
    while len(blob := pack(to_builtins(packed, builtin_types=(bytes,)))) > MAX_ADVERT_BYTES and len(addresses) > 1:
        addresses.pop()
    return blob


def advert_untrusted(blob: bytes, node_id: NodeId, epoch: int, incarnation: int) -> Advert:
    """Decode a node's advertisement. Raises BadDatagram.

    The node id, epoch and incarnation are passed in, because they are not part of the encoded advertisement.
    """
    read = _reveal(unpack_capped(blob, _Advert, MAX_ADVERT_BYTES))
    if not is_node_name(read.name):
        raise BadDatagram(f"{read.name!r} is not a node name")
    further = map(_reveal, _more_untrusted(read.more))
    return Advert(
        node_id=node_id,
        name=read.name,
        epoch=epoch,
        incarnation=incarnation,
        addresses=tuple(_endpoint(address) for address in (read.addresses or ())[:MAX_ADDRESSES]),
        http=_endpoint(http) if (http := read.https or read.http) else None,
        https=read.https is not None,
        https_host=read.https_host if is_host(read.https_host) else "",
        version=read.version,
        wire=read.wire or 1,
        offers=tuple(offer for offer in map(_offer, (read, *further)) if offer != NO_OFFER),
        capability=_capability(read.capability or _Capability(), read.memories),
        free_bytes=read.free_bytes,
        entry=read.entry,
        draining=read.draining,
        former=NodeId(read.former.hex()) if read.former else None,
        site=read.site.hex() if read.site else "",
        outside=_endpoint(read.outside) if read.outside else None,
        outside_reached=read.outside_reached,
        black_holes=tuple(NodeId(peer.hex()) for peer in read.black_holes),
        room=read.room,
    )


def _conceal(packed: _Advert, offer: Offer) -> _Advert:
    if offer.local_only:
        packed = _without_layers(packed)
    if not offer.concealed:
        return packed
    return structs.replace(
        packed,
        concealed=_Concealed(packed.layers, packed.loading, packed.residence, packed.capability, packed.own_capability),
        layers=None,
        loading=None,
        residence=packed.residence and Residence(),
        capability=None,
        own_capability=packed.own_capability and _Capability(),
    )


def _without_layers(packed: _Advert) -> _Advert:
    """Remove the layers and memory from a model's advertisement, so that no peer assigns or routes work to it.

    This works with peers of any release.
    """
    residence = packed.residence
    return structs.replace(
        packed,
        layers=None,
        loading=None,
        residence=residence and Residence(residence.demand, residence.used, residence.keep_s, idle=residence.idle),
        capability=None,
        own_capability=packed.own_capability and _Capability(),
        memories=None,
        own_memories=None,
        kv_tokens=0,
        split_tokens=0,
        projector="",
        spares=(),
        spare_disk=None,
        stored=(),
    )


def _reveal(read: _Advert) -> _Advert:
    return structs.replace(read, **structs.asdict(read.concealed)) if read.concealed else read


def _pack_more(offers: Sequence[Offer]) -> bytes:
    packed = [_conceal(_pack_offer(offer), offer) for offer in offers]
    return zlib.compress(pack(packed), wbits=-zlib.MAX_WBITS) if offers else b""


def _more_untrusted(deflated: bytes) -> list[_Advert]:
    if not deflated:
        return []
    try:
        return unpack_capped(
            zlib.decompressobj(-zlib.MAX_WBITS).decompress(deflated, _MAX_EXTRA_OFFERS_BYTES),
            _ExtraOffers,
            _MAX_EXTRA_OFFERS_BYTES,
        )
    except zlib.error as error:
        raise BadDatagram(f"further offers: {error}") from None


def _pack_capability(can: Capability) -> _Capability:
    return _Capability(can.device, can.capacity_mb, _micro(can.layer_ms_1), _micro(can.layer_ms_64))


def _pack_memories(can: Capability) -> _Memories | None:
    memories = _Memories(can.ram_mb_per_s, can.gpus[:_MAX_GPUS], can.disk_mb)
    return None if memories == _Memories() else memories


def _capability(can: _Capability, memories: _Memories | None) -> Capability:
    more = memories or _Memories()
    layer_ms = can.layer_us_1 / 1000, can.layer_us_64 / 1000
    return Capability(can.device, can.capacity_mb, *layer_ms, more.gpus, more.ram_mb_per_s, more.disk_mb)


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
        own_memories=_pack_memories(offer.own_capability) if offer.own_capability else None,
        own_entry=offer.own_entry,
        private=offer.private,
        kv_tokens=offer.kv_tokens,
        held_context=offer.held_context,
        awaited_context=offer.awaited_context,
        lasting_tokens=offer.lasting_tokens,
        awake_tokens=offer.awake_tokens,
        split_tokens=offer.split_tokens,
        task=offer.task,
        projector=offer.projector,
        spares=offer.spares,
        spare_disk=offer.spare_disk,
        no_spare=offer.no_spare,
        can_spare=offer.can_spare,
        stored=offer.stored,
        overflows=offer.overflows,
        divided=offer.divided,
        kv_type=None if offer.kv_type == F16 else offer.kv_type,
        trial_percent=None if offer.trial is None else round(100 * offer.trial),
        no_trial=offer.no_trial,
        num_layers=offer.num_layers,
        layers=offer.layers,
        generation=offer.generation,
        loading=_Loading(load.layers.start, load.layers.end, load.stage, round(load.progress * 100)) if load else None,
    )


def _offer(read: _Advert) -> Offer:
    digest = read.digest.hex() if isinstance(read.digest, bytes) else convert(read.digest, _Text)
    loading = None
    if load := read.loading:
        loading = Loading(
            convert((load.start, load.end), LayerRange), load.stage, max(0.0, min(1.0, load.percent / 100))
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
        _capability(read.own_capability, read.own_memories) if read.own_capability else None,
        read.own_entry,
        private=read.private,
        kv_tokens=read.kv_tokens,
        held_context=read.held_context,
        awaited_context=read.awaited_context,
        lasting_tokens=read.lasting_tokens,
        awake_tokens=read.awake_tokens,
        split_tokens=read.split_tokens,
        task=read.task,
        projector=read.projector,
        spares=read.spares,
        spare_disk=read.spare_disk,
        no_spare=read.no_spare,
        can_spare=read.can_spare,
        stored=read.stored,
        overflows=read.overflows,
        divided=read.divided,
        kv_type=read.kv_type or F16,
        trial=None if read.trial_percent is None else read.trial_percent / 100,
        no_trial=read.no_trial,
        concealed=read.concealed is not None,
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
    if not is_host(convert(host, _Text)):
        raise BadDatagram(f"{host!r} is not a host")
    return Endpoint(host, address.port)


def _pack_digest(digest: str) -> str | bytes:
    """Pack a hex digest into bytes, which halves its size. Any other string is returned unchanged."""
    try:
        packed = bytes.fromhex(digest)
    except ValueError:
        return digest
    return packed if packed and packed.hex() == digest else digest
