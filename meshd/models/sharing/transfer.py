"""Transfers tensors from several peers in parallel, with resumption and work stealing.

Each peer is assigned one batch of missing tensors at a time.

1. If a peer fails, its batch is released, and another peer resumes after the bytes received. A peer that may only have
   a brief network outage is retried for `RECONNECT_TIMEOUT_S`.
2. An idle peer takes over from one running at less than half its rate.
3. If a corrupt tensor came from a single peer, that peer is reported and no longer used.
4. If a corrupt tensor came from several peers, none is blamed, and the tensor is fetched again from the start.

Tensors are requested in the order given. Writes run in threads, one chunk at a time. Large chunks use less CPU, but a
slow or failing peer is asked for small ones, which arrive within `STALLED_S`. StoreFull and StateError abort the
transfer. LinkLost is raised if no remaining peer can supply the rest.
"""

from __future__ import annotations

import math
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Final

import trio
from msgspec import structs

from meshd.errors import BadFrame, LinkLost, MeshdError, ModelRefused, StateError, StoreFull
from meshd.links.interface import Links, Stream
from meshd.models.sharing.messages import PART_TENSORS_CAP, FilePiece, PartsRequest
from meshd.models.storage.incoming_sidecar import IncomingSidecar
from meshd.models.storage.shard import IncomingShard, TensorRepair, WantedTensor
from meshd.reconnect import RECONNECT_TIMEOUT_S
from meshd.vocabulary import MB, NodeId

# A peer is assigned tensors in batches of about this size.
BATCH_BYTES: Final = 16 * MB
# A request fails if the peer sends nothing for this long.
STALLED_S: Final = 10.0
MAX_PEER_FAILURES: Final = 3  # A peer is dropped from the transfer after this many failures.
IDLE_S: Final = 5.0  # A peer takes over a slower peer's batch after being idle for this long.
# The delay before retrying a peer is this long, multiplied by its number of consecutive failures.
_PAUSE_S: Final = 0.5
# A peer that is slower than this is asked for small chunks.
_SLOW_BYTES_PER_S: Final = MB
_PROGRESS_INTERVAL_S: Final = (
    0.25  # Progress reports are rate-limited, because each may update the node's gossip advertisement.
)


@dataclass(frozen=True, slots=True)
class PeerSource:
    """A peer and the names of the tensors that it has."""

    node: NodeId
    names: frozenset[str]


@dataclass(slots=True)
class _Item:
    """A missing tensor. ``origins`` holds the nodes that sent its bytes so far, with "" for an earlier transfer."""

    name: str
    size_bytes: int
    have_bytes: int
    origins: set[str]
    taken: bool = False  # This is true while the tensor is assigned to a peer.

    @property
    def here(self) -> bool:
        return self.have_bytes == self.size_bytes


@dataclass(slots=True)
class _Batch:
    """One peer's current batch and its progress. Cancelling ``scope`` releases the batch."""

    items: list[_Item]
    began: float
    came_bytes: int = 0
    is_lost: bool = False  # This is true if a tensor in the batch failed verification and must start over.
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)

    def pace(self, now: float) -> float:
        """Return the batch's transfer rate in bytes per second."""
        return self.came_bytes / max(now - self.began, 1e-3)


