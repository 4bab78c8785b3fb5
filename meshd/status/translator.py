"""Reads a node's documents, and translates those of older nodes into today's.

Older nodes lack fields, and say in sentences what today's say with codes. Only this module reads a meaning from a sentence.
Released versions read the same sentences from us, so these must keep their words.
"""

from __future__ import annotations

from typing import Final

from meshd.status.model import INSTALLING, STOPPED, ReasonCode

_TROUBLES: Final = {trouble.text: trouble.code for trouble in (STOPPED, INSTALLING)}


def trouble_code(text: str) -> ReasonCode:
    """Why an older node takes no part in a listed model."""
    return _TROUBLES.get(text, ReasonCode.OTHER)
