"""Prefetches chunks of weights from disk, and caches as many as fit in memory.

A pass uses the dense weights in a known order, so they are prefetched, even across passes. An LRU cache would always
miss on this cyclic access pattern. Instead, a fixed subset spread evenly over the pass stays cached, and disk reads
overlap with computing it. Experts are read as soon as the router selects them. They get the space left over by the
dense weights, with one LRU cache per tensor.

The methods are called from one thread, and a thread pool does the reads.
"""

from __future__ import annotations

import itertools
from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor, wait
from dataclasses import dataclass, field
from typing import Final

from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.kernels.native import lazy_zeros
from meshd.inference.llama_engine.kernels.packed import PACKED_ROWS
from meshd.inference.llama_engine.weights.from_disk.tensors import Stripe
from meshd.system.disk import READERS
from meshd.vocabulary import MB

Load = Callable[[Stripe, int, Array], None]
"""A function that reads one stripe (a range of rows) of one weight matrix into a buffer."""

# At most this many uncached chunks of weights are prefetched. More buffers would gain nothing over using their memory
# as cache.
PREFETCH_CHUNKS: Final = 2 * READERS
# The cache's budget is rounded down to a multiple of this size.
_SPACE_STEP_BYTES: Final = 4 * MB
# The golden ratio is used to spread the cached chunks evenly over a pass. Its first n multiples, modulo 1, are evenly
# spaced for every n.
_GOLDEN: Final = 0.618_033_988_7


def buffer_bytes(stripe: Stripe) -> int:
    """Return the size in bytes of a buffer that holds the rows ``stripe`` of one weight matrix, including padding."""
    return (stripe.rows + -stripe.rows % PACKED_ROWS) * stripe.row_bytes


def _in_steps(space_bytes: int) -> int:
    return max(0, space_bytes - space_bytes % _SPACE_STEP_BYTES)


