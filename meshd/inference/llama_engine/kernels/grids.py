"""Converts the ``gguf`` package's IQ1 to IQ3 lookup tables to the layout that formats/grids.h describes."""

from __future__ import annotations

import functools
from typing import Final

import gguf
import numpy as np

from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.kernels.native import lazy_zeros
from meshd.models.gguf.tensor_types import TYPES

_GRID_WORDS: Final = 2048  # Each lookup table has this many 32-bit words. The value must match formats/format.h.
# For lookup tables with four values per entry, the first 256 entries are packed into the low nibbles and the rest into
# the high nibbles.
_SHORT_ENTRIES: Final = 256


def grid_address(kind: int) -> int:
    """Return the address of a quantisation type's lookup table, or 0 if it has none. The table is never freed."""
    grid = _grid(TYPES(kind).name)
    return 0 if grid is None else int(grid.ctypes.data)


@functools.cache
def _grid(name: str) -> Array | None:
    quantiser = getattr(gguf.quants, name, None)
    if quantiser is None or not quantiser.grid_map:
        return None
    quantiser.init_grid()
    entries = quantiser.grid.reshape(quantiser.grid_shape)
    ranks: Array = np.searchsorted(quantiser.grid_map, entries).astype(np.uint8)
    low, high = np.hsplit(ranks, 2) if ranks.shape[1] == 8 else np.vsplit(ranks, [_SHORT_ENTRIES])
    words = lazy_zeros(4 * _GRID_WORDS).reshape(-1, 4)
    words[: len(low)] = low
    words[: len(high)] |= high << 4
    return words
