"""The data types of the KV cache, from which every `SegmentKv` derives its sizes."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

import numpy as np

from meshd.inference.worker.copying_stage import Bytes, all_finite
from meshd.models.gguf.tensor_types import BLOCKS, TYPES
from meshd.vocabulary import F16, Q8


@dataclass(frozen=True, slots=True)
class KvType:
    """A data type of the KV cache."""

    ggml_type: int
    layout_suffix: str  # This suffix on the format name prevents KV replication between stages with different types.
    is_finite: Callable[[Iterable[Bytes]], bool]  # This validates the KV data received from a peer.

    @property
    def block_values(self) -> int:
        """The number of values in one quantisation block."""
        return BLOCKS[TYPES(self.ggml_type)][0]

    def bytes_of(self, values: int) -> int:
        """Return the bytes that ``values`` numbers take in this format, rounded up to whole blocks."""
        block_values, block_bytes = BLOCKS[TYPES(self.ggml_type)]
        return -(-values // block_values) * block_bytes


def _has_finite_scales(planes: Iterable[Bytes]) -> bool:
    """Whether Q8_0 data holds only finite values. Only the block scales need checking, as the rest are integers."""
    block: np.dtype = np.dtype([("scale", "<f2"), ("values", "i1", 32)])
    return all_finite((np.frombuffer(plane, block)["scale"].tobytes() for plane in planes), "fp16")


KV_F16: Final = KvType(TYPES["F16"], "", partial(all_finite, dtype="fp16"))
KV_F32: Final = KvType(TYPES["F32"], " f32", partial(all_finite, dtype="fp32"))
KV_Q8: Final = KvType(TYPES["Q8_0"], " q8", _has_finite_scales)
KV_BY_NAME: Final = {F16: KV_F16, Q8: KV_Q8}
"""This maps each value of ``--kv-type`` to its KV cache data type."""
