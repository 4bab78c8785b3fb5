"""Runs this node's pipeline stages, as the trio I/O layer that executes the effects of `HopTable`.

This module owns the pending engine calls and the stages' timer. `hops` and `hop` make the decisions, and `streams`
transports the messages.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Final, NamedTuple, Protocol

import trio
from msgspec import Struct

from meshd.chain.effects import Abort, Begin, Compute, Forget, HopEffect, ReadLog, Send, SwapOut, TakeOver, Vacate
from meshd.chain.messages import Ask, ChainMessage, ForEntry, LossReason, Phase, Progress
from meshd.chain.prefix_cache.kv_space import KvLoad
from meshd.chain.relay.hops import CachedPrefix, HeldLayers, HopTable, KvHolder, LoggedRows, Missing, Outcome, RunFailed
from meshd.chain.streams import SessionStreams
from meshd.chain.transcript import Transcript
from meshd.errors import BadTensor, Busy, GrammarFailed, MeshdError, NeedRows, RangeNotHeld
from meshd.inference.engine import Computed, Engine, Opening, Ran, Restore, Run
from meshd.inference.served import ServedModel
from meshd.memory_ledger import is_low_on_memory
from meshd.signals import Signal
from meshd.ticks import tick
from meshd.vocabulary import FIRST_SPARE_GENERATION, LayerRange, ModelSpec, NodeId, Route, SessionId

# The stages' timeouts are checked at this interval while any session exists. It can be coarse because those timeouts
# last seconds.
TICK_S: Final = 0.5
# A stage that runs from disk sends keepalives to the entry node at this interval while it opens a session.
KEEPALIVE_INTERVAL_S: Final = 0.1
_NO_ENGINE: Final = RunFailed(LossReason.STALE, "this node holds no layers any more")


class RoomState(NamedTuple):
    """The result of a room-wide cache lookup: the best ``route``, its ``cached`` tokens, and the nodes' KV usage."""

    route: Route
    cached: int
    loads: Mapping[NodeId, KvLoad]


class StateSource(Protocol):
    """The interface through which a hop gets KV state that need not be computed again.

    `chain.prefix_cache.service.ReuseService` implements it.
    """

    @property
    def reuses_prompts(self) -> bool:
        """Whether a request may reuse the KV state of another request."""
        ...

    def copied(self, session: SessionId, layers: LayerRange) -> int:
        """Return how many tokens of a session's replicated KV cache for ``layers`` could be restored in a failover."""
        ...

    async def take_over(self, engine: Engine, ask: Restore) -> CachedPrefix:
        """Restore a session from its replicated KV cache, and look up any missing part of the prompt as `open` does."""
        ...

    def is_swappable(self, hop: KvHolder) -> bool:
        """Return whether `swap_out` would save this hop's KV cache."""
        ...

    async def swap_out(self, hops: Iterable[KvHolder]) -> None:
        """Save these hops' KV caches for a later `take_over`, as far as memory or the disk can hold them."""
        ...

    async def open(
        self, engine: Engine, opening: Opening, wanted: Transcript, alive: Callable[[], None]
    ) -> CachedPrefix:
        """Open a session in the engine with the longest prefix of ``wanted`` that is cached in the room.

        ``alive`` is called periodically as a keepalive.
        """
        ...

    async def route_to(self, spec: ModelSpec, wanted: Transcript, preferred: Route) -> RoomState:
        """Return the route that has cached the longest prefix of ``wanted``, or an empty route if some layer has none.

        A resumed response may run layers from disk if no in-memory replica has their KV state. In a tie, the
        ``preferred`` stages are chosen over nodes that hold a replica of their KV state.
        """
        ...


class _Stepped(Struct):
    run: Run
    result: Ran | MeshdError


