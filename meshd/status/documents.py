"""The JSON documents in which a node reports on itself and its room. docs/http-api.md describes their fields.

The API builds them and serialises them with `to_json`. The CLI and the doctor parse them with
`meshd.status.reader.read`. `mass-equip` runs without msgspec, and parses the fields that it needs in
`meshd.fleet.documents.node`.

A field has a default unless every version sends it and readers rely on it. A field that is ``UNSET`` is omitted from
the JSON.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Struct, UnsetType, field

from meshd.status import coverage
from meshd.status.coverage import Arrival
from meshd.status.model import ModelState, ModelStatus, Reason, ReasonCode
from meshd.vocabulary import F16, Capability, Endpoint, GpuMemory, LayerRange, NodeId, NodeStatus

_Number = int | float  # Peers may report either numeric type.
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=sys.float_info.max)]
_UNREACHABLE_AFTER_S: Final = 30.0
_PRESENT_STATES: Final = (NodeStatus.ALIVE, NodeStatus.SUSPECT, NodeStatus.DRAINING)


def to_json(document: Struct | Sequence[Struct]) -> Any:
    """Convert a document to plain dicts and lists."""
    return msgspec.to_builtins(document)


# --- parts of several documents ---------------------------------------------------------------------------------------


class HealthReport(Struct, frozen=True, kw_only=True):
    """A node's load and sensors: the fields of `meshd.vocabulary.Health`."""

    ram_free_mb: _Number = 0
    ram_total_mb: _Number = 0
    load1: _Number | None = None
    in_flight: _Number = 0
    queue_depth: _Number = 0
    tokens_per_s: _Number = 0.0
    kv_used_mb: _Number = 0
    kv_total_mb: _Number = 0
    battery_pct: _Number | None = None
    on_ac: bool | None = None
    temp_c: _Number | None = None
    yielding: bool = False
    jammed: bool = False
    copies_behind: _Number = 0
    disk_free_mb: int | None = None


class LoadReport(Struct, frozen=True, kw_only=True):
    """The layers that a node is loading, with the current ``stage`` of the load and that stage's ``progress``."""

    layers: LayerRange
    stage: str = ""
    progress: float = 0.0


class ModelEntry(Struct, frozen=True, kw_only=True):
    """The status of one model on one node, limited to the fields that the node advertises to its peers."""

    model: str
    digest: str | None = None
    dtype: str | None = None
    layers: LayerRange | None = None
    state: ModelState
    loading: LoadReport | None = None
    num_layers: int = 0
    disk_mb: int | None = None  # This is the node's disk budget for the model (see `Capability`).
    task: str | UnsetType = UNSET
    kv_type: str | UnsetType = UNSET  # This is omitted for older nodes that support only f16.
    # Nodes never send this field. A client fills it in after querying each model.
    admitted: bool | UnsetType | None = UNSET


class SpareReport(Struct, frozen=True):
    """A range of fallback layers on a node's disk (a spare). ``state`` is ``fetching``, ``preparing`` or ``ready``."""

    name: str
    layers: LayerRange
    state: str

    def words(self) -> str:
        return f"disk backup of layers {self.layers} on {self.name}: {self.state}"


class TrialObstacle(Struct, frozen=True):
    """Explains why a node cannot obtain a model's reference outputs (qspec), and what the user can do about it."""

    name: str
    reason: str
    remedy: str

    @property
    def text(self) -> str:
        return f"{self.name} cannot verify the model: {self.reason}"


class NodeRemark(Struct, frozen=True):
    """A node's name with an explanation, such as why it is not admitted or does not serve a model."""

    name: str
    reason: str


class GoneReport(Struct, frozen=True):
    """The departed devices that held the missing layers, with an explanation and a remedy."""

    names: list[str]
    text: str
    remedy: str


# --- GET /status ------------------------------------------------------------------------------------------------------


class PullReport(Struct, frozen=True):
    """The progress of a model's download from its source."""

    stage: str
    progress: float


