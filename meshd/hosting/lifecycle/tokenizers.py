"""Decides which of a node's tokenizer processes should run.

Each takes at least 70 MB, so unused models must not keep one. A node keeps the tokenizer of its most recently used
model. Other tokenizers run only while this node receives requests for their models.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from meshd.election.demand import RECENT_S, ModelUsage


def tokenizers_needed(usages: Mapping[str, ModelUsage], idle: Container[str], now: float) -> set[str]:
    """Return the digests of the models whose tokenizers should keep running. ``idle`` lists the unloaded models."""

    def wanted(digest: str) -> bool:
        return usages[digest].running > 0 or usages[digest].asked

    loaded = [digest for digest in usages if digest not in idle]
    recent = {digest for digest in loaded if now - usages[digest].ended_at < RECENT_S}
    last = sorted(loaded or usages, key=lambda digest: -usages[digest].ended_at)[:1]
    return {*filter(wanted, usages), *recent} or {*last}
