"""The core data types of the mesh: node ids, endpoints, layer ranges, advertisements and health.

Everything here is immutable data that any package may import. This module must not depend on sockets, clocks, threads
or torch.

These conventions apply to the whole code base:

* Layer ranges are half-open, so ``0..15`` and ``15..30`` are adjacent.
* Names include their unit: ``_s`` and ``_ms`` for durations, ``_bytes`` and ``_mb`` (2**20 bytes) for sizes, and
  ``_tokens``.
* ``now`` is monotonic time in seconds, passed in by the caller.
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
# Transfer timeouts assume at least this throughput, which is that of poor Wi-Fi or a memory card.
_SLOWEST_BYTES_PER_S: Final = 2 * MB
MAX_LAYERS: Final = 1 << 20
# A node serves at most this many models, because its advertisement of them must fit in one datagram.
MAX_MODELS: Final = 6
MAX_KV_RESERVE: Final = 0.9  # At most this fraction of a node's capacity may be reserved for the KV cache.
MAX_LAMPORT_TIME: Final = 1 << 48
MAX_SPARES: Final = 4  # A node keeps at most this many layer ranges of a model on disk for failover (spares).
MAX_STORED: Final = 6  # A node advertises at most this many on-disk layer ranges per model (`Offer.stored`).
FIRST_SPARE_GENERATION: Final = 1 << 24
"""Engine instance numbers (`Offer.generation`) from this value up are reserved for layers that run from disk.

Older releases forward the number unchanged, so it identifies such a pipeline stage even in a route that they have
relayed.
"""

F16: Final = "f16"
Q8: Final = "q8"
KV_TYPES: Final = (F16, Q8)
"""The KV cache types: the engine's default, or llama.cpp's Q8_0 quantisation."""

DEFAULT_SESSIONS: Final = 64  # A model runs this many requests at a time, unless --max-sessions is set.

HTTP_PORT: Final = 8090  # By default, clients connect to `HTTP_PORT` and other nodes to `MESH_PORT`.
MESH_PORT: Final = 8091
HTTPS_HEADER: Final = "X-Mesh-Https"  # A node sets this header on plain HTTP responses to a client that must use HTTPS.
AUTHORITY_PATH: Final = "/ca.crt"  # A node with --tls auto serves the room's CA certificate at this path.

WIRE: Final = 1
"""The node-to-node protocol version, sent in every datagram, advertisement and hello.

Adding a message kind, or a field with a default, needs no new version. The encrypted envelope is versioned separately
(`links.identity.sealed`).
"""

NodeId = NewType("NodeId", str)
"""32 lower-case hex characters: the hash of a node's public key. Stable across restarts."""

SessionId = NewType("SessionId", str)
"""32 random lower-case hex characters, which the entry node generates for each request."""

_NODE_ID = re.compile(r"[0-9a-f]{32}\Z")
_NODE_NAME = re.compile(r"[A-Za-z0-9._-]{1,64}\Z")
_MODEL_NAME = re.compile(r"(?!hash:)[A-Za-z0-9._-]+(/[A-Za-z0-9._-]+)?(:[A-Za-z0-9._-]+)?(@[A-Za-z0-9]+)?\Z")
# This matches the characters that are not allowed in a host name.
_NOT_IN_HOST = re.compile(r"[\s/@?#\[\]]")
# This matches the name of a synthetic test model, such as ``hash:30``.
_HASH_MODEL = re.compile(r"hash:[1-9][0-9]{0,4}\Z")


def is_compatible_wire(wire: int) -> bool:
    """Return whether a peer's wire version is compatible, that is, within one of this node's."""
    return abs(wire - WIRE) <= 1


def is_node_id(text: str) -> bool:
    """True when ``text`` has the form of a node id."""
    return _NODE_ID.match(text) is not None


def is_node_name(text: str) -> bool:
    """Return whether ``text`` is a valid node name."""
    return _NODE_NAME.match(text) is not None


def stored_name(name: str) -> str:
    """Return the model's name in the store. The ``@dtype`` suffix is dropped, as it only selects the compute precision."""
    return name.partition("@")[0]


