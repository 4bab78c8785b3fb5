"""One model's embedding service: distributes this node's requests, and computes batches for peers.

Each batch uses one stream, which sends `PoolInputs` and receives the results. A request fails only if there is no
replica for `NO_REPLICA_TIMEOUT_S`, if it makes no progress for a long time, or if one batch repeatedly fails in engines.
Waiting for a replica that computes other requests counts as progress.
"""

from __future__ import annotations

import math
import struct
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import trio

from meshd.background_policy import Activity
from meshd.chain.embeddings.spread import BatchScheduler, Call, InputBatch, PoolReplica
from meshd.chain.routing.cost import Pace
from meshd.chain.routing.offline_holders import explained
from meshd.directory import Member, Roster
from meshd.errors import (
    BadFrame,
    BadTensor,
    CallerError,
    DeadlineExceeded,
    EngineFailed,
    LinkLost,
    MeshdError,
    NotReady,
    StageUnavailable,
)
from meshd.eventlog import EventLog
from meshd.inference.pooling import VALUE_BYTES, Pooling, PoolInputs, PoolProgress, TokenInput
from meshd.inference.served import ServedModel
from meshd.inference.worker.calls.messages import Rows
from meshd.links.interface import Links, Message, Stream
from meshd.signals import Signal
from meshd.vocabulary import Loading, NodeId

# A waiting request checks at least this often for failed replicas, overdue batches and timeouts.
POLL_S: Final = 0.1
# A request fails after no replica has been available for this long. The delay gives an engine time to restart, or
# another node time to load the model.
NO_REPLICA_TIMEOUT_S: Final = 15.0
# A request fails after this long without progress, plus the slowest replica's time for the longest input.
STALL_TIMEOUT_S: Final = 120.0
_PROGRESS_INTERVAL_S: Final = STALL_TIMEOUT_S / 12  # A replica checks its engine for progress at this interval.
# A request fails once one of its batches has caused this many engine failures, plus one per replica. The limit stops a
# bad input from crashing engines repeatedly.
MAX_ENGINE_FAILURES: Final = 3
_MAX_SLOWDOWN: Final = 20.0  # A long input on a busy device may be this many times slower than advertised.
_RELAY_S_PER_TOKEN: Final = 1e-6  # This small penalty for peers breaks ties in favour of the local node.


@dataclass(frozen=True, slots=True)
class EmbeddingRecord:
    """The size, duration and outcome of a completed embedding request.

    ``outcome`` is "finished", "cancelled" or an error code.
    """

    outcome: str
    inputs: int
    tokens: int
    took_s: float


