"""Conversion between bytes and numpy arrays of rows.

A body that does not match its header raises BadTensor. Numpy has no bfloat16, so such rows are held as ``uint16`` bits.
"""

from __future__ import annotations

from typing import Any, Final

import numpy as np

from meshd.errors import BadTensor
from meshd.inference.images import FIRST_IMAGE_TOKEN_ID
from meshd.inference.worker.stage import Array, Stage
from meshd.models.dtypes import DTYPES

MAX_ACTIVATION: Final = 1e8
"""Hidden state values above this magnitude are rejected as diverging or corrupt. Published models peak near 1e5."""

ARRAY_DTYPES: Final[dict[str, np.dtype]] = {"bf16": np.dtype("<u2"), "fp16": np.dtype("<f2"), "fp32": np.dtype("<f4")}
"""The numpy dtype for each wire dtype."""

_SIGN: Final = np.uint16(0x8000)
# This holds `MAX_ACTIVATION` as bfloat16 bits. Magnitudes can be compared as integers, because positive floats sort in
# the same order as their bit patterns.
_MAX_ACTIVATION_BF16: Final = np.float32(MAX_ACTIVATION).view(np.uint32) >> np.uint32(16)


class ArrayCodec:
    """The `RowCodec` of a stage that computes on numpy arrays."""

    def __init__(self, stage: Stage) -> None:
        self._stage, self._dtype = stage, DTYPES[stage.dtype].wire

    def ids_untrusted(self, body: bytes, n: int) -> Array:
        if len(body) > 4 * n:
            return embedded_untrusted(body, n, self._stage)
        return ids_untrusted(body, n, self._stage.vocab_size)

    def residual_untrusted(self, body: bytes, n: int) -> Array:
        return residual_untrusted(body, n, self._stage.hidden_size, self._dtype)

    def to_bytes(self, rows: Array) -> bytes:
        return row_bytes(rows)

    def size_bytes(self, rows: Array) -> int:
        return int(rows.nbytes)


def row_bytes(rows: Array) -> bytes:
    """Serialise ``rows`` in row-major order, keeping their dtype."""
    return bytes(rows.tobytes())


def ids_untrusted(body: bytes, n: int, vocab_size: int) -> Array:
    """Decode and validate ``n`` int32 token ids, and return them as int64."""
    if len(body) != 4 * n:
        raise BadTensor(f"{n} token ids take {4 * n} bytes, not {len(body)}")
    ids = np.frombuffer(body, dtype="<i4").astype(np.int64)
    if n and not 0 <= int(ids.min()) <= int(ids.max()) < vocab_size:
        raise BadTensor(f"a token id outside 0..{vocab_size - 1}")
    return ids


def residual_untrusted(body: bytes, n: int, hidden_size: int, dtype: str) -> Array:
    """Decode ``[n, hidden_size]`` hidden states, and check that they are finite and within `MAX_ACTIVATION`."""
    held = ARRAY_DTYPES[dtype]
    wanted = n * hidden_size * held.itemsize
    if len(body) != wanted:
        raise BadTensor(f"{n} rows of {hidden_size} {dtype} take {wanted} bytes, not {len(body)}")
    # The data is copied because torch needs a writable buffer.
    rows = np.frombuffer(bytearray(body), dtype=held).reshape(n, hidden_size)
    # The negated comparison also rejects NaN.
    if n and not _largest(rows) <= (_MAX_ACTIVATION_BF16 if dtype == "bf16" else MAX_ACTIVATION):
        raise BadTensor("rows that are not finite, or far too large")
    return rows


def embedded_untrusted(body: bytes, n: int, stage: Stage) -> Array:
    """Decode ``n`` positions of a prompt with images into (id, row) records for the first layer.

    ``row`` is the image embedding as received, or else the embedding of the token ``id``. Some models also read the
    ids, which are 0 at image positions, as in llama.cpp.
    """
    ids = np.frombuffer(body, "<i4", n)
    of_image = ids >= FIRST_IMAGE_TOKEN_ID
    records: Array = np.empty(n, [("id", np.int64), ("row", np.float32, stage.hidden_size)])
    records["id"] = ids_untrusted(np.where(of_image, 0, ids).astype("<i4").tobytes(), n, stage.vocab_size)
    records["row"] = stage.embed(records["id"])
    records["row"][of_image] = residual_untrusted(body[4 * n :], int(of_image.sum()), stage.hidden_size, "fp32")
    return records


def _largest(rows: Array) -> Any:
    # The result becomes a Python float because `MAX_ACTIVATION` would overflow fp16.
    return (rows & ~_SIGN).max() if rows.dtype == np.uint16 else float(np.abs(rows).max())
