"""The documents in which a node reports on itself and its room. docs/http-api.md describes their fields.

The API fills them, and `to_json` gives what it sends. The command line and the doctor get them from
`meshd.status.reader.read`; `mass-equip` runs without msgspec, and reads its part in `meshd.fleet.documents.node`.
A field has a default unless every version sends it and readers rely on it. A field that is ``UNSET`` is left out of the JSON.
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

_Number = int | float  # as other nodes claim it
_Seconds = Annotated[float, msgspec.Meta(ge=0, le=sys.float_info.max)]
_UNHEARD_S: Final = 30.0
_HERE: Final = (NodeStatus.ALIVE, NodeStatus.SUSPECT, NodeStatus.DRAINING)


def to_json(document: Struct | Sequence[Struct]) -> Any:
    """A document as dicts and lists."""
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
    """One model of a node, as the whole room sees it."""

    model: str
    digest: str | None = None
    dtype: str | None = None
    layers: LayerRange | None = None
    state: ModelState
    loading: LoadReport | None = None
    num_layers: int = 0
    disk_mb: int | None = None  # see `Capability`
    task: str | UnsetType = UNSET
    kv_type: str | UnsetType = UNSET  # left out for a node whose version has only f16
    admitted: bool | UnsetType | None = UNSET  # no node sends it: a reader that has asked for each model adds it


class SpareReport(Struct, frozen=True):
    """A node's spare of some layers. ``state`` is ``fetching``, ``preparing`` or ``ready``."""

    name: str
    layers: LayerRange
    state: str

    def words(self) -> str:
        return f"spare of {self.layers} on {self.name}: {self.state}"


class TrialObstacle(Struct, frozen=True):
    """A node that lacks a model's qspec, why it cannot get one now, and what the user can do."""

    name: str
    reason: str
    remedy: str

    @property
    def text(self) -> str:
        return f"{self.name} cannot verify the model: {self.reason}"


class NodeRemark(Struct, frozen=True):
    """Why a node is not admitted, or takes no part."""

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
    context_with_q8: int | UnsetType = UNSET  # only if the context is short, and that would be longer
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
    kv_type: str = F16


class ReadingRow(Struct, frozen=True, kw_only=True):
    """The progress of a prompt's prefill. ``read`` includes ``cached``.

    ``eta_s`` is None until its pace is known, and while it waits.
    """

    request: str
    model: str
    tokens: int
    read: int
    cached: int
    eta_s: _Seconds | None


class CacheMiss(Struct, frozen=True):
    """The token at which a prompt's reuse ended, and a `MissReason` or a later version's word.

    ``cause`` is what an evicted state gave way to.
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
    """The address at which a member takes others from the internet.

    ``last_reached`` is when one last connected from there: None for never, and unset if the member's version does not say.
    """

    node: str
    address: str
    last_reached: datetime | UnsetType | None = UNSET


class StatusDocument(HealthReport, frozen=True, kw_only=True):
    """A node's report on itself: ``GET /status``.

    ``model``, ``layers``, ``state`` and ``reason`` are those of the node's first model.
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
    last_read: list[ReadPrompt] = []  # the latest long prompts, oldest first
    agent_requests: dict[str, int] | UnsetType = UNSET  # by launched agent; older nodes do not count them
    ready_in_s: dict[str, int] | UnsetType = UNSET  # by model, the estimated time until it can answer
    mdns: str = "off"
    beacon: str = "off"
    mesh: str = ""
    mesh_ids: list[str] = []
    deterministic: bool = True
    draft: str = "off"
    offline: bool = False
    cache_disk_mb: int | str = 0  # or "auto"
    partner: str | None = None
    yields: bool = field(default=False, name="yield")
    yield_reason: str = ""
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
    """One node as the room sees it: a PEER object.

    ``state`` is a `NodeStatus`. The fields about one model are those of the model that was asked for.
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
    spare_token_ms: list[float] = []  # what a token takes in each of these
    generation: int = 0
    loading: LoadReport | None
    models: list[ModelEntry] = []
    mesh: str | None
    http: str | None
    http_direct: str | UnsetType = UNSET  # The URL by address, if ``http`` has a name from its certificate.
    epoch: int = 0
    incarnation: int = 0
    version: str = ""
    wire: int = 0
    incompatible: str | None
    last_heard_s: float | None
    admitted: bool | None
    admission: str = ""
    blocked: bool | UnsetType = UNSET  # only ever true
    one_way: bool = False
    reached_through: str | UnsetType = UNSET  # the gateway's name
    behind_nat: bool | UnsetType = UNSET  # only ever true
    black_holes: list[str] | UnsetType = UNSET  # The names of the peers that its large packets do not reach.
    beacon_only: bool = False
    rtt_ms: float | None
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
        """The URL for meshd's own client, which checks a certificate without DNS; "" if there is none."""
        return self.http_direct or self.http or ""

    @property
    def has_https(self) -> bool:
        return (self.http or "").startswith("https:")

    @property
    def http_address(self) -> str:
        """`direct_url` without its scheme. What needs no key is served there in plain HTTP by every node."""
        return self.direct_url.rpartition("://")[2]

    @property
    def capability(self) -> Capability:
        """The node's memory and GPUs, as the planner takes them."""
        gpus = tuple(GpuMemory(gpu.size_mb, max(gpu.mb_per_s, 1)) for gpu in self.gpus)
        return Capability(self.device, int(self.capacity_mb), gpus=gpus, ram_mb_per_s=self.ram_mb_per_s)

    @property
    def is_alive(self) -> bool:
        return self.state == NodeStatus.ALIVE

    @property
    def is_present(self) -> bool:
        """Whether the node is in the room now: it has neither died nor left."""
        return self.state in _HERE

    @property
    def is_beyond_lan(self) -> bool:
        """Whether a gateway, a NAT or the internet lies before the node, so that its ports need not be open from here."""
        try:
            is_public = Endpoint.parse(self.mesh or "").is_public
        except ValueError:
            is_public = False
        return is_public or bool(self.reached_through) or bool(self.behind_nat)

    @property
    def is_unreached(self) -> bool:
        """Whether only others vouch for the node: it has not answered this one in any way, or not for long."""
        return self.is_present and self.one_way and (self.last_heard_s is None or self.last_heard_s > _UNHEARD_S)


