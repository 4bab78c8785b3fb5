"""The GGUF tensor types: those in the ``gguf`` package, plus newer ones from llama.cpp.

That package imports numpy, so the daemon must not import this module.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum
from typing import Any, Final

import gguf

_NEWER: Final = {"NVFP4": (40, 64, 36), "Q1_0": (41, 128, 18), "Q2_0": (42, 64, 18), "F8_E4M3": (43, 1, 1)}
"""The types that the ``gguf`` package lacks, as ``name -> (type id, values per block, bytes per block)``."""
# This maps the name of each type in the ``gguf`` package to its type id.
_NUMBERS: Final = {kind.name: kind.value for kind in gguf.GGMLQuantizationType}

TYPES: Final[Any] = IntEnum("TYPES", _NUMBERS | {name: number for name, (number, _, _) in _NEWER.items()})  # type: ignore[misc]  # its members are not literals
BLOCKS: Final[Mapping[int, tuple[int, int]]] = {
    **gguf.GGML_QUANT_SIZES,
    **{number: (values, size) for number, values, size in _NEWER.values()},
}
"""Maps each type id to its values per block and bytes per block."""
