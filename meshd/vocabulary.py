"""The core data types of the mesh: node ids, endpoints, layer ranges, adverts, health.

Everything here is plain immutable data that every other package may import. This module knows nothing of sockets, clocks, threads
or torch, and never will.

Conventions, once for the whole code base:

* layer ranges are half-open; ``0..15`` and ``15..30`` meet;
* units are part of names: ``_s`` and ``_ms`` are durations, ``_bytes`` sizes, ``_mb`` is 2**20 bytes, ``_tokens`` counts;
* ``now`` is monotonic seconds as a float, passed in by the caller.
"""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass, field, replace
from enum import IntEnum, StrEnum
from typing import Annotated, Any, Final, NewType

from msgspec import Meta, Struct

MB: Final = 1 << 20
_SLOWEST_BYTES_PER_S: Final = 2 * MB  # poor Wi-Fi, or a memory card
MAX_LAYERS: Final = 1 << 20
MAX_MODELS: Final = 6  # of one node: their offers must fit one datagram
MAX_USED: Final = 1 << 48
MAX_SPARES: Final = 4  # of one model on one node
MAX_STORED: Final = 6  # ranges in `Offer.stored`
FIRST_SPARE: Final = 1 << 24
"""The generations of a node's spares count from here. So a hop says whether it runs from a disk, even if a released node has
passed it on."""

F16: Final = "f16"
Q8: Final = "q8"
KV_TYPES: Final = (F16, Q8)
"""How a model's keys and values are stored: as its engine does by default, or in llama.cpp's Q8_0 blocks."""

HTTP_PORT: Final = 8090  # the default ports: for clients, and for other nodes
MESH_PORT: Final = 8091
HTTPS_HEADER: Final = "X-Mesh-Https"  # in a node's plain answers to a caller that must use HTTPS
AUTHORITY_PATH: Final = "/ca.crt"  # where a node with --tls auto serves the certificate of the room's authority

WIRE: Final = 1
"""The version of the protocols between nodes: in every datagram, advert and hello. Adding a field with a default or a new kind of
message needs no new version. The sealed envelope has a version of its own (`links.identity.sealed`)."""

NodeId = NewType("NodeId", str)
"""32 lower-case hex characters: the hash of a node's public key. Stable across restarts."""

SessionId = NewType("SessionId", str)
"""32 lower-case hex characters, drawn by the entry for each request."""

_NODE_ID = re.compile(r"[0-9a-f]{32}\Z")
_NODE_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}\Z")
_MODEL_NAME = re.compile(r"(?!hash:)[A-Za-z0-9._-]+(/[A-Za-z0-9._-]+)?(:[A-Za-z0-9._-]+)?(@[A-Za-z0-9]+)?\Z")
_NOT_IN_HOST = re.compile(r"[\s/@?#\[\]]")
_HASH_MODEL = re.compile(r"hash:[1-9][0-9]{0,4}\Z")


def understands(wire: int) -> bool:
    """Whether this node can talk to one of that wire version: its own, the one before and the one after."""
    return abs(wire - WIRE) <= 1


def is_node_id(text: str) -> bool:
    """True when ``text`` has the form of a node id."""
    return _NODE_ID.match(text) is not None


def is_node_name(text: str) -> bool:
    """True when ``text`` may be a node's label."""
    return _NODE_NAME.match(text) is not None


def stored_name(name: str) -> str:
    """Return the stored model's name: ``@dtype`` selects the arithmetic and has no files of its own."""
    return name.partition("@")[0]


def is_model_name(text: str) -> bool:
    """True when ``text`` may name a model: ``name`` or ``org/name``, either with ``:QUANTISATION`` and ``@dtype``, or ``hash:L``.

    ``.`` and ``..`` as a path component are refused although their characters are legal: a name is looked up in a registry
    and never used as a path, and this keeps a slip elsewhere from becoming a hole.
    """
    if len(text) > 200:
        return False
    if _HASH_MODEL.match(text):
        return True
    if not _MODEL_NAME.match(text):
        return False
    return all(part.strip(".") for part in re.split("[/:]", stored_name(text)))


def is_host(text: str) -> bool:
    """True when ``text`` is a valid host name or IP literal.

    Only an IPv6 literal may have a scope (``fe80::1%eth0``). Elsewhere a ``%`` would turn an address into a name, and name
    resolution blocks.
    """
    return text.isprintable() and _NOT_IN_HOST.search(text) is None and text != "" and ("%" not in text or ":" in text)


