"""The short form of ``meshd status``: five lines, then one for each further model, each error and each warning."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from rich.console import RenderableType
from rich.table import Column, Table
from rich.text import Text

Document = Mapping[str, Any]

_UNITS: Final = (("d", 86_400), ("h", 3600), ("min", 60))
_NO_ANSWER: Final = ("listed_model", "missing_layers")  # the doctor's codes for a model that cannot answer


def status_summary(status: Document, findings: Sequence[Document] = (), capacity_mb: int = 0) -> RenderableType:
    """Render ``/status`` for a person, with the doctor's ``findings``. Fields that an older node lacks are left out."""
    stops = [finding for finding in findings if finding["code"] in _NO_ANSWER]
    models = status.get("models") or [status]
    rows = [
        ("node", _node(status, answers=not stops)),
        *(("model", _model(model, status)) for model in models),
        ("engine", _engine(status)),
        ("memory", _memory(status, capacity_mb)),
        ("work", _work(status)),
        *((each["severity"], _advice(each)) for each in stops),
        *(("warning", warning) for warning in status.get("warnings", ())),
    ]
    if str(beacon := status.get("beacon")).startswith("unavailable"):
        rows.append(("warning", f"the beacon is {beacon}"))
    table = Table(
        Column(style="bold", no_wrap=True), Column(overflow="fold"), box=None, show_header=False, pad_edge=False
    )
    for label, line in rows:
        table.add_row(label, Text(line))
    return table


def _advice(finding: Document) -> str:
    said, command = f"{finding['text']}; {finding['remedy']}", f"`{finding['command']}`"
    return said if command in said else f"{said}: {command}"


def _node(status: Document, *, answers: bool) -> str:
    state = f"{status['name']} is {_state(status)}"
    facts = _listed(
        status.get("version") and f"meshd {status['version']}",
        status.get("uptime_s") and f"up for {_duration(status['uptime_s'])}",
    )
    if not answers and status["state"] == "ready":
        return f"{state}, but a model cannot answer" + (facts and f" ({facts})")
    return _listed(state, facts)


def _state(of: Document) -> str:
    words = {"observer": "without layers", "failed": "out of order", "proving": "checking its layers"}
    state = words.get(of["state"], of["state"])
    return f"{state} ({of['reason']})" if of.get("reason") else str(state)


def _model(model: Document, status: Document) -> str:
    if not model.get("model"):
        return "none yet; `meshd run smollm2-135m` loads one"
    layers, loading, pull = model.get("layers"), model.get("loading"), model.get("pull")
    return _listed(
        model["model"],
        layers and f"layers {layers[0]}..{layers[1]}",
        model.get("context_length") and f"context of {model['context_length']} tokens",
        loading and f"loading layers {loading['layers'][0]}..{loading['layers'][1]} ({loading['progress']:.0%})",
        pull and f"fetching ({pull['progress']:.0%})",
        not (layers or loading or pull) and "no layers on this device",
        model.get("reason") != status.get("reason") and model.get("reason"),
    )


def _engine(status: Document) -> str:
    threads = (status.get("engine_info") or {}).get("threads")
    if not status.get("engine"):
        return "none running"
    return _listed(f"{status['engine']} on {status.get('device') or 'cpu'}", threads and _count(threads, "thread"))


def _memory(status: Document, capacity_mb: int) -> str:
    free, total = status.get("ram_free_mb", 0) / 1024, status.get("ram_total_mb", 0) / 1024
    return _listed(
        f"{free:.1f} of {total:.1f} GB free" if total else "not measured yet",
        capacity_mb and f"models may take {capacity_mb} MB with their conversations (capacity_mb)",
        status.get("kv_total_mb") and f"conversations use {status.get('kv_used_mb', 0)} of {status['kv_total_mb']} MB",
    )


def _work(status: Document) -> str:
    answers = max(status.get("in_flight", 0), status.get("kv_sessions", 0))  # a later stage owns no request
    return _listed(
        _count(answers, "answer") + " under way" if answers else "idle",
        answers and status.get("tokens_per_s") and f"{status['tokens_per_s']:.1f} tokens/s",
        status.get("queue_depth") and _count(status["queue_depth"], "step") + " waiting",
        status.get("load1") is not None and f"system load {status['load1']:.1f}",
        status.get("yield_reason") and f"stepping back because {status['yield_reason']}",
        status.get("jammed") and not status.get("yielding") and "too busy for new work",
        status.get("battery_pct") is not None and f"battery at {status['battery_pct']}%",
    )


def _listed(*parts: object) -> str:
    return ", ".join(str(part) for part in parts if part)


def _count(number: int, noun: str) -> str:
    return f"{number} {noun}{'' if number == 1 else 's'}"


def _duration(seconds: float) -> str:
    return next((f"{seconds // size:.0f} {unit}" for unit, size in _UNITS if seconds >= 2 * size), f"{seconds:.0f} s")
