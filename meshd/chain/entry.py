"""The entry side of a node: runs requests. A trio shell around `session.Session`.

Owns the tasks of a request (its timer, its watched links) and the queue of events to its client. Implements
`chain.request.Chain`. Requests run in the service's nursery, not the client's. A client that leaves cancels its request. Errors
reach the client without an exception group.

A request without a live route waits up to a second if the missing layers are about to be proven. One with a deadline waits until
then while nodes load them. ``stateless`` requests run each token as a session of its own, so a token's loss costs a token's time
and no hop keeps anything.
"""

from __future__ import annotations

import logging
import math
import random
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Final

import trio

from meshd.chain.affinity import goes_back
from meshd.chain.context import AnnouncedContext, best_route
from meshd.chain.drafts.guesses import DraftSource
from meshd.chain.drafts.pass_costs import RowCost
from meshd.chain.drafts.pipeline import Speculation
from meshd.chain.effects import Emit, Fail, Failover, Finish, Recovered, Send, SessionEffect, Watch
from meshd.chain.messages import ChainMessage, LossReason, Lost
from meshd.chain.places import Places
from meshd.chain.prewarm import Prewarmer
from meshd.chain.relay import StateSource
from meshd.chain.replicas import DirectoryReplicas, LoadingPace, arriving, blind_nodes, undecided, unguided_exits
from meshd.chain.request import (
    Closed,
    Event,
    Events,
    Finished,
    GenerationRequest,
    NextTurn,
    Observed,
    Recovery,
    RouteUse,
    Started,
    Timings,
    Tokens,
)
from meshd.chain.routing.bandit import label
from meshd.chain.routing.gone import explained
from meshd.chain.routing.planner import PlannedRoute, Planner
from meshd.chain.routing.splits import Guessing, RequestShape, can_split
from meshd.chain.session import PENDING_S, RETRY_S, Session
from meshd.chain.steps import ASKED_TOKENS, RESERVE_TOKENS, Unfinished, lone_chunk_rows, pack_ids, tenant_key
from meshd.chain.streams import SessionStreams
from meshd.chain.transcript import Transcript
from meshd.directory import Directory, Roster
from meshd.errors import (
    Busy,
    CallerError,
    ContextLengthExceeded,
    DeadlineExceeded,
    MeshdError,
    NotReady,
    StageUnavailable,
)
from meshd.eventlog import EventLog
from meshd.inference.served import ServedModel
from meshd.links.interface import Links
from meshd.models.dtypes import GGUF, chunk_rows_of
from meshd.signals import Signal
from meshd.vocabulary import ModelSpec, NodeId, Route, SessionId

log = logging.getLogger(__name__)

EVENT_SLACK: Final = 16  # queue slots for events other than tokens
SETTLE_S: Final = 15.0  # an election takes 2 to 4 s, on a busy device several times that
DEAF_S: Final = 0.75  # watched nodes answer a PING every 0.25 s


@dataclass(frozen=True, slots=True)
class EntryParts:
    """An entry's dependencies."""

    self_id: NodeId
    links: Links
    planner: Planner
    roster: Roster
    served: ServedModel
    log: EventLog
    rng: random.Random
    max_sessions: int
    drafts: Sequence[DraftSource]
    guessing: Callable[[], Guessing]