def is_model_name(text: str) -> bool:
    """Return whether ``text`` is a valid model name: ``[org/]name[:QUANTISATION][@dtype]`` or ``hash:L``.

    The components ``.`` and ``..`` are rejected as defence in depth. Names are looked up in a registry and never used
    as paths, but a bug elsewhere must not allow path traversal.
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
        *("100.64.0.0/10", "192.0.0.0/29"),  # These ranges are for carrier-grade NAT and DS-Lite.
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
        """Whether the host is ``localhost`` or a loopback address. Other host names are not resolved and give False."""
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
        """Whether the host is an IP address outside the private, carrier-grade NAT and local ranges. Names give False."""
        try:
            address = ipaddress.ip_address(self.host.partition("%")[0])
        except ValueError:
            return False
        return not any(address in network for network in _NOT_PUBLIC)

    def reached_at(self, addresses: Iterable[Endpoint]) -> Endpoint | None:
        """Return an address at which this listening endpoint can be reached.

        A wildcard host is replaced by the first host in ``addresses``. The result is None if there is no such host.
        """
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
        """Return whether this range contains all of ``other``."""
        return self.start <= other.start and other.end <= self.end

    def overlaps(self, other: LayerRange) -> bool:
        """Return whether the two ranges have a layer in common."""
        return self.start < other.end and other.start < self.end

    def within(self, other: LayerRange) -> LayerRange | None:
        """Return the intersection of the two ranges, or None if they do not overlap."""
        return LayerRange(max(self.start, other.start), min(self.end, other.end)) if self.overlaps(other) else None

    def __str__(self) -> str:
        return f"{self.start}..{self.end}"

    def json(self) -> list[int]:
        """Return the range in its JSON form: ``[0, 15]``."""
        return [self.start, self.end]

    def signature(self) -> str:
        """Format the range as it appears in the text form of a route, such as ``[0:15]``."""
        return f"[{self.start}:{self.end}]"


class NodeStatus(StrEnum):
    """A node's membership state. Only gossip sets it."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DEAD = "dead"
    LEFT = "left"
    DRAINING = "draining"


# In this phase, a load waits for another model's running responses, which need the memory that it will take.
LOAD_WAITING: Final = "waiting"


@dataclass(frozen=True, slots=True)
class Loading:
    """A layer range that a node is loading, with its progress. It is shown to users, but never routed to."""

    layers: LayerRange
    stage: str  # The phase is "claimed", "fetching", "waiting", "loading" or "proving".
    progress: float  # Progress runs from 0 to 1.


class GpuMemory(Struct, frozen=True, array_like=True):
    """One GPU's memory for weights and KV cache in MB, and its memory bandwidth in MB/s."""

    size_mb: Annotated[int, Meta(ge=0, lt=1 << 32)]
    mb_per_s: Annotated[int, Meta(ge=1, lt=1 << 32)]


@dataclass(frozen=True, slots=True)
class Capability:
    """A device's advertised memory and speed. Its own self-check measures the ``layer_ms`` timings.

    ``capacity_mb`` is the total of the memory in ``gpus`` and in RAM.
    """

    device: str = "cpu"
    capacity_mb: int = 0
    layer_ms_1: float = 0.0  # This is the time per layer to decode one token.
    layer_ms_64: float = 0.0  # This is the time per layer to prefill a 64-token chunk.
    gpus: tuple[GpuMemory, ...] = ()
    ram_mb_per_s: int = 0  # This is the CPU's memory bandwidth, or 0 if it is unknown, as for older releases.
    disk_mb: int | None = None  # The disk can hold this much of the model's weights. None means that no limit is known.


class Demand(IntEnum):
    """The level of demand for a model on one node, from lowest to highest."""

    EXPIRED = 0  # The model's keep-alive has expired.
    KEPT = 1
    RECENT = 2
    BUSY = 3
    WAITING = 4  # A request is waiting for the model to load.
    OVERDUE = 5