class PlacementRow(Struct, frozen=True):
    """The part of a model's weights that is on one GPU, or on "cpu". ``holds`` describes that part in words."""

    device: str
    weights_mb: int
    holds: str


class OwnModel(ModelEntry, frozen=True, kw_only=True):
    """One model of the queried node, with the details that only that node reports."""

    reason: str = ""
    reason_code: ReasonCode = ReasonCode.NONE
    weight_mb: int | None = None
    context_length: int | None = None
    # This is set only if the context is short and a q8 KV cache would lengthen it.
    context_with_q8: int | UnsetType = UNSET
    pull: PullReport | None = None
    placement: list[PlacementRow] = []

    @property
    def judged(self) -> ModelStatus:
        return ModelStatus(self.state, Reason(self.reason_code, self.reason))


class EngineReport(Struct, frozen=True, kw_only=True):
    """The engine that computes a node's layers."""

    version: str = ""
    build: str = ""
    threads: int = 0
    kernels: str | UnsetType = UNSET
    library: str | UnsetType = UNSET
    kv_type: str = F16


class ReadingRow(Struct, frozen=True, kw_only=True):
    """The progress of a prefill. ``read`` counts the processed tokens, including the ``cached`` ones.

    ``eta_s`` is None until the speed is known, and while the prefill is waiting.
    """

    request: str
    model: str
    tokens: int
    read: int
    cached: int
    eta_s: _Seconds | None


class CacheMiss(Struct, frozen=True):
    """The token position at which prefix cache reuse ended, and the reason.

    ``reason`` is a `MissReason`, or an unknown value from a newer version. ``cause`` says what triggered an eviction.
    """

    at: int
    reason: str
    cause: str | UnsetType = UNSET


class ReadPrompt(Struct, frozen=True, kw_only=True):
    """A prompt whose prefill is over. ``seconds`` is the time to its first token."""

    request: str
    model: str
    prompt_tokens: int
    cached_tokens: int
    seconds: _Seconds
    cache_miss: CacheMiss | UnsetType = UNSET


class OpenPort(Struct, frozen=True):
    """The public address at which a member accepts connections from the internet.

    ``last_reached`` is the time of the last such connection. It is None if there was none, and unset if the member's
    version does not report it.
    """

    node: str
    address: str
    last_reached: datetime | UnsetType | None = UNSET


class MemoryReport(Struct, frozen=True, kw_only=True):
    """Where a node's memory is. ``waiting`` names what is waiting for memory."""

    daemon_mb: int = 0
    engines_mb: int = 0
    tokenizers_mb: int = 0
    projectors_mb: int = 0
    helpers_mb: int = 0
    mapped_mb: int = 0
    sessions_mb: int = 0
    caches_mb: int = 0
    shed_mb: int = 0
    workspace_mb: int = 0
    reserved_mb: int = 0
    waiting: list[str] = []
    withheld_mb: int = 0
    oom_kills: int = 0


class StatusDocument(HealthReport, frozen=True, kw_only=True):
    """The response of ``GET /status``, in which a node reports on itself.

    ``model``, ``layers``, ``state`` and ``reason`` describe the node's default model.
    """

    node_id: str = ""
    name: str
    model: str | None = None
    layers: LayerRange | None
    models: list[OwnModel] = []
    engine: str | None = None
    engine_info: EngineReport | None = None
    device: str | None = None
    state: ModelState
    reason: str = ""
    reason_code: ReasonCode = ReasonCode.NONE
    version: str = ""
    uptime_s: float = 0.0
    kv_sessions: int = 0
    owned: int = 0
    relayed: int = 0
    reading: list[ReadingRow] = []
    last_read: list[ReadPrompt] = []  # These are the most recent long prompts, oldest first.
    # This counts the requests of each coding agent started by `meshd launch`. Older nodes omit it.
    agent_requests: dict[str, int] | UnsetType = UNSET
    ready_in_s: dict[str, int] | UnsetType = UNSET  # This maps each model to the estimated seconds until it is ready.
    mdns: str = "off"
    beacon: str = "off"
    mesh: str = ""
    mesh_ids: list[str] = []
    room_url: str | None = None  # This URL leads to a live node of the room. It is None without mDNS.
    deterministic: bool = True
    draft: str = "off"
    offline: bool = False
    cache_disk_mb: int | str = 0  # The value is a number or "auto".
    partner: str | None = None
    yields: bool = field(default=False, name="yield")
    yield_reason: str = ""
    memory: MemoryReport | UnsetType = UNSET
    warnings: list[str] = []
    damage: list[Reason] = []
    open_ports: list[OpenPort] | UnsetType = UNSET
    home_unreachable: Finding | UnsetType = UNSET
    counters: dict[str, _Number] = {}

    @property
    def judged(self) -> ModelStatus:
        return ModelStatus(self.state, Reason(self.reason_code, self.reason))