class _Answer:
    """One request as its client sees it: an iterator of events."""

    def __init__(self, session: SessionId, request: GenerationRequest, spec: ModelSpec, observed: Observed) -> None:
        self._observed = observed
        self.finished = False
        self.session = session
        self.request = request
        self.spec = spec
        self.scope = trio.CancelScope()
        self.began = trio.current_time()
        self.token_times: list[float] = []
        self.recoveries: list[Recovery] = []
        self.stopped = False
        self.waits_for_load = False  # missing layers were seen loading: wait for their proof too
        self.settles_by = self.began + SETTLE_S  # until then a node without layers may begin to load some
        self.on_stop: Callable[[], None] = _nothing
        self._put, self._take = trio.open_memory_channel[Event | MeshdError](request.max_tokens + EVENT_SLACK)

    def started(self, planned: PlannedRoute) -> None:
        """Emit `Started` with the route."""
        self.put(Started(self.session, planned.hops, RouteUse(planned.mode, planned.signature)))

    def stop(self) -> None:
        """`Events.stop`: stop generating, but still report."""
        self.stopped = True
        self.on_stop()

    def put(self, event: Event | MeshdError) -> None:
        """Hand an event to the client. The queue has room for every token of the request."""
        self._put.send_nowait(event)

    def close(self) -> None:
        """No more events."""
        self._put.close()

    def __aiter__(self) -> AsyncIterator[Event]:
        return self

    async def __anext__(self) -> Event:
        try:
            event = await self._take.receive()
        except trio.EndOfChannel:
            raise StopAsyncIteration from None
        if isinstance(event, MeshdError):
            raise event
        self.finished = isinstance(event, Finished)
        self._observed.emit(event)
        return event

    def left_s(self) -> float | None:
        """Return the time to the deadline, or None without one."""
        whole_s = self.request.deadline_s
        return None if whole_s is None else max(0.0, self.began + whole_s - trio.current_time())

    def timings(self) -> Timings:
        """Return the timings so far. If all tokens arrived at once, the rate is over the total time."""
        now, times = trio.current_time(), self.token_times
        whole_s, rest_s = now - self.began, times[-1] - times[0] if times else 0.0
        return Timings(
            ttft_ms=(times[0] - self.began) * 1000.0 if times else 0.0,
            total_ms=whole_s * 1000.0,
            tokens_per_s=(len(times) - 1) / rest_s if rest_s > 0.0 else len(times) / whole_s if whole_s > 0.0 else 0.0,
        )


def _nothing() -> None:
    """Nothing runs that could be stopped."""


def _prompt_hash(request: GenerationRequest, spec: ModelSpec) -> int:
    return hash((spec.digest, request.tenant, request.prompt))


def _chunk_rows(spec: ModelSpec, directory: Directory) -> int:
    block_rows = chunk_rows_of(spec.dtype)
    holders = directory.holders(spec.digest)
    if spec.dtype not in GGUF or len(holders) != 1:
        return block_rows
    return lone_chunk_rows(block_rows, holders[0].advert.capability.layer_ms_64 * spec.num_layers / 1000.0)


def _head_layers(spec: ModelSpec) -> float:
    return spec.head_bytes / max(1, spec.layer_bytes[-1])


class _Driven:
    """One session core with what its shell needs."""

    def __init__(self, core: Session, answer: _Answer, nursery: trio.Nursery) -> None:
        self.core = core
        self.answer = answer
        self.nursery = nursery
        self.began = trio.current_time()
        self.watched: set[NodeId] = set()
        self.finished: str | None = None
        self.failure: MeshdError | None = None
        self.changed = trio.Event()
        self.waits_until = math.inf


