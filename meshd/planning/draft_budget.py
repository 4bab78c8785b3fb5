"""The memory of a draft model on a node. Pure. A running node and ``meshd plan`` follow this one rule.

Layers come first, so a draft model takes only what they leave. That memory would otherwise hold conversations, so the draft model
has the shortest of its contexts unless a longer one shortens no conversation.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.planning.budget import Footprint

CONTEXTS: Final = (8192, 4096, 2048)  # the state for more would far outweigh the model itself


@dataclass(frozen=True, slots=True)
class DraftSize:
    """``size_bytes`` is all that it takes, with ``kv_bytes`` for ``context`` tokens."""

    context: int
    kv_bytes: int
    size_bytes: int


def draft_size(small: Footprint, most_tokens: int, unused_bytes: int) -> DraftSize:
    """``most_tokens`` is the large model's context. ``unused_bytes`` are needed neither by layers nor by one whole context."""
    spec, sizes = small.spec, []
    for context in (min(each, most_tokens, spec.context) for each in CONTEXTS):
        kv_bytes = kv_bytes_for(spec, spec.whole, context)
        sizes.append(DraftSize(context, kv_bytes, small.size_bytes(spec.whole) + kv_bytes))
    return next((size for size in sizes if size.size_bytes <= unused_bytes), sizes[-1])
