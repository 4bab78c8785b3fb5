"""Minimal msgspec schemas of a node's responses, to detect another program's JSON before reading from it.

They require only the fields that every version sends. They are used for validation alone: the client returns the original dicts,
including unknown fields. Pure.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec import UNSET, Struct, UnsetType, field

# A bool works wherever Python expects an int, but msgspec accepts it only if listed.
_Int = int | bool
_Number = int | float | bool


class _Range(Struct, array_like=True, forbid_unknown_fields=True):
    """A layer range, ``[start, end]``."""

    start: int
    end: int

    def __post_init__(self) -> None:
        if not 0 <= self.start < self.end:
            raise ValueError("Expected a layer range with 0 <= start < end")


class _Named(Struct):
    name: str


class _Loading(Struct):
    layers: _Range


class _Health(Struct):
    ram_free_mb: _Number
    ram_total_mb: _Number
    tokens_per_s: _Number
    queue_depth: _Int
    jammed: bool
    on_ac: bool | None
    battery_pct: _Number | None
    temp_c: _Number | None
    yielding: bool = False


class _Peer(Struct):
    node_id: str
    name: str
    state: str
    role: str
    model: str | None
    digest: str | None
    dtype: str | None
    mesh: str | None
    http: str | None
    incompatible: str | None
    layers: _Range | None
    loading: _Loading | None
    last_heard_s: _Number | None
    rtt_ms: _Number | None
    claim_ratio: _Number | None
    capacity_mb: _Number
    layer_ms: _Number
    admitted: bool | None
    status: _Health


class _Peers(Struct):
    me: _Peer | None = field(name="self")
    peers: list[_Peer]


class _LoadingNode(Struct):
    name: str
    layers: _Range
    progress: _Number


class _NotAdmitted(Struct):
    name: str
    reason: str


class _Hive(Struct):
    model: str | None
    digest: str | None
    status: str
    num_layers: _Int
    nodes: _Int
    min_replicas: _Int
    stages: list[tuple[_Int, _Int, _Int]]
    missing: list[_Range]
    single: list[tuple[_Int, _Int, str]]
    jammed: list[str]
    loading: list[_LoadingNode]
    not_admitted: list[_NotAdmitted]
    yielding: list[str] = []


class _Model(Struct):
    model: str
    digest: str
    dtype: str
    num_layers: _Int
    hidden_size: _Int
    context: _Int
    kv_bytes_per_token_layer: _Int
    embed_bytes: _Int
    head_bytes: _Int
    layer_bytes: list[_Int]


class _Route(Struct):
    signature: str
    status: str
    tps: _Number | None
    coefficient: _Number | None
    prior_tps: _Number
    expected_share: _Number
    samples: _Int


class _ModelRoutes(Struct):
    epoch: _Int
    candidates: list[_Route]


class _Routing(Struct):
    models: dict[str, _ModelRoutes]


class _Status(Struct):
    name: str
    state: str
    layers: _Range | None


class _LogEvent(Struct):
    ev: str
    node: str
    name: str
    addresses: list[str] | UnsetType = UNSET


class _Room(Struct):
    status: _Status
    peers: _Peers
    hive: _Hive
    routing: _Routing
    events: list[_LogEvent] | UnsetType = UNSET


class _AdminResult(Struct):
    state: str


class _Hop(Struct):
    name: str
    layers: _Range
    compute_ms: _Number | UnsetType = UNSET


class _RouteChoice(Struct):
    mode: str


class _Recovery(Struct):
    from_: str = field(name="from")
    to: str
    reason: str
    stall_ms: _Number


class _Timings(Struct):
    tokens_per_s: _Number


class FinalAnswer(Struct):
    """The answer object, which is also the last event of a stream."""

    tokens: list[_Int]
    text: str
    route: list[_Hop]
    routing: _RouteChoice
    recoveries: list[_Recovery]
    timings: _Timings


class _Error(Struct):
    message: str
    code: str


class ErrorBody(Struct):
    """The body of a response with status 400 or above."""

    error: _Error


class _Function(Struct):
    arguments: str


class _Call(Struct):
    function: _Function


class _Parsed(Struct):
    """What any event may have beside its text, if the request has tools or a schema."""

    reasoning_content: str | UnsetType = UNSET
    tool_calls: list[_Call] | UnsetType = UNSET


class _StreamEvent(_Parsed):
    """Any stream event before the last."""

    error: _Error | UnsetType = UNSET
    tokens: list[_Int] | UnsetType = UNSET
    text: str | UnsetType = UNSET
    route: list[_Named] | UnsetType = UNSET
    seed: _Int | None = None
    digest: str | None = None


DOCUMENTS: Final[Mapping[str, type[Struct]]] = {
    "/mesh/peers": _Peers,
    "/mesh/hive": _Hive,
    "/mesh/model": _Model,
    "/mesh/room": _Room,
    "/status": _Status,
    "/v1/routing": _Routing,
    "/admin/drain": _AdminResult,
    "/admin/resume": _AdminResult,
}
"""Schemas by path suffix."""


def misfit(found: Any, shape: Any) -> str:
    """Validate parsed JSON against a schema. Return the first mismatch with its path, or ""."""
    try:
        try:
            msgspec.convert(found, shape)
        except UnicodeEncodeError:  # JSON allows lone surrogates, which msgspec cannot encode
            msgspec.convert(json.loads(json.dumps(found, ensure_ascii=False).encode(errors="replace")), shape)
    except (msgspec.ValidationError, RecursionError) as error:
        return str(error)
    return ""


def event_misfit(event: Any) -> str:
    """Like `misfit`, for an event of a streamed answer."""
    if isinstance(event, dict) and "finish_reason" in event:
        return misfit(event, FinalAnswer) or misfit(event, _Parsed)
    return misfit(event, _StreamEvent)
