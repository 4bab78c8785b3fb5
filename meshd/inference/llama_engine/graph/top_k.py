"""Makes the token selection of sparse attention independent of the KV pool's layout.

Indexer scores can tie, especially at zero. llama.cpp selects with a heap, so the winner of a tie depends on the masked
cells of other sessions. Here the first cell wins. That is the earliest token, because the pool keeps each session's
cells in position order. This rule applies only without meshd's kernels, whose `top_k` gives the same results.
"""

from __future__ import annotations

from functools import partial

import numpy as np

from meshd.inference.llama_engine.ggml import COMPUTE, Array, GgmlTensor, operator
from meshd.inference.llama_engine.graph.known_nodes import is_known_as
from meshd.inference.llama_engine.graph.rules import NodeRule, Step


class StableTopK(NodeRule):
    """A rule that selects an indexer's highest scores, and breaks ties by position."""

    def steps(self, node: GgmlTensor) -> list[Step] | None:
        is_selection = is_known_as(node, "TOP_K") and node.source(0).op == operator("LIGHTNING_INDEXER")
        if not (is_selection and node.flags & COMPUTE and all(node.ne)):
            return None
        return [partial(select_top_k, node.source(0).floats(), node.floats().view(np.int32))]


def select_top_k(scores: Array, selected: Array) -> None:
    """Fill each row of ``selected`` with the indices of that row's highest float32 ``scores``, highest first."""
    count = selected.shape[-1]
    indices = np.arange(scores.shape[-1], dtype=np.int64)
    for row in np.ndindex(scores.shape[:-1]):
        bits = scores[row].view(np.int32)
        ascending = bits ^ ((bits >> 31) & 0x7FFFFFFF)  # These integers sort in the same order as the floats.
        # The index in the lower half makes every key unique, so the result does not depend on the sorting algorithm.
        keys = (~ascending).astype(np.int64) << 32 | indices
        keys.partition(count - 1)
        selected[row] = np.sort(keys[:count]) & 0xFFFFFFFF
