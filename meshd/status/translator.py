"""Maps the message texts of older nodes to the codes that current nodes send.

This is the only module that interprets message text. Older releases parse the same texts from this version, so their
wording must not change. The module uses only the standard library, because `meshd.fleet` imports it.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

from meshd.errors import NO_REPLICA
from meshd.status.model import (
    ELECTING,
    ENTRY_ONLY,
    INSTALLING,
    SEARCHING,
    STOPPED,
    ModelState,
    ModelStatus,
    Reason,
    ReasonCode,
)

BARRED: Final = "on the block list"  # This is the ``admission`` text of a blocked member.
ITSELF: Final = "that is this node itself"  # A node rejects a handshake from its own node id with this text.

_CODES: Final = {reason.text: reason.code for reason in (ELECTING, SEARCHING, STOPPED, INSTALLING, ENTRY_ONLY)}


def code_of(text: str) -> ReasonCode:
    """Infer the reason code from the text of an older node, which sends no code."""
    if not text:
        return ReasonCode.NONE
    if text in _CODES:
        return _CODES[text]
    if text.startswith("fetching"):
        return ReasonCode.FETCHING
    if text.endswith("yet"):  # The rest of this message differs between releases.
        return ReasonCode.NO_MODEL
    return ReasonCode.OTHER


def status_in(document: Mapping[str, Any]) -> ModelStatus:
    """Read the state and its reason from the raw JSON of ``/status``, or of one of its models.

    It is for callers that cannot import `meshd.status.documents`.
    """
    text = document.get("reason") or ""
    code = ReasonCode(document.get("reason_code") or code_of(text))
    return ModelStatus(ModelState(document["state"]), Reason(code, text))


def damage_in(warnings: Iterable[str]) -> list[Reason]:
    """Select the warnings that report damaged model files, and return them with reason codes."""
    texts = [warning for warning in warnings if "damaged on this disk" in warning]
    return [Reason(ReasonCode.UNREPAIRED if "; not repaired" in text else ReasonCode.DAMAGED, text) for text in texts]


def is_unavailable(channel: str) -> bool:
    """Return whether the ``mdns`` or ``beacon`` field of ``/status`` reports that this discovery channel has failed.

    In every version, such a value starts with "unavailable".
    """
    return channel.startswith("unavailable")


def is_barred(admission: str) -> bool:
    """Return whether a peer's ``admission`` text says that it is blocked. Older nodes send no ``blocked`` field."""
    return admission == BARRED


def refuses_own_id(refusal: str) -> bool:
    """Return whether this error text means that a peer rejected the handshake because both nodes have the same id."""
    return refusal.endswith(ITSELF)


def refuses_stream_kind(refusal: str) -> bool:
    """Return whether a peer is too old for a stream kind. The error code, ``bad_frame``, is too general to show that."""
    return refusal.startswith("unknown stream kind")


def names_cause(message: str) -> bool:
    """Whether a peer's ``stage_unavailable`` error names a cause beyond the lack of a replica."""
    return not message.endswith(NO_REPLICA)
