"""A node's table of hops: dispatches messages, rejects invalid steps and expires sessions.

It owns every `HopSession` and validates steps (model digest, layer range, engine generation, addressee). A session ends
on the entry node's `End`, after 60 s of silence, or 30 s after its entry node failed. Ended ids are kept as tombstones,
so a late message cannot revive a session. This module is pure, and times are monotonic seconds.

A session is *abandoned* if its entry node failed or was silent for `ABANDONED_AFTER_S`; a live one sends a step or an `Ask` more
often, except to a route that it prepares for a migration. Abandoned sessions are evicted on demand:

1. A new request, which may be a retry, ends the sessions of failed entry nodes, and the engine caches their prompts.
   Sessions whose transcript includes generated tokens are kept for a resume.
2. When slots or engine memory run out, the session that has been silent longest is evicted first.

Live sessions share memory by *wound-wait* (Rosenkrantz et al., 1978), with their ranks as priorities
(`request_limit.py`). A session that runs out of memory preempts the lowest-priority session below it, whose state is
first swapped out, or else recomputed later. If only higher-priority sessions hold memory, it first tries other replicas
and then queues here, and no lower-priority session starts meanwhile. All hops use the same order, so the top session
always makes progress, without deadlock or livelock. Slots are preempted in the same order. Sessions from older releases
have no rank, and never wait, preempt or get preempted. A session that fails over waits like any other, and is then
restored.
"""

from __future__ import annotations

import itertools
import math
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from enum import Enum, auto
from typing import Final

from msgspec import Struct, structs

from meshd.chain.effects import Begin, Compute, Forget, IdleStage, ReadLog, Send, SwapOut, TakeOver, Vacate
from meshd.chain.effects import HopEffect as Effect
from meshd.chain.messages import (
    Ask,
    ChainMessage,
    End,
    Fill,
    LossReason,
    Lost,
    Need,
    Open,
    Opened,
    Phase,
    Progress,
    Step,
    Transcribe,
    Void,
)
from meshd.chain.prefix_cache.thresholds import WAIT_TOKENS
from meshd.chain.relay.hop import HopSession
from meshd.chain.relay.memory_queue import Job, MemoryQueue, Priority
from meshd.chain.transcript import Transcript
from meshd.inference.engine import Computed, Ran
from meshd.inference.misses import NO_MEMORY, EvictionCause
from meshd.signals import Signal
from meshd.vocabulary import Hop, LayerRange, NodeId, SessionId

SESSION_IDLE_TIMEOUT_S: Final = 60.0
# A session is deleted this long after the link to its entry node has closed, unless a new message arrives.
ORPHAN_TIMEOUT_S: Final = 30.0
# A session that has received no message for this long counts as abandoned, and may be evicted.
ABANDONED_AFTER_S: Final = 1.5
# This many ids of ended sessions are remembered, so that late messages for them are ignored.
MAX_TOMBSTONES: Final = 1024
# This limits the memory for token ids that arrive before the first step of their session.
MAX_PENDING_TRANSCRIPT_BYTES: Final = 8 << 20


class HeldLayers(Struct, frozen=True):
    """The model, layer range and limits of one of this node's engines."""

    digest: str
    layers: LayerRange
    generation: int
    windows: bool = False  # This is True if results do not depend on how tokens are batched.
    kv_tokens: int = 0  # This is the KV cache capacity (`EngineInfo.kv_tokens`).
    row_bytes: int = 0  # This is the maximum size of one token's hidden state.
    is_needed: bool = False  # This is True for a spare whose layers no node has in memory (`EngineInfo.needed`).
    is_replicated: bool = False  # This is True if the engine takes part in KV replication.


class LoggedRows(Struct, frozen=True):
    """The result of reading a stage's saved output hidden states (its boundary log)."""

    rows: bytes


class Missing(Struct, frozen=True):
    """The result of an engine call that failed because the engine holds only the session's first ``have`` tokens."""

    have: int


class RunFailed(Struct, frozen=True):
    """The result of an engine call that was refused, or during which the engine process exited."""

    why: LossReason
    detail: str = ""


class CachedPrefix(Struct, frozen=True):
    """The result of opening a session. ``have`` is the number of tokens whose KV state was found in a cache."""

    have: int
    # If set, this names a node that computed some of the cached tokens with different floating-point arithmetic.
    foreign: NodeId | None = None
    # An earlier prompt matched up to this token position, but no checkpoint of its state was saved there to resume
    # from.
    parted_at: int = 0
    crowded: int = 0  # A running session had this many matching positions, but there was no memory to copy them.
    lost: str = ""  # This is the reason for a cache miss, as in `Reuse`.


Outcome = Ran | LoggedRows | Missing | RunFailed | CachedPrefix


KvHolder = HopSession | IdleStage


class _SwapState(Enum):
    """How far a session has been swapped out for a preemption."""

    NOT_STARTED = auto()
    RUNNING = auto()
    DONE = auto()


