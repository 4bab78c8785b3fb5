"""Reads each stored tensor once during a load, verifying the bytes as they are read.

Corrupt tensors are reported in the repair log, which the node watches. Corruption found in a reload after
`WeightReader.finish` terminates the process, because the stage is left without those weights. Reads are thread-safe,
and raise WeightsDamaged, ModelRefused or OSError.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from meshd.errors import WeightsDamaged
from meshd.inference.llama_engine.ggml import Array
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.gguf.division import TABLE
from meshd.models.storage import repair_log
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.system import device, virtual_memory
from meshd.system.disk import ReadPieces, read_cached, read_once

# Weights larger than this fraction of free memory are not kept in the page cache, as two copies would not fit.
_PAGE_CACHE_FRACTION: Final = 0.45
# This tensor is always left in the page cache, because embedding lookups keep reading it from the file even if the
# output head has its own copy.
_EMBEDDING_TABLE: Final = "token_embd.weight"


class WeightReader:
    """Reads and verifies ``tensors`` of the model in ``folder``.

    ``progress`` receives the fraction of bytes read. ``packed`` holds tensors that were packed during the download
    (`ahead.py`), and the reader empties it. If ``tensors`` is only part of a load, ``load_bytes`` is the size of the
    whole load.
    """

    def __init__(
        self,
        folder: Path,
        tensors: Collection[TensorInfo],
        progress: Callable[[float], None] = lambda _part: None,
        *,
        packed: dict[str, Array] | None = None,
        load_bytes: int = 0,
    ) -> None:
        self._packed = packed or {}
        self._folder = folder
        self._checks = TensorChecks(folder)
        self.progress = progress
        self._unread = dict.fromkeys(tensors)
        self._total_bytes = max(1, sum(tensor.size_bytes for tensor in tensors))
        self._done_bytes = 0
        self._counting = threading.Lock()
        self._fits_twice = (load_bytes or self._total_bytes) <= _PAGE_CACHE_FRACTION * device.memory().free
        self._is_finished = False

    @property
    def warnings(self) -> list[str]:
        """The warnings from verifying the tensors (see `TensorChecks.warnings`)."""
        return self._checks.warnings

    def pieces(self, tensor: TensorInfo) -> Iterator[bytes]:
        """Yield a tensor's bytes in chunks of whole rows. They are verified only once the iteration completes.

        The bytes stay in the page cache for the next load only if there is memory to spare.
        """
        return self._read(tensor, read_cached if self._fits_twice or tensor.name == _EMBEDDING_TABLE else read_once)

    def take_packed(self, tensor: TensorInfo) -> Array | None:
        """Remove and return a tensor that was verified and packed in advance, or return None."""
        if (packed := self._packed.pop(tensor.name, None)) is not None:
            self._unread.pop(tensor, None)
            self._advance(tensor.size_bytes)
        return packed

    def check(self, tensor: TensorInfo) -> None:
        """Verify a memory-mapped tensor by reading it.

        This also loads it into the page cache, unless it is the per-layer embedding table, which is paged in on demand.
        """
        for _ in self._read(tensor, read_once if tensor.name == f"{TABLE}.weight" else read_cached):
            pass

    def finish(self, threads: int) -> None:
        """Verify the tensors not read so far, such as the embedding table. Call this before computing anything."""
        # Release the pages of unused packed tensors explicitly, because they share an allocation with used ones.
        while self._packed:
            _, unused = self._packed.popitem()
            virtual_memory.discard(unused.ctypes.data, len(unused))
        with disk_errors(self._folder), ThreadPoolExecutor(threads) as pool:
            list(pool.map(self.check, list(self._unread)))
        self._is_finished = True

    def _read(self, tensor: TensorInfo, read: ReadPieces) -> Iterator[bytes]:
        is_first = tensor in self._unread
        try:
            for piece in self._checks.read(tensor, read):
                yield piece
                self._advance(len(piece) if is_first else 0)
        except WeightsDamaged:
            text = repair_log.append(self._folder, "damaged", [tensor.name]).text("the model")
            raise (SystemExit if self._is_finished else WeightsDamaged)(text) from None
        self._unread.pop(tensor, None)

    def _advance(self, size_bytes: int) -> None:
        with self._counting:
            self._done_bytes += size_bytes
            self.progress(min(self._done_bytes / self._total_bytes, 1.0))
