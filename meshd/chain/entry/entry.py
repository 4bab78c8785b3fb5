"""Runs requests on their entry node, as the trio I/O layer around `session.Session`.

This module implements `chain.request.Chain`. It owns each request's tasks (its timer and link monitors) and its queue
of events for the client. Requests run in the service's nursery, so errors reach the client without an exception group.
A client that disconnects cancels its request.

A ``stateless`` request runs each token as a separate session, so a failure costs only one token's time and hops keep no
state.
"""

from __future__ import annotations

import logging
import random
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio
from msgspec import structs

from meshd.background_policy import Activity
from meshd.chain.context import AnnouncedContext, KvShortage, best_route
from meshd.chain.drafts.guesses import DraftSource
from meshd.chain.drafts.pass_costs import RowCost
from meshd.chain.drafts.pipeline import Speculation
from meshd.chain.effects import Emit, Fail, Failover, Finish, Recovered, Send, SessionEffect, Watch
from meshd.chain.entry.replicas import DirectoryReplicas, spare_start_s
from meshd.chain.entry.request_limit import RequestLimit
from meshd.chain.entry.route_choice import RouteChooser, RouteWait
from meshd.chain.entry.session import Session
from meshd.chain.messages import ChainMessage, LossReason, Lost
from meshd.chain.prefix_cache.leaders import LongPrefill
from meshd.chain.prefix_cache.prewarm import Prewarmer
from meshd.chain.prefix_cache.shared_prefill import SharedPrefills
from meshd.chain.prefix_cache.warm_routes import WarmRoute
from meshd.chain.recovery import PENALTY_S
from meshd.chain.request import (
    Closed,
    Event,
    Events,
    Finished,
    GenerationRequest,
    NextTurn,
    Observed,
    Prefilled,
    Recovery,
    RouteUse,
    Started,
    Timings,
    Tokens,
)
from meshd.chain.routing.cost import Pace, activation_bytes, head_layers, wire_s
from meshd.chain.routing.offline_holders import explained
from meshd.chain.routing.planner import PlannedRoute, Planner
from meshd.chain.routing.splits import serves_parts
from meshd.chain.steps import (
    gpu_chunk_rows,
    shared_prefill_window_tokens,
    single_node_chunk_tokens,
    window_rows_of,
)
from meshd.chain.streams import SessionStreams
from meshd.directory import Directory, Roster
from meshd.errors import (
    CallerError,
    ContextLengthExceeded,
    DeadlineExceeded,
    MeshdError,
    NotReady,
    StageUnavailable,
)
from meshd.inference.engine import Sampling
from meshd.inference.served import ServedModel
from meshd.links.interface import REPLACED, Links
from meshd.models.dtypes import GGUF, WIRE_BYTES, chunk_rows_of
from meshd.reconnect import RECONNECT_DELAY_S
from meshd.signals import Signal
from meshd.vocabulary import ModelSpec, NodeId, Route, SessionId

log = logging.getLogger(__name__)

EVENT_SLACK: Final = 16  # The event queue has this many extra slots for events other than tokens.
# This node suspects a partition if all peers are silent this long. They normally answer a PING every 0.25 s.
PARTITION_TIMEOUT_S: Final = 0.75


@dataclass(frozen=True, slots=True)
class EntryParts:
    """The services and settings that `Entry` depends on."""

    self_id: NodeId
    links: Links
    planner: Planner
    routes: RouteChooser
    prefills: SharedPrefills
    roster: Roster
    served: ServedModel
    rng: random.Random
    max_sessions: int | None
    drafts: Sequence[DraftSource]
    # This callback returns the context length that the model will have once its planned layer assignment is loaded.
    planned_context: Callable[[], int]


class _ResponseStream:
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
        self.prefill: LongPrefill | None = None  # This is set only for a long prompt, whose prefill can be shared.
        self.wait = RouteWait(self.began, request.deadline_s)
        self.on_stop: Callable[[], None] = _nothing
        self._put, self._take = trio.open_memory_channel[Event | MeshdError](request.max_tokens + EVENT_SLACK)

    def started(self, planned: PlannedRoute) -> None:
        """Send the client the `Started` event, which names the request's route."""
        self.put(Started(self.session, planned.hops, RouteUse(planned.mode, planned.signature)))

    def prefilled(self, read: int, cached: int, route: Route, lost: str = "") -> None:
        """Report prefill progress to the observers, unless decoding has started."""
        if not self.token_times:
            self._observed.emit(Prefilled(self.session, read, cached, route, lost))

    def stop(self) -> None:
        """Stop generating tokens, but still send the final report (`Events.stop`)."""
        self.stopped = True
        self.on_stop()

    def put(self, event: Event | MeshdError) -> None:
        """Hand an event to the client. The queue has space for every token of the request."""
        self._put.send_nowait(event)

    def close(self) -> None:
        """End the client's stream of events."""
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
    """Do nothing. This is the default stop callback, used until a session is running."""