class _SessionHops:
    """The state of one session on this node, including its stages (keyed by layer range) and its expiry time."""

    __slots__ = (
        "begun",
        "entry",
        "forget_at",
        "heard_at",
        "hops",
        "may_fit_now",
        "orphaned",
        "paused",
        "prepares_until",
        "queues",
        "rank",
        "saved_tokens",
        "swap",
        "transcript",
    )

    def __init__(self, entry: NodeId, rank: int, now: float) -> None:
        self.entry = entry
        self.rank = rank
        self.queues = False
        self.swap = _SwapState.NOT_STARTED
        self.saved_tokens = 0  # The session had this length when it was last saved for being too long for this node.
        self.paused: list[Compute] = []  # These forward passes wait for the end of the running swap.
        self.hear(now)
        self.prepares_until = -math.inf  # A route that is prepared for a migration gets no messages until this time.
        self.transcript = Transcript()
        self.hops: dict[LayerRange, HopSession] = {}
        self.begun: dict[LayerRange, IdleStage] = {}  # A stage stays here until its first step arrives.
        # Another session has freed memory during an engine call of this one, so a refusal may be out of date.
        self.may_fit_now = False

    def hear(self, now: float) -> None:
        """Postpone the session's expiry, because a message for it has arrived."""
        self.heard_at, self.forget_at, self.orphaned = now, now + SESSION_IDLE_TIMEOUT_S, False

    def abandoned(self, now: float) -> bool:
        return self.orphaned or now >= max(self.heard_at + ABANDONED_AFTER_S, self.prepares_until)

    @property
    def computing(self) -> bool:
        return any(hop.computing for hop in self.hops.values())

    @property
    def is_restoring(self) -> bool:
        return any(hop.takes_over for hop in self.hops.values())

    @property
    def has_rows(self) -> bool:
        return any(each.final for each in self.begun.values()) or any(hop.have for hop in self.hops.values())

    @property
    def holders(self) -> list[KvHolder]:
        return [*self.hops.values(), *self.begun.values()]

    def is_ahead(self, *, keeps_rows: bool = True) -> bool:
        """Return whether any hop is worth waiting for (`Lost.ahead`). A failover moves all hops of a full node together."""
        return any(hop.is_ahead(keeps_rows=keeps_rows) for hop in self.hops.values())

    def computed(self) -> Computed | None:
        """Return the token ids and positions that the engine may keep in its prefix cache.

        None means that the engine keeps only the prompt.
        """
        known = self.transcript
        if known.foreign:
            return Computed()
        # After a failover, the hop may never have received the prompt's tokens, and its engine does not know them.
        has_prompt = 0 < known.prompt_len <= known.end
        has_state = all(hop.is_restored or hop.final >= known.prompt_len for hop in self.hops.values())
        if not self.hops or not (known.chat or (has_prompt and has_state)):
            return None
        final = tuple((layers, hop.reusable) for layers, hop in self.hops.items())
        return Computed(known.tenant, known.ids, known.prompt_len, known.answers, final)


def _stop_unused_spares(state: _SessionHops, step: Step, now: float) -> None:
    """Drop the queued work of stages that run from disk and are no longer on the session's route."""
    for hop in state.hops.values():
        if step.n and hop.stage.from_disk and 0 <= hop.attempt < step.attempt and hop.stage not in step.plan.route:
            hop.supersede(step.attempt)
            hop.unused_since = min(hop.unused_since, now)


