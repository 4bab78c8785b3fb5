"""The dtype table: engine, wire format, KV size and probe tolerance. A new dtype is one row.

A model's dtype is part of its identity and appears in adverts. Pure.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

CHUNK_ROWS: Final = 128
"""Chunked prefill: rows per chunk between stages. With torch, time to first token is lowest at 128 to 256."""


@dataclass(frozen=True, slots=True)
class Dtype:
    """One dtype, computed by ``engine`` (`inference/engines.py`).

    ``wire`` is the dtype of rows between stages. ``kv_bytes`` is the size of one KV cache element. ``tolerance`` is the allowed
    relative error against float32 (measurements in `election/admission/qspec.py`).
    """

    engine: str
    wire: str
    kv_bytes: float
    tolerance: float
    chunk_rows: int = CHUNK_ROWS


WIRE_BYTES: Final[Mapping[str, int]] = {"bf16": 2, "fp16": 2, "fp32": 4}
"""The dtypes that rows travel in, and the size of a value."""

SAFETENSORS: Final[Mapping[str, Dtype]] = {
    "bf16": Dtype("torch", "bf16", 2, 0.04),
    "fp16": Dtype("torch", "fp16", 2, 0.02),
    "fp32": Dtype("torch", "fp32", 4, 0.01),
    "int8": Dtype("torch", "bf16", 2, 0.08),
}
"""Compute dtypes for a safetensors checkpoint, whatever its stored dtype."""

GGUF: Final[Mapping[str, Dtype]] = dict.fromkeys(
    (
        *("F32", "F16", "BF16", "F8_E4M3"),
        *("Q8_0", "Q6_K", "Q5_K", "Q5_1", "Q5_0", "Q4_K", "Q4_1", "Q4_0", "Q3_K", "Q2_K", "MXFP4"),
        *("IQ4_XS", "IQ4_NL", "IQ3_S", "IQ3_XXS", "IQ2_S", "IQ2_XS", "IQ2_XXS", "IQ1_S", "IQ1_M"),
        *("NVFP4", "TQ2_0", "TQ1_0", "Q1_0", "Q2_0"),
    ),
    # Keys and values take two bytes, with a third more space for forgotten ones. A chunk is one pass of the engine.
    Dtype("llama", "fp32", 4 / 3 * 2, 0.08, chunk_rows=64),
)
"""GGUF tensor types, in GGUF's spelling. A model's dtype is that of most of its bytes."""

DTYPES: Final[Mapping[str, Dtype]] = {**SAFETENSORS, **GGUF, "hash": Dtype("hash", "hash", 1, 0.0)}
"""Every dtype. Rows of the rehearsal model (``hash``) are digests: equal or wrong."""


def file_format(dtype: str) -> str | None:
    """The format of the files that a model of this dtype is computed from; None where it has none."""
    return "gguf" if dtype in GGUF else "safetensors" if dtype in SAFETENSORS else None


def wire_dtype(dtype: str) -> str:
    """Return the dtype of rows between stages. An unknown dtype maps to itself."""
    return DTYPES[dtype].wire if dtype in DTYPES else dtype


def chunk_rows_of(dtype: str) -> int:
    """Return the number of tokens in one prefill chunk for this dtype."""
    return DTYPES[dtype].chunk_rows if dtype in DTYPES else CHUNK_ROWS