def _penalties_allow_drafts(sampling: Sampling, spec: ModelSpec, directory: Directory) -> bool:
    """Return whether sampling penalties give the same tokens with and without drafts, on any failover route."""
    # In older releases, the synthetic test model leaves tokens of the same batch out of its repetition penalties, so
    # batching draft tokens would change the output.
    if sampling.needs_history and spec.dtype == "hash":
        return False
    return _supports_penalty_window(sampling, spec, directory)


def _supports_penalty_window(sampling: Sampling, spec: ModelSpec, directory: Directory) -> bool:
    """Return whether the penalty window is unset, or supported by every node that serves the model."""
    return not sampling.penalty_window or all(
        offer.supports_penalty_window for offer in directory.offers_of(spec.digest)
    )


def _chunk_rows(spec: ModelSpec, directory: Directory, route: Route) -> int:
    block_rows = chunk_rows_of(spec.dtype)
    gpus_s: list[float] = []
    cpu_times_s = [0.0]
    for hop in route:
        if member := directory.stage(hop):
            times_s = gpus_s if member.advert.capability.gpus and not hop.from_disk else cpu_times_s
            times_s.append(Pace.advertised(member).prefill_s(len(hop.layers), block_rows))
    if gpus_s:
        row_bytes = spec.hidden_size * WIRE_BYTES["fp32"]
        return gpu_chunk_rows(block_rows, gpu_s=max(gpus_s), processor_s=max(cpu_times_s), row_bytes=row_bytes)
    holders = directory.holders(spec.digest)
    if spec.dtype not in GGUF or len(holders) != 1:
        return block_rows
    return single_node_chunk_tokens(block_rows, Pace.advertised(holders[0]).prefill_s(spec.num_layers, block_rows))


class _RunningSession:
    """A running `Session` with its I/O state: the response stream, tasks, monitored nodes and outcome."""

    def __init__(self, core: Session, answer: _ResponseStream, nursery: trio.Nursery) -> None:
        self.core = core
        self.answer = answer
        self.nursery = nursery
        self.began = trio.current_time()
        self.watched: dict[NodeId, trio.CancelScope] = {}
        self.finished: str | None = None
        self.failure: MeshdError | None = None
        self.timer = trio.CancelScope()  # The session's task sleeps in this scope until its next timeout.

    def report_prefill(self) -> None:
        """Report prefill progress to the request's observers, and to requests that share its prefix."""
        answer = self.answer
        core = self.core
        # Report progress only after the prefix cache lookup. Until then, cached tokens would be counted as work that
        # remains to be done.
        if core.has_begun:
            answer.prefilled(core.computed, core.cached, core.route, core.lost)
        if answer.prefill is None:
            return
        answer.prefill.beat(int(core.computed_at - answer.began))
        if core.has_begun:
            answer.prefill.advance(min(core.computed, len(answer.request.prompt)), core.cached, core.route)


