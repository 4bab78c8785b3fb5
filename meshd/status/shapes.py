"""Minimal msgspec schemas of a node's responses, used to reject JSON that comes from some other program.

The schemas require only the fields that every version sends. They are used only for validation: the client returns the
original dicts, including unknown fields. This module does no I/O.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, Final

import msgspec
from msgspec import UNSET, Struct, UnsetType, field

from meshd.status.documents import HiveDocument, PeersDocument, RoomDocument, StatusDocument
from meshd.vocabulary import LayerRange

# A bool works wherever Python expects an int, but msgspec accepts it only if listed.
_Int = int | bool
_Number = int | float | bool


class _Named(Struct):
    name: str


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


class _LogEvent(Struct):
    ev: str
    node: str
    name: str
    addresses: list[str] | UnsetType = UNSET


class _Room(RoomDocument, frozen=True, kw_only=True):
    routing: _Routing
    events: list[_LogEvent] | UnsetType = UNSET  # type: ignore[assignment]  # This is stricter than the base type.


class _AdminResult(Struct):
    state: str


class _Hop(Struct):
    name: str
    layers: LayerRange
    compute_ms: _Number | UnsetType = UNSET
    from_disk: bool = False


class _RouteChoice(Struct):
    mode: str


class _Recovery(Struct):
    from_: str = field(name="from")
    to: str
    reason: str
    stall_ms: _Number
    from_disk: bool = False


class _Timings(Struct):
    tokens_per_s: _Number


class FinalAnswer(Struct):
    """The complete response object, which is also the last event of a stream."""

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
    """The reasoning and tool calls that a stream event may carry, if the request has tools or a schema."""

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
    "/mesh/peers": PeersDocument,
    "/mesh/hive": HiveDocument,
    "/mesh/model": _Model,
    "/mesh/room": _Room,
    "/status": StatusDocument,
    "/v1/routing": _Routing,
    "/admin/drain": _AdminResult,
    "/admin/resume": _AdminResult,
}
"""Maps the end of a request's URL path to the schema of its response."""


def converted(found: Any, shape: Any) -> Any:
    """Convert parsed JSON to the schema ``shape``. Raises msgspec.ValidationError."""
    try:
        return msgspec.convert(found, shape)
    except UnicodeEncodeError:  # JSON allows lone surrogates, which msgspec cannot encode.
        return msgspec.convert(json.loads(json.dumps(found, ensure_ascii=False).encode(errors="replace")), shape)


def misfit(found: Any, shape: Any) -> str:
    """Validate parsed JSON against a schema. Return the first mismatch with its path, or ""."""
    try:
        converted(found, shape)
    except (msgspec.ValidationError, RecursionError) as error:
        return str(error)
    return ""


def event_misfit(event: Any) -> str:
    """Validate an event of a streamed response. Return the first mismatch, or ""."""
    if isinstance(event, dict) and "finish_reason" in event:
        return misfit(event, FinalAnswer) or misfit(event, _Parsed)
    return misfit(event, _StreamEvent)
