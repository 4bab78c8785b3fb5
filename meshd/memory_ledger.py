"""The node's ledger of the memory that helper processes, buffers and loads take beside the engines' KV caches.

Whatever is about to allocate reserves first. A reservation that does not fit makes the engines evict cached chats
(`hosting/memory_watch.py`), waits for that memory, and is refused with Busy if it does not come. The ledger is a
context variable, because all tasks of a node allocate from it. Outside a node, every reservation is granted. Sizes are in
bytes.
"""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Final

import trio

from meshd.errors import Busy
from meshd.vocabulary import MB

# A reservation waits this long for memory. By then a lasting shortage has lowered the node's capacity.
WAIT_S: Final = 90.0
# Memory is kept free this long for a refused buffer, so that the client's retry succeeds.
_RETRY_WINDOW_S: Final = 10.0
_SHORTAGE_GAP_S: Final = 5.0  # A request that waits for KV cache memory asks more often than this.
_SILENT_WAIT_S: Final = 2.0  # Evicting cached chats takes less than this, so only a longer wait is logged.
# A chunk of a KV cache in transit is in the daemon's and the workers' memory up to this many times.
_TRANSIT_COPIES: Final = 6
_MIN_CHUNK_BYTES: Final = MB // 2  # A chunk of this size is always allowed, because it may be what frees memory.
# A node that can obtain less than this is low on memory. The largest chunk takes as much in transit.
_LOW_BYTES: Final = _TRANSIT_COPIES * 16 * MB

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, eq=False)
class MemoryNeed:
    """The memory that ``what`` needs. Error messages use ``what`` as their subject."""

    what: str
    size_bytes: int


class MemoryLedger:
    """Grants reservations from the memory that was free at the last `measured`.

    ``wanted`` is set whenever a reservation needs a new measurement.
    """

    def __init__(self) -> None:
        self.granted: list[MemoryNeed] = []
        self.waiting: list[MemoryNeed] = []
        self.wanted = trio.Event()
        self._free_bytes = math.inf
        self._evictable_bytes = 0
        self._helper_bytes = 0
        self._buffer_bytes = 0  # Buffers have taken this much since the last measurement.
        self._transit_bytes = 0  # The chunks of KV caches in transit may take this much.
        self._refused = -math.inf, 0  # This is the time and the size of the last refused buffer.
        # These are the first and the latest time of a series of conversations that the machine had no memory for.
        self._short_since = self._short_at = -math.inf
        self._measured = trio.Event()

    def measured(self, free_bytes: float, *, evictable_bytes: int = 0, helper_bytes: int = 0) -> None:
        """Record the memory that may be taken, that evictions would add, and that the helper processes already use."""
        self._free_bytes = free_bytes
        self._evictable_bytes = evictable_bytes
        self._helper_bytes = helper_bytes
        self._buffer_bytes = 0
        self.wanted = trio.Event()
        self._measured.set()
        self._measured = trio.Event()

    @property
    def owed_bytes(self) -> int:
        """The granted memory that the last measurement does not show as used yet."""
        return max(0, sum(each.size_bytes for each in self.granted) - self._helper_bytes) + self._buffer_bytes

    @property
    def wanted_bytes(self) -> int:
        """The memory that cached chats should give up for the reservations that did not fit."""
        refused_at, refused_bytes = self._refused
        is_recent = trio.current_time() < refused_at + _RETRY_WINDOW_S
        return sum(each.size_bytes for each in self.waiting) + refused_bytes * is_recent

    @property
    def obtainable_bytes(self) -> float:
        """The most that a reservation could get without waiting for a request or a program to end."""
        return self._free_bytes + self._evictable_bytes - self.owed_bytes

    def fits(self, need: MemoryNeed) -> bool:
        return need.size_bytes <= self._free_bytes - self.owed_bytes

    def awaits_memory(self, kv_bytes: int) -> bool:
        """Return whether a conversation should wait because other programs have taken the memory for its ``kv_bytes``.

        Calls in quick succession count as one shortage, for which no conversation waits longer than `WAIT_S`.
        """
        if kv_bytes <= self.obtainable_bytes:
            return False
        now = trio.current_time()
        if now > self._short_at + _SHORTAGE_GAP_S:
            self._short_since = now
        self._short_at = now
        return now < self._short_since + WAIT_S

    @asynccontextmanager
    async def reserve(self, need: MemoryNeed) -> AsyncIterator[None]:
        """Wait for memory, and keep it reserved for the duration of the block. Raises Busy."""
        await self.wait_for(need)
        self.granted.append(need)
        self.wanted.set()
        try:
            yield
        finally:
            self.granted.remove(need)

    async def wait_for(self, need: MemoryNeed, *, is_urgent: Callable[[], bool] = lambda: False) -> None:
        """Wait until the memory is free or the need ``is_urgent``, without holding the memory. Raises Busy."""
        self.waiting.append(need)
        try:
            with trio.fail_after(WAIT_S):
                with trio.move_on_after(_SILENT_WAIT_S):
                    return await self._until_it_fits(need, is_urgent)
                _log.warning("%s waits for %d MB of memory", need.what, math.ceil(need.size_bytes / MB))
                await self._until_it_fits(need, is_urgent)
        except trio.TooSlowError:
            raise self._refusal(need) from None
        finally:
            self.waiting.remove(need)

    async def _until_it_fits(self, need: MemoryNeed, is_urgent: Callable[[], bool]) -> None:
        while not (self.fits(need) or is_urgent()):
            self.wanted.set()
            await self._measured.wait()

    async def refresh(self) -> None:
        """Wait for a new measurement, if anything measures."""
        if math.isfinite(self._free_bytes):
            self.wanted.set()
            await self._measured.wait()

    def take_buffer(self, what: str, size_bytes: int) -> None:
        """Account for memory that this process allocates at once, and so cannot wait for. Raises Busy."""
        self.wanted.set()
        if not self.fits(need := MemoryNeed(what, size_bytes)):
            self._refused = trio.current_time(), size_bytes
            raise self._refusal(need)
        self._buffer_bytes += size_bytes

    @contextmanager
    def kv_chunk(self, most_bytes: int) -> Iterator[int]:
        """Yield the size, up to ``most_bytes``, of a chunk of a KV cache that is in transit during the block.

        A chunk gets at most half of the memory that the others leave. It never waits, so a slow peer delays no other
        transfer.
        """
        share_bytes = (self.obtainable_bytes - self._transit_bytes) / (2 * _TRANSIT_COPIES)
        size_bytes = int(min(most_bytes, max(_MIN_CHUNK_BYTES, share_bytes)))
        self._transit_bytes += _TRANSIT_COPIES * size_bytes
        try:
            yield size_bytes
        finally:
            self._transit_bytes -= _TRANSIT_COPIES * size_bytes

    def _refusal(self, need: MemoryNeed) -> Busy:
        free_mb = max(0.0, self._free_bytes - self.owed_bytes) / MB
        return Busy(
            f"this device is out of memory: {need.what} needs {math.ceil(need.size_bytes / MB)} MB, and"
            f" {free_mb:.0f} MB can be spared; close other programs there, or try again later"
        )


LEDGER: Final[ContextVar[MemoryLedger]] = ContextVar("ledger")


def ledger() -> MemoryLedger:
    """Return the running node's ledger, or else one without a limit."""
    return LEDGER.get(None) or MemoryLedger()


def is_low_on_memory() -> bool:
    """Return whether this node should give up the memory that only makes it faster."""
    return ledger().obtainable_bytes < _LOW_BYTES
