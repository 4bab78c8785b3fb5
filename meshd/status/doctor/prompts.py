"""Findings about what apps have sent lately: prompts that defeat the prefix cache, and prompts beyond the context."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from typing import Any, Final

from meshd.status.doctor.evidence import Documents, shell
from meshd.status.documents import Finding, OwnModel

# Only events within this many seconds before the snapshot are considered.
WINDOW_S: Final = 1800.0


def findings(documents: Documents) -> Iterator[Finding]:
    """Yield at most one finding of each kind for a model."""
    for model in documents.status.models:
        yield from _beyond_context(documents, model)
        yield from _broken_prefix(documents, model)


def _recent_events(documents: Documents, kind: str, model: OwnModel) -> list[Mapping[str, Any]]:
    return [
        event
        for event in documents.events
        if event["ev"] == kind and event.get("model") == model.model and documents.t - event["t"] < WINDOW_S
    ]


def _beyond_context(documents: Documents, model: OwnModel) -> Iterator[Finding]:
    """Yield the finding for prompts that did not fit, unless the context has grown since."""
    events = _recent_events(documents, "context_exceeded", model)
    events = [event for event in events if event["context"] >= (model.context_length or 0)]
    if not events:
        return
    context = events[-1]["context"]
    counts = ", ".join(f"{count} {action}" for action, count in Counter(event["action"] for event in events).items())
    text = f"recent prompts did not fit the context of {context} tokens of {model.model}: {counts}"
    remedy = (
        f"set the app's context length to {context}, or begin a new chat. If the model "
        "supports a longer context, add a device, or raise --context, --capacity-mb or "
        "--kv-reserve. To compare the room's context length with the model's:"
    )
    command = shell("meshd", "show", model.model)
    yield Finding("context_exceeded", "warning", text, remedy, command, (documents.status.name,))


def _broken_prefix(documents: Documents, model: OwnModel) -> Iterator[Finding]:
    if events := _recent_events(documents, "broken_prefix", model):
        text = f"{model.model}: {events[-1]['text']}"
        remedy = (
            "only the unchanged start of a prompt is reused from the cache: move what changes, "
            "such as a clock in the system prompt, to the last message. Start a coding agent "
            "with `meshd launch`. To see what the next prompt reuses:"
        )
        yield Finding("broken_prefix", "warning", text, remedy, shell("meshd", "status"), (documents.status.name,))
