"""How many tokens a KV budget holds for some layers of a model, and the inverse. Pure.

A token costs its keys and values in each layer, and one row of the boundary log unless the layers end the model. These figures
need only the spec, so every node gets the same ones. Where layers differ (recurrent ones, say) they use the average, and the
loaded engine reports the exact number (`EngineInfo.kv_tokens`).
"""

from __future__ import annotations

from typing import Final

from meshd.dtypes import DTYPES, GGUF, SAFETENSORS, WIRE_BYTES
from meshd.vocabulary import LayerRange, ModelSpec

SPARE_CELLS: Final = 64
"""Cells of llama.cpp's pool that no session gets: probes and a step computed ahead use them."""
_POOL_GRAIN: Final = 256  # llama.cpp rounds a pool up to this
_SMALL_POOL: Final = 2048  # below this, rounding down would cost too much of the context
_BUFFER_GRAIN: Final = 64  # torch's attention reads whole blocks
_HALF_BYTES: Final = 2


def token_bytes(spec: ModelSpec, layers: LayerRange) -> int:
    """What one token of a session takes in ``layers``."""
    size = max(1, spec.kv_bytes_per_token_layer) * len(layers)
    if spec.dtype in GGUF:  # stored specs count a third more than the values take
        size = max(1, round(size * _HALF_BYTES / DTYPES[spec.dtype].kv_bytes))
    if layers.end < spec.num_layers and spec.dtype in DTYPES:
        size += spec.hidden_size * WIRE_BYTES.get(DTYPES[spec.dtype].wire, 0)
    return size


def pool_cells(cells: int) -> int:
    """The size of llama.cpp's largest pool, where memory has room for ``cells``."""
    return cells if cells < _SMALL_POOL else cells - cells % _POOL_GRAIN


def tokens_held(spec: ModelSpec, layers: LayerRange, kv_bytes: int) -> int:
    """The tokens, of all sessions together, that ``kv_bytes`` hold in ``layers``. May exceed the model's context."""
    tokens = max(0, kv_bytes) // token_bytes(spec, layers)
    if spec.dtype in GGUF:
        return max(0, pool_cells(tokens) - SPARE_CELLS)
    return tokens - tokens % _BUFFER_GRAIN if spec.dtype in SAFETENSORS else tokens


def kv_bytes_for(spec: ModelSpec, layers: LayerRange, tokens: int) -> int:
    """The smallest budget that holds ``tokens`` in ``layers``."""
    if spec.dtype in GGUF:
        tokens += SPARE_CELLS
        tokens += 0 if tokens < _SMALL_POOL else -tokens % _POOL_GRAIN
    elif spec.dtype in SAFETENSORS:
        tokens += -tokens % _BUFFER_GRAIN
    return tokens * token_bytes(spec, layers)
