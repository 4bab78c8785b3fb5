"""Copies a local GGUF's tensors into the store, one file per layer, and hashes them on the way.

The tensor hashes are saved next to each finished file. A resumed copy keeps the files that still match them. All calls
block, and may raise ModelRefused or OSError.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import CancelledError, Future, ThreadPoolExecutor, wait
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from meshd import system
from meshd.errors import ModelRefused
from meshd.models.files import Progress, drop_page_cache
from meshd.models.formats.checkpoint import TensorInfo, TensorPlan, read_raw_header, write_safetensors
from meshd.models.formats.digest import hash_tensor
from meshd.models.gguf.keep import stored_form
from meshd.models.gguf.reader import GgufTensor
from meshd.models.storage.checksums import Sha256WithChecksum
from meshd.system.deletion import delete_own

# This many threads copy files in parallel, because a single core may hash more slowly than the disk copies.
WRITERS: Final = 2
_PROGRESS_INTERVAL_S: Final = 0.25


class LayerCopy:
    """Copies a GGUF's tensors into per-layer files in ``folder``, and can resume an interrupted copy.

    ``files`` lists the tensors of each file. The caller is responsible for the folder.
    """

    def __init__(self, files: Mapping[str, Sequence[GgufTensor]], folder: Path) -> None:
        self._files = files
        self._folder = folder
        self._sizes = {file: sum(tensor.size_bytes for tensor in tensors) for file, tensors in files.items()}
        self._done_bytes = dict.fromkeys(files, 0)
        self._unwanted = threading.Event()
        self._flushes: list[Future[None]] = []
        self.checksums: list[Sha256WithChecksum] = []  # `run` fills this with one checksum per tensor.
        # `run` calls this with the hashes of newly written tensors, and with checksums that include theirs.
        self.on_written: Callable[[Mapping[str, str], Sequence[Sha256WithChecksum]], None] = lambda *_: None

    @property
    def lacking_bytes(self) -> int:
        """The additional disk space that the copy needs. A file that must be rewritten reuses its own space."""
        return sum(max(0, size - self._stored_bytes(file)) for file, size in self._sizes.items())

    @property
    def tensors(self) -> dict[str, TensorInfo]:
        """Each tensor's file, shape and size. The offsets are placeholders."""
        forms = ((file, *stored_form(tensor)) for file, tensors in self._files.items() for tensor in tensors)
        return {name: TensorInfo(name, file, dtype, shape, 0, size) for file, name, dtype, shape, size in forms}

    def _stored_bytes(self, file: str) -> int:
        try:
            return (self._folder / file).stat().st_size if self._note(file).is_file() else 0
        except FileNotFoundError:
            return 0

    def run(self, progress: Progress, begin: Callable[[], None], *, early: int = 0) -> dict[str, str]:
        """Copy the remaining files, flush them to disk, and return each tensor's SHA-256.

        ``begin`` is called before any progress is reported. The first ``early`` files are copied in the background
        during that call.
        """
        names = list(self._files)
        total = sum(self._sizes.values())
        writers = ThreadPoolExecutor(WRITERS)
        flusher = ThreadPoolExecutor(1)
        hashes: dict[str, str] = {}
        try:
            copies = [writers.submit(self._complete, file, flusher) for file in names[:early]]
            begin()
            copies += [writers.submit(self._complete, file, flusher) for file in names[early:]]
            for copy in copies:
                while wait([copy], _PROGRESS_INTERVAL_S).not_done:
                    progress("copy", min(sum(self._done_bytes.values()), total - 1), total)
                hashes |= copy.result()
                self.on_written(copy.result(), self.checksums)
            for flush in self._flushes:
                flush.result()
        finally:
            self._unwanted.set()
            writers.shutdown(cancel_futures=True)
            flusher.shutdown(cancel_futures=True)
        progress("copy", total, total)
        return hashes

    def _new_total(self, *_tensor: object) -> Sha256WithChecksum:
        total = Sha256WithChecksum()
        self.checksums.append(total)
        return total

    def _complete(self, file: str, flusher: ThreadPoolExecutor) -> dict[str, str]:
        hashes = self._kept(file) or self._write(file)
        self._done_bytes[file] = self._sizes[file]
        self._flushes.append(flusher.submit(system.flush, self._folder / file))
        return hashes

    def _kept(self, file: str) -> dict[str, str] | None:
        """Return the tensor hashes of a file that an earlier run finished copying, or None if it is missing or corrupt."""
        with contextlib.suppress(OSError, ValueError, ModelRefused):
            noted = msgspec.json.decode(self._note(file).read_bytes(), type=dict[str, str])
            _, tensors = read_raw_header(self._folder / file)
            forms = [(each.name, each.dtype, each.shape, each.size_bytes) for each in tensors]
            has_header = sorted(forms) == sorted(map(stored_form, self._files[file]))
            if has_header and noted == {
                each.name: hash_tensor(self._folder, each, new=self._new_total) for each in tensors
            }:
                return noted
        return None

    def _write(self, file: str) -> dict[str, str]:
        def written(done_bytes: int) -> None:
            if self._unwanted.is_set():
                raise CancelledError
            self._done_bytes[file] = done_bytes

        delete_own(self._folder, [self._note(file), self._folder / file])
        plans = [TensorPlan(*stored_form(each), partial(_read_once, each)) for each in self._files[file]]
        hashes = write_safetensors(self._folder / file, plans, written, self._new_total)
        self._note(file).write_bytes(msgspec.json.encode(hashes))
        return hashes

    def _note(self, file: str) -> Path:
        return self._folder / f"{file}.done"


def _read_once(tensor: GgufTensor) -> Iterator[bytes]:
    """Yield a tensor's bytes, then drop the source from the page cache to leave space for the stored copy."""
    yield from tensor.pieces()
    drop_page_cache(tensor.file, tensor.start, tensor.size_bytes)