class EmbeddingService:
    """Computes embeddings on the replicas of one model.

    ``running`` counts the batches in the local engine, and ``in_flight`` counts the requests that this node owns.
    """

    def __init__(self, roster: Roster, log: EventLog, links: Links, *, served: ServedModel) -> None:
        self._roster, self._log, self._links, self._served = roster, log, links, served
        self._queued = Counter[NodeId]()  # This counts the tokens queued on each replica.
        self._advanced_at: dict[NodeId, float] = {}  # This is the last time that each replica was seen to compute.
        self._retried = self._hedged = 0
        self.in_flight = self.running = 0
        self.ended: Signal[[EmbeddingRecord]] = Signal()

    @property
    def counters(self) -> Mapping[str, int]:
        """The counts of retried and hedged batches, for ``/status``."""
        return {"batches_retried": self._retried, "batches_hedged": self._hedged} if self._served.embedder else {}

    async def serve(self, _peer: NodeId, message: Message, stream: Stream) -> None:
        """Compute a batch for a peer, unless the peer cancels it first."""
        ask, outcome = PoolInputs.read_untrusted(message), None

        async def watch() -> None:
            try:
                while await stream.receive() is not None:
                    pass
            except MeshdError:
                nursery.cancel_scope.cancel()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(watch)
            if ask.progress:
                nursery.start_soon(self._watch_engine, stream)
            outcome = await self._outcome(self._roster.self_id, ask)
            nursery.cancel_scope.cancel()
        if isinstance(outcome, MeshdError):
            raise outcome
        if outcome is not None:
            await stream.send(Rows(outcome).message())
            await stream.end()

    async def pool(self, inputs: Sequence[TokenInput], tenant: str) -> list[bytes]:
        """Compute the inputs on the room's replicas, and return each one's result as float32.

        Raises StageUnavailable, DeadlineExceeded, EngineFailed, BadTensor.
        """
        request, began = _Request(inputs, tenant), trio.current_time()
        self.in_flight += 1
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._watch_engine)
                await self._drive(request, nursery)
                nursery.cancel_scope.cancel()
        finally:
            self.in_flight -= 1
            outcome = request.error.code if request.error else "finished" if request.spread.done else "cancelled"
            tokens = sum(each.tokens for each in inputs)
            self.ended.emit(EmbeddingRecord(outcome, len(inputs), tokens, trio.current_time() - began))
        if request.error is not None:
            raise request.error
        return request.results

    async def _watch_engine(self, requester: Stream | None = None) -> None:
        """Note each interval in which the local engine has computed tokens for any request, and tell ``requester``."""
        before = None
        while True:
            await trio.sleep(_PROGRESS_INTERVAL_S)
            engine = self._served.engine
            tokens = engine.health().counters.get("rows", 0) if engine else 0
            if before is not None and tokens > before:
                self._note_progress(self._roster.self_id)
                if requester is not None:
                    with suppress(MeshdError):  # `serve` notices a broken stream itself.
                        await requester.send(PoolProgress().message())
            before = tokens

    def _note_progress(self, node: NodeId) -> None:
        self._advanced_at[node] = trio.current_time()

    async def _drive(self, request: _Request, nursery: trio.Nursery) -> None:
        spread, scopes = request.spread, dict[Call, trio.CancelScope]()
        while not spread.done and request.error is None:
            now, replicas = trio.current_time(), self._replicas()
            for call in [call for call in spread.calls if self._is_gone(call[1])]:
                self._failed(request, call, LinkLost("it has left the room"))
            for call in [call for call in scopes if call not in spread.calls]:
                scopes.pop(call).cancel()
            for call in spread.assign(replicas, now):
                self._hedged += any(batch == call[0] for batch, _ in scopes)
                # Count the tokens now, because another request may be scheduled before this call starts.
                self._queued[call[1]] += call[0].tokens
                scopes[call] = trio.CancelScope()
                nursery.start_soon(self._call, request, call, scopes[call])
            request.error = self._overdue(request, replicas, now)
            request.news = trio.Event()
            with trio.move_on_after(POLL_S):
                await request.news.wait()

    def _overdue(self, request: _Request, replicas: Sequence[PoolReplica], now: float) -> MeshdError | None:
        spec, members = self._served.spec, self._roster.directory.members.values()
        if spec is None:
            return NotReady("this node no longer serves the model")
        fitting = [replica for replica in replicas if replica.longest >= request.longest]
        loads = {(m.node_id, m.advert.offer.loading) for m in members if self._offers(m) and m.advert.offer.loading}
        if loads - request.loads:
            # Reset the stall timer only for a loading state that has not been seen before. A load that keeps failing
            # and restarting repeats its states, and must not count as progress.
            request.loads, request.moved_at = (
                request.loads | loads,
                now,
            )
        if not isinstance(request.last_failure, CallerError):  # A batch that is always rejected must still time out.
            for _, node in request.spread.calls:
                request.moved_at = max(request.moved_at, self._advanced_at.get(node, -math.inf))
        if fitting or loads or request.spread.calls:
            request.served_at = now
        if now - request.served_at > NO_REPLICA_TIMEOUT_S:
            return explained(StageUnavailable([spec.whole]), self._roster.directory, spec.digest)
        limit_s = STALL_TIMEOUT_S + _MAX_SLOWDOWN * request.longest * max(
            (replica.token_s for replica in fitting), default=0.0
        )
        if now - request.moved_at > limit_s:
            return request.last_failure or DeadlineExceeded(f"no replica of {spec.name} answered in {limit_s:.0f} s")
        return None

    async def _call(self, request: _Request, call: Call, scope: trio.CancelScope) -> None:
        batch, node = call
        try:
            with scope:
                ask = PoolInputs(tuple(request.inputs[batch.start : batch.end]), request.tenant, progress=True)
                outcome = await self._outcome(node, ask)
                if call in request.spread.calls:
                    self._settle(request, call, outcome)
        finally:
            self._queued -= Counter({node: batch.tokens})
            request.news.set()

    def _settle(self, request: _Request, call: Call, outcome: bytes | MeshdError) -> None:
        batch, embedder = call[0], self._served.embedder
        try:
            if isinstance(outcome, MeshdError):
                raise outcome
            results = results_untrusted(outcome, batch.end - batch.start, embedder.dimensions if embedder else 0)
        except MeshdError as error:
            self._failed(request, call, error)
        else:
            request.results[batch.start : batch.end], request.moved_at = results, trio.current_time()
            request.spread.answered(batch)
            self._note_progress(call[1])

    def _failed(self, request: _Request, call: Call, error: MeshdError) -> None:
        batch, node = call
        request.spread.failed(call, trio.current_time())
        request.last_failure = error
        request.failures[batch] += isinstance(error, EngineFailed | BadTensor)
        if request.failures[batch] >= MAX_ENGINE_FAILURES + len(self._replicas()):
            request.error = error
        self._retried += 1
        if node not in request.blamed:
            request.blamed.add(node)
            name = self._roster.directory.label(node)
            text = f"a batch of {name} is computed again: {error.message}"
            self._log.emit("retry", text=text, peer=node, peer_name=name, reason=error.message)

    async def _outcome(self, node: NodeId, ask: PoolInputs) -> bytes | MeshdError:
        try:
            return await (self._compute(ask) if node == self._roster.self_id else self._ask(node, ask))
        except MeshdError as error:
            return error

    async def _compute(self, ask: PoolInputs) -> bytes:
        engine = self._served.engine
        if engine is None or not engine.info.pools or not isinstance(engine, Pooling):
            raise NotReady("this node does not hold the model now")
        self.running += 1
        try:
            with self._served.background.during(Activity.COMPUTE):
                return await engine.pool(ask)
        finally:
            self.running -= 1

    async def _ask(self, node: NodeId, ask: PoolInputs) -> bytes:
        stream = await (await self._links.get(node)).open(ask.message())
        try:
            while (answer := await stream.receive()) is not None and answer.kind == PoolProgress.KIND:
                self._note_progress(node)
        finally:
            stream.cancel()
        if answer is None:
            raise BadFrame("the node ended a batch without an answer")
        return Rows.read_untrusted(answer).rows

    def _offers(self, member: Member) -> bool:
        offer, spec = member.advert.offer, self._served.spec
        return (
            spec is not None and offer.digest == spec.digest and bool(offer.task) and not self._is_gone(member.node_id)
        )

    def _is_gone(self, node: NodeId) -> bool:
        member = self._roster.directory.get(node)
        return member is None or not member.is_here or member.admitted is False

    def _replicas(self) -> list[PoolReplica]:
        found = []
        for member in self._roster.directory.members.values():
            if member.routable and self._offers(member):
                offer, node = member.advert.offer, member.node_id
                token_s = Pace.advertised(member).prefill_s(offer.num_layers, 1)
                token_s += _RELAY_S_PER_TOKEN * (node != self._roster.self_id)
                suspect = member.is_suspect
                found.append(PoolReplica(node, token_s, offer.kv_tokens, self._queued[node], suspect))
        return found


