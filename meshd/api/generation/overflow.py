"""The log's ``context_exceeded`` event, for a prompt that was refused or shortened. The doctor reads it."""

from __future__ import annotations

from meshd.errors import ContextLengthExceeded
from meshd.eventlog import EventLog
from meshd.hosting.hosted_model import HostedModel


def log_refused(log: EventLog, model: HostedModel, context: int, error: ContextLengthExceeded) -> None:
    """Log a prompt that did not fit. The error's message has its size, and none of its text."""
    _log(log, model, context, "refused", error.message.removesuffix(f". {error.cure}"))


def log_truncated(log: EventLog, model: HostedModel, context: int, kept_tokens: int) -> None:
    """Log a conversation whose oldest turns were left out."""
    why = f"a chat lost its oldest turns to fit the context of {context}, and has {kept_tokens} tokens left"
    _log(log, model, context, "truncated", why)


def _log(log: EventLog, model: HostedModel, context: int, action: str, why: str) -> None:
    name = spec.name if (spec := model.spec()) else model.name
    log.emit("context_exceeded", level="warning", text=f"{action}: {why}", model=name, context=context, action=action)