# --- GET /mesh/peers --------------------------------------------------------------------------------------------------


class PeerHealth(HealthReport, frozen=True, kw_only=True):
    """A peer's load and sensor readings (its STATUS object). Every version sends the fields declared here."""

    ram_free_mb: _Number
    ram_total_mb: _Number
    queue_depth: _Number
    tokens_per_s: _Number
    battery_pct: _Number | None
    on_ac: bool | None
    temp_c: _Number | None
    jammed: bool


class GpuReport(Struct, frozen=True):
    """A GPU's memory and speed: the fields of `meshd.vocabulary.GpuMemory`."""

    size_mb: int
    mb_per_s: int


class PeerEntry(Struct, frozen=True, kw_only=True):
    """One node's entry in the peer list, which the API documentation calls a PEER object.

    ``state`` is a `NodeStatus`. Model-specific fields such as ``layers`` describe the model that the client asked
    about.
    """

    node_id: NodeId
    name: str
    state: str
    role: str
    model: str | None
    digest: str | None
    dtype: str | None
    arith: str | None = None
    engine: str | None = None
    device: str = "cpu"
    num_layers: int = 0
    layers: LayerRange | None
    spare: list[LayerRange] = []
    spare_token_ms: list[float] = []  # This is the per-token latency of each range in `spare`.
    generation: int = 0
    loading: LoadReport | None
    models: list[ModelEntry] = []
    mesh: str | None
    http: str | None
    # This is the URL with an IP address, if ``http`` uses the host name from the node's certificate.
    http_direct: str | UnsetType = UNSET
    epoch: int = 0
    incarnation: int = 0
    version: str = ""
    wire: int = 0
    incompatible: str | None
    last_heard_s: float | None
    admitted: bool | None
    admission: str = ""
    blocked: bool | UnsetType = UNSET  # This is either true or omitted.
    one_way: bool = False
    reached_through: str | UnsetType = UNSET  # This names the gateway that relays traffic to the node.
    behind_nat: bool | UnsetType = UNSET  # This is either true or omitted.
    black_holes: list[str] | UnsetType = UNSET  # These peers do not receive the node's large packets.
    beacon_only: bool = False
    rtt_ms: float | None
    link_bytes_per_s: int | UnsetType = UNSET  # This is omitted until it is measured.
    site: str | None = None
    far: bool = False
    capacity_mb: _Number
    gpus: list[GpuReport] = []
    ram_mb_per_s: int = 0
    layer_ms: float
    can_split: bool = False
    claim_ratio: float | None
    via: str = ""
    entry: bool = False
    status: PeerHealth

    @property
    def direct_url(self) -> str:
        """The URL that meshd's own client uses for this node, or "" if there is none.

        It may contain an IP address, because that client does not need a DNS name to verify the certificate.
        """
        return self.http_direct or self.http or ""

    @property
    def has_https(self) -> bool:
        return (self.http or "").startswith("https:")

    @property
    def http_address(self) -> str:
        """`direct_url` without its scheme. Every node serves its unauthenticated endpoints there over plain HTTP."""
        return self.direct_url.rpartition("://")[2]

    @property
    def capability(self) -> Capability:
        """The node's memory and GPUs, converted to the planner's input type."""
        gpus = tuple(GpuMemory(gpu.size_mb, max(gpu.mb_per_s, 1)) for gpu in self.gpus)
        return Capability(self.device, int(self.capacity_mb), gpus=gpus, ram_mb_per_s=self.ram_mb_per_s)

    @property
    def is_alive(self) -> bool:
        return self.state == NodeStatus.ALIVE

    @property
    def is_present(self) -> bool:
        """Whether the node is in the room now: it has neither died nor left."""
        return self.state in _PRESENT_STATES

    @property
    def is_suspect(self) -> bool:
        return self.state == NodeStatus.SUSPECT

    @property
    def is_draining(self) -> bool:
        return self.state == NodeStatus.DRAINING

    @property
    def counts_in_plans(self) -> bool:
        """Whether the node is reachable, is not draining and has a compatible protocol."""
        return self.is_present and not (self.beacon_only or self.is_draining or self.incompatible)

    @property
    def is_beyond_lan(self) -> bool:
        """Whether the node is behind a gateway, a NAT or the internet, so its ports need not be reachable from here."""
        try:
            is_public = Endpoint.parse(self.mesh or "").is_public
        except ValueError:
            is_public = False
        return is_public or bool(self.reached_through) or bool(self.behind_nat)

    @property
    def is_unreached(self) -> bool:
        """Whether the node is known only through peers, and has not responded to the queried node recently or at all."""
        return (
            self.is_present and self.one_way and (self.last_heard_s is None or self.last_heard_s > _UNREACHABLE_AFTER_S)
        )