_NOT_PUBLIC: Final = tuple(
    ipaddress.ip_network(network)
    for network in (
        *("10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "169.254.0.0/16", "127.0.0.0/8", "0.0.0.0/8"),
        *("100.64.0.0/10", "192.0.0.0/29"),  # providers' NATs, and DS-Lite
        *("fc00::/7", "fe80::/10", "::/127"),
    )
)


@dataclass(frozen=True, slots=True, order=True)
class Endpoint:
    """A host and a port. ``str`` puts IPv6 literals in brackets."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str, default_port: int | None = None) -> Endpoint:
        """Read ``host:port``, ``host``, ``::1``, ``[::1]`` or ``[::1]:7001``. Raises ValueError naming the text."""
        raw = text.strip()
        host, port_text = raw, ""
        if raw.startswith("["):
            host, closed, rest = raw[1:].partition("]")
            if not closed or (rest and not rest.startswith(":")):
                raise ValueError(f"{text!r} is not HOST:PORT")
            port_text = rest[1:]
            if rest == ":":
                raise ValueError(f"{text!r} has no port after the colon")
        elif raw.count(":") == 1:
            host, _, port_text = raw.partition(":")
            if not port_text:
                raise ValueError(f"{text!r} has no port after the colon")
        if ":" in host or raw.startswith("["):
            try:
                ipaddress.IPv6Address(host.partition("%")[0])
            except ValueError:
                raise ValueError(f"{text!r} is not HOST:PORT") from None
        if not is_host(host):
            raise ValueError(f"{text!r} is not HOST:PORT")
        if not port_text:
            if default_port is None:
                raise ValueError(f"{text!r} has no port")
            return cls(host, default_port)
        if not (port_text.isascii() and port_text.isdigit()) or not 0 <= int(port_text) <= 65535:
            raise ValueError(f"{text!r}: {port_text!r} is not a port")
        return cls(host, int(port_text))

    @property
    def is_loopback(self) -> bool:
        """True for ``localhost`` and loopback literals; a name that would have to be resolved counts as not."""
        if self.host == "localhost":
            return True
        try:
            return ipaddress.ip_address(self.host.partition("%")[0]).is_loopback
        except ValueError:
            return False

    @property
    def is_any(self) -> bool:
        """True for a wildcard address, which can be bound but not connected to."""
        try:
            return not self.host or ipaddress.ip_address(self.host.partition("%")[0]).is_unspecified
        except ValueError:
            return False

    @property
    def is_public(self) -> bool:
        """True for an IP address outside the ranges of LANs, providers' NATs and this device. A name counts as not."""
        try:
            address = ipaddress.ip_address(self.host.partition("%")[0])
        except ValueError:
            return False
        return not any(address in network for network in _NOT_PUBLIC)

    def reached_at(self, addresses: Iterable[Endpoint]) -> Endpoint | None:
        """Return this endpoint. For a wildcard, return the first host of ``addresses`` with this port, or None."""
        return next((Endpoint(other.host, self.port) for other in addresses), None) if self.is_any else self

    def url(self, *, https: bool) -> str:
        """Return the URL of an HTTP server at this address."""
        return f"{'https' if https else 'http'}://{self}"

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class LayerRange(Struct, frozen=True, order=True, array_like=True, forbid_unknown_fields=True):
    """Layers ``start`` (inclusive) to ``end`` (exclusive); never empty."""

    start: int
    end: Annotated[int, Meta(le=MAX_LAYERS)]

    def __post_init__(self) -> None:
        if not 0 <= self.start < self.end:
            raise ValueError(f"{self.start}..{self.end} is not a layer range")

    @classmethod
    def parse(cls, text: str) -> LayerRange:
        """Read ``0..15`` or ``0-15``. Raises ValueError naming the text."""
        match = re.fullmatch(r"\s*([0-9]{1,6})(?:\.\.|-)([0-9]{1,6})\s*", text)
        if match is None or int(match[1]) >= int(match[2]):
            raise ValueError(f"{text!r} is not a layer range such as 0..15")
        return cls(int(match[1]), int(match[2]))

    def __len__(self) -> int:
        return self.end - self.start

    def __contains__(self, layer: int) -> bool:
        return self.start <= layer < self.end

    def covers(self, other: LayerRange) -> bool:
        """True when every layer of ``other`` is held too."""
        return self.start <= other.start and other.end <= self.end

    def overlaps(self, other: LayerRange) -> bool:
        """True when the two have a layer in common."""
        return self.start < other.end and other.start < self.end

    def within(self, other: LayerRange) -> LayerRange | None:
        """The layers that the two have in common."""
        return LayerRange(max(self.start, other.start), min(self.end, other.end)) if self.overlaps(other) else None

    def __str__(self) -> str:
        return f"{self.start}..{self.end}"

    def json(self) -> list[int]:
        """Return the range as JSON documents spell it: ``[0, 15]``."""
        return [self.start, self.end]

    def signature(self) -> str:
        """Return the range as route signatures spell it: ``[0:15]``."""
        return f"[{self.start}:{self.end}]"


class NodeStatus(StrEnum):
    """A node's membership state. Only gossip sets it."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"
    DRAINING = "draining"


@dataclass(frozen=True, slots=True)
class Loading:
    """A layer range that a node is loading, with its progress. It is shown to users, but never routed to."""

    layers: LayerRange
    stage: str  # claimed | fetching | loading | proving
    progress: float  # 0..1


class GpuMemory(Struct, frozen=True, array_like=True):
    """One GPU's memory for weights and KV cache in MB, and its speed of reading weights in MB/s."""

    size_mb: Annotated[int, Meta(ge=0, lt=1 << 32)]
    mb_per_s: Annotated[int, Meta(ge=1, lt=1 << 32)]


@dataclass(frozen=True, slots=True)
class Capability:
    """A device's advertised capability. ``layer_ms`` is measured by its own self-check, per layer.

    ``capacity_mb`` is all its memory: that of its ``gpus``, and the rest in RAM.
    """

    device: str = "cpu"
    capacity_mb: int = 0
    layer_ms_1: float = 0.0  # one decode row
    layer_ms_64: float = 0.0  # a 64-row prefill chunk
    gpus: tuple[GpuMemory, ...] = ()
    ram_mb_per_s: int = 0  # how fast the processor reads weights; 0: no speed is known, as of a released node
    disk_mb: int | None = None  # the most of the model's weights that its disk holds; None: no limit is known


class Demand(IntEnum):
    """How much a model is wanted at a node."""

    EXPIRED = 0  # its keep-alive is over
    KEPT = 1
    RECENT = 2
    BUSY = 3
    WAITING = 4  # a request waits for it to load
    OVERDUE = 5


class Residence(Struct, frozen=True, array_like=True):
    """A model's demand and assigned layers on one node, from which `planning.planner` decides which models are in memory."""

    demand: Demand = Demand.EXPIRED
    used: Annotated[int, Meta(ge=0, le=MAX_USED)] = 0  # the last use here, on the room's Lamport clock
    keep_s: Annotated[float, Meta(ge=0)] | None = None  # the keep-alive that this use asked for
    movable: bool = False  # the plan may give it layers here, and take them away
    layers: LayerRange | None = None  # assigned
    size_bytes: Annotated[int, Meta(ge=0, lt=1 << 62)] = 0  # what they take of the node's budget
    young: bool = False  # they may not leave yet: `ModelPart.pinned_by_turn`, by its name on the wire
    idle: bool = False  # the room does not cover the model, and would for a request
    stored: LayerRange | None = None  # the layers that it held last, which its disk has
    resuming: bool = False  # the node has just started, and served them when it stopped


class Spare(Struct, frozen=True, array_like=True):
    """Layers that a node keeps on its disk, to run them from there when no node has them in memory.

    The fields mean what they do in an `Offer` and a `Capability`. While the layers are fetched, only they are set.
    """

    layers: LayerRange
    generation: Annotated[int, Meta(ge=0, le=1 << 40)] = 0
    arith: Annotated[str, Meta(max_length=64)] = ""
    layout: Annotated[str, Meta(max_length=32)] = ""
    layer_ms_1: Annotated[float, Meta(ge=0, lt=1e9)] = 0.0
    layer_ms_64: Annotated[float, Meta(ge=0, lt=1e9)] = 0.0

    @property
    def proven(self) -> bool:
        return self.generation >= FIRST_SPARE


class SpareDisk(Struct, frozen=True, array_like=True):
    """A node's disk space for a model's spares in MB, including the space in use, and its read speed in MB/s."""

    room_mb: Annotated[int, Meta(ge=0, lt=1 << 40)]
    mb_per_s: Annotated[int, Meta(ge=1, lt=1 << 40)]


class NoSpare(StrEnum):
    """Why a node keeps no spare of layers that need one."""

    OFF = "off"
    FORMAT = "format"
    SLOW = "slow"
    FULL = "full"
    LIMIT = "limit"
    FAILED = "failed"


class NoTrial(StrEnum):
    """Why a node that lacks a model's qspec cannot record or fetch it now."""

    DISK_FULL = "full"
    ERROR = "error"
    REFUSED = "refused"  # the model itself has failed the trial run
    INCOMPLETE = "partial"  # the node lacks some layers, or the engine


CAPABILITY_VERSION: Final = 5
"""What this node understands. Raise it when peers must treat older nodes differently.

* 0: plain steps.
* 1: `Offer.guides`.
* 2: `Offer.follows_turns`.
* 3: `Offer.takes_pictures`, `Offer.pipelines`.
* 4: `Offer.slides_penalties`, `Offer.reads_markup`.
* 5: `Offer.shares_prefills`, `Offer.merges_hops`, `Offer.has_kv_types`.
"""


@dataclass(frozen=True, slots=True)
class Offer:
    """One model as a node serves it. ``layers`` is set only while they can be run.

    ``generation`` counts engine starts within a run of the node; verdicts and steps name it.
    """

    model: str = ""
    digest: str = ""
    dtype: str = ""
    arith: str = ""
    num_layers: int = 0
    layers: LayerRange | None = None
    generation: int = 0
    loading: Loading | None = None
    layout: str = ""  # the format of its KV copies; "": it neither sends nor keeps any
    capability_version: int = 0  # see `CAPABILITY_VERSION`
    residence: Residence | None = None  # only in a room where some node shares its memory among models
    age_s: float | None = None  # only while another digest has this name: how long it had been served by then
    own_capability: Capability | None = None  # only beside other offers: these two stand for the advert's
    own_entry: bool = False
    private: bool = (
        False  # a node without a model does not adopt it: the room's list decides, or it is for this node only
    )
    kv_tokens: int = 0  # the longest session that its layers hold; 0: a released node, which does not say
    split_tokens: int = 0  # the tokens of all sessions together, if it may serve any part of its layers as a stage
    task: str = ""  # "embedding" or "rerank"; "" for a model that generates
    projector: str = ""  # the beginning of its hash, while the node encodes pictures with it
    spares: tuple[Spare, ...] = ()
    spare_disk: SpareDisk | None = None  # only while some layer lacks a replica, and the node would take spares
    no_spare: str = ""  # a `NoSpare`, or a later version's word
    stored: tuple[
        LayerRange, ...
    ] = ()  # on its disk, to become spares if no node holds them; see `hosting/spares/pooled_models.py`
    overflows: bool = False  # the layers which no memory holds run as spares: by consent, or because devices are gone
    divided: bool = False  # the model has two forms, and this is not the whole one of released nodes
    concealed: bool = False  # released nodes read it as that of an entry without memory
    local_only: bool = False  # The layers serve only this node's requests. Peers are sent an offer without them.
    kv_type: str = F16  # nodes with different ones share no answer
    trial: float | None = None  # the share that is done, while the node records the model's qspec
    no_trial: str = ""  # a `NoTrial`, or a later version's code

    @property
    def guides(self) -> bool:
        """Whether the node, as an exit, samples under constraints and scores prompts."""
        return self.capability_version >= 1

    @property
    def follows_turns(self) -> bool:
        """Whether the node computes a prompt's earlier answers as it did when decoding, and caches the KV of its answers."""
        return self.capability_version >= 2

    @property
    def takes_pictures(self) -> bool:
        """Whether the node's layers compute the rows of pictures."""
        return self.capability_version >= 3

    @property
    def slides_penalties(self) -> bool:
        """Whether the node passes `Sampling.penalty_window` on, and moves it along the rows of a step."""
        return self.capability_version >= 4

    @property
    def reads_markup(self) -> bool:
        """Whether the node's masks take the control tokens of `AnswerGrammar.markup`."""
        return self.capability_version >= 4

    @property
    def pipelines(self) -> bool:
        """Whether the node runs steps that hold only draft tokens, and drops them when one turns out wrong."""
        return self.capability_version >= 3

    @property
    def shares_prefills(self) -> bool:
        """Whether the node, as an entry, tells others of the long prompts that it is reading."""
        return self.capability_version >= 5

    @property
    def merges_hops(self) -> bool:
        """Whether one hop can replace several of a session at this node, also during the prefill."""
        return self.capability_version >= 5

    @property
    def has_kv_types(self) -> bool:
        """Whether the node follows the room's KV type of a model. Others always have `F16`."""
        return self.capability_version >= 5

    @property
    def assigned(self) -> LayerRange | None:
        """The layers that the node keeps or is about to hold."""
        if self.residence is not None and self.residence.movable:
            return self.residence.layers
        return self.layers or (self.loading.layers if self.loading else None)


NO_OFFER: Final = Offer()


@dataclass(frozen=True, slots=True)
class Advert:
    """A node's signed self-description, spread by gossip. Only its owner changes it.

    Identity is ``(node_id, epoch, incarnation)``: ``epoch`` orders runs of one device and is persisted, ``incarnation`` is raised
    by the owner within a run.
    """

    node_id: NodeId
    name: str
    epoch: int
    incarnation: int
    addresses: tuple[Endpoint, ...]  # where links and gossip reach it, best first
    http: Endpoint | None = None
    version: str = ""
    wire: int = WIRE
    offers: tuple[Offer, ...] = ()
    capability: Capability = field(default_factory=Capability)
    entry: bool = False  # has a tokenizer: may own requests
    draining: bool = False
    former: NodeId | None = None  # the identity this device gave up to a clone of its disk
    free_bytes: int | None = None  # unassigned memory, if the node shares it among models
    focus: int = 0  # local, see `focused`
    site: str = ""  # the same for nodes near each other (`gossip.sites`); "" while no member is far
    outside: Endpoint | None = None  # where its mesh port is reached from the internet (`meshd remote`); may be a name
    https: bool = False  # other devices must speak it to ``http``
    # The Unix time at which a member last connected through ``outside``: 0 for never, None if the node does not say.
    outside_reached: int | None = None
    https_host: str = ""  # The host for its URLs, if its certificate does not cover ``http``.
    black_holes: tuple[NodeId, ...] = ()  # Its large packets do not reach these peers (`links/black_holes.py`).

    @property
    def all_addresses(self) -> tuple[Endpoint, ...]:
        """``addresses``, and then ``outside``."""
        return (*self.addresses, self.outside) if self.outside else self.addresses

    @property
    def offer(self) -> Offer:
        """The offer in focus: by default the first, which is the only one that released nodes read."""
        return self.offers[self.focus] if self.focus < len(self.offers) else NO_OFFER

    def focused(self, digest: str) -> Advert:
        """Return the advert with the model ``digest`` as its current `offer`, which is `NO_OFFER` if the node lacks it.

        "" means its first.
        """
        digests = [offer.digest for offer in self.offers]
        at = 0 if not digest else digests.index(digest) if digest in digests else len(digests)
        if at == self.focus:
            return self
        if at == len(digests) or len(digests) == 1:
            return replace(self, focus=at)
        offer = self.offers[at]
        return replace(self, focus=at, capability=offer.own_capability or self.capability, entry=offer.own_entry)

    def as_entry_only(self) -> Advert:
        """Return the advert with no layers or memory for the model in focus, so that the node can only be an entry."""
        offer = replace(
            self.offer, layers=None, loading=None, spares=(), spare_disk=None, stored=(), own_capability=None
        )
        offers = list(self.offers)
        offers[self.focus] = replace(offer, residence=offer.residence and Residence())
        return replace(self, offers=tuple(offers), capability=Capability())

    def may_hold(self, digest: str) -> bool:
        """Whether the offer in focus is of that model, or the node has none yet and may adopt it."""
        return not self.offers or self.offer.digest == digest


@dataclass(frozen=True, slots=True)
class Health:
    """A node's current load and sensors. Health steers routing; it is never an input of an election.

    Append a new field at the end, as a number or a bool with a default. Gossip and the HTTP API carry it without further changes.
    """

    ram_free_mb: int = 0
    ram_total_mb: int = 0
    load1: float = 0.0
    in_flight: int = 0
    queue_depth: int = 0
    tokens_per_s: float = 0.0
    kv_used_mb: int = 0
    kv_total_mb: int = 0
    battery_pct: int | None = None
    on_ac: bool | None = None
    temp_c: float | None = None
    yielding: bool = (
        False  # it steps back for its owner's programs. It is ``jammed`` then too, which every version heeds
    )
    jammed: bool = False
    copies_behind: int = 0  # positions of its running sessions that their standbys lack
    disk_free_mb: int | None = None  # what its store may still take, for forecasts; None: not known

    def json(self) -> dict[str, Any]:
        """The STATUS object of the HTTP interface: every field."""
        return {**asdict(self), "load1": round(self.load1, 2), "tokens_per_s": round(self.tokens_per_s, 2)}


Stride = int | tuple[int, ...]
"""Where a model may be cut: at the multiples of a number or, if its cuts are uneven, before these layers."""


def boundaries_of(num_layers: int, stride: Stride) -> list[int]:
    """Return the ascending layer indexes at which a model can be split, including 0 and ``num_layers``."""
    cuts = range(stride, num_layers, stride) if isinstance(stride, int) else stride
    return [0, *cuts, num_layers]


@dataclass(frozen=True, slots=True)
class ModelSpec:
    """A model's dimensions and weight sizes, from its config and tensor headers alone. Sizes are of the checkpoint's dtype.

    ``layer_bytes[i]`` is the weight bytes of layer i; ``embed_bytes`` goes with layer 0, ``head_bytes`` (final norm and
    head) with the last layer: for a tied head that is the embedding again, counted once where one node holds both ends.
    """

    name: str
    digest: str
    dtype: str
    num_layers: int
    hidden_size: int
    vocab_size: int
    layer_bytes: tuple[int, ...]
    embed_bytes: int
    head_bytes: int
    tied: bool
    kv_bytes_per_token_layer: int
    context: int
    eos_ids: tuple[int, ...] = ()
    bos_id: int | None = None

    @property
    def whole(self) -> LayerRange:
        """The range of all the model's layers."""
        return LayerRange(0, self.num_layers)

    def boundaries(self, stride: Stride) -> list[int]:
        """Return the layer indexes at which a range of this model may begin or end."""
        return boundaries_of(self.num_layers, stride)

    def weight_bytes(self, layers: LayerRange) -> int:
        """Return the bytes of weights for ``layers``, with the embedding for the first layer, norm and head for the last."""
        first, last = layers.start == 0, layers.end == self.num_layers
        total = sum(self.layer_bytes[layers.start : layers.end])
        if first:
            total += self.embed_bytes
        if last:
            total += self.head_bytes - (self.embed_bytes if self.tied and first else 0)
        return total

    def stored_bytes(self, layers: LayerRange) -> int:
        """Return the bytes of disk space that ``layers`` take."""
        return self.weight_bytes(layers)

    def json(self) -> Mapping[str, Any]:
        """The body of ``GET /mesh/model``."""
        return {
            "model": self.name,
            "digest": self.digest,
            "dtype": self.dtype,
            "num_layers": self.num_layers,
            "hidden_size": self.hidden_size,
            "layer_bytes": list(self.layer_bytes),
            "embed_bytes": self.embed_bytes,
            "head_bytes": self.head_bytes,
            "tied": self.tied,
            "kv_bytes_per_token_layer": self.kv_bytes_per_token_layer,
            "context": self.context,
        }


@dataclass(frozen=True, slots=True)
class Hop:
    """One stage of a route: a node and the layers it runs for this session (inside what it holds)."""

    node_id: NodeId
    layers: LayerRange
    generation: int = 0

    @property
    def from_disk(self) -> bool:
        """Whether this stage runs from a spare on the node's disk."""
        return self.generation >= FIRST_SPARE


Route = tuple[Hop, ...]
"""Hops in order; each starts where the previous one ends, the first at 0, the last at the model's end."""


def slowest_s(size_bytes: float) -> float:
    """Return the seconds to allow for downloading or hashing ``size_bytes`` at the slowest expected speed."""
    return size_bytes / _SLOWEST_BYTES_PER_S
