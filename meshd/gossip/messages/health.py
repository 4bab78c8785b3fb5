"""The wire format of a node's health: a msgpack array of about 35 bytes.

In ``[who, age, ram_free, ram_total, load, …]``, ``who`` is the first 6 bytes of a node id, and unknown prefixes are
ignored. ``age`` is the sample's age when sent, rounded up to tenths of a second. A relayed sample can therefore only
look older than it is, and clocks need not agree.

Health is not signed. A holder of the mesh key could forge it, but that affects only routing, never elections or failure
detection. Newer releases may append entries, and missing entries take the defaults of `Health`.
"""

from __future__ import annotations

import dataclasses
import math
from dataclasses import dataclass
from typing import Annotated, Any, Final

from msgspec import Meta, Struct

from meshd.gossip.messages.encoding import Number, array_head, convert
from meshd.links.codec import pack
from meshd.vocabulary import Health, NodeId

ID_PREFIX_BYTES: Final = 6
# These are the bits of a health record's ``flags`` field.
_AC_KNOWN, _ON_AC, _JAMMED, _YIELDING = 1, 2, 4, 8


class _Health(Struct, array_like=True):
    """The entries of a health record that every version of meshd sends. They hold the fields of `Health` up to ``jammed``."""

    who: Annotated[bytes, Meta(min_length=ID_PREFIX_BYTES, max_length=ID_PREFIX_BYTES)]
    age: Annotated[float, Meta(ge=0, lt=1e12)]
    ram_free_mb: Number = 0
    ram_total_mb: Number = 0
    load1: Number = 0
    in_flight: Number = 0
    queue_depth: Number = 0
    tokens_per_s: Number = 0
    kv_used_mb: Number = 0
    kv_total_mb: Number = 0
    battery_pct: Number = -1
    flags: Number = 0
    temp_c: Number = -1000


_FIXED_FIELD_COUNT: Final = len(_Health.__struct_fields__)
# These are the field names of `Health`, in declaration order.
_NAMES: Final = [each.name for each in dataclasses.fields(Health)]
# The `Health` fields after ``jammed`` are sent unconverted, in declaration order.
_APPENDED: Final = _NAMES[_NAMES.index("jammed") + 1 :]
_Appended = list[Annotated[int, Meta(gt=-(10**12), lt=10**12)] | Number | bool | None]
HEALTH_BYTES: Final = 53 + 10 * len(_APPENDED)  # This is the maximum size of an encoded record.


@dataclass(frozen=True, slots=True)
class HealthRecord:
    """A decoded health record. ``who`` is a node id prefix."""

    who: bytes
    age_s: float
    health: Health


def id_prefix(node_id: NodeId) -> bytes:
    """Return the leading bytes of a node id, which identify the node in a health record."""
    return bytes.fromhex(node_id[: 2 * ID_PREFIX_BYTES])


def health_head(node_id: NodeId, age_s: float) -> bytes:
    """Encode the part of a health record that is rebuilt for each send: the array header, node id prefix and age."""
    age = min(0xFFFF, math.ceil(max(0.0, age_s) * 10 - 1e-6))
    return array_head(_FIXED_FIELD_COUNT + len(_APPENDED)) + pack(id_prefix(node_id)) + pack(age)


def health_body(health: Health) -> bytes:
    """Encode the measurements of a health record. This is done once per sample."""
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
    read = convert(entries, _Health)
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
    if appended := entries[_FIXED_FIELD_COUNT : _FIXED_FIELD_COUNT + len(_APPENDED)]:
        values.update(zip(_APPENDED, convert(appended, _Appended), strict=False))
    return HealthRecord(read.who, read.age / 10, convert(values, Health))


def _count(value: float) -> int:
    """Clamp a number to the unsigned 32-bit integer that the wire format holds."""
    return max(0, min(0xFFFFFFFF, round(value))) if math.isfinite(value) else 0