class Residence(Struct, frozen=True, array_like=True):
    """How much a model is in demand on one node, and which of its layers are assigned to that node.

    `planning.planner` uses this to decide which models to keep in memory.
    """

    demand: Demand = Demand.EXPIRED
    # This is the Lamport timestamp of the model's last use on this node.
    used: Annotated[int, Meta(ge=0, le=MAX_LAMPORT_TIME)] = 0
    keep_s: Annotated[float, Meta(ge=0)] | None = None  # The last request asked for this keep-alive.
    movable: bool = False  # The planner may assign and remove the model's layers on this node.
    layers: LayerRange | None = None  # These layers are assigned to this node.
    # The assigned layers use this much of the node's memory budget.
    size_bytes: Annotated[int, Meta(ge=0, lt=1 << 62)] = 0
    # This is true while the layers are temporarily protected from eviction. The planner calls it
    # `ModelPart.pinned_by_turn`.
    young: bool = False
    idle: bool = False  # The model is not fully loaded in the room, but a request would load it.
    stored: LayerRange | None = None  # The node last held these layers and still has them on disk.
    resuming: bool = False  # The node has just started, and was serving the ``stored`` layers when it stopped.


class Spare(Struct, frozen=True, array_like=True):
    """Layers that a node keeps on disk, and runs from disk when no node has them in memory.

    The fields have the same meaning as in `Offer` and `Capability`. During the download, only ``layers`` is set.
    """

    layers: LayerRange
    generation: Annotated[int, Meta(ge=0, le=1 << 40)] = 0
    arith: Annotated[str, Meta(max_length=64)] = ""
    layout: Annotated[str, Meta(max_length=32)] = ""
    layer_ms_1: Annotated[float, Meta(ge=0, lt=1e9)] = 0.0
    layer_ms_64: Annotated[float, Meta(ge=0, lt=1e9)] = 0.0
    kv_tokens: Annotated[int, Meta(ge=0, le=1 << 40)] = 0  # This applies once the spare serves. Older releases omit it.

    @property
    def proven(self) -> bool:
        return self.generation >= FIRST_SPARE_GENERATION


class SpareDisk(Struct, frozen=True, array_like=True):
    """A node's disk space for a model's spares in MB, including the space in use, and its read speed in MB/s."""

    room_mb: Annotated[int, Meta(ge=0, lt=1 << 40)]
    mb_per_s: Annotated[int, Meta(ge=1, lt=1 << 40)]
    # If true, a spare may include the per-layer embedding table. Earlier releases neither send nor read this field.
    maps_tables: bool = False


class NoSpare(StrEnum):
    """The reason why a node does not keep a spare (a fallback on disk) for layers that need one."""

    OFF = "off"
    FORMAT = "format"
    SLOW = "slow"
    FULL = "full"
    LIMIT = "limit"
    FAILED = "failed"


class NoTrial(StrEnum):
    """The reason why a node cannot currently record or fetch a model's qspec (its reference outputs)."""

    DISK_FULL = "full"
    ERROR = "error"
    REFUSED = "refused"  # The model itself failed the trial run.
    INCOMPLETE = "partial"  # The node lacks some layers or the engine.


CAPABILITY_VERSION: Final = 6
"""The protocol feature level of this node. Increment it when peers must treat older nodes differently.

* Level 0 supports only basic inference steps.
* Level 1 adds constrained sampling and prompt scoring (`Offer.guides`).
* Level 2 adds exact prefill and caching of earlier responses (`Offer.follows_turns`).
* Level 3 adds images (`Offer.accepts_images`) and steps of only draft tokens (`Offer.pipelines`).
* Level 4 adds sliding penalty windows (`Offer.supports_penalty_window`) and control tokens in grammars (`Offer.reads_markup`).
* Level 5 adds prefill announcements (`Offer.shares_prefills`), merging of stages (`Offer.merges_hops`) and KV cache
  types (`Offer.has_kv_types`).
* Level 6 adds lazy grammars for tool calls (`Offer.checks_calls`), waiting for a slot (`Offer.defers_sessions`), and
  eviction for a long request (`Offer.evicts_for_context`).
"""


