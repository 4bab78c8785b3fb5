"""The number formats of keys and values. Any kind of `SegmentKv` takes its sizes from one of these."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from functools import partial
from typing import Final

from meshd.inference.worker.kv.copies import all_finite
from meshd.inference.worker.kv.copy_store import Bytes
from meshd.models.gguf.tensor_types import BLOCKS, TYPES


@dataclass(frozen=True, slots=True)
class KvType:
    """A number format of the KV cache."""

    ggml_type: int
    layout_suffix: str  # keeps its copies from stages with another format
    is_finite: Callable[[Iterable[Bytes]], bool]  # checks the planes of a peer's copy

    def bytes_of(self, values: int) -> int:
        """Return the bytes that ``values`` numbers take in this format, rounded up to whole blocks."""
        block_values, block_bytes = BLOCKS[TYPES(self.ggml_type)]
        return -(-values // block_values) * block_bytes


KV_F16: Final = KvType(TYPES["F16"], "", partial(all_finite, dtype="fp16"))
KV_F32: Final = KvType(TYPES["F32"], " f32", partial(all_finite, dtype="fp32"))