class Entry:
    """Coordinates the requests of this node's clients, and emits signals about their routes and failovers."""

    def __init__(self, parts: EntryParts) -> None:
        self._parts = parts
        self._driven: dict[SessionId, _RunningSession] = {}
        self._limit = RequestLimit(parts.max_sessions)
        self._context = AnnouncedContext(parts.planned_context)
        # These sessions wait until other models are evicted, so that a route holds so many tokens.
        self._too_long: dict[SessionId, int] = {}
        self._context_timer = trio.CancelScope()  # Cancelling this scope advertises the held and awaited lengths.
        parts.roster.changed.subscribe(self._update_context)
        self._unheard: dict[NodeId, float] = {}  # This maps each unreachable node to the time at which it was lost.
        parts.roster.changed.subscribe(self._clear_penalties)
        self._nursery: trio.Nursery | None = None
        self._streams: SessionStreams | None = None
        self._prewarmer = Prewarmer(parts.roster, parts.served.background, self._read_only)
        self._row_costs: defaultdict[str, RowCost] = defaultdict(RowCost)
        self.requests: Signal[[GenerationRequest, Observed]] = Signal()
        self.routed: Signal[[SessionId, PlannedRoute]] = Signal()
        # The first argument is the node that reported the invalid hidden states.
        self.bad_rows: Signal[[NodeId, Lost]] = Signal()
        self.failed_over: Signal[[SessionId, Failover]] = Signal()
        self.recovered: Signal[[SessionId, Recovery]] = Signal()

    @property
    def in_flight(self) -> int:
        """Number of running requests."""
        return len(self._limit)

    def context_length(self, spec: ModelSpec) -> int:
        """Return the maximum number of tokens in a prompt and its response together."""
        return self._context.tokens(self._parts.roster.directory, spec, trio.current_time())

    def _update_context(self, directory: Directory) -> None:
        served = self._parts.served
        if self._nursery is not None and (spec := served.spec) is not None:
            self._context.follow(directory, spec, trio.current_time())
            if self._too_long:
                most_tokens = best_route(directory, spec)[0]
                self._too_long = {key: each for key, each in self._too_long.items() if each > most_tokens}
            if (self._context.held, self._awaited_context) != (served.held_context, served.awaited_context):
                self._context_timer.cancel()

    @property
    def _awaited_context(self) -> int:
        return max(self._too_long.values(), default=0)

    def _shortage(self, session: SessionId, spec: ModelSpec, tokens: int) -> KvShortage | None:
        """Return why no route holds a session of ``tokens``. If other models are in its way, ask for their eviction."""
        shortage = self._context.shortage(self._parts.roster.directory, spec, tokens, trio.current_time())
        if shortage is not None and shortage.awaits_eviction:
            self._too_long[session] = tokens
            self._context_timer.cancel()
        return shortage

    async def _advertise_context(self) -> None:
        """Tell peers the context length from before a shortage, and the one for which requests wait."""
        while True:
            self._update_context(self._parts.roster.directory)
            with trio.move_on_at(self._context.held_until) as self._context_timer:
                self._parts.served.hold_context(self._context.held)
                self._parts.served.await_context(self._awaited_context)
                await trio.sleep_forever()

    def _clear_penalties(self, _directory: Directory) -> None:
        """Remove the routing penalties of nodes that have become reachable again."""
        for node, since in list(self._unheard.items()):
            link = self._parts.links.live(node)
            is_back = link is not None and link.last_heard >= since + RECONNECT_DELAY_S
            if is_back:
                self._parts.planner.clear_penalties(node)
            if is_back or trio.current_time() >= since + 2 * PENALTY_S:
                del self._unheard[node]

    @property
    def seems_partitioned(self) -> bool:
        """Whether this node appears to be cut off from the network.

        That is the case if its requests are waiting for at least two peers and none of them responds. Peers that are
        used only by abandoned attempts are ignored.
        """
        awaited = {node for driven in self._driven.values() for node in driven.core.nodes} - {self._parts.self_id}
        if len(awaited) < 2:
            return False  # If only one peer is silent, assume that the peer is at fault.
        links = [link for node in awaited if (link := self._parts.links.live(node)) is not None]
        heard = max(driven.began for driven in self._driven.values())
        return trio.current_time() > max([heard, *(link.last_heard for link in links)]) + PARTITION_TIMEOUT_S

    def serves(self, session: SessionId) -> bool:
        """Return whether ``session`` belongs to a request that this node is currently coordinating."""
        return session in self._driven

    async def run(
        self, streams: SessionStreams, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED
    ) -> None:
        """Run this node's requests until cancelled."""
        self._streams = streams
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            task_status.started()
            try:
                await self._advertise_context()
            finally:
                self._nursery = None  # New requests are refused from now on.

    @asynccontextmanager
    async def generate(self, request: GenerationRequest) -> AsyncIterator[Events]:
        """Run ``request`` for the duration of the context, and yield an iterator over its events.

        An invalid request raises on entering the context, while failures in the cluster are raised by the iterator.
        """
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

    def _begin(self, request: GenerationRequest, observed: Observed) -> _ResponseStream:
        if self._nursery is None:
            raise NotReady("the chain is not running yet")
        spec = self._parts.served.spec
        if spec is None:
            raise NotReady("this node knows no model yet")
        request = self._checked(request, spec)
        if request.guided and not _supports_penalty_window(request.sampling, spec, self._parts.roster.directory):
            # With constrained sampling, older releases ignore the penalty window. Disable it everywhere, so that a
            # failover cannot change the tokens.
            request = replace(request, sampling=structs.replace(request.sampling, penalty_window=0))
        request = replace(request, rank=self._limit.take(request.tenant, time.time()))
        answer = _ResponseStream(self._new_id(), request, spec, observed)
        answer.prefilled(0, 0, ())
        self._prewarmer.interrupt()
        self._nursery.start_soon(self._run_request, answer)
        return answer

    def prewarm(self, next_turn: NextTurn) -> None:
        """Start prefilling a chat's next turn if the room is idle. See `Chain.prewarm`."""
        if self._nursery is not None:
            self._prewarmer.start(self._nursery, next_turn)

    async def _read_only(self, request: GenerationRequest) -> None:
        """Run a request only for its prefill. It has no client, and so does not count against the limit on requests."""
        members = [self._parts.roster.directory.get(node) for node in request.pinned]
        if len(members) > 1 and all(member and serves_parts(member) for member in members):
            # The chat's previous turn may have used only some of each node's layers, which a list of pinned nodes
            # cannot express. Unpin the request, and let the prefix cache lookup find that route.
            request = replace(request, pinned=())
        if (spec := self._parts.served.spec) is not None:
            answer = _ResponseStream(self._new_id(), self._checked(request, spec), spec, Signal())
            await self._one_session(answer, answer.request, answer.session)

    def deliver(self, source: NodeId, message: ChainMessage) -> bool:
        """Deliver a message to its session. Returns False if the session is unknown."""
        driven = self._driven.get(message.session)
        if driven is None:
            return False
        if isinstance(message, Lost) and message.why is LossReason.ROWS and message.node in driven.core.nodes:
            self.bad_rows.emit(source, message)
        self._carry(driven, driven.core.receive(message, source, trio.current_time()))
        return True

    def lost(self, session: SessionId, node: NodeId, why: LossReason, attempt: int | None) -> None:
        """Tell a session that ``node`` is unreachable.

        If ``attempt`` is None, only a stream has broken, and the event is handled like a reconnection.
        """
        if attempt is None:
            self.reconnected(session, node)
        elif (driven := self._driven.get(session)) is not None:
            self._carry(driven, driven.core.unreachable(node, why, trio.current_time(), attempt=attempt))

    def reconnected(self, session: SessionId, node: NodeId) -> None:
        """Tell a session that the connection to ``node`` was re-established, so that it resends any lost messages."""
        if (driven := self._driven.get(session)) is not None:
            driven.core.reconnected(node, trio.current_time())
            driven.timer.cancel()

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
        context = request.context or self.context_length(spec)
        free_tokens = context - len(request.prompt)
        if free_tokens < 1 or len(request.forced) > free_tokens:
            raise ContextLengthExceeded(
                f"{len(request.prompt)} prompt tokens do not fit the context of {context}. {ContextLengthExceeded.cure}",
                param="prompt",
            )
        return replace(request, max_tokens=min(request.max_tokens, free_tokens))

    def _new_id(self) -> SessionId:
        return SessionId(f"{self._parts.rng.getrandbits(128):032x}")

    async def _run_request(self, answer: _ResponseStream) -> None:
        """Run one request, from its first route to its last event."""
        try:
            with answer.scope, self._parts.served.background.during(Activity.REQUEST):
                if answer.request.sticky:
                    await self._one_session(answer, answer.request, answer.session)
                else:
                    await self._run_stateless(answer)
        except StageUnavailable as error:
            answer.put(explained(error, self._parts.roster.directory, answer.spec.digest))
        except MeshdError as error:
            answer.put(error)
        except Exception as error:  # A bug in one request must not terminate the others.
            log.exception("request %s", answer.session)
            answer.put(MeshdError(f"internal error ({type(error).__name__})"))
        finally:
            self._limit.leave(answer.request.tenant)
            answer.close()

    async def _one_session(self, answer: _ResponseStream, request: GenerationRequest, session: SessionId) -> None:
        parts = self._parts
        if not parts.routes.warm.is_worth_sharing(answer.spec, request):
            await self._from_state(answer, request, session, await parts.routes.warm.locate(answer.spec, request))
            return
        with parts.prefills.reading(request) as answer.prefill:
            warm = await parts.routes.warm.locate(answer.spec, request)
            warm = await parts.prefills.follow(
                answer.prefill, answer.spec.digest, warm, lambda read, route: answer.prefilled(read, 0, route)
            )
            await self._from_state(answer, request, session, warm)

    async def _from_state(
        self, answer: _ResponseStream, request: GenerationRequest, session: SessionId, warm: WarmRoute
    ) -> None:
        """Run a request as one session, preferring the route ``warm``, which has part of the prompt cached."""
        planned = await self._parts.routes.choose(answer.spec, request, answer.wait, warm)
        answer.started(planned)
        request = replace(request, deadline_s=answer.wait.left_s())
        core, reason = await self._run_session(answer, request, session, planned)
        answer.put(self._finished(answer, core, planned, reason))

    async def _run_stateless(self, answer: _ResponseStream) -> None:
        request = answer.request
        forced, started = request.forced, False
        while True:
            planned = await self._parts.routes.choose(answer.spec, request, answer.wait)
            if not started:
                answer.started(planned)
                started = True
            wanted = min(request.max_tokens, len(forced) + 1)
            one = replace(request, forced=forced, max_tokens=wanted, deadline_s=answer.wait.left_s())
            core, reason = await self._run_session(answer, one, self._new_id(), planned)
            forced = tuple(core.ids[len(request.prompt) :])
            if reason == "stop" or answer.stopped or len(forced) >= request.max_tokens:
                answer.put(self._finished(answer, core, planned, reason))
                return

    async def _run_session(
        self, answer: _ResponseStream, request: GenerationRequest, session: SessionId, planned: PlannedRoute
    ) -> tuple[Session, str]:
        """Run one session to its end; raise its error if it fails."""
        parts, spec, began = self._parts, answer.spec, trio.current_time()
        drafted = request.drafts and _penalties_allow_drafts(request.sampling, spec, parts.roster.directory)
        offers = (member.advert.offer for hop in planned.hops if (member := parts.roster.directory.get(hop.node_id)))
        # If any stage runs an older release, every stage must prefill earlier responses as plain prompt text, as that
        # release does.
        if not all(offer.follows_turns for offer in offers):
            request = replace(request, answers=None)
        # Disable speculative decoding for prompts with images, because the images' placeholder ids could be proposed as
        # draft tokens.
        drafted = drafted and not request.pictures
        sources, wake = parts.drafts if drafted else (), partial(self._on_drafted, session)
        drafts = [begun for source in sources if (begun := source(request, wake, planned.hops))]
        chunk_rows = _chunk_rows(spec, parts.roster.directory, planned.hops)
        window_rows = window_rows_of(spec.hidden_size * WIRE_BYTES["fp32"])
        if answer.prefill is not None:
            window_rows = min(window_rows, shared_prefill_window_tokens(chunk_rows, len(planned.hops)))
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
                row_bytes=activation_bytes(spec),
                spec=spec,
            ),
            now=began,
            speculation=Speculation(
                drafts,
                self._pipelines,
                self._row_costs,
                wire_s(parts.roster.directory, planned.hops, activation_bytes(spec)),
            ),
            chunk_rows=chunk_rows,
            window_rows=window_rows,
            shortage=partial(self._shortage, session, spec),
            spare_start_s=lambda missing: spare_start_s(parts.roster.directory, spec, missing),
        )
        parts.planner.begin(planned, began)
        self.routed.emit(session, planned)
        failure: MeshdError | None = None
        try:
            async with trio.open_nursery() as nursery:
                driven = self._driven[session] = _RunningSession(core, answer, nursery)
                answer.on_stop = lambda: self._carry(driven, core.stop())
                if answer.prefill is not None:
                    self._lead(driven, answer.prefill)
                try:
                    self._carry(driven, core.start(began))
                    if answer.stopped:
                        self._carry(driven, core.stop())
                    failure = await self._drive(driven)
                finally:  # Cancel before the nursery closes, so that late messages find the session finished.
                    self._carry(driven, core.cancel())
                nursery.cancel_scope.cancel()
        finally:
            self._driven.pop(session, None)
            if self._too_long.pop(session, 0):
                self._context_timer.cancel()
            for each in drafts:
                each.close()
            if self._streams is not None:
                self._streams.close(session)
            now = trio.current_time()
            tokens = len(core.ids) - len(request.prompt) - len(request.forced)
            failed = failure is not None
            if request.sticky and core.unfinished and isinstance(failure, DeadlineExceeded | None):
                parts.routes.warm.keep_for_retry(spec, request, core.unfinished)
            ttft_s = max(0.0, answer.token_times[0] - began) if answer.token_times else 0.0
            parts.planner.finish(
                planned,
                core.route,
                tokens=tokens,
                seconds=now - began,
                failed=failed,
                now=now,
                ttft_s=ttft_s,
                paces=core.paces(head_layers(spec)),
            )
        if failure is not None:
            raise failure
        return core, driven.finished or "length"

    def _lead(self, driven: _RunningSession, prefill: LongPrefill) -> None:
        """Make a session pause its prefill at the end of each prefix that it shares with a waiting request.

        The pause lets the waiting request reuse the KV state of that prefix.
        """
        prefill.on_forks = lambda: self._carry(driven, driven.core.pause_at(prefill.forks, trio.current_time()))
        prefill.on_forks()

    def _pipelines(self, node: NodeId) -> bool:
        member = self._parts.roster.directory.get(node)
        return member is not None and member.advert.offer.pipelines

    def _on_drafted(self, session: SessionId) -> None:
        if self._streams is not None and (driven := self._driven.get(session)) is not None:
            self._streams.at_once(lambda: self._carry(driven, driven.core.guessed(trio.current_time())))

    async def _drive(self, driven: _RunningSession) -> MeshdError | None:
        """Run a session's timers until the session ends, and return its error, if any."""
        core = driven.core
        while not core.over:
            self._hear(driven)
            with trio.move_on_at(core.deadline()) as driven.timer:
                await trio.sleep_forever()
            self._hear(driven)
            now = trio.current_time()
            if now >= core.deadline():
                self._carry(driven, core.tick(now))
        return driven.failure

    def _hear(self, driven: _RunningSession) -> None:
        for node in driven.watched:
            link = self._parts.links.live(node)
            if link is not None:
                driven.core.heard(node, link.last_heard)

    def _begin_watch(self, driven: _RunningSession, watch: Watch) -> None:
        """Start monitoring a node, replacing any earlier monitor for it."""
        if earlier := driven.watched.get(watch.node):
            earlier.cancel()
        scope = driven.watched[watch.node] = trio.CancelScope()

        async def run() -> None:
            with scope:
                await self._watch(driven, watch)

        driven.nursery.start_soon(run)

    async def _watch(self, driven: _RunningSession, watch: Watch) -> None:
        """Monitor the link to a stage's node, and tell the session when it closes or cannot be opened.

        Reconnection is retried for as long as the node is expected to return.
        """
        while True:
            why = await self._until_lost(watch.node)
            self._carry(driven, driven.core.unreachable(watch.node, why, trio.current_time(), ticket=watch.ticket))
            if watch.node not in driven.core.unheard:
                return
            await trio.sleep(RECONNECT_DELAY_S)

    async def _until_lost(self, node: NodeId) -> LossReason:
        """Monitor the link to a node across reconnections, and return the reason why it was finally lost."""
        why = LossReason.REFUSED
        closed = REPLACED
        with suppress(MeshdError):  # A failure to connect is treated like a closed link.
            while closed == REPLACED:
                link = await self._parts.links.get(node)
                why = LossReason.RESET
                async with link.watch():
                    closed = await link.closed()
        return why

    def _finished(self, answer: _ResponseStream, core: Session, planned: PlannedRoute, reason: str) -> Finished:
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

    def _carry(self, driven: _RunningSession, effects: Iterable[SessionEffect]) -> None:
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
                    self._hear(driven)
                case Watch():
                    if effect.node != self._parts.self_id:
                        self._begin_watch(driven, effect)
                case Failover():
                    self.failed_over.emit(driven.core.session, effect)
                case Recovered():
                    answer.recoveries.append(effect.recovery)
                    self.recovered.emit(driven.core.session, effect.recovery)
                case Finish():
                    driven.finished = effect.reason
                case Fail():
                    driven.failure = effect.error
        self._unheard.update(driven.core.unheard)
        driven.report_prefill()
        # Moving the deadline wakes no task, so the timer never fires while tokens arrive on time.
        if driven.core.over:
            driven.timer.cancel()
        else:
            driven.timer.deadline = driven.core.due()