def allot(dense: Sequence[Stripe], experts: Sequence[Stripe], space_bytes: int) -> dict[Stripe, int]:
    """Divide ``space_bytes`` of cache among the stripes (row ranges) of the weight tensors.

    Returns how many matrices each stripe may cache: 0 or 1 for ``dense`` weights, which have priority, and a number of
    experts for the others. A dense stripe that is cached under one budget is also cached under any larger one.
    """
    quotas = dict.fromkeys((*dense, *experts), 0)
    for _, stripe in sorted(enumerate(dense), key=lambda numbered: numbered[0] * _GOLDEN % 1):
        space_bytes -= buffer_bytes(stripe)
        if space_bytes < 0:
            return quotas
        quotas[stripe] = 1
    left_bytes = sum(stripe.matrices * buffer_bytes(stripe) for stripe in experts)
    for stripe in experts:
        quotas[stripe] = min(stripe.matrices, stripe.matrices * space_bytes // left_bytes)
        space_bytes -= quotas[stripe] * buffer_bytes(stripe)
        left_bytes -= stripe.matrices * buffer_bytes(stripe)
    return quotas


@dataclass(frozen=True, slots=True)
class _Loading:
    buffer: Array
    done: Future[None]


@dataclass(slots=True)
class _StripeCache:
    """An LRU cache for one row range (stripe) of a weight tensor, with one entry for each matrix or expert."""

    quota: int = 0
    kept: OrderedDict[int, _Loading] = field(default_factory=OrderedDict)


class _ReadAhead:
    """Prefetches chunks of weights that are needed in a known order.

    Chunks that are not cached pass through a few buffers of ``slot_bytes``.
    """

    def __init__(
        self, start: Callable[[Stripe, int, Array], _Loading], shelves: dict[Stripe, _StripeCache], slot_bytes: int
    ) -> None:
        self._start = start
        self._stripe_caches = shelves
        self._free_slots = [lazy_zeros(slot_bytes) for _ in range(PREFETCH_CHUNKS)]
        self._slot_in_use: Array | None = None
        self._wanted: Iterator[tuple[Stripe, int]] = iter(())
        self._waiting: tuple[Stripe, int] | None = None  # The next chunk to prefetch waits here if no buffer was free.
        self._spared: Collection[int] = ()
        self._most = 0
        # The boolean is true if the chunk uses a prefetch buffer rather than a cache entry.
        self._coming: deque[tuple[Stripe, int, _Loading, bool]] = deque()

    def begin(self, pieces: Iterable[tuple[Stripe, int]], most: int, spared: Collection[int]) -> None:
        """Start prefetching the weight chunks ``pieces``, and stay at most ``most`` chunks ahead of the consumer.

        Cached matrices whose index is in ``spared`` are not evicted.
        """
        self.stop()
        self._wanted = iter(pieces)
        self._most = most
        self._spared = spared
        self._fill()

    def take(self) -> Array:
        """Return the next chunk, which is valid until the next call. Re-raises any error from reading it."""
        self._free_slot()
        self._fill()
        _, _, loading, has_slot = self._coming.popleft()
        self._slot_in_use = loading.buffer if has_slot else None
        loading.done.result()
        return loading.buffer

    def stop(self) -> None:
        """Cancel the pending reads. Afterwards no buffer is being written."""
        self._free_slot()
        for stripe, matrix, loading, has_slot in self._coming:
            if has_slot:
                self._free_slots.append(loading.buffer)
            if loading.done.cancel() and not has_slot:
                self._stripe_caches[stripe].kept.pop(matrix, None)
        wait([loading.done for _, _, loading, _ in self._coming if not loading.done.done()])
        self._coming.clear()
        self._wanted = iter(())
        self._waiting = None

    def close(self) -> None:
        """Free the buffers, which graph rules would otherwise keep alive."""
        self.stop()
        self._free_slots.clear()

    def _free_slot(self) -> None:
        if self._slot_in_use is not None:
            self._free_slots.append(self._slot_in_use)
            self._slot_in_use = None

    def _fill(self) -> None:
        while len(self._coming) < self._most and (piece := self._waiting or next(self._wanted, None)):
            self._waiting = None
            if loading := self._cached_chunk(*piece):
                self._coming.append((*piece, loading, False))
            elif self._free_slots:
                self._coming.append((*piece, self._start(*piece, self._free_slots.pop()), True))
            else:
                self._waiting = piece
                return

    def _cached_chunk(self, stripe: Stripe, matrix: int) -> _Loading | None:
        """Return a weight chunk's cache entry, and start reading the chunk if it is not cached yet.

        Returns None if the cache has no space for it.
        """
        shelf = self._stripe_caches[stripe]
        if matrix not in shelf.kept:
            oldest = next(iter(shelf.kept), None)
            if len(shelf.kept) < shelf.quota:
                buffer = lazy_zeros(buffer_bytes(stripe))
            elif oldest is not None and oldest not in self._spared:
                buffer = shelf.kept.pop(oldest).buffer
            else:
                return None
            shelf.kept[matrix] = self._start(stripe, matrix, buffer)
        return shelf.kept[matrix]


class WeightCache:
    """Prefetches and caches chunks of weights.

    ``load`` reads a chunk of at most ``largest_bytes``. Nothing is cached until `resize` sets a budget.
    """

    def __init__(self, load: Load, largest_bytes: int) -> None:
        self._load = load
        self._readers = ThreadPoolExecutor(READERS, "reader")
        self._stripe_caches: dict[Stripe, _StripeCache] = {}
        # Only weights that a pass has actually used get cache space, because requests may use only some of the layers.
        self._used_dense: dict[Stripe, None] = {}
        self._used_experts: dict[Stripe, None] = {}
        self._space_bytes = 0
        self._dense = _ReadAhead(self._start, self._stripe_caches, largest_bytes)
        self._experts = _ReadAhead(self._start, self._stripe_caches, largest_bytes)
        # These dense (non-expert) weights are prefetched in this order, repeating for every pass.
        self._order: Sequence[Stripe] = ()
        self._taken = 0  # The current forward pass has consumed this many entries of `_order`.

    @property
    def cached_bytes(self) -> int:
        return sum(len(shelf.kept) * buffer_bytes(stripe) for stripe, shelf in self._stripe_caches.items())

    def resize(self, space_bytes: int) -> None:
        """Set the cache's memory budget. This must not be called during a pass."""
        if (space_bytes := _in_steps(space_bytes)) != self._space_bytes:
            self._space_bytes = space_bytes
            self._stop()
            self._allot()

    def trim(self, space_bytes: int) -> None:
        """Lower the budget, even during a pass. A chunk that has been prefetched is freed only after its use."""
        if (space_bytes := _in_steps(space_bytes)) < self._space_bytes:
            self._space_bytes = space_bytes
            self._allot()

    def begin_pass(self, dense: Sequence[Stripe], experts: Sequence[Stripe]) -> None:
        """Start a forward pass that reads all ``dense`` weights in order, and may read any of the ``experts`` weights."""
        if not all(stripe in self._stripe_caches for stripe in itertools.chain(dense, experts)):
            self._used_dense |= dict.fromkeys(dense)
            self._used_experts |= dict.fromkeys(experts)
            self._stop()
            self._allot()
        if dense != self._order or self._taken != len(dense):
            self._order = dense
            self._dense.begin(((stripe, 0) for stripe in itertools.cycle(dense)), len(dense), (0,))
        self._taken = 0

    def next_dense(self) -> Array:
        """Return the next chunk of the dense (non-expert) weights. The buffer is valid until the next call."""
        self._taken += 1
        return self._dense.take()

    def want_experts(self, products: Sequence[Sequence[Stripe]], experts: Sequence[int]) -> None:
        """Start prefetching the selected experts.

        `next_expert` then returns their chunks ordered by matmul, then by expert, then by stripe.
        """
        self._experts.stop()
        for stripe in itertools.chain.from_iterable(products):
            kept = self._stripe_caches[stripe].kept
            for expert in kept.keys() & experts:
                kept.move_to_end(expert)
        pieces = [(stripe, expert) for stripes in products for expert in experts for stripe in stripes]
        self._experts.begin(pieces, len(pieces), frozenset(experts))

    def next_expert(self) -> Array:
        """Return the next chunk of an expert, which is valid until the next call."""
        return self._experts.take()

    def close(self) -> None:
        """Stop the reader threads and free the cached weights."""
        self._dense.close()
        self._experts.close()
        self._readers.shutdown()
        self._stripe_caches.clear()

    def _start(self, stripe: Stripe, matrix: int, buffer: Array) -> _Loading:
        return _Loading(buffer, self._readers.submit(self._load, stripe, matrix, buffer))

    def _stop(self) -> None:
        self._dense.stop()
        self._experts.stop()
        self._order = ()

    def _allot(self) -> None:
        for stripe, quota in allot(list(self._used_dense), list(self._used_experts), self._space_bytes).items():
            shelf = self._stripe_caches.setdefault(stripe, _StripeCache())
            shelf.quota = quota
            while len(shelf.kept) > quota:
                shelf.kept.popitem(last=False)