class Relay:
    """Computes this node's layers for requests from any entry node.

    ``forgotten`` is called when a session ends on this node. ``reclaim`` requests more KV cache memory
    (`HopTable.reclaim`). It is used only if the node's context may have shrunk under a request: the node has spares, or
    a session that is already here may grow that long. Other requests can take another route.
    """

    def __init__(
        self,
        self_id: NodeId,
        served: ServedModel,
        *,
        forgotten: Callable[[SessionId], None],
        reclaim: Callable[[int], bool],
        max_sessions: int,
        max_computing: int,
    ) -> None:
        self.steps: Signal[[Run, Ran | MeshdError]] = Signal()
        self.states: StateSource | None = None
        self._served = served
        self._forgotten = forgotten
        self.hops = HopTable(self_id, max_sessions=max_sessions, max_computing=max_computing)
        self.hops.reclaim = lambda tokens: bool(served.spares or self.hops.longer_than(tokens - 1)) and reclaim(tokens)
        # For each session, this maps the id or cancel scope of each pending engine call to a function that cancels the
        # call.
        self._stops: dict[SessionId, dict[object, Callable[[], None]]] = {}
        self._effects: deque[HopEffect | _Stepped] = deque()
        self._carrying = False
        self._busy = trio.Event()
        self._nursery: trio.Nursery | None = None
        self._streams: SessionStreams | None = None

    @property
    def sessions(self) -> int:
        """The number of sessions with state at this node."""
        return len(self.hops)

    @property
    def running(self) -> int:
        """The number of sessions whose entry node is still connected."""
        return self.hops.running

    def serves(self, session: SessionId) -> bool:
        """Return whether this node runs a pipeline stage of ``session``."""
        return self.hops.entry_of(session) is not None

    async def run(
        self, streams: SessionStreams, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run this node's hops until cancelled."""
        self._streams = streams
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await self._keep_time()
            finally:
                self._nursery = None  # The node is stopping, so no further work is started.

    async def _keep_time(self) -> None:
        """Check the stages' timeouts periodically, sleeping while this node has no sessions."""
        while True:
            if not len(self.hops):
                self._busy = trio.Event()
                await self._busy.wait()
            await tick(TICK_S)
            self._carry(self.hops.tick(trio.current_time(), is_low_on_memory=is_low_on_memory()))

    def deliver(self, source: NodeId, message: ChainMessage) -> None:
        """Deliver a message to a local stage, or forward it if it is meant for the session's entry node."""
        if isinstance(message, ForEntry):
            entry = self.hops.entry_of(message.session)
            upstream = self.hops.upstream_of(message.session)
            if entry is not None and self._streams is not None and upstream != source:
                self._streams.send(entry, message, upstream)
            return
        served = self._served
        self.hops.held = _held_by(served, served.engine) if served.engine else None
        self.hops.spares = {generation: _held_by(served, engine) for generation, engine in served.spares.items()}
        self.hops.is_restarting = not served.engine and bool(served.stage.reason or served.stage.loading)
        self.hops.computing = len(self._stops)
        if isinstance(message, Ask):
            self.hops.engine_tick = sum(engine.health().tick for engine in served.engines)
            self.hops.is_frozen = served.engine is not None and served.engine.health().frozen
        self._carry(self.hops.receive(message, source, trio.current_time()))
        self._busy.set()

    def lost(self, session: SessionId, node: NodeId, why: LossReason, attempt: int | None) -> None:
        """Tell the hops of ``session`` that its streams cannot reach ``node``."""
        if node == self.hops.entry_of(session):
            self.hops.entry_gone(node, trio.current_time())
        self._carry(self.hops.unreachable(session, node, why, attempt))

    def reconnected(self, session: SessionId, node: NodeId) -> None:
        """Tell the session's stages that the connection to ``node`` was replaced, so messages may have been lost."""
        self._carry(self.hops.reconnected(session, node))

    def _carry(self, effects: Iterable[HopEffect | _Stepped]) -> None:
        """Execute effects in order. If executing one produces further effects, they are added to the end of the queue."""
        self._effects += effects
        if self._carrying:
            return
        self._carrying = True
        try:
            while self._effects:
                self._carry_out(self._effects.popleft())
        finally:
            self._carrying = False

    def _carry_out(self, effect: HopEffect | _Stepped) -> None:
        if self._streams is None or self._nursery is None:
            return
        match effect:
            case Send():
                self._streams.send(effect.to, effect.message, effect.via)
            case Compute():
                self._submit(effect)
            case Abort():
                if stop := self._take_stop(effect.session, effect.ticket):
                    stop()
            case _Stepped():
                self.steps.emit(effect.run, effect.result)
            case Begin() | ReadLog() | TakeOver():
                self._nursery.start_soon(self._work, effect, self._scope_for(effect.session))
            case SwapOut():
                self._nursery.start_soon(self._swap_out, effect.session, self._scope_for(effect.session))
            case Vacate(saved=()):
                self._vacate(effect)
            case Vacate():
                self._nursery.start_soon(self._save_and_vacate, effect, self._scope_for(effect.session))
            case Forget():
                self._forget(effect.session, effect.computed)

    def _scope_for(self, session: SessionId) -> trio.CancelScope:
        """Return a cancel scope that ends with the session, which may happen even before the scope's task runs."""
        scope = trio.CancelScope()
        self._stops.setdefault(session, {})[scope] = scope.cancel
        return scope

    def _engine_of(self, job: Begin | Compute | ReadLog | TakeOver) -> Engine | None:
        if isinstance(job, Begin):
            return self._served.engine_for(job.generation)
        hop = self.hops.hop(job.session, job.layers)
        return self._served.engine_for(hop.stage.generation) if hop else None

    def _submit(self, job: Compute) -> None:
        engine = self._engine_of(job)
        if engine is None:
            self._carry(self.hops.settle(job, _NO_ENGINE, trio.current_time()))
            return
        settled: list[Ran | MeshdError] = []

        def settle(result: Ran | MeshdError) -> None:
            settled.append(result)
            self._take_stop(job.session, job.ticket)
            outcome = result if isinstance(result, Ran) else _outcome_of_error(result)
            if self._streams is not None:
                self._streams.at_once(lambda: self._carry(self.hops.settle(job, outcome, trio.current_time())))
            if not job.run.is_draft_only:  # Notify observers only after the result has been sent on.
                self._carry([_Stepped(job.run, result)])

        stop = engine.submit(job.run, settle)
        if not settled:
            self._stops.setdefault(job.session, {})[job.ticket] = stop

    def _take_stop(self, session: SessionId, call: object) -> Callable[[], None] | None:
        stops = self._stops.get(session, {})
        stop = stops.pop(call, None)
        if not stops:
            self._stops.pop(session, None)
        return stop

    def _forget(self, session: SessionId, computed: Computed | None) -> None:
        for stop in self._stops.pop(session, {}).values():
            stop()
        for engine in self._served.engines:
            engine.drop(session, computed)
        self._forgotten(session)

    async def _swap_out(self, session: SessionId, scope: trio.CancelScope) -> None:
        await self._save(session, self.hops.holders(session), scope)
        self._carry(self.hops.swapped_out(session))

    async def _save_and_vacate(self, vacate: Vacate, scope: trio.CancelScope) -> None:
        await self._save(vacate.session, vacate.saved, scope)
        has_returned = any(each.stage.generation == vacate.generation for each in self.hops.holders(vacate.session))
        if not has_returned:
            self._vacate(vacate)

    async def _save(self, session: SessionId, hops: Iterable[KvHolder], scope: trio.CancelScope) -> None:
        with scope:
            try:
                if self.states is not None:
                    await self.states.swap_out(hops)
            finally:
                self._take_stop(session, scope)

    def _vacate(self, vacate: Vacate) -> None:
        if (engine := self._served.engine_for(vacate.generation)) is not None:
            engine.drop(vacate.session, Computed())

    async def _work(self, job: Begin | ReadLog | TakeOver, scope: trio.CancelScope) -> None:
        """Make one engine call and report its outcome to the hop table."""
        if scope.cancel_called:
            return
        with scope:
            try:
                if isinstance(job, Begin) and job.generation >= FIRST_SPARE_GENERATION:
                    outcome = await self._open_spare(job)
                else:
                    outcome = await self._ask_engine(job)
            finally:
                self._take_stop(job.session, scope)
        if scope.cancelled_caught:
            return
        self._carry(self.hops.settle(job, outcome, trio.current_time()))

    async def _open_spare(self, job: Begin) -> Outcome:
        """Open a session on an engine that runs its layers from disk (a spare).

        The engine may have to wake up first. Waiting for that is faster than repeating the prefill, so keepalives are
        sent to stop the entry node from timing out.
        """

        async def keep_waiting() -> None:
            while True:
                await trio.sleep(KEEPALIVE_INTERVAL_S)
                self._still_opening(job)

        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_waiting)
            outcome = await self._ask_engine(job)
            nursery.cancel_scope.cancel()
        return outcome

    async def _ask_engine(self, job: Begin | ReadLog | TakeOver) -> Outcome:
        engine = self._engine_of(job)
        outcome: Outcome
        try:
            if engine is None:
                outcome = _NO_ENGINE
            elif isinstance(job, TakeOver):
                outcome = await self.states.take_over(engine, job.restore) if self.states else CachedPrefix(0)
            elif isinstance(job, Begin) and self.states is not None and self._served.layout_of(engine):
                outcome = await self.states.open(engine, job.opening, job.wanted, partial(self._still_opening, job))
            elif isinstance(job, Begin):
                have, lost = await engine.open(job.opening)
                outcome = CachedPrefix(have, lost=lost)
            else:
                outcome = LoggedRows(await engine.boundary(job.session, job.layers, job.start, job.end))
        except MeshdError as error:
            outcome = _outcome_of_error(error)
        return outcome

    def _still_opening(self, job: Begin) -> None:
        """Send the entry a progress message, so that it keeps waiting for the prefix cache lookup (`Opened`)."""
        if (entry := self.hops.entry_of(job.session)) is not None:
            self._carry([Send(entry, Progress(job.session, job.attempt, 0, job.layers, Phase.COMPUTING, 0))])


def _held_by(served: ServedModel, engine: Engine) -> HeldLayers:
    info = engine.info
    row_bytes = 4 * info.spec.hidden_size  # A float32 value takes four bytes.
    return HeldLayers(
        info.spec.digest,
        info.layers,
        info.generation,
        info.deterministic,
        info.kv_tokens,
        row_bytes,
        info.needed,
        is_replicated=bool(served.layout_of(engine)),
    )


def _outcome_of_error(error: MeshdError) -> Missing | RunFailed:
    """Map an engine error to a hop outcome."""
    if isinstance(error, NeedRows):
        return Missing(error.have)
    why = {
        Busy: LossReason.FULL,
        RangeNotHeld: LossReason.STALE,
        BadTensor: LossReason.ROWS,
        GrammarFailed: LossReason.GRAMMAR,
    }
    return RunFailed(next((why[kind] for kind in why if isinstance(error, kind)), LossReason.ENGINE), error.message)
