"""Rooms as documents: a healthy one, and the means to hurt it."""

from __future__ import annotations

from typing import Any

from meshd.planning.capacity import usual_weights_mb
from meshd.status.doctor.diagnosis import diagnose
from meshd.status.doctor.evidence import Documents, Probe
from meshd.status.documents import Finding, RoomDocument
from meshd.status.reader import read


def peer(name: str, layers: list[int] | None, **more: Any) -> dict[str, Any]:
    """A PEER object of a node that is well."""
    number = int(name[1:])
    status = {
        "ram_free_mb": 4000,
        "ram_total_mb": 8000,
        "queue_depth": 0,
        "tokens_per_s": 0.0,
        "battery_pct": None,
        "on_ac": None,
        "temp_c": None,
        "jammed": False,
    }
    return {
        "node_id": f"{number:032x}",
        "name": name,
        "state": "alive",
        "role": "middle",
        "model": "tiny",
        "digest": "d1",
        "dtype": "bfloat16",
        "arith": "a1",
        "num_layers": 30,
        "layers": layers,
        "loading": None,
        "mesh": f"10.0.0.{number}:8091",
        "http": f"http://10.0.0.{number}:8090",
        "version": "1.2.0",
        "incompatible": None,
        "last_heard_s": None,
        "admitted": True,
        "admission": "",
        "one_way": False,
        "rtt_ms": 1.0,
        "capacity_mb": 2000,
        "layer_ms": 1.0,
        "claim_ratio": 1.0,
        "status": {**status, **more.pop("status", {})},
        **more,
    }


def healthy() -> list[dict[str, Any]]:
    """Two replicas of each half; the first is the node itself."""
    return [peer("n1", [0, 15]), peer("n2", [15, 30]), peer("n3", [0, 15]), peer("n4", [15, 30])]


def hive(**more: Any) -> dict[str, Any]:
    return {
        "model": "tiny",
        "digest": "d1",
        "num_layers": 30,
        "nodes": 4,
        "stages": [],
        "min_replicas": 0 if more.get("missing") else 2,
        "status": "healthy",
        "jammed": [],
        "missing": [],
        "single": [],
        "loading": [],
        "not_admitted": [],
        **more,
    }


def own(**more: Any) -> dict[str, Any]:
    """The ``/status`` of a node that is well."""
    return {"name": "n1", "state": "ready", "layers": None, "mdns": "on, 3 heard", **more}


def view(nodes: list[dict[str, Any]], probes: tuple[Probe, ...] = (), **more: Any) -> Documents:
    """What the first of these nodes reports. ``more``: fields of ``/mesh/room``."""
    me, *others = nodes
    room = {"status": own(), "peers": {"self": me, "peers": others}, "hive": hive(), **more}
    return Documents.of(read(RoomDocument, room), usual_weights_mb, probes)


def findings(
    nodes: list[dict[str, Any]] | None = None,
    *,
    of: dict[str, Any] | None = None,
    status: dict[str, Any] | None = None,
    events: list[dict[str, Any]] | None = None,
    probes: tuple[Probe, ...] = (),
    t: float = 0.0,
    listed: list[dict[str, Any]] | None = None,
) -> list[Finding]:
    """What the doctor says of a room that is healthy but for what is given."""
    room = {"status": own(**(status or {})), "hive": of or hive(), "events": events or [], "room_models": listed or []}
    return diagnose(view(nodes or healthy(), probes, t=t, **room))
