"""The hop table of a node: dispatches messages, refuses steps and expires sessions. Pure.

Owns every `HopSession` and validates steps (model digest, range, engine generation, addressee). A session ends on the entry's
`End`, after 60 s of silence, or 30 s after its entry was seen to die. Ended ids are kept as tombstones, so a late message cannot
revive a session. Times are monotonic seconds.

A session is *abandoned* if its entry died or was silent for `QUIET_S`. A live entry sends a step or an `Ask` more often.
Abandoned sessions are evicted on demand:

1. A new request, which may be a retry, ends the sessions of dead entries, and the engine caches their prompts. Sessions
   whose transcript has a part of the answer stay for a resume.
2. When slots or engine memory run out, the session that was silent longest goes first.
"""

from __future__ import annotations

import itertools
import math
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Final

from msgspec import Struct, structs

from meshd.chain.effects import Begin, Compute, Forget, ReadLog, Send, TakeOver
from meshd.chain.effects import HopEffect as Effect
from meshd.chain.hop import HopSession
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
)
from meshd.chain.transcript import Transcript
from meshd.inference.engine import Opening, Ran
from meshd.signals import Signal
from meshd.vocabulary import Hop, LayerRange, NodeId, SessionId

SILENCE_S: Final = 60.0
ORPHAN_S: Final = 30.0
QUIET_S: Final = 1.5
MAX_ENDED: Final = 1024


class HeldLayers(Struct, frozen=True):
    """What this node's engine holds now."""

    digest: str
    layers: LayerRange
    generation: int
    windows: bool = False  # rows computed together equal rows computed one by one


class LoggedRows(Struct, frozen=True):
    """The boundary log's answer."""

    rows: bytes


class Missing(Struct, frozen=True):
    """The engine has ``have`` positions only."""

    have: int


class RunFailed(Struct, frozen=True):
    """The engine refused or died."""

    why: LossReason
    detail: str = ""


class Kept(Struct, frozen=True):
    """The engine began the session with ``have`` positions."""

    have: int
    foreign: NodeId | None = None  # a node of another arithmetic that computed some of them


Outcome = Ran | LoggedRows | Missing | RunFailed | Kept


class _SessionHops:
    """One session at this node: its hops by range, and its expiry time."""

    __slots__ = ("begun", "entry", "forget_at", "heard_at", "hops", "orphaned", "transcript")

    def __init__(self, entry: NodeId, now: float) -> None:
        self.entry = entry
        self.hear(now)
        self.transcript = Transcript()
        self.hops: dict[LayerRange, HopSession] = {}
        self.begun: dict[LayerRange, int] = {}  # cached prompt positions, until the first step

    def hear(self, now: float) -> None:
        """A message came."""
        self.heard_at, self.forget_at, self.orphaned = now, now + SILENCE_S, False

    def abandoned(self, now: float) -> bool:
        return self.orphaned or now >= self.heard_at + QUIET_S

    @property
    def computing(self) -> bool:
        return any(hop.computing for hop in self.hops.values())


