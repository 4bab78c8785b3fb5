"""The spill file, which holds KV data that has no space in RAM.

The file has no name, so it disappears with its process. Each record is encrypted and authenticated
(ChaCha20-Poly1305) with a key that exists only in memory. The nonce is the record's serial number, so old or misplaced
data fails verification like corrupted data. A thread writes the records, and bypasses the page cache, whose dirty pages
would count as the node's memory.

One thread calls the methods, and they raise SpillFailed. A sleeping worker uses this module, so it must not import numpy.
"""

from __future__ import annotations

import contextlib
import errno
import heapq
import logging
import math
import os
import shutil
import tempfile
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from functools import cached_property
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any, Final, NamedTuple

from meshd.inference.worker.kv.records import SpillFailed, SpillRecord, SpillSpaceShort
from meshd.system import disk, mounts
from meshd.vocabulary import MB

if TYPE_CHECKING:
    from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

DAILY_BYTES: Final = 64 * 1024 * MB  # A file takes at most this much a day, which a small SSD is rated for.
CARD_DAILY_BYTES: Final = 4 * 1024 * MB  # SD cards and eMMC wear out much sooner.
# The file leaves this much of its disk free, or this fraction of a small disk.
_KEPT_FREE_BYTES: Final = 1024 * MB
_KEPT_FREE_FRACTION: Final = 0.05
# After an I/O error, nothing is written for this long, unless the disk was only full and has space again. A warning is
# shown for as long after its latest cause.
RETRY_S: Final = 60.0
_READ_TIMEOUT_S: Final = 10.0  # A record that takes longer to read counts as lost.
_PAGE_BYTES: Final = 64 << 10  # The file's space is allocated in pages of this size.
_READERS: Final = 2  # One thread decrypts while the other waits for the disk.
_KEY_BYTES, _NONCE_BYTES, _TAG_BYTES = 32, 12, 16
_DAY_S: Final = 86_400.0

_log = logging.getLogger(__name__)


class _Write(NamedTuple):
    """A queued write. The reference is weak, so that a record that is dropped in time is never written."""

    record: weakref.ref[SpillRecord]
    size: int
    done: Future[None]


