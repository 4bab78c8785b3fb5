"""The inference pipeline service of one node, which combines its roles as entry node and as pipeline stage.

This module only connects the components and dispatches messages. The daemon calls `run` in its nursery, passes inbound
streams of kind ``chain.*`` to `handle`, and gives `generate` to the API.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Final

import trio

from meshd.background_policy import Activity
from meshd.chain.drafts.guesses import DraftSource
from meshd.chain.entry.entry import Entry, EntryParts
from meshd.chain.entry.entry_log import EntryLog
from meshd.chain.entry.replicas import awaits_weights
from meshd.chain.entry.route_choice import RouteChooser
from meshd.chain.messages import Ask, ChainMessage, ForEntry, LossReason, Need, Step, Transcribe, Void
from meshd.chain.prefix_cache.messages import Follow
from meshd.chain.prefix_cache.shared_prefill import SharedPrefills
from meshd.chain.relay.relay import Relay, StateSource
from meshd.chain.request import Events, GenerationRequest, NextTurn
from meshd.chain.routing.cost import DraftEstimate
from meshd.chain.routing.planner import Planner
from meshd.chain.streams import SessionStreams
from meshd.directory import Roster
from meshd.eventlog import EventLog
from meshd.inference.served import ServedModel
from meshd.links.interface import Links, Message, Stream
from meshd.signals import Signal
from meshd.vocabulary import ModelSpec, NodeId, SessionId

# By default, a node computes its layers for at most this many concurrent sessions.
MAX_RELAYED: Final = 256


class ChainService:
    """Runs this node's own requests as their entry node, and computes its layers for any entry node.

    Observers subscribe to ``requests`` (each local request, with its event signal) and ``steps`` (each engine run, with
    its result). ``drafts`` are the sources of draft tokens, ``draft_estimate`` returns their expected performance, and
    ``reclaim`` asks them to free memory (`HopTable.reclaim`).

    ``max_requests`` limits the requests that this node owns, and ``max_relayed`` the sessions with state here. New
    sessions are also refused while ``max_computing`` sessions have a step in the engine. With ``defers_sessions``,
    a session beyond the last two limits waits instead.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        served: ServedModel,
        planner: Planner,
        rng: random.Random | None = None,
        max_requests: int | None = None,
        max_relayed: int = MAX_RELAYED,
        max_computing: int = MAX_RELAYED,
        defers_sessions: bool = False,
        drafts: Sequence[DraftSource] = (),
        draft_estimate: Callable[[], DraftEstimate] = DraftEstimate,
        reclaim: Callable[[int], bool] = lambda _tokens: False,
        planned_context: Callable[[], int] = lambda: 0,
    ) -> None:
        self._self = self_id = roster.self_id
        self._roster = roster
        self._served = served
        self._relay = Relay(
            self_id,
            served,
            forgotten=self._close_unless_served,
            reclaim=reclaim,
            max_sessions=max_relayed,
            max_computing=max_computing,
        )
        self._relay.hops.defers_sessions = defers_sessions
        self._routes = RouteChooser(roster, planner, served, draft_estimate)
        self._prefills = SharedPrefills(roster, links)
        self._entry = Entry(
            EntryParts(
                self_id=self_id,
                links=links,
                planner=planner,
                routes=self._routes,
                prefills=self._prefills,
                roster=roster,
                served=served,
                rng=rng or random.SystemRandom(),
                max_sessions=max_requests,
                drafts=drafts,
                planned_context=planned_context,
            )
        )
        self._entry_log = EntryLog(self._entry, roster, log)
        self._streams = SessionStreams(
            self_id, links, deliver=self._deliver, lost=self._lost, reconnected=self._reconnected
        )
        self.requests, self.steps, self.hops = self._entry.requests, self._relay.steps, self._relay.hops
        self.hops.has_other_kv_type = roster.has_other_kv_type
        self._report = partial(served.background.report, self)
        self.hops.resized.subscribe(lambda: self._report(Activity.COMPUTE if self.hops else Activity.NONE))

    def use(self, states: StateSource) -> None:
        """Set the source from which hops get cached KV state instead of computing it again."""
        self._relay.states = states
        self._routes.warm.states = states
        self.hops.copied = states.copied
        self.hops.is_swappable = states.is_swappable

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the service until cancelled. ``task_status`` is signalled once requests can be accepted."""
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self._streams.run)
                await nursery.start(self._relay.run, self._streams)
                await nursery.start(self._entry.run, self._streams)
                task_status.started()
        finally:
            self.hops.resized = Signal()  # The sessions that are left no longer compute.
            self._report(Activity.NONE)

    def generate(self, request: GenerationRequest) -> AbstractAsyncContextManager[Events]:
        """Return a context manager that runs a request and yields its events. Exiting it cancels the request everywhere."""
        return self._entry.generate(request)

    def prewarm(self, next_turn: NextTurn) -> None:
        """Start prefilling a chat's next turn if the room is idle."""
        self._entry.prewarm(next_turn)

    def context_length(self, spec: ModelSpec) -> int:
        """Return the maximum number of tokens in a prompt and its response together."""
        return self._entry.context_length(spec)

    async def handle(self, node_id: NodeId, first: Message, stream: Stream) -> None:
        """Serve an inbound ``chain.*`` stream until it ends."""
        serve = self._prefills.serve if first.kind == Follow.KIND else self._streams.handle
        await serve(node_id, first, stream)

    @property
    def in_flight(self) -> int:
        """The number of running requests of this node's own clients."""
        return self._entry.in_flight

    @property
    def seems_partitioned(self) -> bool:
        """Whether this node appears to be cut off, because its requests wait for several peers and none responds."""
        return self._entry.seems_partitioned

    @property
    def sessions(self) -> int:
        """The number of sessions that have state on this node, whichever node coordinates them."""
        return self._relay.sessions

    @property
    def running(self) -> int:
        """The number of sessions whose entry node is still connected. A draining node lets them finish."""
        return self._relay.running

    @property
    def streams(self) -> int:
        """The number of open chain streams."""
        return self._streams.streams

    @property
    def passes_tokens(self) -> bool:
        """Whether a request runs through this node. One that waits for its model's weights does not count."""
        if not (self.running or self.streams) or (spec := self._served.spec) is None:
            return False
        return not awaits_weights(self._roster.directory, spec.digest)

    @property
    def counters(self) -> Mapping[str, int]:
        """The counts of failovers, hedges, recoveries and replayed tokens for this node's own requests."""
        return self._entry_log.counters

    def _deliver(self, source: NodeId, message: ChainMessage) -> None:
        ours = isinstance(message, ForEntry) or (isinstance(message, Need) and message.origin is None)
        if not (ours and self._entry.deliver(source, message)):
            if not self._is_stray(message):
                self._relay.deliver(source, message)
            # These messages can arrive before a session's first step, so keep the stream open. The entry node closes it
            # later.
            step_may_follow = isinstance(message, Ask | Transcribe | Void)
            if not step_may_follow:
                self._close_unless_served(message.session)

    def _is_stray(self, message: ChainMessage) -> bool:
        """Return whether ``message`` is a step of one of this node's requests that has ended or predates a restart."""
        return (
            isinstance(message, Step) and message.plan.entry == self._self and not self._entry.serves(message.session)
        )

    def _close_unless_served(self, session: SessionId) -> None:
        """Flush and close a session's streams if neither the entry nor a hop uses them, so that they do not leak."""
        if not (self._relay.serves(session) or self._entry.serves(session)):
            self._streams.close(session)

    def _lost(self, session: SessionId, node: NodeId, why: LossReason, attempt: int | None) -> None:
        self._entry.lost(session, node, why, attempt)
        self._relay.lost(session, node, why, attempt)

    def _reconnected(self, session: SessionId, node: NodeId) -> None:
        self._entry.reconnected(session, node)
        self._relay.reconnected(session, node)
