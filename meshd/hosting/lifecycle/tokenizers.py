"""Which of a node's tokenizer processes run. Pure.

Each takes 70 MB or more, so a model that nobody uses must not keep one. A node keeps that of the model which it used last.
Another runs only while requests for its model come through this node.
"""

from __future__ import annotations

from collections.abc import Container, Mapping

from meshd.election.demand import RECENT_S, ModelUsage


def tokenizers_needed(usages: Mapping[str, ModelUsage], idle: Container[str], now: float) -> set[str]:
    """Return the digests of the models whose tokenizer processes should keep running.

    ``idle``: the models that the room has not loaded.
    """

    def wanted(digest: str) -> bool:
        return usages[digest].running > 0 or usages[digest].asked

    loaded = [digest for digest in usages if digest not in idle]
    recent = {digest for digest in loaded if now - usages[digest].ended_at < RECENT_S}
    last = sorted(loaded or usages, key=lambda digest: -usages[digest].ended_at)[:1]
    return {*filter(wanted, usages), *recent} or {*last}
