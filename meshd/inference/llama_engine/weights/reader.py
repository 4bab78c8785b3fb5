"""Reads the stored weights of a load, each once, and checks the very bytes that it has read.

What is damaged goes into the repair log, which the node follows. Damage that is found when weights are loaded again, after
`WeightReader.finish`, ends the process, as its stage then lacks them. Any thread may read. Errors: WeightsDamaged, ModelRefused,
OSError.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from meshd.errors import WeightsDamaged
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.worker import pages
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import TensorInfo
from meshd.models.gguf.division import TABLE
from meshd.models.storage import repair_log
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.system import device
from meshd.system.disk import ReadPieces, read_cached, read_once

_CACHED_SHARE: Final = 0.45  # of the free memory; larger weights do not fit into it twice
_LOOKED_UP: Final = "token_embd.weight"  # its rows are read from the file, even if it is copied as the head


class WeightReader:
    """Reads the ``tensors`` of the model in ``folder``. ``progress`` receives the share of their bytes that is read.

    ``packed`` has those that were packed ahead (`ahead.py`), and is emptied. ``load_bytes`` is the size of the load, if the
    tensors are only a part of it.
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
        self._fits_twice = (load_bytes or self._total_bytes) <= _CACHED_SHARE * device.memory().free
        self._is_finished = False

    @property
    def warnings(self) -> list[str]:
        """See `TensorChecks.warnings`."""
        return self._checks.warnings

    def pieces(self, tensor: TensorInfo) -> Iterator[bytes]:
        """Yield a tensor's bytes for a copy, in pieces of whole rows. They are sound if the last is followed by no error.

        The system keeps them in its cache for the next load only if it has memory to spare.
        """
        return self._read(tensor, read_cached if self._fits_twice or tensor.name == _LOOKED_UP else read_once)

    def take_packed(self, tensor: TensorInfo) -> Array | None:
        """Hand over a tensor that was checked and packed ahead; None if it was not."""
        if (packed := self._packed.pop(tensor.name, None)) is not None:
            self._unread.pop(tensor, None)
            self._advance(tensor.size_bytes)
        return packed

    def check(self, tensor: TensorInfo) -> None:
        """Check a tensor that is used where it lies. That reads it into the system's cache, unless it stays on the disk."""
        for _ in self._read(tensor, read_once if tensor.name == f"{TABLE}.weight" else read_cached):
            pass

    def finish(self, threads: int) -> None:
        """Check the tensors that nobody has read, such as the token table. Call it before anything is computed."""
        while self._packed:  # nobody multiplies them, and they share their memory with those that are in use
            _, unused = self._packed.popitem()
            pages.release(unused.ctypes.data, len(unused))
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