class Transfer:
    """A single-use transfer of the files of the model with digest ``base``.

    ``on_liar`` is called for a node that sent corrupt data. ``has_outage`` returns whether a node is unreachable but
    expected to reconnect.
    """

    def __init__(
        self,
        shard: IncomingShard | TensorRepair | IncomingSidecar,
        wanted: Sequence[WantedTensor],
        base: str,
        links: Links,
        *,
        progress: Callable[[float], None],
        on_liar: Callable[[NodeId, str], None],
        has_outage: Callable[[NodeId], bool] = lambda _node: False,
    ) -> None:
        self._shard = shard
        self._base = base
        self._links = links
        self._progress = progress
        self._on_liar = on_liar
        self._has_brief_outage = has_outage
        self._items = [_Item(w.name, w.size_bytes, w.have_bytes, {""} if w.have_bytes else set()) for w in wanted]
        self._total = sum(item.size_bytes for item in self._items) or 1
        self._have_bytes = sum(item.have_bytes for item in self._items)
        self._running: dict[NodeId, _Batch] = {}
        # This maps each peer to the transfer rate of its last batch, in bytes per second.
        self._paces: dict[NodeId, float] = {}
        self._writing = trio.Lock()
        self._changed = trio.Event()
        self._why = "no peer has what is missing"
        self._reported_at = -math.inf
        self.received_bytes = 0

    async def run(self, sources: Sequence[PeerSource]) -> None:
        """Fetch all wanted tensors. Raises StoreFull, StateError, LinkLost."""
        fatal: list[MeshdError] = []

        async def work(source: PeerSource) -> None:
            try:
                await self._from(source)
            except (StoreFull, StateError) as error:
                fatal.append(error)
                nursery.cancel_scope.cancel()
            finally:
                self._wake()

        async with closed_in_thread(self._shard.close), trio.open_nursery() as nursery:
            for source in sources:
                nursery.start_soon(work, source)
        if fatal:
            raise fatal[0]
        missing = [item for item in self._items if not item.here]
        if missing:
            raise LinkLost(f"{len(missing)} tensors of {self._shard.manifest.spec.name} did not arrive: {self._why}")

    async def wait_for(self, names: Collection[str]) -> None:
        """Wait until all the named tensors have arrived."""
        items = [item for item in self._items if item.name in names]
        while not all(item.here for item in items):
            await self._changed.wait()

    async def _from(self, source: PeerSource) -> None:
        """Fetch tensors from one peer until it has none that are still needed."""
        failures = 0
        reconnect_until = math.inf
        while not all(item.here for item in self._items if item.name in source.names):
            changed = self._changed
            batch = self._take(source)
            if not batch:  # The remaining tensors are assigned to other peers, which may still fail.
                with trio.move_on_after(IDLE_S) as idle:
                    await changed.wait()
                if idle.cancelled_caught:
                    self._steal_slowest_batch(source)
                continue
            running = self._running[source.node] = _Batch(batch, trio.current_time())
            is_slow = failures > 0 or self._paces.get(source.node, math.inf) < _SLOW_BYTES_PER_S
            try:
                with running.scope:
                    await self._bring(source, batch, large=not is_slow)
                failures = 0
            except ModelRefused as error:
                self._why = error.message
                self._on_liar(source.node, error.message)
                return
            except (StoreFull, StateError):
                raise
            except MeshdError as error:  # The connection was lost, or the peer lacks the tensor or is too busy.
                self._why = error.message
                # Progress resets the failure count, because a poor link may drop several times during one
                # multi-gigabyte tensor.
                failures = 1 if running.came_bytes >= BATCH_BYTES and not running.is_lost else failures + 1
            finally:
                del self._running[source.node]
                self._paces[source.node] = running.pace(trio.current_time())
                self._put_back(batch)
            if failures == 1:
                reconnect_until = trio.current_time() + RECONNECT_TIMEOUT_S
            is_expected = self._has_brief_outage(source.node) and trio.current_time() < reconnect_until
            if failures >= MAX_PEER_FAILURES and not is_expected:
                return
            # This backs off after a failure. It also pauses after a batch was cancelled for being slow, so that a
            # faster peer can pick the batch up.
            await trio.sleep(_PAUSE_S * (min(failures, MAX_PEER_FAILURES) + running.scope.cancelled_caught))

    def _steal_slowest_batch(self, source: PeerSource) -> None:
        """Cancel the slowest running batch that the idle peer ``source`` could send more than twice as fast."""
        now, own = trio.current_time(), self._paces.get(source.node, math.inf)
        slower = [
            batch
            for batch in self._running.values()
            if now - batch.began >= IDLE_S and 2 * batch.pace(now) < own
            if any(item.name in source.names and not item.here for item in batch.items)
        ]
        if slower:
            min(slower, key=lambda batch: batch.pace(now)).scope.cancel()

    def _take(self, source: PeerSource) -> list[_Item]:
        batch: list[_Item] = []
        size = 0
        for item in self._items:
            if item.here or item.taken or item.name not in source.names:
                continue
            batch.append(item)
            item.taken = True
            size += item.size_bytes - item.have_bytes
            if size >= BATCH_BYTES or len(batch) == PART_TENSORS_CAP:
                break
        return batch

    def _put_back(self, batch: list[_Item]) -> None:
        for item in batch:
            item.taken = False
        self._wake()

    def _wake(self) -> None:
        self._changed.set()
        self._changed = trio.Event()

    # --- one batch ----------------------------------------------------------------------------------------------------

    async def _bring(self, source: PeerSource, batch: list[_Item], *, large: bool) -> None:
        link = await self._links.get(source.node)
        parts = [(item.name, item.have_bytes) for item in batch]
        stream: Stream = await link.open(PartsRequest(self._base, parts, large).message(), bulk=True)
        try:
            await stream.end()
            while not all(item.here for item in batch):
                with stalled():
                    message = await stream.receive()
                if message is None:
                    raise LinkLost("the peer ended the transfer early")
                index, at, data = structs.astuple(FilePiece.read_untrusted(message))
                if index >= len(batch):
                    raise BadFrame("received data that was not requested")
                await self._write(source, batch[index], at, data)
        finally:
            stream.cancel()

    async def _write(self, source: PeerSource, item: _Item, at: int, data: bytes) -> None:
        """Write a received chunk of a tensor. Raises ModelRefused if the tensor is corrupt and came only from ``source``."""
        if at != item.have_bytes:
            raise BadFrame(f"bytes of {item.name!r} came from {at}, {item.have_bytes} was next")
        item.origins.add(source.node)
        async with self._writing:
            try:
                await trio.to_thread.run_sync(self._shard.write, item.name, at, data)
            except ModelRefused:
                self._running[source.node].is_lost = True
                self._have_bytes -= item.have_bytes
                origins, item.origins, item.have_bytes = item.origins, set(), 0
                if origins == {source.node}:
                    raise
                raise LinkLost(
                    f"tensor {item.name!r} arrived corrupted from several peers; it is fetched again"
                ) from None
        item.have_bytes += len(data)
        self._running[source.node].came_bytes += len(data)
        self.received_bytes += len(data)
        self._have_bytes += len(data)
        if self._have_bytes == self._total or trio.current_time() >= self._reported_at + _PROGRESS_INTERVAL_S:
            self._reported_at = trio.current_time()
            self._progress(self._have_bytes / self._total)


@asynccontextmanager
async def closed_in_thread(close: Callable[[], None]) -> AsyncIterator[None]:
    """Call the blocking function ``close`` in a thread when the block exits, even if the block is cancelled."""
    try:
        yield
    finally:
        with trio.CancelScope(shield=True):
            await trio.to_thread.run_sync(close)


@contextmanager
def stalled() -> Iterator[None]:
    """Raise LinkLost if this block waits longer than `STALLED_S` for a peer."""
    try:
        with trio.fail_after(STALLED_S):
            yield
    except trio.TooSlowError:
        raise LinkLost(f"the peer sent nothing for {STALLED_S:g} s") from None
