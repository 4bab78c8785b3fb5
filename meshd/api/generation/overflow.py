"""Logs the ``context_exceeded`` event for rejected or truncated prompts. `meshd doctor` reads these events."""

from __future__ import annotations

from meshd.errors import ContextLengthExceeded
from meshd.eventlog import EventLog
from meshd.hosting.hosted_model import HostedModel


def log_refused(log: EventLog, model: HostedModel, context: int, error: ContextLengthExceeded) -> None:
    """Log a prompt that exceeded the context. The message includes the prompt's length but none of its text."""
    _log(log, model, context, "refused", error.message.removesuffix(f". {error.cure}"))


def log_truncated(log: EventLog, model: HostedModel, context: int, kept_tokens: int) -> None:
    """Log a conversation whose oldest turns were left out."""
    why = f"a chat lost its oldest turns to fit the context of {context}, and has {kept_tokens} tokens left"
    _log(log, model, context, "truncated", why)


def _log(log: EventLog, model: HostedModel, context: int, action: str, why: str) -> None:
    name = spec.name if (spec := model.spec()) else model.name
    log.emit("context_exceeded", level="warning", text=f"{action}: {why}", model=name, context=context, action=action)