class PeersDocument(Struct, frozen=True):
    """The nodes of the room: ``GET /mesh/peers``. ``me`` is None while the node starts."""

    me: PeerEntry | None = field(name="self")
    peers: list[PeerEntry]

    @property
    def everybody(self) -> list[PeerEntry]:
        """All nodes, starting with the queried node."""
        return [peer for peer in (self.me, *self.peers) if peer is not None]

    @property
    def present(self) -> list[PeerEntry]:
        """The nodes that are in the room now, starting with the queried node."""
        return [peer for peer in self.everybody if peer.is_present]

    @property
    def models(self) -> dict[str, ModelEntry]:
        """The models that the nodes currently in the room advertise, keyed by name."""
        found: dict[str, ModelEntry] = {}
        for peer in self.present:
            for model in peer.models:
                found.setdefault(model.model, model)
        return found


# --- GET /mesh/hive ---------------------------------------------------------------------------------------------------


class LoadingNode(Struct, frozen=True):
    """A node that is loading layers. ``progress`` covers all phases of the load."""

    name: str
    layers: LayerRange
    progress: float


class OtherModel(Struct, frozen=True):
    """Another model in the room, and the number of nodes that offer it."""

    model: str
    digest: str
    nodes: int


class SoleHolder(Struct, frozen=True):
    """A node and the layers of which it holds the only replica."""

    name: str
    layers: list[LayerRange]


def describe_slowdown(slowdown: float) -> str:
    """Describe a slowdown factor for users, for example ``answers from a disk, about 3 times slower``."""
    times = round(slowdown)
    return f"answers from a disk, about {times} times slower" if times > 1 else "answers from a disk, a little slower"


def describe_context_after_failure(after: int, before: int) -> str:
    """Say that a failure shortens the context from ``before`` to ``after`` tokens."""
    return f"only chats of up to {after} tokens survive the failure of a node, although the context is {before}"


