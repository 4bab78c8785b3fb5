"""The table of dtypes, with the engine, wire format, KV cache size and error tolerance of each.

Adding a dtype takes one row. A model's dtype is part of its identity and appears in node advertisements.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

CHUNK_ROWS: Final = 128
"""The number of tokens per prefill chunk sent between stages. With torch, time to first token is lowest at 128 to 256."""


@dataclass(frozen=True, slots=True)
class Dtype:
    """The properties of one dtype, which ``engine`` runs (see `inference/engines.py`).

    ``wire`` is the dtype of the activations sent between stages. ``kv_bytes`` is the size of one KV cache element.
    ``tolerance`` is the allowed relative error against float32 (see the measurements in `election/admission/qspec.py`).
    """

    engine: str
    wire: str
    kv_bytes: float
    tolerance: float
    chunk_rows: int = CHUNK_ROWS


WIRE_BYTES: Final[Mapping[str, int]] = {"bf16": 2, "fp16": 2, "fp32": 4}
"""The size in bytes of one value, for each dtype in which activations are sent."""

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
    # A KV cache element takes two bytes, and 33 % is added as headroom for discarded entries. Each prefill chunk is
    # computed in one forward pass.
    Dtype("llama", "fp32", 4 / 3 * 2, 0.08, chunk_rows=64),
)
"""The GGUF tensor types. A model's dtype is the type that accounts for most of its bytes."""

DTYPES: Final[Mapping[str, Dtype]] = {**SAFETENSORS, **GGUF, "hash": Dtype("hash", "hash", 1, 0.0)}
"""All dtypes. The synthetic test model (``hash``) outputs digests, which must match exactly."""


def file_format(dtype: str) -> str | None:
    """Return the weight file format for this dtype, or None if the dtype has no weight files."""
    return "gguf" if dtype in GGUF else "safetensors" if dtype in SAFETENSORS else None


def wire_dtype(dtype: str) -> str:
    """Return the dtype of the activations sent between stages. An unknown dtype maps to itself."""
    return DTYPES[dtype].wire if dtype in DTYPES else dtype


def chunk_rows_of(dtype: str) -> int:
    """Return the number of tokens in one prefill chunk for this dtype."""
    return DTYPES[dtype].chunk_rows if dtype in DTYPES else CHUNK_ROWS