@dataclass(frozen=True, slots=True)
class Offer:
    """The part of a node's advertisement that describes one model. ``layers`` is set only when they are ready.

    ``generation`` counts the engine's starts since the node started. Verification results and inference requests use it
    to identify the engine instance.
    """

    model: str = ""
    digest: str = ""
    dtype: str = ""
    arith: str = ""
    num_layers: int = 0
    layers: LayerRange | None = None
    generation: int = 0
    loading: Loading | None = None
    # This is the format for KV replication. It is empty if the node neither sends nor stores KV caches.
    layout: str = ""
    capability_version: int = 0  # This is the node's protocol feature level (see `CAPABILITY_VERSION`).
    # This describes the model's demand and memory use on the node. It is set only if some node in the room shares its
    # memory among models.
    residence: Residence | None = None
    # If two different models have the same name, this field tells how long this one had been served when the conflict
    # began. Otherwise it is None.
    age_s: float | None = None
    # If a node serves several models, these two fields override `Advert.capability` and `Advert.entry` for this model.
    own_capability: Capability | None = None
    own_entry: bool = False
    # If this is true, nodes that have no model must not automatically start serving this one, because the room's model
    # list manages it or it is meant for this node only.
    private: bool = False
    # This is the longest session that fits in the KV cache. It is 0 for older releases, which do not report it.
    kv_tokens: int = 0
    # During a temporary shortage of memory, the node still announces this context length (`chain/context.py`).
    held_context: int = 0
    # A request of this node waits until other models are evicted, so that a route holds this many tokens.
    awaited_context: int = 0
    lasting_tokens: int = 0  # A node with spares holds this many tokens once they sleep. It is 0 if unknown.
    awake_tokens: int = 0  # A node with several spares holds this many tokens while they all serve. It is 0 if unknown.
    # The KV cache holds this many tokens across all requests. The field is set only if the node can run any subrange of
    # its layers as a pipeline stage.
    split_tokens: int = 0
    task: str = ""  # The task is "embedding" or "rerank", or empty for text generation.
    projector: str = ""  # This is the hash prefix of the vision projector, while the node uses one to encode images.
    spares: tuple[Spare, ...] = ()
    # This is the disk space available for failover layers (spares). It is set only while some layer lacks a replica and
    # the node would accept spares.
    spare_disk: SpareDisk | None = None
    # This is the reason why the node stores no spare: a `NoSpare` value, or an unknown value from a newer release.
    no_spare: str = ""
    can_spare: bool = False  # The node has no layers of the model, but would keep spares beside any that it gets.
    # These layer ranges are on the node's disk, and can run from there if no node loads them into memory (see
    # `hosting/spares/pooled_models.py`).
    stored: tuple[LayerRange, ...] = ()
    # If this is true, layers that fit in no node's memory run from disk, because the user agreed or because devices
    # have left.
    overflows: bool = False
    # This is true if the node uses the shardable form of a model that older releases can only run unsharded.
    divided: bool = False
    # If this is true, the node hides its layers and memory for this model from peers that run older releases. They see
    # it only as a node that accepts client requests.
    concealed: bool = False
    # If this is true, the layers serve only this node's own requests, and are not advertised to peers.
    local_only: bool = False
    kv_type: str = F16  # Nodes with different KV cache types cannot serve the same request.
    # This is the progress, from 0 to 1, while the node records the model's reference outputs (qspec) in a trial run.
    trial: float | None = None
    # This is the reason why the node cannot record or fetch the reference outputs: a `NoTrial` value, or an unknown
    # value from a newer release.
    no_trial: str = ""

    @property
    def guides(self) -> bool:
        """Whether the node supports constrained sampling and prompt scoring when it runs the last pipeline stage."""
        return self.capability_version >= 1

    @property
    def follows_turns(self) -> bool:
        """Whether the node prefills earlier responses exactly as it decoded them, and keeps responses in its prefix cache."""
        return self.capability_version >= 2

    @property
    def accepts_images(self) -> bool:
        """Whether the node's layers accept image embeddings."""
        return self.capability_version >= 3

    @property
    def supports_penalty_window(self) -> bool:
        """Whether the node supports sampling penalties over a sliding window of tokens (`Sampling.penalty_window`).

        Such a node forwards the setting, and advances the window for each token within a step.
        """
        return self.capability_version >= 4

    @property
    def reads_markup(self) -> bool:
        """Whether the node's grammar masks support the control tokens in `AnswerGrammar.markup`."""
        return self.capability_version >= 4

    @property
    def pipelines(self) -> bool:
        """Whether the node runs steps that contain only draft tokens, and discards them when a draft token is rejected."""
        return self.capability_version >= 3

    @property
    def shares_prefills(self) -> bool:
        """Whether the node notifies its peers when one of its requests is prefilling a long prompt."""
        return self.capability_version >= 5

    @property
    def merges_hops(self) -> bool:
        """Whether the node can merge several pipeline stages of a session into one, even during prefill."""
        return self.capability_version >= 5

    @property
    def has_kv_types(self) -> bool:
        """Whether the node adopts the room's KV cache type for a model. Older nodes always use `F16`."""
        return self.capability_version >= 5

    @property
    def has_all_api_routes(self) -> bool:
        """Whether the node can serve any request that a remote device forwards to it."""
        return self.capability_version >= 5

    @property
    def checks_calls(self) -> bool:
        """Whether the node applies `Constraint.lazy_grammar` when it runs the last pipeline stage."""
        return self.capability_version >= 6

    @property
    def defers_sessions(self) -> bool:
        """Whether the node tells requests beyond its default session limit to wait, instead of refusing them."""
        return self.capability_version >= 6

    @property
    def evicts_for_context(self) -> bool:
        """Whether the node evicts idle models for a request that waits for KV cache memory (`awaited_context`)."""
        return self.capability_version >= 6

    @property
    def assigned(self) -> LayerRange | None:
        """The layers assigned to the node, whether or not it has loaded them yet."""
        if self.residence is not None and self.residence.movable:
            return self.residence.layers
        return self.layers or (self.loading.layers if self.loading else None)

    def is_too_small_for(self, tokens: int) -> bool:
        """Return whether the node's layers, in memory or as a spare, are known to hold fewer than ``tokens``."""
        return any(0 < each < tokens for each in (self.kv_tokens, *(spare.kv_tokens for spare in self.spares)))