class HiveDocument(Struct, frozen=True, kw_only=True):
    """The response of ``GET /mesh/hive``, which shows which layers of one model the room holds.

    ``status`` and ``summary`` are human-readable descriptions.
    """

    model: str | None
    digest: str | None
    num_layers: int
    nodes: int
    stages: list[tuple[int, int, int]]  # Each item is (start, end, replica count).
    # There is one (start, end, spare count) item for each stage and each ``missing`` range.
    spare_replicas: list[tuple[int, int, int]] = []
    covered: list[LayerRange] = []
    missing: list[LayerRange]
    single: list[tuple[int, int, str]]  # Each item is (start, end, name of the only holder).
    # Each item is a node and the slowdown factor if it fails, or None if the model would become unavailable.
    without: list[tuple[str, float | None]] = []
    # This is the longest chat that survives the loss of any one node, or 0. Older releases omit it.
    context_after_failure: int | UnsetType = UNSET
    context_before_failure: int | UnsetType = UNSET  # This is set only if a failure would shorten the context.
    min_replicas: int
    status: str
    idle: bool = False
    jammed: list[str]
    yielding: list[str] = []
    loading: list[LoadingNode]
    not_admitted: list[NodeRemark]
    listed: bool = False
    left_out: list[NodeRemark] = []
    entries: list[str] = []
    others: list[OtherModel] = []
    arriving: list[Arrival] = []
    summary: str = ""
    from_disk: bool | UnsetType = UNSET  # This exposes `runs_from_disk` to the dashboard, and is omitted if false.
    loaded: float | UnsetType = UNSET  # This exposes `loaded_share` to the dashboard while layers are loading.
    # While a node is recording the model's reference outputs (a trial run), this is the completed fraction.
    trial: float | UnsetType = UNSET
    no_trial: list[TrialObstacle] | UnsetType = UNSET
    gone: GoneReport | UnsetType = UNSET
    spares: list[SpareReport] | UnsetType = UNSET
    spare_pending: list[NodeRemark] | UnsetType = (
        # These nodes' layers have no on-disk fallback (spare) yet. Each remark gives the effect of that node failing
        # now.
        UNSET
    )
    # These nodes keep no fallback layers on disk although some are needed. Each remark gives the reason.
    no_spare: list[NodeRemark] | UnsetType = UNSET

    @property
    def has_model(self) -> bool:
        return bool(self.digest and self.num_layers)

    @property
    def is_whole(self) -> bool:
        """Whether every layer is in some node's memory."""
        return self.min_replicas > 0

    @property
    def runs_from_disk(self) -> bool:
        """Whether some layers are in no node's memory, but all of those can run from disk."""
        return bool(self.missing) and self.has_spares(self.missing)

    def has_spares(self, ranges: Sequence[LayerRange]) -> bool:
        """Return whether every one of these layers can run from some node's disk as a fallback (spare)."""
        spared = [LayerRange(start, end) for start, end, spares in self.spare_replicas if spares]
        return not coverage.absent(ranges, spared)

    @property
    def can_answer(self) -> bool:
        """Whether the model can serve requests, because all layers can run from memory or disk, or it loads on demand."""
        return self.is_whole or self.runs_from_disk or self.idle

    @property
    def absent(self) -> list[LayerRange]:
        """The missing layers that no node is loading."""
        return coverage.absent(self.missing, [arrival.layers for arrival in self.arriving])

    @property
    def loaded_share(self) -> float:
        return coverage.loaded_share(self.num_layers, self.missing, self.arriving)

    @property
    def sole_holders(self) -> list[SoleHolder]:
        """The nodes that hold the only replica of some layers, each with those layers."""
        held: dict[str, list[LayerRange]] = {}
        for start, end, name in self.single:
            held.setdefault(name, []).append(LayerRange(start, end))
        return [SoleHolder(name, coverage.covered(ranges)) for name, ranges in held.items()]

    @property
    def slowdowns(self) -> dict[str, float | None]:
        """The slowdown factor if a node fails, by node name. None means that the model would become unavailable.

        This equals ``without``, but also works for older nodes that do not support spares.
        """
        return {name: None for _, _, name in self.single} | dict(self.without)

    def describe_loss(self, name: str) -> str | None:
        """Describe the effect of losing the node ``name``, a key of `slowdowns`. Return None if serving would stop."""
        if (slowdown := self.slowdowns[name]) is not None:
            return describe_slowdown(slowdown)
        return next((each.reason for each in self.spare_pending or () if each.name == name), None)

    def describe_shorter_context(self) -> list[str]:
        """Return a line that says which chats survive a failure, unless all or none do."""
        if self.context_before_failure is UNSET or self.context_after_failure is UNSET:
            return []
        return [describe_context_after_failure(self.context_after_failure, self.context_before_failure)]

    def describe_no_spare(self) -> list[str]:
        """Return a line for each node in ``no_spare`` that says why it keeps no spare layers on its disk."""
        return [f"{each.name} keeps no backup layers on disk: {each.reason}" for each in self.no_spare or ()]

    def summarised(self) -> str:
        """Return a one-line summary of the model's availability.

        Unlike ``status``, it does not describe idle or loading layers as broken, or unverified layers as healthy.
        """
        if self.runs_from_disk:
            coming = "".join(f"; layers {arrival.layers} {arrival.words()}" for arrival in self.arriving)
            return f"slow: layers {coverage.format_ranges(self.missing)} run from a disk{coming}"
        if self.idle:
            return "idle: the next request loads it"
        if self.no_trial and not self.missing:
            return f"unverified on {', '.join(node.name for node in self.no_trial)}"
        if not self.arriving:
            return self.status
        loading = "; ".join(f"layers {arrival.layers} {arrival.words()}" for arrival in self.arriving)
        if self.absent:
            return f"broken: layers {coverage.format_ranges(self.absent)} missing; {loading}"
        return loading


