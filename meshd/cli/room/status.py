"""Renders the default summary of ``meshd status``.

It has five lines, plus one line for each additional model, prefill, error and warning.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from rich.console import RenderableType
from rich.table import Column, Table
from rich.text import Text

from meshd.status.documents import Finding, OwnModel, PeerEntry, StatusDocument
from meshd.status.model import ModelState
from meshd.status.prompts import describe_finished_prefill, describe_prefill_progress, format_duration
from meshd.status.remote import describe_open_port
from meshd.status.translator import is_unavailable
from meshd.vocabulary import Q8

_STATE_WORDS: Final = {
    ModelState.OBSERVER: "without layers",
    ModelState.FAILED: "in a failed state",
    ModelState.PROVING: "checking its layers",
}
# `meshd doctor` uses these finding codes for a model that cannot serve requests.
_UNAVAILABLE_CODES: Final = ("listed_model", "missing_layers")


def status_summary(
    status: StatusDocument, findings: Sequence[Finding] = (), capacity_mb: float = 0, peers: Sequence[PeerEntry] = ()
) -> RenderableType:
    """Render a human-readable summary of `/status`, including the `findings` from `meshd doctor`."""
    stops = [finding for finding in findings if finding.code in _UNAVAILABLE_CODES]
    models = [_model(model, status) for model in status.models] or ["none yet; `meshd run smollm2-135m` loads one"]
    rows = [
        ("node", _node(status, answers=not stops)),
        *(("model", line) for line in models),
        ("engine", _engine(status)),
        ("memory", _memory(status, capacity_mb)),
        ("work", _work(status)),
        *([("room", f"{status.room_url} for apps on other devices")] if status.room_url else ()),
        *(("remote", describe_open_port(port)) for port in status.open_ports or ()),
        *(("reaches", f"{', '.join(names)} through {gateway}") for gateway, names in behind_gateways(peers).items()),
        *(
            ("warning", f"{peer.name} is unreachable from here: see `meshd doctor`")
            for peer in peers
            if peer.is_unreached
        ),
        *(("prefill", _of_model(row.model, status) + describe_prefill_progress(row)) for row in status.reading),
        *(
            ("last prefill", _of_model(row.model, status) + describe_finished_prefill(row))
            for row in status.last_read[-1:]
        ),
        *((each.severity, each.line) for each in (status.home_unreachable, *stops) if each),
        *(("warning", warning) for warning in status.warnings),
    ]
    if is_unavailable(status.beacon):
        rows.append(
            (
                "warning",
                (
                    f"the discovery beacon is {status.beacon}; it only helps to detect nearby devices, and the node "
                    "keeps retrying"
                ),
            )
        )
    table = Table(
        Column(style="bold", no_wrap=True), Column(overflow="fold"), box=None, show_header=False, pad_edge=False
    )
    for label, line in rows:
        table.add_row(label, Text(line))
    return table


def sole_gateways(status: StatusDocument, peers: Sequence[PeerEntry]) -> list[str]:
    """Return the gateways that remote devices depend on, with no known replacement. The dashboard has the same rule."""
    present = [peer for peer in peers if peer.is_present]
    names = {status.name, *(peer.name for peer in present)}
    exposed = {port.node for port in status.open_ports or ()} & names
    has_remote_peers = any(peer.reached_through or peer.behind_nat for peer in present)
    if not has_remote_peers or len(exposed) > 1:
        return []
    return sorted({*exposed, *behind_gateways(present)})


def gateway_loss_words(gateway: str) -> str:
    """Return the warning that remote devices may be disconnected if their only relay node (gateway) fails."""
    return f"without {gateway}: remote devices may be disconnected"


def behind_gateways(peers: Sequence[PeerEntry]) -> dict[str, list[str]]:
    """Map each gateway's name to the names of the peers that are reached through it."""
    behind: dict[str, list[str]] = {}
    for peer in peers:
        if peer.reached_through:
            behind.setdefault(peer.reached_through, []).append(peer.name)
    return behind


def _node(status: StatusDocument, *, answers: bool) -> str:
    state = f"{status.name} is {_state(status)}"
    facts = _listed(
        status.version and f"meshd {status.version}",
        status.uptime_s and f"up for {format_duration(status.uptime_s)}",
    )
    if not answers and status.state == ModelState.READY:
        return f"{state}, but a model is unavailable" + (facts and f" ({facts})")
    return _listed(state, facts)


def _state(status: StatusDocument) -> str:
    state = _STATE_WORDS.get(status.state, status.state.value)
    return f"{state} ({status.reason})" if status.reason else state


def _model(model: OwnModel, status: StatusDocument) -> str:
    return _listed(
        model.model,
        model.layers and f"layers {model.layers}",
        model.context_length and f"context of {model.context_length} tokens",
        model.kv_type == Q8 and "KV cache in q8",
        model.loading and f"loading layers {model.loading.layers} ({model.loading.progress:.0%})",
        model.pull and f"fetching ({model.pull.progress:.0%})",
        not (model.layers or model.loading or model.pull) and "no layers on this device",
        model.reason != status.reason and model.reason,
    )


def _engine(status: StatusDocument) -> str:
    threads = status.engine_info and status.engine_info.threads
    library = status.engine_info and status.engine_info.library
    if not status.engine:
        return "none running"
    return _listed(
        f"{status.engine} on {status.device or 'cpu'}",
        threads and _count(threads, "thread"),
        library and f"llama.cpp {library}",
    )


def _memory(status: StatusDocument, capacity_mb: float) -> str:
    free, total = status.ram_free_mb / 1024, status.ram_total_mb / 1024
    return _listed(
        f"{free:.1f} of {total:.1f} GB free" if total else "not measured yet",
        capacity_mb and f"models may take {capacity_mb} MB including the KV cache (capacity_mb)",
        status.kv_total_mb and f"the KV cache uses {status.kv_used_mb} of {status.kv_total_mb} MB",
    )


def _work(status: StatusDocument) -> str:
    # A downstream pipeline stage has KV sessions, but no client requests of its own.
    answers = max(status.in_flight, status.kv_sessions)
    return _listed(
        _count(answers, "request") + " in progress" if answers else "idle",
        answers and status.tokens_per_s and f"{status.tokens_per_s:.1f} tokens/s",
        status.queue_depth and _count(status.queue_depth, "step") + " waiting",
        status.load1 is not None and f"system load {status.load1:.1f}",
        status.yield_reason and f"yielding to other programs because {status.yield_reason}",
        status.jammed and not status.yielding and "overloaded (refusing new requests)",
        status.battery_pct is not None and f"battery at {status.battery_pct}%",
    )


def _of_model(model: str, status: StatusDocument) -> str:
    """Return the model's name as a line prefix, or "" if the node has no other model."""
    return "" if [each.model for each in status.models] == [model] else f"{model}: "


def _listed(*parts: object) -> str:
    return ", ".join(str(part) for part in parts if part)


def _count(number: float, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"