class HopTable:
    """The table of all sessions' hops on this node.

    Before each message, the caller sets ``held``, ``spares`` (keyed by generation) and ``computing`` (the number of
    sessions with a step in an engine). It sets ``engine_tick`` and ``is_frozen`` before each `Ask`. Beyond either
    limit, running sessions continue. New ones are told to wait if ``defers_sessions`` is set, and are refused otherwise.
    """

    def __init__(self, self_id: NodeId, *, max_sessions: int = 256, max_computing: int = 256) -> None:
        self.self_id = self_id
        self.held: HeldLayers | None = None
        self.spares: Mapping[int, HeldLayers] = {}
        self.engine_tick = 0
        self.is_frozen = False
        self.is_restarting = False  # This is True while the in-memory engine has failed or is being loaded.
        self.computing = 0
        self.defers_sessions = False
        # This callback returns how many positions a failover could restore from the replicated KV cache.
        self.copied: Callable[[SessionId, LayerRange], int] = lambda _session, _layers: 0
        # This callback returns whether a hop's KV cache should be swapped out before its session is preempted.
        self.is_swappable: Callable[[KvHolder], bool] = lambda _holder: False
        # This callback requests more KV cache memory for a session of the given length, when the session would not fit
        # even in an empty cache. It returns True if memory will be freed.
        self.reclaim: Callable[[int], bool] = lambda _tokens: False
        self.has_other_kv_type: Callable[[NodeId], bool] = lambda _node: False
        self.ended: Signal[[HopSession]] = Signal()
        self.resized: Signal[[]] = Signal()  # This is emitted after a session is added or removed.
        self._max_sessions = max_sessions
        self._max_computing = max_computing
        self._tickets = itertools.count(1)
        self._sessions: dict[SessionId, _SessionHops] = {}
        self._ended: OrderedDict[SessionId, int] = OrderedDict()
        # This holds token ids that arrived before their session's first step. It is keyed by session and entry node,
        # oldest first.
        self._expected: dict[tuple[SessionId, NodeId], Transcript] = {}
        self._queue = MemoryQueue()

    def __len__(self) -> int:
        return len(self._sessions)

    def __iter__(self) -> Iterator[HopSession]:
        return (hop for state in self._sessions.values() for hop in state.hops.values())

    @property
    def sessions(self) -> Container[SessionId]:
        """The sessions on this node, including those that were preempted and have no hop."""
        return self._sessions.keys()

    def holders(self, session: SessionId | None = None) -> list[KvHolder]:
        """Return the stages of one session or of all, including those that await their first step."""
        states = (state for key, state in self._sessions.items() if session in (None, key))
        return [holder for state in states for holder in state.holders]

    def hop(self, session: SessionId, layers: LayerRange) -> HopSession | None:
        """Return a session's hop for ``layers``, or None until a step has reached it."""
        state = self._sessions.get(session)
        return state.hops.get(layers) if state else None

    def has_begun(self, session: SessionId) -> bool:
        """Return whether any hop of the session relies on state in an engine."""
        state = self._sessions.get(session)
        return state is not None and bool(state.hops or state.begun)

    def orphaned(self, session: SessionId) -> bool:
        """Return whether the session exists here and its entry node has failed."""
        return session in self._sessions and self._sessions[session].orphaned

    @property
    def running(self) -> int:
        """The number of sessions whose entry node is still connected."""
        return sum(not state.orphaned for state in self._sessions.values())

    def longer_than(self, tokens: int) -> set[SessionId]:
        """Return the running sessions that may grow beyond this many tokens."""
        return {hop.session for hop in self if hop.may_exceed(tokens) and not self.orphaned(hop.session)}

    def entry_of(self, session: SessionId) -> NodeId | None:
        """Return the session's entry node, or None if the session is unknown."""
        state = self._sessions.get(session)
        return state.entry if state else None

    def upstream_of(self, session: SessionId) -> NodeId | None:
        """Return the upstream node that relays a session's replies if its entry cannot be reached."""
        state = self._sessions.get(session)
        return next(iter(state.hops.values())).upstream if state and state.hops else None

    def receive(self, message: ChainMessage, source: NodeId, now: float) -> list[Effect]:
        """Dispatch a message to the stage that it addresses. Messages meant for an entry node are ignored."""
        state = self._sessions.get(message.session)
        if state is not None:
            state.hear(now)
        effects: list[Effect] = []
        match message:
            case Open():
                effects = self._open(message, source, now)
            case Step():
                effects = self._step(message, source, now)
            case Fill():
                hop = state.hops.get(message.layers) if state else None
                effects = hop.fill(message, now) if hop else []
            case Need():
                hop = state.hops.get(message.origin) if state and message.origin else None
                effects = hop.need(message, source) if hop else []
            case Void() if state is not None and source == state.entry:
                # Cancel a running forward pass only if none is queued for memory or paused, because the engine cannot
                # cancel a pass that it has not received.
                for hop in state.hops.values():
                    effects += hop.void(message, now, abort=not (self._queue or state.paused))
            case Transcribe() if state is not None and source == state.entry:
                effects = self._transcribe(state, message, now)
            case Transcribe() if state is None:
                self._expect(message, source)
            case Ask():
                self._note_left_spares(message, now)
                effects = list(self._answer(message, state, source))
            case End() if state is None or source == state.entry:
                self._expected.pop((message.session, source), None)
                effects = [*self._end(message), *self._queue.try_next()]
        return self._pause_for_swaps(self._in_order(effects, now)) if self._queue else effects

    def settle(self, job: Begin | Compute | ReadLog | TakeOver, outcome: Outcome, now: float) -> list[Effect]:
        """Pass the outcome of an engine call to the stage that made it, and return the resulting effects."""
        # Drafting errors are ignored, since the next step detects a failed engine.
        if isinstance(job, Compute) and job.run.is_draft_only:
            hop = self.hop(job.session, job.layers)
            return hop.guessed(job.ticket, outcome) if hop and isinstance(outcome, Ran) else []
        if not isinstance(job, Job) or job is not self._queue.trying:
            effects = self._settle(job, outcome, now)
            return self._pause_for_swaps(effects) if self._queue else effects
        self._queue.tried(job)
        effects = self._settle(job, outcome, now)
        self._expire_swaps()
        return effects if job in self._queue else [*effects, *self._queue.try_next()]

    def _settle(self, job: Begin | Compute | ReadLog | TakeOver, outcome: Outcome, now: float) -> list[Effect]:
        state = self._sessions.get(job.session)
        if state is not None and isinstance(outcome, CachedPrefix):
            state.transcript.foreign = state.transcript.foreign or outcome.foreign
        if isinstance(job, Begin):
            return [self._begun(job, outcome, state)] if state else []
        hop = state.hops.get(job.layers) if state else None
        if hop is None:
            return []
        effects: list[Effect]
        match outcome:
            case RunFailed(why=LossReason.FULL) if isinstance(job, Job):
                effects = self._no_memory(job, hop, outcome.detail, now)
            case _ if isinstance(job, TakeOver):
                effects = hop.restored(job.ticket, outcome.have if isinstance(outcome, CachedPrefix) else 0, now)
            case Ran():
                effects = hop.computed(job.ticket, outcome, now)
            case LoggedRows():
                effects = hop.log_read(job.ticket, outcome.rows, now)
            case Missing() if isinstance(job, Compute):
                effects = hop.needs(job.ticket, outcome.have, now, may_restore=self.is_swappable(hop))
            case RunFailed() if isinstance(job, Compute):
                effects = hop.failed(job.ticket, outcome.why, outcome.detail, now)
            case Missing():
                effects = hop.log_missing(job.ticket, outcome.have, now)
            case RunFailed():
                effects = hop.log_failed(job.ticket, outcome.why, outcome.detail, now)
        return effects

    def unreachable(
        self, session: SessionId, node: NodeId, why: LossReason, attempt: int | None = None
    ) -> list[Effect]:
        """Tell the hops of ``session`` that ``node`` cannot be reached from here."""
        state = self._sessions.get(session)
        if state is None:
            return []
        return [effect for hop in state.hops.values() for effect in hop.unreachable(node, why, attempt)]

    def reconnected(self, session: SessionId, node: NodeId) -> list[Effect]:
        """Tell the hops of ``session`` that the connection to ``node`` was replaced."""
        state = self._sessions.get(session)
        return [effect for hop in state.hops.values() for effect in hop.reconnected(node)] if state else []

    def retire(self, session: SessionId, layers: LayerRange) -> None:
        """End a hop whose KV state is taken over by a resumed request or another hop.

        Steps that are still in flight are ignored, so that they do not recompute the state.
        """
        state = self._sessions.get(session)
        if state is not None and (hop := state.hops.pop(layers, None)):
            self._ignore_until(session, hop.attempt)
            self._stop_waiting(session)

    def entry_gone(self, entry: NodeId, now: float) -> None:
        """Handle a closed link to ``entry``: its sessions expire after 30 s of silence."""
        for state in self._sessions.values():
            if state.entry == entry:
                state.forget_at = min(state.forget_at, now + ORPHAN_TIMEOUT_S)
                state.orphaned = True

    def swapped_out(self, session: SessionId) -> list[Effect]:
        """Note that a `SwapOut` has ended, successfully or not, and retry the run that waits to preempt the session."""
        resumed: list[Compute] = []
        if (state := self._sessions.get(session)) and state.swap is _SwapState.RUNNING:
            state.swap = _SwapState.DONE
            resumed, state.paused = state.paused, []
        return [*self._queue.try_next(), *resumed]

    def tick(self, now: float, *, is_low_on_memory: bool = False) -> list[Effect]:
        """Expire idle sessions, resend unanswered `Need` requests, and retry the first computation waiting for memory."""
        effects = self._vacate_unused_spares(now if is_low_on_memory else now - SESSION_IDLE_TIMEOUT_S)
        if not self._queue:
            self._expire_swaps()
        for session, state in list(self._sessions.items()):
            if now >= state.forget_at:
                effects += self._forget([session])
                continue
            for hop in state.hops.values():
                effects += hop.tick(now)
        return [*effects, *self._queue.try_next()]

    def deadline(self) -> float:
        """Return the time at which `tick` must next be called."""
        return min(
            (
                min([state.forget_at, *(hop.deadline() for hop in state.hops.values())])
                for state in self._sessions.values()
            ),
            default=math.inf,
        )

    # --- internals ----------------------------------------------------------------------------------------------------

    def _transcribe(self, state: _SessionHops, told: Transcribe, now: float) -> list[Effect]:
        state.transcript.extend(told.tokens)
        waiting = [hop for hop in state.hops.values() if hop.expects_transcript]
        return [each for hop in waiting for each in hop.transcript_arrived(self.copied(hop.session, hop.layers), now)]

    def _expect(self, told: Transcribe, entry: NodeId) -> None:
        """Store the token ids of a session that is moving to this node, until its first step arrives."""
        expected = self._expected
        if not told.tokens.start and told.attempt > self._ended.get(told.session, -1):
            expected[told.session, entry] = told.tokens
        while (
            len(expected) > self._max_sessions
            or sum(len(each.ids) for each in expected.values()) > MAX_PENDING_TRANSCRIPT_BYTES
        ):
            del expected[next(iter(expected))]

    def _open(self, ask: Open, source: NodeId, now: float) -> list[Effect]:
        """Look up the prompt in the prefix cache, if this node would accept the session."""
        if ask.attempt <= self._ended.get(ask.session, -1):
            return []
        layers, freed = ask.hop.layers, list[Effect]()
        nothing = Send(source, Opened(ask.session, ask.attempt, layers, 0))
        if self._refusal_reason(ask.hop, ask.digest):
            return [nothing]
        if ask.session not in self._sessions:
            freed = self._evict_or_preempt(ask.session, ask.rank, now)
            if self._crowded():
                return [*freed, nothing]
        state = self._sessions.setdefault(ask.session, _SessionHops(source, ask.rank, now))
        self.resized.emit()
        if state.entry != source or layers in state.hops:
            return freed
        wanted = Transcript(ask.tenant, len(ask.ids) // 4 - ask.answered, ask.ids, answers=ask.answers)
        wanted.mark(*ask.marks)
        wanted.instructions = ask.instructions
        state.transcript.extend(wanted)
        opening = wanted.opening(ask.session, layers, ask.reserve_tokens)
        return [*freed, Begin(ask.session, layers, ask.attempt, opening, wanted, ask.hop.generation)]

    def _begun(self, job: Begin, outcome: Outcome, state: _SessionHops) -> Send:
        kept = outcome if isinstance(outcome, CachedPrefix) else CachedPrefix(0)
        state.transcript.mark(kept.parted_at)
        if job.layers not in state.hops:
            stage = Hop(self.self_id, job.layers, job.generation)
            state.begun[job.layers] = IdleStage(job.session, job.layers, stage, state.transcript, kept.have)
        # Entry nodes know only one reason for a miss that other sessions have caused.
        lost = EvictionCause.SESSION if kept.lost == NO_MEMORY else kept.lost
        return Send(state.entry, Opened(job.session, job.attempt, job.layers, kept.have, kept.foreign, lost))

    def _step(self, step: Step, source: NodeId, now: float) -> list[Effect]:
        if step.attempt <= self._ended.get(step.session, -1):
            return []
        if other := self._other_kv_type(step, source):
            detail = "its KV cache has another type"
            lost = Lost(step.session, step.attempt, other.node_id, other.layers, LossReason.REFUSED, detail)
            return [Send(step.plan.entry, lost, source)]
        why, detail, freed = (
            LossReason.STALE,
            self._refusal_reason(step.plan.route[0], step.plan.digest),
            list[Effect](),
        )
        if not detail and (step.plan.origin.end if step.plan.origin else 0) != step.layers.start:
            detail = f"layers {step.layers} do not follow {step.plan.origin}"
        state = self._sessions.get(step.session)
        if state is None and not detail:
            freed = self._evict_or_preempt(step.session, step.plan.rank, now)
            why, detail = LossReason.FULL, self._crowded()
        may_wait = self.defers_sessions or step.end > step.plan.prompt_len
        passing = bool(step.plan.rank) and may_wait if why is LossReason.FULL else self.is_restarting
        if not detail:
            why, detail = LossReason.FULL, self._too_long(step)
            passing = bool(detail) and self.reclaim(step.reserve_tokens)
            if detail and state is not None and state.entry == step.plan.entry:
                _stop_unused_spares(state, step, now)
            freed += self._on_outgrown(step.session, now, queues=step.plan.queues) if detail else []
        if detail:
            ahead = passing and why is LossReason.FULL and state is not None and state.is_ahead()
            lost = Lost(step.session, step.attempt, self.self_id, step.layers, why, detail, passing, ahead)
            return [*freed, Send(step.plan.entry, lost, source)]
        if state is None:
            state = self._sessions[step.session] = _SessionHops(step.plan.entry, step.plan.rank, now)
            self.resized.emit()
            state.transcript.extend(self._expected.pop((step.session, state.entry), Transcript()))
        if state.entry != step.plan.entry:
            return []
        state.prepares_until = -math.inf if step.n else now + step.remaining_ms / 1000.0
        freed += self._change_engine(state, step)
        hop = state.hops.get(step.layers) or self._add_hop(state, step, source)
        if step.attempt > hop.attempt:
            hop.restorable_tokens = self.copied(step.session, step.layers)
            state.queues = step.plan.queues
            self._retire_overlapped(state, step)
            _stop_unused_spares(state, step, now)
        hop.unused_since = math.inf if step.attempt >= hop.attempt else hop.unused_since
        # Older releases drop ``answers`` from a step, so one of them computed these hidden states. Mark the KV state as
        # possibly not bit-exact.
        if state.transcript.answers and not step.plan.answers:
            state.transcript.foreign = state.transcript.foreign or source
        held = self._held_for(step.plan.route[0])
        hop.windows = held is not None and held.windows
        hop.row_bytes = held.row_bytes if held else 0
        hop.others = sum(other is not state and not other.abandoned(now) for other in self._sessions.values())
        return [*freed, *hop.step(step, source, now)]

    def _add_hop(self, state: _SessionHops, step: Step, source: NodeId) -> HopSession:
        hop = state.hops[step.layers] = HopSession(self.self_id, step, source, self._tickets)
        if opened := state.begun.pop(step.layers, None):
            hop.begun(opened.final)
        hop.transcript = state.transcript
        # In a failover, the previous stage's step can overtake the entry node's token ids. Without those, the replicated
        # KV cache of a chat's earlier turns would not be found.
        held = self._held_for(step.plan.route[0])
        if held and held.is_replicated and step.plan.answers and step.start >= WAIT_TOKENS:
            hop.expects_transcript = not (state.transcript.end or self.copied(step.session, step.layers))
        return hop

    def _retire_overlapped(self, state: _SessionHops, step: Step) -> None:
        """End the stages of earlier attempts whose layers overlap those of ``step`` in the same engine.

        The engine replaces their state. If they still had prefill steps queued, the old and new stages would keep
        overwriting each other's work.
        """
        for layers, hop in list(state.hops.items()):
            is_replaced = layers != step.layers and layers.overlaps(step.layers)
            has_same_engine = hop.stage.generation == step.plan.route[0].generation
            if step.n and is_replaced and has_same_engine and 0 <= hop.attempt < step.attempt:
                self.retire(step.session, layers)

    def _other_kv_type(self, step: Step, source: NodeId) -> Hop | None:
        """On an attempt's first step, return an upstream or downstream hop with a different KV cache type.

        Only an entry node that predates KV types plans such a route. It replaces that hop as if it had failed.
        """
        known = self.hop(step.session, step.layers)
        if known is not None and step.attempt <= known.attempt:
            return None
        before = [Hop(source, step.plan.origin)] if step.plan.origin else []
        return next((hop for hop in (*before, *step.plan.route[1:]) if self.has_other_kv_type(hop.node_id)), None)

    def _change_engine(self, state: _SessionHops, step: Step) -> list[Effect]:
        """End a stage whose layers are moving between this node's disk-backed and in-memory engines.

        The stage that replaces it starts from the replicated KV cache.
        """
        hop = state.hops.get(step.layers)
        stage = step.plan.route[0]
        if hop is None or not step.n or step.attempt <= hop.attempt:
            return []
        if hop.stage == stage or not (hop.stage.from_disk or stage.from_disk):
            return []
        self._remove(state, hop)
        return [Vacate(hop.session, hop.stage.generation)]

    def _held_for(self, hop: Hop) -> HeldLayers | None:
        return self.spares.get(hop.generation) if hop.from_disk else self.held

    def _refusal_reason(self, hop: Hop, digest: str) -> str:
        """Return why this node cannot serve ``hop``, or "" if it can."""
        held = self._held_for(hop)
        if held is None:
            return "this node holds no layers"
        if hop.node_id != self.self_id:
            return f"this node is {self.self_id[:8]}, not {hop.node_id[:8]}"
        if held.digest != digest:
            return f"this node serves {held.digest[:16]}, not {digest[:16]}"
        if not held.layers.covers(hop.layers):
            return f"this node holds {held.layers}, not {hop.layers}"
        if held.generation != hop.generation:
            return f"this node's engine is number {held.generation}, not {hop.generation}"
        return ""

    def _too_long(self, step: Step) -> str:
        """Return why the session exceeds this node's KV cache even alone, or "" if it may fit.

        A subset of the layers can hold more tokens, and existing reservations remain valid when the budget shrinks. A hop
        that the engine has refused has none, and would otherwise preempt other sessions at each retry, in vain.
        """
        held = self._held_for(step.plan.route[0])
        hop = self.hop(step.session, step.layers)
        if hop is not None and (hop.have or hop.computing) and step.reserve_tokens <= hop.reserved:
            return ""
        if held is not None and step.layers == held.layers and 0 < held.kv_tokens < step.reserve_tokens:
            return f"this node holds {held.kv_tokens} tokens, not {step.reserve_tokens}"
        return ""

    def _crowded(self) -> str:
        """Return why this node is too busy for another session, or "" if it is not."""
        if len(self._sessions) >= self._max_sessions:
            return f"{self._max_sessions} sessions are already running here"
        if self.computing >= self._max_computing:
            return f"{self.computing} steps wait for this engine"
        return ""

    def _evict_or_preempt(self, session: SessionId, rank: int, now: float) -> list[Effect]:
        """Evict abandoned sessions whose prompts or slots a new request may need, or else preempt a lower-priority one."""
        effects = self._forget(
            [session for session, state in self._sessions.items() if state.orphaned and not state.transcript.answered]
        )
        while self._crowded():
            steps_wait = len(self._sessions) < self._max_sessions
            going = self._longest_silent(now, computing=steps_wait)
            if not going:
                rivals = [other for other, state in self._sessions.items() if state.computing or not steps_wait]
                if (last := self._preemption_victim(session, rank, rivals)) is None:
                    break
                going = [last]
                effects += self._preempt(last)
            effects += self._forget(going)
        return effects

    # --- memory pressure ----------------------------------------------------------------------------------------------

    def _no_memory(self, job: Job, hop: HopSession, detail: str, now: float) -> list[Effect]:
        """Handle a forward pass or a restore that the engine refused for lack of memory.

        If an abandoned or lower-priority session can be evicted, it is retried. Otherwise it waits or fails. A long
        session is swapped out first even if it seems abandoned, because a brief outage on its route looks the same.
        A running restore ends first, because it may use up the replicated cache that it reads.
        """
        state = self._sessions[job.session]
        waiting = {run.session for run in self._queue if run is not self._queue.trying}
        holders = [
            session
            for session, other in self._sessions.items()
            if other is not state and (other.has_rows or (other.computing and session not in waiting))
        ]
        victim = silent = next(iter(self._longest_silent(now, beside=state)), None)
        if not (silent or self._can_wait_its_turn(job, holders)):
            victim = self._preemption_victim(job.session, state.rank, holders)
        if victim and victim not in waiting and self._sessions[victim].is_restoring:
            self._queue.add(job, state.rank)
            return []
        if victim and self._needs_swap_out(self._sessions[victim]):
            self._queue.add(job, state.rank)
            return self._swap_out(victim)
        if silent:
            effects = self._forget([silent])
        elif victim:
            effects = [*self._preempt(victim), Forget(victim, self._sessions[victim].computed())]
        elif holders and state.rank:
            return self._wait(job, hop, detail, now)
        elif state.may_fit_now:
            effects = []
        else:
            return self._too_little_alone(job, hop, detail, now)
        state.may_fit_now = False
        self._queue.hold_place(job, state.rank)
        return [*effects, job]

    def _too_little_alone(self, job: Job, hop: HopSession, detail: str, now: float) -> list[Effect]:
        """Handle a lack of memory that no other session causes. A restore is given up only if no memory is expected."""
        state = self._sessions[job.session]
        passing = self.reclaim(hop.reserved) and not self._needs_merge(state, hop)
        if isinstance(job, TakeOver) and not passing:
            return hop.restored(job.ticket, 0, now)
        failed = hop.failed(job.ticket, LossReason.FULL, detail, now, passing=passing, ahead=state.is_ahead())
        return [*self._on_outgrown(job.session, now, queues=state.queues), *failed]

    def _on_outgrown(self, session: SessionId, now: float, *, queues: bool) -> list[Effect]:
        """Free the unused spares for a session that is too long for this node, and save it if it ``queues`` here.

        Such a session fills the engine's memory and computes nothing, so the engine would soon evict it for any request
        or probe. It is saved only once at each length, although its entry node retries several times a second.
        """
        effects = self._vacate_unused_spares(now)
        state = self._sessions.get(session)
        if state is None or not (queues and self._needs_swap_out(state)):
            return effects
        saved_tokens, state.saved_tokens = state.saved_tokens, max(holder.final for holder in state.holders)
        return effects if saved_tokens == state.saved_tokens else [*effects, *self._swap_out(session)]

    def _needs_merge(self, state: _SessionHops, hop: HopSession) -> bool:
        """Return whether a session's hops in one engine exceed its budget, although one hop for all of them would fit."""
        held = self._held_for(hop.stage)
        tokens = sum(each.reserved for each in state.hops.values() if each.stage.generation == hop.stage.generation)
        return held is not None and hop.reserved <= held.kv_tokens < tokens

    def _note_release(self) -> None:
        for state in self._sessions.values():
            state.may_fit_now |= state.computing

    def _needs_swap_out(self, state: _SessionHops) -> bool:
        return state.swap is not _SwapState.DONE and any(map(self.is_swappable, state.holders))

    def _swap_out(self, session: SessionId) -> list[Effect]:
        """Start to swap a session out, unless that has begun."""
        state = self._sessions[session]
        if state.swap is _SwapState.RUNNING:
            return []
        state.swap = _SwapState.RUNNING
        return [SwapOut(session)]

    def _pause_for_swaps(self, effects: list[Effect]) -> list[Effect]:
        """Return ``effects`` without the forward passes of sessions that are being swapped out.

        A prefill would otherwise outrun its swap, and lose all that it had computed meanwhile.
        """
        allowed: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Compute) and not effect.run.is_draft_only and effect is not self._queue.trying:
                state = self._sessions[effect.session]
                if state.swap is _SwapState.RUNNING:
                    state.paused.append(effect)
                    continue
            allowed.append(effect)
        return allowed

    def _expire_swaps(self) -> None:
        """Forget the finished swaps that no preemption has followed, because their sessions outgrow what was saved."""
        for state in self._sessions.values():
            if state.swap is _SwapState.DONE:
                state.swap = _SwapState.NOT_STARTED

    def _can_wait_its_turn(self, job: Job, holders: Iterable[SessionId]) -> bool:
        """Return whether a restore may wait even for the lower-priority sessions among ``holders``.

        Its replicated cache keeps while it waits, but theirs would have to be swapped out. Waiting cannot deadlock if it
        holds no memory, and all of them run only on this node.
        """
        states = [self._sessions[session] for session in (job.session, *holders)]
        is_local = all(hop.runs_only_here for state in states for hop in state.hops.values())
        return isinstance(job, TakeOver) and is_local and not states[0].has_rows

    def _note_left_spares(self, ask: Ask, now: float) -> None:
        """Mark a session's stages on unneeded spares as unused, once it has a newer attempt.

        That attempt's steps may wait at another node, behind a request that in turn waits for these spares' memory.
        """
        state = self._sessions.get(ask.session)
        for hop in state.hops.values() if state else ():
            spare = self.spares.get(hop.stage.generation)
            if spare is not None and not spare.is_needed and hop.last_attempt < ask.attempt:
                hop.unused_since = min(hop.unused_since, now)

    def _vacate_unused_spares(self, before: float) -> list[Effect]:
        """End the stages on spares that have been off their routes since ``before``, which returns the spares' memory.

        Until then their state is kept, because an outage often repeats. A long one is then swapped out, because the new
        route may not have fetched it yet.
        """
        effects: list[Effect] = []
        for session, state in self._sessions.items():
            in_use = {hop.stage.generation for hop in state.hops.values() if hop.unused_since > before}
            for generation in sorted({hop.stage.generation for hop in state.hops.values()} - in_use):
                unused = [hop for hop in state.hops.values() if hop.stage.generation == generation]
                long = filter(self.is_swappable, unused)
                saved = tuple(IdleStage(session, hop.layers, hop.stage, hop.transcript, hop.final) for hop in long)
                effects.append(Vacate(session, generation, saved))
                for hop in unused:
                    self._remove(state, hop)
        return effects

    def _remove(self, state: _SessionHops, hop: HopSession) -> None:
        del state.hops[hop.layers]
        self._stop_waiting(hop.session)
        self._note_release()

    def _wait(self, job: Job, hop: HopSession, detail: str, now: float) -> list[Effect]:
        state = self._sessions[job.session]
        if not (state.queues or isinstance(job, TakeOver)):  # No other replica has what a restore waits for.
            return hop.failed(job.ticket, LossReason.FULL, detail, now, passing=True, ahead=state.is_ahead())
        self._queue.add(job, state.rank)
        return []

    def _in_order(self, effects: list[Effect], now: float) -> list[Effect]:
        """Return ``effects`` without any session's first forward pass that would overtake one waiting for memory.

        A pass is held back only if the waiting session has a higher priority.
        """
        allowed: list[Effect] = []
        for effect in effects:
            if isinstance(effect, Compute) and effect is not self._queue.trying:
                state = self._sessions[effect.session]
                is_first_run = not state.has_rows
                if state.rank and is_first_run and self._queue.has_earlier(Priority(state.rank, effect.session)):
                    allowed += self._wait(effect, state.hops[effect.layers], "earlier requests wait for memory", now)
                    continue
            allowed.append(effect)
        return allowed

    def _preemption_victim(self, session: SessionId, rank: int, others: Iterable[SessionId]) -> SessionId | None:
        """Return the lowest-priority session of ``others`` if its priority is below that of ``session``, else None."""
        last = max((Priority(self._sessions[other].rank, other) for other in others), default=None)
        if rank and last is not None and last > Priority(rank, session):
            return last.session
        return None

    def _preempt(self, session: SessionId) -> list[Effect]:
        """End a session's hops and notify its entry node. The caller must free the engine's state."""
        state, effects = self._sessions[session], list[Effect]()
        self.computing -= state.computing
        ahead = state.is_ahead(keeps_rows=state.swap is _SwapState.DONE)
        for hop in state.hops.values():
            effects += hop.preempted(ahead=ahead)
            self._ignore_until(session, hop.attempt)
            self.ended.emit(hop)
        state.hops, state.begun, state.swap = {}, {}, _SwapState.NOT_STARTED
        self._stop_waiting(session)
        self._note_release()
        return effects

    def _stop_waiting(self, session: SessionId) -> None:
        """Drop the queued and paused computations of this session's stages that have ended."""
        state = self._sessions.get(session)
        self._queue.drop(session, but=state.hops if state else ())
        if state is not None:
            state.paused = [run for run in state.paused if run.layers in state.hops]

    # --- the end of a session -----------------------------------------------------------------------------------------

    def _longest_silent(
        self, now: float, *, beside: _SessionHops | None = None, computing: bool = False
    ) -> list[SessionId]:
        """Return a list with the abandoned session that has been idle longest, or an empty list.

        If ``computing`` is True, only sessions with a step in the engine are considered.
        """
        silent = [
            (state.heard_at, session)
            for session, state in self._sessions.items()
            if state is not beside and state.abandoned(now) and (state.computing or not computing)
        ]
        return [min(silent)[1]] if silent else []

    def _forget(self, sessions: Iterable[SessionId]) -> list[Effect]:
        effects: list[Effect] = []
        for session in sessions:
            state = self._sessions.pop(session)
            self.resized.emit()
            effects.append(Forget(session, state.computed()))
            self.computing -= state.computing
            for hop in state.hops.values():
                self.ended.emit(hop)
            self._stop_waiting(session)
            self._note_release()
        return effects

    def _answer(self, ask: Ask, state: _SessionHops | None, source: NodeId) -> Iterator[Effect]:
        # No step of this session has arrived, so a single UNSEEN reply serves for all of this node's layer ranges.
        if state is None or not state.hops:
            layers = self.held.layers if self.held else LayerRange(0, 1)
            yield Send(source, Progress(ask.session, ask.attempt, ask.seq, layers, Phase.UNSEEN, 0))
            return
        waiting = {run.layers for run in (*self._queue, *state.paused) if run.session == ask.session}
        others = (other for other in self._sessions.values() if other is not state)
        backlog = sum(hop.prefill_rows for other in others for hop in other.hops.values())
        for hop in state.hops.values():
            progress = structs.replace(hop.progress(ask.attempt, ask.seq), tick=self.engine_tick, backlog=backlog)
            if self.is_frozen and not hop.stage.from_disk:
                progress = structs.replace(progress, frozen=True)
            if hop.layers in waiting:
                # Keep ``tick`` changing while the step waits for memory, so that the entry node does not see a stall.
                # The wait is bounded, because the sessions ahead in the queue have their own timeouts.
                tick = self.engine_tick + self._queue.turns
                progress = structs.replace(progress, phase=Phase.QUEUED, tick=tick, awaits_restore=hop.takes_over)
            yield Send(source, progress)

    def _ignore_until(self, session: SessionId, attempt: int) -> None:
        self._ended[session] = max(attempt, self._ended.get(session, -1))
        self._ended.move_to_end(session)
        while len(self._ended) > MAX_TOMBSTONES:
            self._ended.popitem(last=False)

    def _end(self, end: End) -> list[Effect]:
        self._ignore_until(end.session, end.attempt)
        state = self._sessions.get(end.session)
        if state is None:
            return []
        later = {layers: hop for layers, hop in state.hops.items() if hop.attempt > end.attempt}
        if later:
            state.hops = later
            self._stop_waiting(end.session)
            return []
        return self._forget([end.session])
