"""Translates the sentences of older nodes into the codes that today's nodes send beside them.

Only this module reads a meaning from a sentence. Released versions read the same sentences from us, so these must keep their
words. It needs only the standard library, because `meshd.fleet` uses it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from meshd.status.model import ELECTING, INSTALLING, SEARCHING, STOPPED, ModelState, ModelStatus, Reason, ReasonCode

_CODES: Final = {reason.text: reason.code for reason in (ELECTING, SEARCHING, STOPPED, INSTALLING)}


def code_of(text: str) -> ReasonCode:
    """The code of a reason that came without one."""
    if not text:
        return ReasonCode.NONE
    if text in _CODES:
        return _CODES[text]
    if text.startswith("fetching"):
        return ReasonCode.FETCHING
    if text.endswith("yet"):  # each release has its own words for this
        return ReasonCode.NO_MODEL
    return ReasonCode.OTHER


def status_in(document: Mapping[str, Any]) -> ModelStatus:
    """The state in the JSON of ``/status`` or of one of its models, for a reader that cannot have `meshd.status.documents`."""
    text = document.get("reason") or ""
    code = ReasonCode(document.get("reason_code") or code_of(text))
    return ModelStatus(ModelState(document["state"]), Reason(code, text))


def damage_in(warnings: Iterable[str]) -> list[Reason]:
    """The warnings that are about damaged files of a model."""
    texts = [warning for warning in warnings if "damaged on this disk" in warning]
    return [Reason(ReasonCode.UNREPAIRED if "; not repaired" in text else ReasonCode.DAMAGED, text) for text in texts]


def is_unavailable(channel: str) -> bool:
    """Whether the ``mdns`` or ``beacon`` of ``/status`` has failed. Every version says so in the first word."""
    return channel.startswith("unavailable")