class PeersDocument(Struct, frozen=True):
    """The nodes of the room: ``GET /mesh/peers``. ``me`` is None while the node starts."""

    me: PeerEntry | None = field(name="self")
    peers: list[PeerEntry]

    @property
    def everybody(self) -> list[PeerEntry]:
        """All nodes, the asked one first."""
        return [peer for peer in (self.me, *self.peers) if peer is not None]

    @property
    def present(self) -> list[PeerEntry]:
        """The nodes that are in the room now, the asked one first."""
        return [peer for peer in self.everybody if peer.is_present]

    @property
    def models(self) -> dict[str, ModelEntry]:
        """Each model that a present node offers, by name."""
        found: dict[str, ModelEntry] = {}
        for peer in self.present:
            for model in peer.models:
                found.setdefault(model.model, model)
        return found


# --- GET /mesh/hive ---------------------------------------------------------------------------------------------------


class LoadingNode(Struct, frozen=True):
    """A node that is loading layers. ``progress`` is that of all stages together."""

    name: str
    layers: LayerRange
    progress: float


class OtherModel(Struct, frozen=True):
    """A further model of the room, and how many nodes offer it."""

    model: str
    digest: str
    nodes: int


class SoleHolder(Struct, frozen=True):
    """A node, and the layers that no other has."""

    name: str
    layers: list[LayerRange]


def slowdown_words(slowdown: float) -> str:
    """Put a slowdown factor in words: ``answers from a disk, about 3 times slower``."""
    times = round(slowdown)
    return f"answers from a disk, about {times} times slower" if times > 1 else "answers from a disk, a little slower"