# --- GET /mesh/models -------------------------------------------------------------------------------------------------


class ListedEntry(Struct, frozen=True, kw_only=True):
    """A model on the model list. While it is being pulled, it has a ``stage`` but no ``digest``."""

    name: str
    digest: str | None
    state: ModelState
    context_length: int | None = None
    kv_type: str | UnsetType = UNSET
    replicas: int = 0
    stage: str | UnsetType = UNSET
    left_out: list[NodeRemark] = []
    progress: float | UnsetType = UNSET
    reason: str | UnsetType = UNSET
    reason_code: ReasonCode | UnsetType = UNSET
    gone: GoneReport | UnsetType = UNSET


class ModelsDocument(Struct, frozen=True):
    """The model list: ``GET /mesh/models``."""

    models: list[ListedEntry]


# --- GET /mesh/room ---------------------------------------------------------------------------------------------------


class Finding(Struct, frozen=True):
    """One problem that the doctor has found: what is wrong, why it matters, and the command that fixes it.

    ``code`` is stable, ``severity`` is error or warning, and ``command`` is safe to paste into a shell.
    """

    code: str
    severity: str
    text: str
    remedy: str
    command: str
    nodes: tuple[str, ...] = ()  # These are the names of the affected nodes.

    @property
    def line(self) -> str:
        """The problem, its remedy and the command as one line."""
        said, command = f"{self.text}; {self.remedy.removesuffix(':')}", f"`{self.command}`"
        return said if command in said else f"{said}: {command}"


class RoomDocument(Struct, frozen=True, kw_only=True):
    """The response of ``GET /mesh/room``, which is a snapshot of all of a node's status reports.

    ``t`` is the time of the snapshot, on the same clock as the timestamps in ``events``.
    """

    t: float = 0.0
    status: StatusDocument
    peers: PeersDocument
    hive: HiveDocument
    other_hives: list[HiveDocument] = []
    room_models: list[ListedEntry] = []
    typed_names: dict[str, str] = {}
    routing: Any = None  # This has the same format as ``GET /v1/routing``.
    findings: list[Finding] = []
    what_if: list[SoleHolder] = []
    events: list[Mapping[str, Any]] | UnsetType = UNSET


class RemoteStatus(Struct, frozen=True):
    """The state of remote access: ``GET /admin/remote``.

    ``by`` says how ``address`` is forwarded to ``forward_to``: upnp, hand (manually), or none if it is the device's own
    address.
    """

    on: bool
    address: str | None = None
    by: str | None = None
    forward_to: str | None = None
    problem: str | None = None
    # These two lists of member names appear only in the response to a request that turns remote access off.
    disconnected: list[str] | UnsetType = UNSET
    # These members reach the room over the internet without using this node's port.
    exposed: list[str] | UnsetType = UNSET