class _Request:
    """The state of one embedding request on its entry node."""

    def __init__(self, inputs: Sequence[TokenInput], tenant: str) -> None:
        self.inputs, self.tenant = inputs, tenant
        lengths = [each.tokens for each in inputs]
        self.spread, self.longest = BatchScheduler(lengths), max(lengths, default=0)
        self.results = [b""] * len(inputs)
        self.news = trio.Event()
        self.served_at = trio.current_time()  # This is the last time that a replica was available.
        self.moved_at = self.served_at  # This is the last time that its replica or a model load advanced.
        self.loads: set[tuple[NodeId, Loading]] = set()
        self.failures = Counter[InputBatch]()
        self.blamed: set[NodeId] = set()
        self.last_failure: MeshdError | None = None
        self.error: MeshdError | None = None  # Setting this fails the request.


def results_untrusted(body: bytes, count: int, dimensions: int) -> list[bytes]:
    """Split a batch's output into one vector per input.

    Raises BadTensor unless there are ``count`` vectors of ``dimensions`` finite values each.
    """
    size = dimensions * VALUE_BYTES
    if not size or len(body) != count * size:
        raise BadTensor(f"{len(body)} bytes are not {count} results of {dimensions} values")
    results = [body[at : at + size] for at in range(0, len(body), size)]
    if not all(math.isfinite(sum(struct.unpack(f"<{dimensions}f", result))) for result in results):
        raise BadTensor("results that are not finite")
    return results