NO_OFFER: Final = Offer()


ROOM_NUMBER_BITS: Final = 30
MAX_ROTATIONS: Final = 1 << 30


class RoomName(Struct, frozen=True, array_like=True):
    """The room's ``.local`` name, which spells ``number``, as one node knows it.

    The name has outlasted this many key ``rotations``. It ``is_shared`` if a peer has had it too since the last one,
    which was to the mesh key whose own number is ``key`` (`MeshKey.room_number`).
    """

    number: Annotated[int, Meta(ge=0, lt=1 << ROOM_NUMBER_BITS)]
    rotations: Annotated[int, Meta(ge=0, le=MAX_ROTATIONS)] = 0
    is_shared: bool = False
    key: Annotated[int, Meta(ge=0, lt=1 << ROOM_NUMBER_BITS)] = 0


class RoomClaim(Struct, frozen=True, array_like=True):
    """A node's part in answering for the room's name over mDNS (`node/room_address`)."""

    name: RoomName
    can_answer: bool = False
    answers: bool = False


@dataclass(frozen=True, slots=True)
class Advert:
    """A node's advertisement: its signed self-description, which gossip spreads and only that node changes.

    It is versioned by ``(node_id, epoch, incarnation)``. ``epoch`` is persisted and increases with each restart. The
    node increments ``incarnation`` while it runs.
    """

    node_id: NodeId
    name: str
    epoch: int
    incarnation: int
    addresses: tuple[Endpoint, ...]  # Links and gossip use these addresses, in order of preference.
    http: Endpoint | None = None
    version: str = ""
    wire: int = WIRE
    offers: tuple[Offer, ...] = ()
    capability: Capability = field(default_factory=Capability)
    # This is true if the node has the model's tokenizer, and so can accept and coordinate requests.
    entry: bool = False
    draining: bool = False
    former: NodeId | None = None  # The device abandoned this node id because a clone of its disk also uses it.
    free_bytes: int | None = None  # This is the unassigned memory, if the node shares its memory among models.
    # This is the index in `offers` of the currently selected model (see `focused`). It is never sent to peers.
    focus: int = 0
    site: str = ""  # Nearby nodes share a site name (`gossip.sites`). It is empty while no member is remote.
    # This is the mesh port's public address (`meshd remote`). Its host may be a DNS name.
    outside: Endpoint | None = None
    https: bool = False  # Other devices must use HTTPS to connect to ``http``.
    # This is the Unix time at which a member last connected through ``outside``. It is 0 for never, and None if not
    # reported.
    outside_reached: int | None = None
    https_host: str = ""  # URLs use this host if the node's certificate does not cover ``http``.
    black_holes: tuple[NodeId, ...] = ()  # The node's large packets do not reach these peers (`links/black_holes.py`).
    room: RoomClaim | None = None  # This is None on a node without mDNS, and on older releases.

    @property
    def all_addresses(self) -> tuple[Endpoint, ...]:
        """The node's own addresses, followed by its public address if it has one."""
        return (*self.addresses, self.outside) if self.outside else self.addresses

    @property
    def offer(self) -> Offer:
        """The node's advertisement for the selected model.

        The default is its first model, the only one that older releases see.
        """
        return self.offers[self.focus] if self.focus < len(self.offers) else NO_OFFER

    def focused(self, digest: str) -> Advert:
        """Return the advertisement with the model ``digest`` selected as its `offer`.

        The offer is `NO_OFFER` if the node lacks that model. An empty digest selects the first offer.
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
        """Return a copy that advertises no layers or memory for the selected model, so the node only accepts requests for it."""
        offer = replace(
            self.offer, layers=None, loading=None, spares=(), spare_disk=None, stored=(), own_capability=None
        )
        offers = list(self.offers)
        offers[self.focus] = replace(offer, residence=offer.residence and Residence())
        return replace(self, offers=tuple(offers), capability=Capability())

    def may_hold(self, digest: str) -> bool:
        """Return whether the node's selected model is ``digest``, or the node has no model yet and so could serve this one."""
        return not self.offers or self.offer.digest == digest