class SpillFile:
    """A spill file in the first of ``folders`` that can have one. It is created when the first record is added.

    ``contents`` names the data in warnings. If ``is_optional`` is false, a request would fail without the file, so the
    limits on wear and free space do not apply. ``losses`` counts the records that have been lost.
    """

    def __init__(
        self,
        folders: Sequence[Path],
        contents: str,
        *,
        is_optional: bool = True,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._folders = folders
        self._contents = contents
        self._is_optional = is_optional
        self._clock = clock
        self.losses = 0
        self._key = os.urandom(_KEY_BYTES)
        self._serial = 0
        self._file: IO[bytes] | None = None
        self._folder = Path()
        self._is_direct = False
        self._pages = 0
        self._free: list[int] = []  # This is a heap, so the start of the file is reused first.
        self._daily_bytes = DAILY_BYTES
        self._wear = 0.0, clock()  # These are the bytes that count against the daily limit, and the time of that count.
        self._trouble = "", -math.inf  # These are the latest cause for a warning, and its time.
        self._broken_until = -math.inf
        self._was_full = False  # The latest I/O error was a lack of space.
        self._writes = deque[_Write]()
        self._unwritten_bytes = 0
        self._seeking = threading.Lock()

    @property
    def size_bytes(self) -> int:
        """The space that the file takes on its disk."""
        return self._pages * _PAGE_BYTES

    @property
    def stored_bytes(self) -> int:
        """The part of `size_bytes` that holds records."""
        return (self._pages - len(self._free)) * _PAGE_BYTES

    @property
    def warning(self) -> str:
        """The warning about a recent failure, or ""."""
        cause, at = self._trouble
        is_recent = self._clock() < at + RETRY_S
        return f"cannot keep {self._contents} on disk, so a failover may recompute them: {cause}" if is_recent else ""

    # --- writing ------------------------------------------------------------------------------------------------------

    def grows_into_reserve(self, size: int) -> bool:
        """Return whether ``size`` more bytes would make the file grow into the owner's reserve on its disk."""
        if self._file is None or size <= len(self._free) * _PAGE_BYTES:
            return False
        try:
            usage = shutil.disk_usage(self._folder)
        except OSError:  # `check` reports the error.
            return False
        return usage.free - self.unwritten_bytes - size < disk.owner_reserve_bytes(usage.total)

    def check(self, size: int) -> None:
        """Raise SpillFailed unless the file can take ``size`` more bytes. Only SpillSpaceShort causes no warning."""
        has_failed = self._clock() < self._broken_until
        if has_failed and not (self._was_full and self._is_optional):
            raise SpillFailed(self._trouble[0])
        # The pages of a failed write are free, but have no space on the disk.
        may_grow = has_failed or size > len(self._free) * _PAGE_BYTES
        try:
            self._file = self._file or self._open()
            usage = shutil.disk_usage(self._folder) if may_grow else None
        except OSError as error:
            raise self._broken(error) from error
        if self._is_optional and usage:
            kept_bytes = min(_KEPT_FREE_BYTES, _KEPT_FREE_FRACTION * usage.total)
            if usage.free - self.unwritten_bytes - size < kept_bytes:
                raise SpillSpaceShort(f"the disk of {self._folder} has only {usage.free // MB} MB free")
        if self._is_optional and self._worn_bytes() + size > self._daily_bytes:
            raise self.warn(f"the limit of {self._daily_bytes // MB} MB a day against wear is used up")

    def add(self, source: Callable[[], bytes], size: int) -> SpillRecord:
        """Return a record of the ``size`` bytes that ``source`` returns, which another thread calls later."""
        try:
            self.check(size)
        except SpillSpaceShort as error:
            raise self.warn(str(error)) from None
        self._wear = self._worn_bytes() + _sectors(size + _TAG_BYTES), self._clock()
        self._serial += 1
        record = SpillRecord(self, self._serial, size, self._allocate(size + _TAG_BYTES), source)
        reference = weakref.ref(record)
        self._writes.append(_Write(reference, size, self._writer.submit(self._write, reference)))
        self._unwritten_bytes += size
        return record

    @property
    def unwritten_bytes(self) -> int:
        """The bytes of the records that are still in RAM."""
        while self._writes and self._writes[0].done.done():
            self._unwritten_bytes -= self._writes.popleft().size
        return self._unwritten_bytes

    def flush(self, left_bytes: int, timeout_s: float | None) -> None:
        """Wait until at most ``left_bytes`` are unwritten."""
        deadline = None if timeout_s is None else time.monotonic() + timeout_s
        while self.unwritten_bytes > left_bytes:
            if wait([self._writes[0].done], deadline and max(0.0, deadline - time.monotonic())).not_done:
                raise self.warn(f"the disk of {self._folder} is too slow")

    def release_memory(self, left_bytes: int, timeout_s: float) -> None:
        """Wait like `flush`, but then give up the records that are still unwritten."""
        try:
            self.flush(left_bytes, timeout_s)
        except SpillFailed:
            for write in self._writes:
                if write.done.cancel() and (record := write.record()):
                    self._lose(record)
            self._writes = deque(write for write in self._writes if not write.done.cancelled())
            self._unwritten_bytes = sum(write.size for write in self._writes)

    def _write(self, reference: weakref.ref[SpillRecord]) -> None:
        if (record := reference()) is None or record.source is None:
            return
        try:
            sealed = self._cipher.encrypt(_nonce(record), record.source(), None)
            buffer = disk.aligned_buffer(_sectors(len(sealed)))
            buffer[: len(sealed)] = sealed
            self._transfer(record, buffer, is_write=True)
        except (OSError, MemoryError) as error:
            self._broken(error)
            self._lose(record)
        record.source = None

    def _worn_bytes(self) -> float:
        worn_bytes, at = self._wear
        return max(0.0, worn_bytes - (self._clock() - at) * self._daily_bytes / _DAY_S)

    # --- reading ------------------------------------------------------------------------------------------------------

    def begin_read(self, record: SpillRecord) -> Callable[[], bytes]:
        """Start to read a record, and return a function that waits for its verified data."""
        reading = self._readers.submit(self._read, record)

        def finish() -> bytes:
            try:
                return reading.result(_READ_TIMEOUT_S if self._is_optional else None)
            except (OSError, MemoryError) as error:
                self._lose(record)
                raise self._broken(error) from None

        return finish

    def _read(self, record: SpillRecord) -> bytes:
        from cryptography.exceptions import InvalidTag  # noqa: PLC0415  # A worker that spills nothing saves the memory.

        if (source := record.source) is not None:
            return source()
        if record.is_lost:
            raise OSError(self._trouble[0])
        buffer = disk.aligned_buffer(_sectors(len(record) + _TAG_BYTES))
        self._transfer(record, buffer, is_write=False)
        try:
            return self._cipher.decrypt(_nonce(record), buffer[: len(record) + _TAG_BYTES], None)
        except InvalidTag:
            raise OSError(f"the disk of {self._folder} has returned corrupted data") from None

    # --- the file -----------------------------------------------------------------------------------------------------

    def _open(self) -> IO[bytes]:
        refusal = OSError("this engine has no folder")
        for folder in self._folders:
            try:
                if mounts.is_in_ram(folder):
                    raise OSError(f"{folder} is in RAM")
                file = tempfile.TemporaryFile(dir=folder, buffering=0)  # noqa: SIM115  # `trim` closes the file.
            except OSError as error:
                refusal = error
                continue
            self._folder = folder
            self._is_direct = disk.bypass_page_cache(file)
            self._daily_bytes = CARD_DAILY_BYTES if mounts.is_on_card(folder) else DAILY_BYTES
            return file
        raise refusal

    def _allocate(self, size: int) -> tuple[range, ...]:
        """Return runs of free pages for ``size`` bytes."""
        runs: list[range] = []
        for _ in range(-(-size // _PAGE_BYTES)):
            page = heapq.heappop(self._free) if self._free else self._pages
            self._pages = max(self._pages, page + 1)
            first = runs.pop().start if runs and runs[-1].stop == page else page
            runs.append(range(first, page + 1))
        return tuple(runs)

    def free(self, record: SpillRecord) -> None:
        """Make a record's pages available again. Only `SpillRecord` calls this, perhaps from another thread."""
        for run in record.pages:
            for page in run:
                heapq.heappush(self._free, page)

    def _transfer(self, record: SpillRecord, buffer: memoryview, *, is_write: bool) -> None:
        with self._seeking:
            if (file := self._file) is None:
                raise OSError("the file is closed")
            for run in record.pages:
                part, buffer = buffer[: len(run) * _PAGE_BYTES], buffer[len(run) * _PAGE_BYTES :]
                file.seek(run.start * _PAGE_BYTES)
                if (file.write(part) if is_write else file.readinto(part)) != len(part):  # type: ignore[attr-defined]  # The file is unbuffered.
                    code = errno.ENOSPC if is_write else errno.EIO
                    raise OSError(code, f"the disk of {self._folder} is full or has lost data")
            if not self._is_direct:
                disk.evict_from_page_cache(file)

    def trim(self) -> None:
        """Delete the file if it holds no record."""
        if self._file is not None and not (self.stored_bytes or self.unwritten_bytes):
            self._file.close()
            self._file = None
            self._pages = 0
            self._free.clear()

    def close(self) -> None:
        """Delete the file and its records, and stop the threads."""
        for name in ("_writer", "_readers"):
            if threads := vars(self).pop(name, None):
                threads.shutdown(cancel_futures=True)
        if self._file is not None:
            self._file.close()

    @cached_property
    def _cipher(self) -> ChaCha20Poly1305:
        from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305  # noqa: PLC0415  # A worker that spills nothing saves the memory.

        return ChaCha20Poly1305(self._key)

    @cached_property
    def _writer(self) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(1, "spill-writer")

    @cached_property
    def _readers(self) -> ThreadPoolExecutor:
        return ThreadPoolExecutor(_READERS, "spill-reader")

    # --- failures -----------------------------------------------------------------------------------------------------

    def _lose(self, record: SpillRecord) -> None:
        record.is_lost = True
        record.source = None
        self.losses += 1

    def warn(self, cause: str) -> SpillFailed:
        """Show a warning about ``cause``, and return the error for it."""
        is_news = not self.warning
        self._trouble = cause, self._clock()
        if is_news and self._is_optional:
            _log.warning("%s", self.warning)
        return SpillFailed(cause)

    def _broken(self, error: Exception) -> SpillFailed:
        self._was_full = isinstance(error, OSError) and error.errno == errno.ENOSPC
        self._broken_until = self._clock() + RETRY_S
        return self.warn(_cause(error))

    # --- a worker that re-executes itself (`sleep.py`) ----------------------------------------------------------------

    @contextlib.contextmanager
    def inheritable(self) -> Iterator[None]:
        """Within this block, a pickle of the file can be loaded after an exec. All records must have been written.

        The key passes through a pipe, because the pickle is written to disk.
        """
        self._key_pipe, writing = os.pipe()
        descriptors = [self._key_pipe, *([self._file.fileno()] if self._file else [])]
        try:
            with os.fdopen(writing, "wb") as pipe:
                pipe.write(self._key)
            for descriptor in descriptors:
                os.set_inheritable(descriptor, True)
            yield
        finally:
            for descriptor in descriptors:
                os.set_inheritable(descriptor, False)
            os.close(vars(self).pop("_key_pipe"))

    def __getstate__(self) -> dict[str, Any]:
        left_out = ("_key", "_cipher", "_writer", "_readers", "_seeking", "_writes")
        state = {name: value for name, value in vars(self).items() if name not in left_out}
        return state | {"_file": self._file and self._file.fileno()}

    def __setstate__(self, state: dict[str, Any]) -> None:
        with os.fdopen(state.pop("_key_pipe"), "rb") as pipe:
            vars(self).update(state, _key=pipe.read(), _writes=deque(), _seeking=threading.Lock())
        if state["_file"] is not None:
            os.set_inheritable(state["_file"], False)
            self._file = os.fdopen(state["_file"], "r+b", buffering=0)


def _nonce(record: SpillRecord) -> bytes:
    return record.serial.to_bytes(_NONCE_BYTES, "little")


def _sectors(size: int) -> int:
    """Return ``size`` rounded up to whole sectors, which direct I/O needs."""
    return size + -size % disk.SECTOR_BYTES


def _cause(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "the disk does not respond"
    return getattr(error, "strerror", None) or str(error) or "the memory is exhausted"
