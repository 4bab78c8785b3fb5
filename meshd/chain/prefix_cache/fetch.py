"""Fetches a hop's KV state from the nodes that have its layers cached.

The layer ranges (parts) are fetched in parallel and restored incrementally, so a fetch of any length needs little extra
memory. Recurrent state is usable only when complete, and all its parts must end at the same position, so those are
fetched sequentially.

A fetch continues only while positions arrive faster than the local engine could compute them. Recurrent state comes
last, and may use up the time saved so far.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from itertools import combinations
from typing import Final, NamedTuple

import trio

from meshd.chain.prefix_cache import thresholds
from meshd.chain.replication.placement import KvLocation
from meshd.chain.transcript import BLOCK_TOKENS
from meshd.errors import MeshdError
from meshd.inference.engine import EngineInfo
from meshd.models.sizes.kv_budget import token_bytes
from meshd.vocabulary import MB, LayerRange, NodeId

# Fetching KV state from peers may fall behind local recomputation by this fraction of the recomputation time before it
# is abandoned.
GRACE_FRACTION: Final = 0.25
# This caps how far a KV cache fetch may fall behind recomputation, and how long a lookup waits for peers. Twice this
# value must stay below the entry node's lookup timeout.
STALL_S: Final = 5.0
# Fetched KV state is moved into the session each time that about this many bytes have arrived.
SPAN_BYTES: Final = 8 * MB

Parts = Sequence[tuple[LayerRange, KvLocation]]
FetchPart = Callable[[LayerRange, KvLocation], Awaitable[None]]


class FetchFailure(NamedTuple):
    """The reason why a fetch from ``node`` was incomplete."""

    node: NodeId
    reason: str


def _can_fetch_in_parallel(parts: Parts, here: NodeId) -> bool:
    """Return whether the KV state of all layer ranges in ``parts`` can be fetched in parallel.

    A peer sends only one range at a time. The local node, ``here``, can supply several at once if their layers do not
    overlap.
    """
    pairs = combinations((place for _, place in parts), 2)
    at_one_node = [(one, other) for one, other in pairs if one.node == other.node]
    return all(one.node == here and not one.layers.overlaps(other.layers) for one, other in at_one_node)


class SpanFetch:
    """Coordinates the ``parts`` (layer ranges) of one fetch of positions ``[start, end)``.

    ``restore`` moves received state into the session. ``have`` is each part's progress, ``end`` is lowered if a part
    ends early, and ``failure`` is the first failure. A failover always gets the longest grace period, because its peer
    is usually busy with the same failure, and may be slow to start.
    """

    def __init__(
        self,
        info: EngineInfo,
        parts: Parts,
        start: int,
        end: int,
        *,
        here: NodeId,
        restore: Callable[[int], Awaitable[None]],
        is_failover: bool,
    ) -> None:
        layers = LayerRange(parts[0][0].start, parts[-1][0].end)
        self.have = {part: start for part, _ in parts}
        self.end = end
        self.failure: FetchFailure | None = None
        self._info = info
        self._parts = parts
        self._restore = restore
        self._under_way: dict[LayerRange, NodeId] = {}
        self._restored = start
        self._restoring = trio.Lock()
        self._here = here
        self._is_parallel = not info.snapshot_bytes and _can_fetch_in_parallel(parts, here)
        self._span = max(BLOCK_TOKENS, SPAN_BYTES // token_bytes(info.spec, layers))
        grace_s = max(thresholds.FETCH_S, GRACE_FRACTION * info.prefill_s_per_token(layers) * (end - start))
        self._grace_s = STALL_S if is_failover else min(STALL_S, grace_s)
        self._due = math.inf
        self._race = trio.CancelScope()
        self._advanced = trio.Event()

    @property
    def reached(self) -> int:
        """The token position up to which the KV state of every layer range has been received."""
        return min(self.end, *self.have.values())

    async def run(self, bring: FetchPart) -> set[NodeId]:
        """Fetch the KV state of each layer range by calling ``bring``, and load it into the session.

        Returns the peers that were too slow. Raises MeshdError.
        """
        if any(place.node != self._here for _, place in self._parts):
            self._due = self._race.deadline = trio.current_time() + self._grace_s
        with self._race:
            async with trio.open_nursery() as nursery:
                for part, place in self._parts:
                    if self._is_parallel:
                        nursery.start_soon(self._bring, bring, part, place)
                    elif self.end > self._restored:
                        await self._bring(bring, part, place)
        if self.reached > self._restored:
            await self._restore(self.reached)
        if not self._under_way:
            return set()
        slowest = min(self._under_way, key=lambda part: self.have[part])
        node = self._under_way[slowest]
        self.failure = self.failure or FetchFailure(node, "fetching the KV cache was slower than recomputing it")
        return {node} - {self._here} if self.have[slowest] < self.end else set()

    def explain(self, offered: int, taken: int) -> FetchFailure | None:
        """Return why only ``taken`` of the ``offered`` cached tokens were restored.

        Returns None if the difference is due only to rounding down to a whole block.
        """
        if self.failure and taken < offered:
            return self.failure
        if offered - taken < BLOCK_TOKENS:
            return None
        if self.reached < offered:
            _, place = min(self._parts, key=lambda pair: self.have[pair[0]])
            return FetchFailure(place.node, "the rest was evicted, or had no checkpoint")
        return FetchFailure(self._here, "the session had begun meanwhile, or could not start from that state")

    async def _bring(self, bring: FetchPart, part: LayerRange, place: KvLocation) -> None:
        self._under_way[part] = place.node
        try:
            await bring(part, place)
        except MeshdError as error:  # The remaining positions are recomputed.
            self.failure = self.failure or FetchFailure(place.node, error.message)
        del self._under_way[part]
        self.end = min(self.end, self.have[part])
        self._wake()

    async def arrived(self, part: LayerRange, have: int) -> bool:
        """Record that ``have`` tokens of the layer range ``part`` have arrived, and wait for slower ranges to catch up.

        Returns False if no more data is needed for this range.
        """
        self._due += (have - self.have[part]) * self._info.prefill_s_per_token(part)
        self.have[part] = have
        self._wake()
        if self._is_parallel and self.reached >= self._restored + self._span:
            await self._restore_span()
        self._reset_deadline()
        while self._is_parallel and self.reached + self._span < have < self.end:
            await self._advanced.wait()
        return have < self.end or bool(self._info.snapshot_bytes)

    async def _restore_span(self) -> None:
        """Move into the session the KV state of the tokens that have arrived for every layer range.

        This time does not count against the fetch's deadline. It may be spent growing the KV pool, which recomputing
        would have to do too.
        """
        began = trio.current_time()
        position = self.reached
        self._restored = position
        self._race.deadline = math.inf
        try:
            async with self._restoring:
                await self._restore(position)
        finally:
            self._due += trio.current_time() - began
            self._reset_deadline()

    def _reset_deadline(self) -> None:
        if self._due < math.inf and not self._restoring.locked():
            self._race.deadline = min(self._due, trio.current_time() + 2 * self._grace_s)

    def _wake(self) -> None:
        self._advanced.set()
        self._advanced = trio.Event()