class HopTable:
    """The hop side of a node. ``held`` and ``computing`` (sessions with a step in the engine, running or waiting) are set by
    the engine's owner before each message, ``engine_tick`` before each `Ask`. Beyond either limit new sessions are
    refused; those that run go on."""

    def __init__(self, self_id: NodeId, *, max_sessions: int = 256, max_computing: int = 256) -> None:
        self.self_id = self_id
        self.held: HeldLayers | None = None
        self.engine_tick = 0
        self.computing = 0
        self.copied: Callable[[SessionId, LayerRange], int] = lambda _session, _layers: (
            0
        )  # positions in this node's copy
        self.ended: Signal[[HopSession]] = Signal()
        self._max_sessions = max_sessions
        self._max_computing = max_computing
        self._tickets = itertools.count(1)
        self._rooms: dict[SessionId, _SessionHops] = {}
        self._ended: OrderedDict[SessionId, int] = OrderedDict()

    def __len__(self) -> int:
        return len(self._rooms)

    def __iter__(self) -> Iterator[HopSession]:
        return (hop for room in self._rooms.values() for hop in room.hops.values())

    def hop(self, session: SessionId, layers: LayerRange) -> HopSession | None:
        """The hop, once a step has reached it."""
        room = self._rooms.get(session)
        return room.hops.get(layers) if room else None

    def orphaned(self, session: SessionId) -> bool:
        """Whether the session is here and its entry was seen to die."""
        return session in self._rooms and self._rooms[session].orphaned

    @property
    def running(self) -> int:
        """Number of sessions whose entry is alive."""
        return sum(not room.orphaned for room in self._rooms.values())

    def entry_of(self, session: SessionId) -> NodeId | None:
        """Return the session's entry, if known."""
        room = self._rooms.get(session)
        return room.entry if room else None

    def upstream_of(self, session: SessionId) -> NodeId | None:
        """Where a reply for a session goes if its entry cannot be reached."""
        room = self._rooms.get(session)
        return next(iter(room.hops.values())).upstream if room and room.hops else None

    def receive(self, message: ChainMessage, source: NodeId, now: float) -> list[Effect]:
        """Dispatch a message to its hop. Messages for an entry are ignored."""
        room = self._rooms.get(message.session)
        if room is not None:
            room.hear(now)
        effects: list[Effect] = []
        match message:
            case Open():
                effects = self._open(message, source, now)
            case Step():
                effects = self._step(message, source, now)
            case Fill():
                hop = room.hops.get(message.layers) if room else None
                effects = hop.fill(message, now) if hop else []
            case Need():
                hop = room.hops.get(message.origin) if room and message.origin else None
                effects = hop.need(message, source) if hop else []
            case Transcribe() if room is not None and source == room.entry:
                room.transcript.extend(message.tokens)
            case Ask():
                effects = list(self._answer(message, room, source))
            case End() if room is None or source == room.entry:
                effects = self._end(message)
        return effects

    def settle(self, job: Begin | Compute | ReadLog | TakeOver, outcome: Outcome, now: float) -> list[Effect]:
        """Handle the outcome of a `Begin`, `Compute` or `ReadLog`."""
        room = self._rooms.get(job.session)
        if room is not None and isinstance(outcome, Kept):
            room.transcript.foreign = room.transcript.foreign or outcome.foreign
        if isinstance(job, Begin):
            return [self._begun(job, outcome, room)] if room else []
        hop = room.hops.get(job.layers) if room else None
        if hop is None:
            return []
        if isinstance(job, TakeOver):
            return hop.restored(job.ticket, outcome.have if isinstance(outcome, Kept) else 0, now)
        effects: list[Effect]
        match outcome:
            case Ran():
                effects = hop.computed(job.ticket, outcome, now)
            case LoggedRows():
                effects = hop.log_read(job.ticket, outcome.rows)
            case Missing() if isinstance(job, Compute):
                effects = hop.needs(job.ticket, outcome.have, now)
            case RunFailed(why=LossReason.FULL) if isinstance(job, Compute) and (
                going := self._longest_silent(now, beside=room)
            ):
                effects = [*self._forget(going), job]  # once more, with the memory of an abandoned session
            case RunFailed() if isinstance(job, Compute):
                effects = hop.failed(job.ticket, outcome.why, outcome.detail, now)
            case Missing():
                effects = hop.log_missing(job.ticket, outcome.have, now)
            case RunFailed():
                effects = hop.log_failed(job.ticket, outcome.why, outcome.detail)
        return effects

    def unreachable(
        self, session: SessionId, node: NodeId, why: LossReason, attempt: int | None = None
    ) -> list[Effect]:
        """``session`` cannot reach ``node`` from here."""
        room = self._rooms.get(session)
        if room is None:
            return []
        return [effect for hop in room.hops.values() for effect in hop.unreachable(node, why, attempt)]

    def retire(self, session: SessionId, layers: LayerRange) -> None:
        """End a hop whose state goes to a resume. A step that is still on its way must not have it computed again."""
        room = self._rooms.get(session)
        if room is not None and (hop := room.hops.pop(layers, None)):
            self._ignore_until(session, hop.attempt)

    def entry_gone(self, entry: NodeId, now: float) -> None:
        """Handle a closed link to ``entry``: its sessions expire after 30 s of silence."""
        for room in self._rooms.values():
            if room.entry == entry:
                room.forget_at = min(room.forget_at, now + ORPHAN_S)
                room.orphaned = True

    def tick(self, now: float) -> list[Effect]:
        """Expire silent sessions and retry unanswered Needs."""
        effects: list[Effect] = []
        for session, room in list(self._rooms.items()):
            if now >= room.forget_at:
                effects += self._forget([session])
                continue
            for hop in room.hops.values():
                effects += hop.tick(now)
        return effects

    def deadline(self) -> float:
        """When `tick` next has something to do."""
        return min(
            (min([room.forget_at, *(hop.deadline() for hop in room.hops.values())]) for room in self._rooms.values()),
            default=math.inf,
        )

    # --- inside -------------------------------------------------------------------------------------------------------

    def _open(self, ask: Open, source: NodeId, now: float) -> list[Effect]:
        """Look up the prompt in the prefix cache, if this node would accept the session."""
        if ask.attempt <= self._ended.get(ask.session, -1):
            return []
        layers, freed = ask.hop.layers, list[Effect]()
        nothing = Send(source, Opened(ask.session, ask.attempt, layers, 0))
        if self._misfit(ask.hop, ask.digest):
            return [nothing]
        if ask.session not in self._rooms:
            freed = self._make_way(now)
            if self._crowded():
                return [*freed, nothing]
        room = self._rooms.setdefault(ask.session, _SessionHops(source, now))
        if room.entry != source or layers in room.hops:
            return freed
        wanted = Transcript(ask.tenant, len(ask.ids) // 4 - ask.answered, ask.ids)
        room.transcript.extend(wanted)
        opening = Opening(ask.session, layers, ask.tenant, ask.ids[: 4 * wanted.prompt_len], ask.reserve_tokens)
        return [*freed, Begin(ask.session, layers, ask.attempt, opening, wanted)]

    def _begun(self, job: Begin, outcome: Outcome, room: _SessionHops) -> Send:
        kept = outcome if isinstance(outcome, Kept) else Kept(0)
        if job.layers not in room.hops:
            room.begun[job.layers] = kept.have
        return Send(room.entry, Opened(job.session, job.attempt, job.layers, kept.have, kept.foreign))

    def _step(self, step: Step, source: NodeId, now: float) -> list[Effect]:
        if step.attempt <= self._ended.get(step.session, -1):
            return []
        why, detail, freed = LossReason.STALE, self._misfit(step.plan.route[0], step.plan.digest), list[Effect]()
        if not detail and (step.plan.origin.end if step.plan.origin else 0) != step.layers.start:
            detail = f"layers {step.layers} do not follow {step.plan.origin}"
        room = self._rooms.get(step.session)
        if room is None and not detail:
            freed = self._make_way(now)
            why, detail = LossReason.FULL, self._crowded()
        if detail:
            lost = Lost(step.session, step.attempt, self.self_id, step.layers, why, detail)
            return [*freed, Send(step.plan.entry, lost, source)]
        if room is None:
            room = self._rooms[step.session] = _SessionHops(step.plan.entry, now)
        if room.entry != step.plan.entry:
            return []
        hop = room.hops.get(step.layers)
        if hop is None:
            hop = room.hops[step.layers] = HopSession(self.self_id, step, source, self._tickets)
            hop.begun(room.begun.pop(step.layers, 0))
            hop.transcript = room.transcript
        if step.attempt > hop.attempt:
            hop.copy_ends = self.copied(step.session, step.layers)
        hop.windows = self.held is not None and self.held.windows
        return [*freed, *hop.step(step, source, now)]

    def _misfit(self, hop: Hop, digest: str) -> str:
        """Why this node cannot be ``hop`` of any session; "" if it can."""
        held = self.held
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

    def _crowded(self) -> str:
        """Why no other session can begin; "" if one can."""
        if len(self._rooms) >= self._max_sessions:
            return f"{self._max_sessions} sessions run here"
        if self.computing >= self._max_computing:
            return f"{self.computing} steps wait for this engine"
        return ""

    def _make_way(self, now: float) -> list[Effect]:
        """Evict abandoned sessions whose prompts or slots a new request may need."""
        effects = self._forget(
            [session for session, room in self._rooms.items() if room.orphaned and not room.transcript.answered]
        )
        while self._crowded():
            steps_wait = len(self._rooms) < self._max_sessions
            going = self._longest_silent(now, computing=steps_wait)
            if not going:
                break
            effects += self._forget(going)
        return effects

    def _longest_silent(
        self, now: float, *, beside: _SessionHops | None = None, computing: bool = False
    ) -> list[SessionId]:
        """The abandoned session that was silent longest, if there is one; ``computing``: of those with a step in the engine."""
        silent = [
            (room.heard_at, session)
            for session, room in self._rooms.items()
            if room is not beside and room.abandoned(now) and (room.computing or not computing)
        ]
        return [min(silent)[1]] if silent else []

    def _forget(self, sessions: Iterable[SessionId]) -> list[Effect]:
        for session in sessions:
            room = self._rooms.pop(session)
            self.computing -= room.computing
            for hop in room.hops.values():
                self.ended.emit(hop)
        return [Forget(session) for session in sessions]

    def _answer(self, ask: Ask, room: _SessionHops | None, source: NodeId) -> Iterator[Effect]:
        if room is None or (
            not room.hops and ask.session in self._ended
        ):  # one UNSEEN covers all of this node's ranges
            layers = self.held.layers if self.held else LayerRange(0, 1)
            yield Send(source, Progress(ask.session, ask.attempt, ask.seq, layers, Phase.UNSEEN, 0))
            return
        for hop in room.hops.values():
            yield Send(source, structs.replace(hop.progress(ask.attempt, ask.seq), tick=self.engine_tick))

    def _ignore_until(self, session: SessionId, attempt: int) -> None:
        self._ended[session] = max(attempt, self._ended.get(session, -1))
        self._ended.move_to_end(session)
        while len(self._ended) > MAX_ENDED:
            self._ended.popitem(last=False)

    def _end(self, end: End) -> list[Effect]:
        self._ignore_until(end.session, end.attempt)
        room = self._rooms.get(end.session)
        if room is None:
            return []
        later = {layers: hop for layers, hop in room.hops.items() if hop.attempt > end.attempt}
        if later:
            room.hops = later
            return []
        return self._forget([end.session])