class HiveDocument(Struct, frozen=True, kw_only=True):
    """``GET /mesh/hive``: the room's coverage of one model. ``status`` and ``summary`` say it in words."""

    model: str | None
    digest: str | None
    num_layers: int
    nodes: int
    stages: list[tuple[int, int, int]]  # start, end, replicas
    spare_replicas: list[tuple[int, int, int]] = []  # the same for spares, of each stage and each of ``missing``
    covered: list[LayerRange] = []
    missing: list[LayerRange]
    single: list[tuple[int, int, str]]  # start, end, the only holder
    without: list[tuple[str, float | None]] = []  # a node, and how many times as slow answers are then; None: they end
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
    from_disk: bool | UnsetType = UNSET  # `runs_from_disk` if true, for the dashboard
    loaded: float | UnsetType = UNSET  # `loaded_share` while layers arrive, for the dashboard
    trial: float | UnsetType = UNSET  # the share that is done, while a node records the model's qspec
    no_trial: list[TrialObstacle] | UnsetType = UNSET
    gone: GoneReport | UnsetType = UNSET
    spares: list[SpareReport] | UnsetType = UNSET
    spare_pending: list[NodeRemark] | UnsetType = (
        UNSET  # a node whose layers have no spare yet, and what its death means now
    )
    no_spare: list[NodeRemark] | UnsetType = UNSET  # a node that keeps no spare though one is needed, and why

    @property
    def has_model(self) -> bool:
        return bool(self.digest and self.num_layers)

    @property
    def is_whole(self) -> bool:
        """Whether every layer is in some node's memory."""
        return self.min_replicas > 0

    @property
    def runs_from_disk(self) -> bool:
        """Whether layers are missing, and spares have them all."""
        return bool(self.missing) and self.has_spares(self.missing)

    def has_spares(self, ranges: Sequence[LayerRange]) -> bool:
        """Whether each of these layers is on some node's disk as a spare."""
        spared = [LayerRange(start, end) for start, end, spares in self.spare_replicas if spares]
        return not coverage.absent(ranges, spared)

    @property
    def can_answer(self) -> bool:
        """Whether the model can answer: its layers are all in memory or in spares, or a request would load it."""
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
        """For each node, the layers that are gone when it dies; nodes without such layers are left out."""
        held: dict[str, list[LayerRange]] = {}
        for start, end, name in self.single:
            held.setdefault(name, []).append(LayerRange(start, end))
        return [SoleHolder(name, coverage.covered(ranges)) for name, ranges in held.items()]

    @property
    def slowdowns(self) -> dict[str, float | None]:
        """The factor by which answers slow down if a node is lost, by node name; None if the model could not answer.

        This is ``without``, also for an older node, which knows no spares.
        """
        return {name: None for _, _, name in self.single} | dict(self.without)

    def loss_words(self, name: str) -> str | None:
        """Describe how losing the node ``name``, a key of `slowdowns`, would affect answers; None if they would stop."""
        if (slowdown := self.slowdowns[name]) is not None:
            return slowdown_words(slowdown)
        return next((each.reason for each in self.spare_pending or () if each.name == name), None)

    def no_spare_words(self) -> list[str]:
        """Return a line for each node in ``no_spare`` that says why it keeps no spare layers on its disk."""
        return [f"{each.name} keeps no spare: {each.reason}" for each in self.no_spare or ()]

    def summarised(self) -> str:
        """Return the coverage in words, like ``status``, but without calling idle or loading layers broken."""
        if self.runs_from_disk:
            coming = "".join(f"; layers {arrival.layers} {arrival.words()}" for arrival in self.arriving)
            return f"slow: layers {coverage.in_words(self.missing)} run from a disk{coming}"
        if self.idle:
            return "idle: the next request loads it"
        if not self.arriving:
            return self.status
        loading = "; ".join(f"layers {arrival.layers} {arrival.words()}" for arrival in self.arriving)
        if self.absent:
            return f"broken: layers {coverage.in_words(self.absent)} missing; {loading}"
        return loading


# --- GET /mesh/models -------------------------------------------------------------------------------------------------


class ListedEntry(Struct, frozen=True, kw_only=True):
    """A model on the room's list. One that is still being fetched for it has no ``digest``, but a ``stage``."""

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
    """The room's list of models: ``GET /mesh/models``."""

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
    nodes: tuple[str, ...] = ()  # the affected ones


class RoomDocument(Struct, frozen=True, kw_only=True):
    """``GET /mesh/room``: all of a node's reports, taken at one moment.

    ``t`` is that moment, on the clock of the ``events``.
    """

    t: float = 0.0
    status: StatusDocument
    peers: PeersDocument
    hive: HiveDocument
    other_hives: list[HiveDocument] = []
    room_models: list[ListedEntry] = []
    typed_names: dict[str, str] = {}
    routing: Any = None  # as ``GET /v1/routing``
    findings: list[Finding] = []
    what_if: list[SoleHolder] = []
    events: list[Mapping[str, Any]] | UnsetType = UNSET


class RemoteStatus(Struct, frozen=True):
    """``GET /admin/remote``. ``by`` says who forwards ``address`` to ``forward_to``: upnp, hand, or none for the device's own."""

    on: bool
    address: str | None = None
    by: str | None = None
    forward_to: str | None = None
    problem: str | None = None
    # Only the response to turning access off has these two lists of member names.
    disconnected: list[str] | UnsetType = UNSET
    exposed: list[str] | UnsetType = UNSET  # They reach the room over the internet without this node's port.