class Entry:
    """Runs requests of this node's clients."""

    def __init__(self, parts: EntryParts) -> None:
        self._parts = parts
        self._driven: dict[SessionId, _Driven] = {}
        self._places = Places(parts.max_sessions)
        self.context = AnnouncedContext()
        parts.roster.changed.subscribe(self._look)
        self._nursery: trio.Nursery | None = None
        self._streams: SessionStreams | None = None
        self.states: StateSource | None = None
        self._unfinished = Unfinished()
        self._prewarmer = Prewarmer(parts.roster, lambda: self.in_flight > 0, self._read_only)
        self._pace = LoadingPace()
        self._row_cost = RowCost()
        self.requests: Signal[[GenerationRequest, Observed]] = Signal()
        self.counters: Counter[str] = Counter()

    @property
    def in_flight(self) -> int:
        """Number of running requests."""
        return len(self._places)

    def context_length(self, spec: ModelSpec) -> int:
        """The most tokens that a prompt and its answer may have together."""
        return self.context.tokens(self._parts.roster.directory, spec, trio.current_time())

    def _look(self, directory: Directory) -> None:
        if self._nursery is not None and (spec := self._parts.served.spec) is not None:
            self.context.look(directory, spec, trio.current_time())

    @property
    def deaf(self) -> bool:
        """True if this node seems partitioned: requests wait for several peers and all are silent. Abandoned attempts do not
        count."""
        awaited = {node for driven in self._driven.values() for node in driven.core.nodes} - {self._parts.self_id}
        if len(awaited) < 2:
            return False  # a single silent peer counts as that peer's fault
        links = [link for node in awaited if (link := self._parts.links.live(node)) is not None]
        heard = max(driven.began for driven in self._driven.values())
        return trio.current_time() > max([heard, *(link.last_heard for link in links)]) + DEAF_S

    def serves(self, session: SessionId) -> bool:
        """True while a request of this entry runs as that session."""
        return session in self._driven

    async def run(
        self, streams: SessionStreams, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Serve until cancelled."""
        self._streams = streams
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await trio.sleep_forever()
            finally:
                self._nursery = None  # no more requests

    @asynccontextmanager
    async def generate(self, request: GenerationRequest) -> AsyncIterator[Events]:
        """Run ``request`` in this context. Caller errors are raised here, mesh errors by the iterator."""
        observed: Observed = Signal()
        self.requests.emit(request, observed)
        outcome = "cancelled"
        try:
            answer = self._begin(request, observed)
            try:
                yield answer
            finally:
                answer.scope.cancel()
            outcome = "finished" if answer.finished else outcome
        except MeshdError as error:
            outcome = error.code
            raise
        finally:
            observed.emit(Closed(outcome))

    def _begin(self, request: GenerationRequest, observed: Observed) -> _Answer:
        if self._nursery is None:
            raise NotReady("the chain is not running yet")
        spec = self._parts.served.spec
        if spec is None:
            raise NotReady("this node knows no model yet")
        request = self._checked(request, spec)
        request = replace(request, rank=self._places.take(request.tenant, time.time()))
        answer = _Answer(self._new_id(), request, spec, observed)
        self._prewarmer.give_way()
        self._nursery.start_soon(self._run_answer, answer)
        return answer

    def prewarm(self, next_turn: NextTurn) -> None:
        """`Chain.prewarm`."""
        if self._nursery is not None:
            self._prewarmer.start(self._nursery, next_turn)

    async def _read_only(self, request: GenerationRequest) -> None:
        """Run a request that has no client, and so takes no place."""
        members = [self._parts.roster.directory.get(node) for node in request.pinned]
        if len(members) > 1 and all(member and can_split(member) for member in members):
            request = replace(request, pinned=())  # nodes alone do not name a split; it is found by its state
        if (spec := self._parts.served.spec) is not None:
            answer = _Answer(self._new_id(), self._checked(request, spec), spec, Signal())
            await self._one_session(answer, answer.request, answer.session)

    def deliver(self, source: NodeId, message: ChainMessage) -> bool:
        """Deliver a message to its session; return False if that is unknown."""
        driven = self._driven.get(message.session)
        if driven is None:
            return False
        if isinstance(message, Lost) and message.why is LossReason.ROWS and message.node in driven.core.nodes:
            self._parts.log.emit("bad_rows", peer=message.node, by=source, reason=message.detail)
        self._carry(driven, driven.core.receive(message, source, trio.current_time()))
        return True

    def lost(self, session: SessionId, node: NodeId, why: LossReason, attempt: int | None) -> None:
        """Handle an unreachable ``node``. Without an attempt, leave the report to its watch."""
        driven = self._driven.get(session)
        if driven is not None and attempt is not None:
            self._carry(driven, driven.core.unreachable(node, why, trio.current_time(), attempt=attempt))

    # --- a request ----------------------------------------------------------------------------------------------------

    def _checked(self, request: GenerationRequest, spec: ModelSpec) -> GenerationRequest:
        """Validate the request and cap ``max_tokens`` to the context."""
        if not request.prompt:
            raise CallerError("an empty prompt has no next token", param="prompt")
        if request.max_tokens < 1:
            raise CallerError("max_tokens must be at least 1", param="max_tokens")
        beyond = sum(not 0 <= i < spec.vocab_size for i in (*request.prompt, *request.forced))
        if beyond != sum(tile.n for tile in request.pictures.tiles):
            raise CallerError(f"token ids of {spec.name} are 0..{spec.vocab_size - 1}", param="tokens")
        context = self.context_length(spec)
        room = context - len(request.prompt)
        if room < 1 or len(request.forced) > room:
            raise ContextLengthExceeded(
                f"{len(request.prompt)} prompt tokens do not fit the context of {context}. {ContextLengthExceeded.cure}",
                param="prompt",
            )
        return replace(request, max_tokens=min(request.max_tokens, room))

    def _new_id(self) -> SessionId:
        return SessionId(f"{self._parts.rng.getrandbits(128):032x}")

    async def _run_answer(self, answer: _Answer) -> None:
        """Run one request, from its first route to its last event."""
        try:
            with answer.scope:
                if answer.request.sticky:
                    await self._one_session(answer, answer.request, answer.session)
                else:
                    await self._session_a_token(answer)
        except StageUnavailable as error:
            answer.put(explained(error, self._parts.roster.directory, answer.spec.digest))
        except MeshdError as error:
            answer.put(error)
        except Exception as error:  # a mistake in one request must not end the others
            log.exception("request %s", answer.session)
            answer.put(MeshdError(f"internal error ({type(error).__name__})"))
        finally:
            self._places.leave(answer.request.tenant)
            answer.close()

    async def _one_session(self, answer: _Answer, request: GenerationRequest, session: SessionId) -> None:
        planned = await self._plan(answer, request, await self._locate(answer.spec, request))
        answer.started(planned)
        request = replace(request, deadline_s=answer.left_s())
        core, reason = await self._run_session(answer, request, session, planned)
        answer.put(self._finished(answer, core, planned, reason))

    async def _locate(self, spec: ModelSpec, request: GenerationRequest) -> tuple[Route, int]:
        """`StateSource.route_to`, for a resume, and for a chat's next turn in a room that has a choice of routes."""
        ids, answers = [*request.prompt, *request.forced], request.answers or ()
        held = sum(len(one.advert.offer.layers or ()) for one in self._parts.roster.directory.holders(spec.digest))
        worth = (request.forced and len(ids) >= ASKED_TOKENS) or (answers and held > spec.num_layers)
        if self.states is None or request.pinned or not worth:
            return (), 0
        wanted = Transcript(tenant_key(request.tenant), len(request.prompt), pack_ids(ids), answers=answers)
        return await self.states.route_to(spec, wanted)

    async def _session_a_token(self, answer: _Answer) -> None:
        request = answer.request
        forced, started = request.forced, False
        while True:
            planned = await self._plan(answer, request)
            if not started:
                answer.started(planned)
                started = True
            wanted = min(request.max_tokens, len(forced) + 1)
            one = replace(request, forced=forced, max_tokens=wanted, deadline_s=answer.left_s())
            core, reason = await self._run_session(answer, one, self._new_id(), planned)
            forced = tuple(core.ids[len(request.prompt) :])
            if reason == "stop" or answer.stopped or len(forced) >= request.max_tokens:
                answer.put(self._finished(answer, core, planned, reason))
                return

    async def _plan(
        self, answer: _Answer, request: GenerationRequest, located: tuple[Route, int] = ((), 0)
    ) -> PlannedRoute:
        """Return a route. Wait up to a second for a pending proof, and until the deadline for loading layers."""
        spec = answer.spec
        give_up = trio.current_time() + PENDING_S
        while True:
            now = trio.current_time()
            try:
                planned = self._choose(spec, request, *located, now)
                return self._with_able_nodes(planned, request, spec, now)
            except StageUnavailable as error:
                self._wait_or_raise(answer, error, now, proven_by=give_up)
            await trio.sleep(RETRY_S)

    def _choose(
        self, spec: ModelSpec, request: GenerationRequest, warm: Route, cached: int, now: float
    ) -> PlannedRoute:
        """A resume and a retry go where their state is. So does a chat's next turn, unless the planner's choice is faster."""
        directory, begun = self._parts.roster.directory, self._unfinished.take(_prompt_hash(request, spec))
        if not request.pinned and (found := self._if_usable(spec, warm if request.forced else begun)):
            return found
        work = self._shape(spec, request)
        chosen = self._parts.planner.choose(
            directory, spec.digest, spec.num_layers, pinned=request.pinned, work=work, now=now
        )
        sizes = {"rows": len(request.prompt), "cached": cached, "max_tokens": request.max_tokens}
        if warm != chosen.hops and goes_back(directory, warm, chosen.hops, **sizes):
            return self._if_usable(spec, warm) or chosen
        return chosen

    def _shape(self, spec: ModelSpec, request: GenerationRequest) -> RequestShape | None:
        """None for a request that several replicas cannot share."""
        local = self._parts.served.local
        if local is None or request.pictures or not request.sticky:
            return None
        return RequestShape(
            prompt_len=len(request.prompt) + len(request.forced),
            max_tokens=request.max_tokens - len(request.forced),
            chunk_rows=chunk_rows_of(spec.dtype),
            stride=local.stride,
            head_layers=_head_layers(spec),
            guessing=self._parts.guessing() if request.drafts else Guessing(),
        )

    def _with_able_nodes(
        self, planned: PlannedRoute, request: GenerationRequest, spec: ModelSpec, now: float
    ) -> PlannedRoute:
        """Return ``planned``, or another route if a node's version lacks what the request needs. Raises StageUnavailable."""
        planner, directory = self._parts.planner, self._parts.roster.directory
        if request.pictures:
            old, lacks = blind_nodes(directory), "pictures"
        elif request.guided:
            old = unguided_exits(directory, spec.whole)
            lacks = "structured output, forced tool calls, logit_bias, min_tokens and prompt logprobs"
        else:
            return planned
        needed = planned.hops if request.pictures else planned.hops[-1:]
        if (unable := next((hop for hop in needed if hop.node_id in old), None)) is None:
            return planned
        hops = planner.replace(directory, spec.digest, spec.whole, avoid=old, arith="", now=now)
        if not hops:
            why = f"upgrade {directory.label(unable.node_id)}: its version lacks {lacks}"
            raise StageUnavailable([unable.layers], why=why)
        nodes = tuple(hop.node_id for hop in hops)
        return replace(
            planner.choose(directory, spec.digest, spec.num_layers, pinned=nodes, now=now), mode="greedy-fallback"
        )

    def _wait_or_raise(self, answer: _Answer, gap: StageUnavailable, now: float, *, proven_by: float) -> None:
        """Return if the missing layers are worth waiting for, else raise why not."""
        parts, digest, left_s = self._parts, answer.spec.digest, answer.left_s()
        replicas = DirectoryReplicas(parts.planner, parts.roster.current, digest)
        pending = any(replicas.pending(layers) for layers in gap.missing)
        progress = arriving(parts.roster.directory, digest, gap.missing)
        if progress is not None:
            answer.waits_for_load |= progress < 1.0
            answer.settles_by = now + SETTLE_S
        if pending and now < proven_by:
            return
        if left_s and now < answer.settles_by and undecided(parts.roster.directory, answer.spec):
            return
        if progress is None or not answer.waits_for_load:
            raise StageUnavailable(gap.missing, pending=True) if pending else gap
        if left_s is None:
            again_s = self._pace.left_s(gap.missing, progress, now)
            raise StageUnavailable(gap.missing, pending=pending, progress=progress, retry_after_s=again_s)
        if left_s == 0.0:
            layers = ", ".join(map(str, gap.missing))
            raise DeadlineExceeded(
                f"the request's deadline came while nodes load layers {layers}, {progress * 100:.0f} %"
            )

    def _if_usable(self, spec: ModelSpec, begun: Route) -> PlannedRoute | None:
        """Return a route that has state of the request, if it is still usable."""
        if not begun:
            return None
        directory = self._parts.roster.directory
        for hop in begun:
            replicas = directory.replicas(hop.layers, spec.digest)
            if (hop.node_id, hop.generation) not in {(one.node_id, one.advert.offer.generation) for one in replicas}:
                return None
        return PlannedRoute(begun, "exploit", label(directory, spec.digest, begun), spec.digest)

    async def _run_session(
        self, answer: _Answer, request: GenerationRequest, session: SessionId, planned: PlannedRoute
    ) -> tuple[Session, str]:
        """Run one session to its end; raise its error if it fails."""
        parts, spec, began = self._parts, answer.spec, trio.current_time()
        # Released exits of the rehearsal model leave a window's own tokens out of its penalties.
        drafted = request.drafts and not (request.sampling.needs_history and spec.dtype == "hash")
        offers = (member.advert.offer for hop in planned.hops if (member := parts.roster.directory.get(hop.node_id)))
        if not all(offer.follows_turns for offer in offers):  # then all hops read as the released one does
            request = replace(request, answers=None)
        drafted = drafted and not request.pictures  # a source would guess the ids of their rows
        sources, wake = parts.drafts if drafted else (), partial(self._guessed, session)
        drafts = [begun for source in sources if (begun := source(request, wake, planned.hops))]
        core = Session(
            session,
            parts.self_id,
            request,
            digest=spec.digest,
            num_layers=spec.num_layers,
            route=planned.hops,
            replicas=DirectoryReplicas(
                parts.planner,
                parts.roster.current,
                spec.digest,
                planned.hops,
                guided=request.guided,
                answers=bool(request.answers),
                pictures=bool(request.pictures),
            ),
            now=began,
            speculation=Speculation(drafts, self._pipelines, self._row_cost),
            chunk_rows=_chunk_rows(spec, parts.roster.directory),
            context=lambda: self.context_length(spec),
        )
        parts.planner.begin(planned, began)
        parts.log.emit("route", session=session, mode=planned.mode, signature=planned.signature)
        failure: MeshdError | None = None
        try:
            async with trio.open_nursery() as nursery:
                driven = self._driven[session] = _Driven(core, answer, nursery)
                answer.on_stop = lambda: self._carry(driven, core.stop())
                try:
                    self._carry(driven, core.start(began))
                    if answer.stopped:
                        self._carry(driven, core.stop())
                    failure = await self._drive(driven)
                finally:  # before the nursery closes: late messages must find the session over
                    self._carry(driven, core.cancel())
                nursery.cancel_scope.cancel()
        finally:
            self._driven.pop(session, None)
            for each in drafts:
                each.close()
            if self._streams is not None:
                self._streams.close(session)
            now = trio.current_time()
            tokens = len(core.ids) - len(request.prompt) - len(request.forced)
            failed = failure is not None
            if request.sticky and core.unfinished and isinstance(failure, DeadlineExceeded | None):
                self._unfinished.keep(_prompt_hash(request, spec), core.unfinished)
            ttft_s = max(0.0, answer.token_times[0] - began) if answer.token_times else 0.0
            parts.planner.finish(
                planned,
                core.route,
                tokens=tokens,
                seconds=now - began,
                failed=failed,
                now=now,
                ttft_s=ttft_s,
                paces=core.paces(_head_layers(spec)),
            )
        if isinstance(failure, Busy):
            failure = self._too_little_memory(request, spec) or failure
        if failure is not None:
            raise failure
        return core, driven.finished or "length"

    def _pipelines(self, node: NodeId) -> bool:
        member = self._parts.roster.directory.get(node)
        return member is not None and member.advert.offer.pipelines

    def _guessed(self, session: SessionId) -> None:
        if (driven := self._driven.get(session)) is not None:
            self._carry(driven, driven.core.guessed(trio.current_time()))

    def _too_little_memory(self, request: GenerationRequest, spec: ModelSpec) -> StageUnavailable | None:
        """The error for a request that fits the announced context, but not the nodes that are there now."""
        tokens = best_route(self._parts.roster.directory, spec)[0]
        if len(request.prompt) + min(request.max_tokens, RESERVE_TOKENS) <= tokens:
            return None
        return StageUnavailable(
            [spec.whole], why=f"the nodes that are left hold only {tokens} tokens; others may return"
        )

    async def _drive(self, driven: _Driven) -> MeshdError | None:
        """The session's timer, until it is over."""
        core = driven.core
        while not core.over:
            self._hear(driven)
            driven.changed = trio.Event()
            driven.waits_until = core.deadline()
            with trio.move_on_at(driven.waits_until):
                await driven.changed.wait()
                continue
            self._hear(driven)
            now = trio.current_time()
            if now >= core.deadline():
                self._carry(driven, core.tick(now))
        return driven.failure

    def _hear(self, driven: _Driven) -> None:
        for node in driven.watched:
            link = self._parts.links.live(node)
            if link is not None:
                driven.core.heard(node, link.last_heard)

    async def _watch(self, driven: _Driven, watch: Watch) -> None:
        """Keep pinging a hop; report when its link closes or cannot be opened."""
        why = LossReason.REFUSED
        try:
            link = await self._parts.links.get(watch.node)
            why = LossReason.RESET
            async with link.watch():
                await link.closed()
        except MeshdError:
            pass  # the same as a link that ended
        self._carry(driven, driven.core.unreachable(watch.node, why, trio.current_time(), ticket=watch.ticket))

    def _finished(self, answer: _Answer, core: Session, planned: PlannedRoute, reason: str) -> Finished:
        return Finished(
            reason=reason,
            route=core.report(),
            routing=RouteUse(planned.mode, planned.signature),
            recoveries=tuple(answer.recoveries),
            timings=replace(
                answer.timings(),
                drafted_tokens=core.pipeline.proposed,
                accepted_tokens=core.pipeline.accepted,
                draft_source=core.pipeline.source,
            ),
            cached_tokens=core.cached,
        )

    # --- effects ------------------------------------------------------------------------------------------------------

    def _carry(self, driven: _Driven, effects: Iterable[SessionEffect]) -> None:
        if self._streams is None:
            raise RuntimeError("the entry is not running")
        answer = driven.answer
        for effect in effects:
            match effect:
                case Send():
                    self._streams.send(effect.to, effect.message, effect.via)
                case Emit():
                    answer.token_times += [trio.current_time()] * len(effect.choices)
                    answer.put(Tokens(effect.choices, driven.core.scores, driven.core.cached))
                case Watch():
                    if effect.node != self._parts.self_id:
                        driven.watched.add(effect.node)
                        driven.nursery.start_soon(self._watch, driven, effect)
                case Failover():
                    self._log_failover(driven, effect)
                case Recovered():
                    self._log_recovery(driven, effect.recovery)
                case Finish():
                    driven.finished = effect.reason
                case Fail():
                    driven.failure = effect.error
        # Progress only postpones the deadline, so the timer need not be woken for every token.
        if driven.core.over or driven.core.due() < driven.waits_until:
            driven.changed.set()

    def _log_failover(self, driven: _Driven, failover: Failover) -> None:
        self.counters["failovers"] += 1
        self.counters["hedges"] += failover.hedge
        swaps = [
            {"layers": swap.layers.json(), "from": swap.source, "to": swap.to, "reason": swap.reason}
            for swap in failover.swaps
        ]
        name, session = self._parts.roster.directory.label, driven.core.session
        text = "; ".join(
            f"layers {swap.layers} at {name(swap.source)}: {swap.reason}, trying "
            + ("again" if swap.to == swap.source else name(swap.to))
            for swap in failover.swaps
        )
        self._parts.log.emit(
            "failover", text=f"{text} (session {session})", session=session, hedge=failover.hedge, swaps=swaps
        )

    def _log_recovery(self, driven: _Driven, recovery: Recovery) -> None:
        driven.answer.recoveries.append(recovery)
        self.counters["recoveries"] += 1
        self.counters["replayed_tokens"] += recovery.replayed_tokens
        self.counters["copied_tokens"] += recovery.copied_tokens
        fields: dict[str, Any] = {
            "session": driven.core.session,
            "layers": recovery.layers.json(),
            "from": recovery.from_node,
            "to": recovery.to_node,
            "reason": recovery.reason,
            "stall_ms": round(recovery.stall_ms, 1),
            "replayed_tokens": recovery.replayed_tokens,
            "copied_tokens": recovery.copied_tokens,
            "exact": recovery.exact,
        }
        self._parts.log.emit("recovered", **fields)
