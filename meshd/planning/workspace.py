"""Plans an engine's workspace: the memory for a forward pass, beside the weights and the KV cache.

Batches shrink and attention is tiled until the worst pass fits a small share of the engine's memory. Neither changes a
result. This module does no I/O, and sizes are in bytes.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from meshd.planning.capacity import HEADROOM_MB
from meshd.planning.spare_memory import WORKING_ROWS
from meshd.vocabulary import MB

# The headroom of an automatic capacity covers this much workspace. Any more is taken from the KV cache.
FREE_WORKSPACE_BYTES: Final = HEADROOM_MB // 2 * MB
_KV_DIVISOR: Final = 10  # The workspace may take the KV budget divided by this number.
# With sparse attention, a prefill batch shrinks towards one block so that its tokens times the cached tokens stay below
# this number.
MAX_INDEXER_PAIRS: Final = 1 << 24
_INDEXER_PAIR_BYTES: Final = 10  # Indexer scores and masks take about this much for each such pair.
# Each thread's attention needs this much even for a short context, or a tiled one.
_THREAD_BYTES: Final = 3 * MB


@dataclass(frozen=True, slots=True)
class Workspace:
    """A pass has at most ``rows`` tokens, and takes at most ``size_bytes``. ``attention_bytes`` of them hold scores."""

    rows: int
    attention_bytes: int
    size_bytes: int


@dataclass(frozen=True, slots=True, kw_only=True)
class PassShape:
    """What determines the size of a forward pass.

    ``row_bytes`` is the size of a token's hidden state, and ``tokens`` is the longest context. Batches are fastest with
    ``best_rows`` tokens, and are multiples of ``block_rows``. Untiled attention takes ``score_bytes`` for each cached
    token, on all ``threads`` together.
    """

    row_bytes: int
    tokens: int
    best_rows: int
    block_rows: int
    threads: int
    score_bytes: int
    has_indexer: bool = False

    def activation_bytes(self, rows: int) -> int:
        return rows * WORKING_ROWS * self.row_bytes

    def batch_bytes(self, rows: int) -> int:
        pairs = max(self.block_rows * self.tokens, min(rows * self.tokens, MAX_INDEXER_PAIRS)) * self.has_indexer
        return self.activation_bytes(rows) + pairs * _INDEXER_PAIR_BYTES


def plan_workspace(shape: PassShape, kv_bytes: int) -> Workspace:
    """Return the workspace of an engine with a KV budget of ``kv_bytes``.

    An indexer's memory is added to the allowance. Only deep batches need it, and those shrink anyway.
    """
    allowed_bytes = FREE_WORKSPACE_BYTES + kv_bytes // _KV_DIVISOR
    least_bytes = shape.threads * _THREAD_BYTES
    untiled_bytes = least_bytes + shape.score_bytes * shape.tokens
    # Small batches slow every prefill, and tiling only a deep one, so the batch has the larger claim.
    for_batch = allowed_bytes - min(untiled_bytes, allowed_bytes // 4)
    sizes = range(shape.best_rows, shape.block_rows, -shape.block_rows)
    rows = next((rows for rows in sizes if shape.activation_bytes(rows) <= for_batch), shape.block_rows)
    attention_bytes = max(least_bytes, min(untiled_bytes, allowed_bytes - shape.activation_bytes(rows)))
    return Workspace(rows, attention_bytes, shape.batch_bytes(rows) + attention_bytes)