@dataclass(frozen=True, slots=True)
class Health:
    """A node's current load and sensor readings. They affect request routing, but never layer placement.

    Add any new field at the end, as a number or a bool with a default. Gossip and the HTTP API then carry it without
    further changes.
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
    # This is true while the node leaves its resources to the device owner's programs. The node then also sets
    # ``jammed`` (unavailable for new work), which every release understands.
    yielding: bool = False
    jammed: bool = False
    # KV cache replication from this node to its standby nodes lags by this many tokens.
    copies_behind: int = 0
    # This is the free disk space for the model store, or None if it is unknown. Forecasts of what the room can run use
    # it.
    disk_free_mb: int | None = None

    def json(self) -> dict[str, Any]:
        """Return all fields as the STATUS object of the HTTP API."""
        return {**asdict(self), "load1": round(self.load1, 2), "tokens_per_s": round(self.tokens_per_s, 2)}


Stride = int | tuple[int, ...]
"""The allowed shard boundaries: the multiples of an integer, or explicit layer indexes if they are uneven."""


def boundaries_of(num_layers: int, stride: Stride) -> list[int]:
    """Return the ascending layer indexes at which a model can be split, including 0 and ``num_layers``."""
    cuts = range(stride, num_layers, stride) if isinstance(stride, int) else stride
    return [0, *cuts, num_layers]


@dataclass(frozen=True, slots=True)
class ModelSpec:
    """A model's dimensions and weight sizes, derived from its config and tensor headers.

    Sizes are for the checkpoint's dtype. ``layer_bytes[i]`` is the size of layer i's weights. ``embed_bytes`` belongs
    to the first layer and ``head_bytes`` (final norm and head) to the last. Tied embeddings are included in both, but
    are counted once if one node holds both ends.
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
        """Return the size in bytes of the weights that ``layers`` need.

        The model's first layer includes the embedding, and its last layer includes the final norm and output head.
        """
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
    """One pipeline stage of a route: a node, and the subrange of its layers that it runs for this session."""

    node_id: NodeId
    layers: LayerRange
    generation: int = 0

    @property
    def from_disk(self) -> bool:
        """Whether this stage runs its layers from the node's disk (a spare) rather than from memory."""
        return self.generation >= FIRST_SPARE_GENERATION


Route = tuple[Hop, ...]
"""The pipeline stages of a request, in order. Their layer ranges are contiguous and cover the whole model."""


def slowest_s(size_bytes: float) -> float:
    """Return the seconds to allow for downloading or hashing ``size_bytes`` at the slowest expected speed."""
    return size_bytes / _SLOWEST_BYTES_PER_S
