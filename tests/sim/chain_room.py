"""A room in virtual time: the chain's cores, the hash model and a network that can do anything.

Every node has the real `HopTable` and worker loop, every request the real `Session`; only engines' durations, the network and
the directory's delay are made up. Events are (time, order, what). ``trace`` is the newest events, one a line, for when a run
fails.
"""

from __future__ import annotations

import heapq
import math
import random
from collections import Counter, deque
from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec import structs

from meshd.chain.drafts.pipeline import Speculation
from meshd.chain.effects import (
    Abort,
    Begin,
    Compute,
    Emit,
    Fail,
    Failover,
    Finish,
    Forget,
    ReadLog,
    Recovered,
    Send,
    TakeOver,
    Watch,
)
from meshd.chain.entry.replicas import DirectoryReplicas
from meshd.chain.entry.session import Session
from meshd.chain.messages import ChainMessage, LossReason, Lost, Need, Opened, Progress, Reply, Skipped, Step
from meshd.chain.relay.hops import CachedPrefix, HeldLayers, HopTable, LoggedRows, Missing, Outcome, RunFailed
from meshd.chain.request import GenerationRequest
from meshd.directory import Directory, Member
from meshd.errors import Busy, MeshdError, NeedRows, RangeNotHeld
from meshd.inference.engine import Ran
from meshd.inference.hash_engine.stage import HashStage
from meshd.inference.hash_engine.worker import HashWorker
from meshd.inference.worker.calls.messages import DropSession, Positions, ReadBoundary, Rows, WorkerConfig
from meshd.links.codec import MAX_POSITION
from meshd.models.hash_model import HashModel
from meshd.vocabulary import Advert, LayerRange, NodeId, NodeStatus, Offer, SessionId
from tests.fakes.planner import FakePlanner
from tests.fakes.rehearsal import answer, evict, states
from tests.sim.chain_copies import SimCopies

DIGEST = "hash-model"
NOTICE_S = 2.0  # how late the directory learns of a death
RETURN_S = 0.3  # and of a restart


def node_id(number: int) -> NodeId:
    return NodeId(f"{number:032x}")


def short(node: str) -> str:
    return node.lstrip("0") or "0"


@dataclass
class SimNode:
    id: NodeId
    layers: LayerRange | None
    step_s: float
    hops: HopTable
    worker: HashWorker | None = None
    alive: bool = True
    frozen_at: float | None = None
    epoch: int = 1
    generation: int = 1
    draining: bool = False
    arith: str = "hash"
    pipelines: bool = True
    aborted: set[tuple[int, int]] = field(default_factory=set)  # epoch and ticket
    inbox: list[Callable[[], None]] = field(default_factory=list)
    forgotten: Counter[SessionId] = field(default_factory=Counter)
    wake_at: float = math.inf
    guesses_until: float = 0.0  # its engine is busy with a draft head or a draft model
    is_computing: bool = False
    waiting: list[Callable[[], None]] = field(default_factory=list)

    def between_steps(self, work: Callable[[], None]) -> None:
        self.waiting.append(work)
        if not self.is_computing:
            self.end_step()

    def end_step(self) -> None:
        self.is_computing = False
        while self.waiting:
            self.waiting.pop(0)()

    @property
    def responsive(self) -> bool:
        return self.alive and self.frozen_at is None


@dataclass
class Running:
    """One request as its client sees it."""

    core: Session
    entry: NodeId
    began: float
    deadline_s: float
    want: list[int] = field(default_factory=list)
    tokens: list[int] = field(default_factory=list)
    token_times: list[float] = field(default_factory=list)
    tickets: dict[NodeId, int] = field(default_factory=dict)
    finished: str = ""
    error: MeshdError | None = None
    ended: float | None = None
    failovers: int = 0
    wake: int = 0

    @property
    def over(self) -> bool:
        return self.ended is not None


class SimRoom:
    def __init__(self, num_layers: int, seed: int, *, recurrent: bool = False, state_bytes: int = 0) -> None:
        """With ``state_bytes``, each layer has a state of that size, and sessions are replicated."""
        self.state_bytes = state_bytes
        self.copies = SimCopies(seed)
        self.rng = random.Random(seed)
        self.now = 100.0
        self.num_layers = num_layers
        self.spec, self.recurrent = HashModel(num_layers).spec, recurrent
        self.nodes: dict[NodeId, SimNode] = {}
        self.running: dict[SessionId, Running] = {}
        self.directory = Directory(node_id(0))
        self.planner = FakePlanner(self._shuffled)
        self.events: deque[tuple[float, tuple[object, ...]]] = deque(maxlen=4000)
        self.messages: Counter[str] = Counter()
        self.latency_s = 0.0005
        self.wire_s = 0.0  # how long one row of activations occupies the channel that all links share
        self._sends_until = 0.0
        self.computes_until = 0.0  # when the last work that an engine has begun is done
        self.heads = {}  # by session: the `ScriptedHead` of its exits
        self.row_share = 0.0  # what a further row costs, as a share of the first
        self.lossy: Callable[[], list[float]] | None = None  # delays of the copies of one message; empty: lost
        self.cuts: set[tuple[NodeId, NodeId]] = set()
        self._heap: list[tuple[float, int, Callable[[], None]]] = []
        self._order = 0
        self._busy_until: dict[tuple[NodeId, NodeId], float] = {}

    def _shuffled(self, hops: list) -> list:  # type: ignore[type-arg] # the planner's own type
        self.rng.shuffle(hops)
        return hops

    # --- the room -----------------------------------------------------------------------------------------------------

    def add(self, number: int, layers: LayerRange | None, *, step_s: float = 0.002, arith: str = "hash") -> SimNode:
        node = SimNode(node_id(number), layers, step_s, HopTable(node_id(number)), arith=arith)
        self.nodes[node.id] = node
        self._power(node)
        self.publish()
        return node

    def _power(self, node: SimNode) -> None:
        node.hops = HopTable(node.id)
        node.wake_at = math.inf
        if node.layers:
            node.hops.held = HeldLayers(DIGEST, node.layers, node.generation, windows=node.arith == "hash")
            stage = HashStage(self.spec, node.layers, recurrent=self.recurrent, state_bytes=self.state_bytes)
            if self.state_bytes:
                node.hops.copied = lambda _session, _layers: MAX_POSITION
            node.worker = HashWorker(stage, WorkerConfig("", node.layers, prefix_bytes=None), lambda: self.now)

    def publish(self) -> None:
        """The directory as everybody sees it now."""
        self.directory = self.directory.replace(
            Member(
                Advert(
                    node_id=n.id,
                    name=short(n.id),
                    epoch=n.epoch,
                    incarnation=0,
                    addresses=(),
                    draining=n.draining,
                    offers=(
                        Offer(
                            digest=DIGEST,
                            arith=n.arith,
                            num_layers=self.num_layers,
                            layers=n.layers,
                            generation=n.generation,
                        ),
                    ),
                ),
                state=NodeStatus.ALIVE,
                admitted=True,
                bytes_per_s=1 / self.wire_s if self.wire_s else math.inf,
            )
            for n in self.nodes.values()
            if n.alive
        )

    def note(self, *words: object) -> None:
        self.events.append((self.now, words))

    def trace(self, last: int) -> str:
        """The newest events, one a line."""
        lines = [f"{at:9.4f} " + " ".join(map(_word, words)) for at, words in list(self.events)[-last:]]
        return "\n".join(lines)

    # --- faults -------------------------------------------------------------------------------------------------------

    def kill(self, number: int) -> None:
        node = self.nodes[node_id(number)]
        if not node.alive:
            return
        self.note("KILL", short(node.id))
        node.alive, node.frozen_at = False, None
        node.inbox.clear()
        node.generation += 1
        node.epoch += 1
        self.after(NOTICE_S, self.publish)
        self._broken(node.id, LossReason.RESET)

    def restart(self, number: int) -> None:
        node = self.nodes[node_id(number)]
        if node.alive:
            return
        self.note("RESTART", short(node.id))
        node.alive = True
        self._power(node)
        self.after(RETURN_S, self.publish)

    def freeze(self, number: int) -> None:
        node = self.nodes[node_id(number)]
        if node.responsive:
            self.note("FREEZE", short(node.id))
            node.frozen_at = self.now

    def thaw(self, number: int) -> None:
        node = self.nodes[node_id(number)]
        if node.alive and node.frozen_at is not None:
            self.note("THAW", short(node.id))
            node.frozen_at = None
            inbox, node.inbox = node.inbox, []
            for event in inbox:
                event()
            for one in list(self.running.values()):
                if one.entry == node.id:
                    self._wake(one)

    def evict(self, number: int) -> None:
        worker = self.nodes[node_id(number)].worker
        if worker and states(worker):
            session, layers = self.rng.choice(states(worker))
            self.note("EVICT", short(node_id(number)), session[-4:], layers)
            evict(worker, (session, layers))

    def cut(self, a: int, b: int) -> None:
        """Nothing passes from a to b any more; a's link notices after its own silence."""
        pair = (node_id(a), node_id(b))
        self.note("CUT", a, b)
        self.cuts.add(pair)

        def lost() -> None:
            if pair in self.cuts:
                self._tell_broken(pair[0], pair[1], LossReason.SILENT)

        self.after(2.0, lost)

    def mend(self, a: int, b: int) -> None:
        self.note("MEND", a, b)
        self.cuts.discard((node_id(a), node_id(b)))

    def _broken(self, node: NodeId, why: LossReason) -> None:
        for other in list(self.nodes):
            if other != node:
                self.after(self.latency_s, lambda other=other: self._tell_broken(other, node, why))  # type: ignore[misc] # bound now

    def _tell_broken(self, teller: NodeId, node: NodeId, why: LossReason, attempt: int | None = None) -> None:
        """The links of ``teller`` to ``node`` are gone."""

        def tell() -> None:
            hops = self.nodes[teller].hops
            for session in list(hops._sessions):
                self._hop_effects(teller, hops.unreachable(session, node, why, attempt))
            for one in list(self.running.values()):
                ticket = one.tickets.get(node, 0)
                if one.entry == teller and ticket and not one.over:
                    self.note("unreachable", short(node), why, "at entry")
                    self._session_effects(one, one.core.unreachable(node, why, self.now, ticket=ticket))

        self.at_node(teller, tell)

    # --- requests -----------------------------------------------------------------------------------------------------

    def request(self, entry: int, request: GenerationRequest, *, drafts=(), head=None) -> Running:
        number = len(self.running) + 1
        session = SessionId(f"{self.rng.getrandbits(96):024x}{number:08x}")
        planned = self.planner.choose(self.directory, DIGEST, self.num_layers, pinned=request.pinned, now=self.now)
        core = Session(
            session,
            node_id(entry),
            request,
            digest=DIGEST,
            num_layers=self.num_layers,
            route=planned.hops,
            replicas=DirectoryReplicas(self.planner, lambda: self.directory, DIGEST, planned.hops, row_bytes=1),
            now=self.now,
            speculation=Speculation(
                drafts, lambda node: self.nodes[node].pipelines, wire_s=self.wire_s * (len(planned.hops) - 1)
            ),
        )
        one = Running(core, node_id(entry), self.now, request.deadline_s or 1e9)
        self.running[session], self.heads[session] = one, head
        self.note("REQUEST", session[-4:], "route", [(short(h.node_id), str(h.layers)) for h in planned.hops])
        self._session_effects(one, core.start(self.now))
        return one

    def guessed(self) -> None:
        for one in self.running.values():
            self._session_effects(one, one.core.guessed(self.now))

    def cancel(self, one: Running) -> None:
        self.note("CANCEL", one.core.session[-4:])
        effects = one.core.cancel()
        one.ended = self.now
        self._session_effects(one, effects)

    # --- time ---------------------------------------------------------------------------------------------------------

    def after(self, delay_s: float, event: Callable[[], None]) -> None:
        self.at(self.now + delay_s, event)

    def at(self, when: float, event: Callable[[], None]) -> None:
        self._order += 1
        heapq.heappush(self._heap, (when, self._order, event))

    def at_node(self, node: NodeId, event: Callable[[], None]) -> None:
        """Run ``event`` when ``node`` can: now, after a thaw, or never."""
        one = self.nodes[node]
        if not one.alive:
            return
        if one.frozen_at is not None:
            one.inbox.append(event)
        else:
            event()

    def run(self, until: Callable[[], bool], limit_s: float) -> bool:
        """Advance until ``until()`` or for ``limit_s``."""
        stop = self.now + limit_s
        while not until():
            if not self._heap or self._heap[0][0] > stop:
                self.now = stop
                return until()
            when, _, event = heapq.heappop(self._heap)
            self.now = max(self.now, when)
            event()
        return True

    def idle(self, seconds: float) -> None:
        """Let time pass, timers of hops included."""
        self.run(lambda: False, seconds)

    # --- effects ------------------------------------------------------------------------------------------------------

    def _session_effects(self, one: Running, effects: list) -> None:  # type: ignore[type-arg] # a union
        for effect in effects:
            match effect:
                case Send():
                    self._send(one.entry, effect)
                case Emit():
                    one.tokens += [choice.token for choice in effect.choices]
                    one.token_times += [self.now] * len(effect.choices)
                    self.note("TOKEN", one.core.session[-4:], len(one.tokens), "->", len(one.core.ids))
                case Watch():
                    one.tickets[effect.node] = effect.ticket
                    self._watch(one, effect)
                case Failover():
                    one.failovers += 1
                    route = [(short(h.node_id), str(h.layers)) for h in effect.route]
                    self.note("FAILOVER", one.core.session[-4:], "hedge" if effect.hedge else "", route)
                case Recovered():
                    self.note("RECOVERED", effect.recovery)
                case Finish():
                    one.finished, one.ended = effect.reason, self.now
                    self.note("FINISH", one.core.session[-4:], effect.reason)
                case Fail():
                    one.error, one.ended = effect.error, self.now
                    self.note("FAIL", one.core.session[-4:], repr(effect.error))
        if not one.over:
            self._wake(one)

    def _wake(self, one: Running) -> None:
        one.wake += 1
        wake = one.wake

        def tick() -> None:
            if one.wake != wake or one.over:
                return
            self._hear(one)
            if self.now >= one.core.deadline():
                self._session_effects(one, one.core.tick(self.now))
            else:
                self._wake(one)

        due = one.core.deadline()
        self.at(max(due, self.now), lambda: self.at_node(one.entry, tick))  # not now + (due - now): that rounds

    def _hear(self, one: Running) -> None:
        """What the entry's links know: PONGs come while a node runs and the way is open."""
        for node in one.tickets:
            other = self.nodes[node]
            if (node, one.entry) in self.cuts or (one.entry, node) in self.cuts:
                continue
            if other.responsive:
                one.core.heard(node, self.now)
            elif other.alive and other.frozen_at is not None:
                one.core.heard(node, other.frozen_at)

    def _watch(self, one: Running, watch: Watch) -> None:
        if self.nodes[watch.node].alive:
            return

        def refused() -> None:
            if not one.over:
                effects = one.core.unreachable(watch.node, LossReason.REFUSED, self.now, ticket=watch.ticket)
                self._session_effects(one, effects)

        self.after(2 * self.latency_s, lambda: self.at_node(one.entry, refused))

    def _wake_hops(self, one: SimNode) -> None:
        """Have the node's hops ticked when they want it."""
        due = one.hops.deadline()
        if due >= one.wake_at:
            return
        one.wake_at = due

        def tick() -> None:
            if one.wake_at == due:
                one.wake_at = math.inf
                self._hop_effects(one.id, one.hops.tick(self.now))
                self._wake_hops(one)

        self.at(max(due, self.now), lambda: self.at_node(one.id, tick))

    def _hop_effects(self, node: NodeId, effects: list) -> None:  # type: ignore[type-arg] # a union
        for effect in effects:
            match effect:
                case Send():
                    self._send(node, effect)
                case Begin() | Compute() | ReadLog() | TakeOver():
                    self._work(node, effect)
                case Abort():
                    self.nodes[node].aborted.add((self.nodes[node].epoch, effect.ticket))
                    self.nodes[node].end_step()
                case Forget():
                    self.nodes[node].forgotten[effect.session] += 1  # what is under way for it is cancelled
                    if worker := self.nodes[node].worker:
                        answer(worker, DropSession(effect.session, effect.computed))

    def _work(self, node: NodeId, job: Begin | Compute | ReadLog | TakeOver) -> None:
        one = self.nodes[node]
        epoch, forgotten, delay = one.epoch, one.forgotten[job.session], 0.0
        only_guesses = isinstance(job, Compute) and job.run.is_draft_only
        if not (isinstance(job, ReadLog) or only_guesses):
            rows = job.run.n if isinstance(job, Compute) else 1
            delay = one.step_s * self.rng.uniform(0.8, 1.2) * (1 + self.row_share * min(rows - 1, 16))
            one.is_computing = True
        wait_s = max(0.0, one.guesses_until - self.now)
        self.computes_until = max(self.computes_until, self.now + wait_s + delay)
        draws = isinstance(job, Compute) and job.run.sampling and job.run.emit
        head = self.heads.get(job.session) if draws or only_guesses else None

        def is_wanted() -> bool:
            is_aborted = isinstance(job, Compute) and (epoch, job.ticket) in one.aborted
            is_forgotten = one.epoch != epoch or one.worker is None or one.forgotten[job.session] != forgotten
            return not (is_aborted or is_forgotten)

        def settle(outcome: Outcome) -> None:
            if is_wanted():
                self._hop_effects(node, one.hops.settle(job, outcome, self.now))
                if self.state_bytes and isinstance(outcome, Ran):
                    self.copies.after_step(one, job.run, self.nodes.values())
                elif isinstance(job, TakeOver) and isinstance(outcome, CachedPrefix):
                    self.copies.counts["restored"] += outcome.have > 0
                self._wake_hops(one)

        def guess(ran: Ran) -> None:
            ran, guess_s = head.added_to(ran, job.run)
            one.guesses_until = max(one.guesses_until, self.now) + guess_s
            self.at(one.guesses_until, lambda: self.at_node(node, lambda: settle(ran)))

        def compute() -> None:
            if not is_wanted():
                return
            one.end_step()
            outcome = _outcome(one.worker, job)
            if isinstance(outcome, Ran):
                outcome = structs.replace(outcome, compute_ms=1000 * delay)
            (guess if head and isinstance(outcome, Ran) else settle)(outcome)

        if only_guesses:
            guess(Ran())
        else:
            self.after(wait_s + delay, lambda: self.at_node(node, compute))

    def _send(self, source: NodeId, send: Send) -> None:
        to, message = send.to, send.message
        kind = type(message).__name__
        if to != source:
            self.messages[kind] += 1
        self.note("send", short(source), "->", short(to), message)
        if (source, to) in self.cuts:
            return
        if to == source:
            self.after(0.0, lambda: self.at_node(to, lambda: self._deliver(source, to, message)))
            return
        if not self.nodes[to].alive:
            attempt = getattr(message, "attempt", None)
            self.after(2 * self.latency_s, lambda: self._tell_broken(source, to, LossReason.REFUSED, attempt))
            return
        sent_at = self.now
        if self.wire_s and isinstance(message, Step) and message.plan.origin:
            sent_at = self._sends_until = max(self.now, self._sends_until) + message.n * self.wire_s
        for delay in self.lossy() if self.lossy else [0.0]:
            at = sent_at + self.latency_s * self.rng.uniform(0.5, 1.5) + delay
            if not delay:  # a link is ordered; only what a test delays on purpose overtakes
                at = max(at, self._busy_until.get((source, to), 0.0))
                self._busy_until[source, to] = at
            epoch = self.nodes[to].epoch

            def arrive(epoch: int = epoch) -> None:
                if self.nodes[to].epoch == epoch:
                    self.at_node(to, lambda: self._deliver(source, to, message))

            self.at(at, arrive)

    def _deliver(self, source: NodeId, to: NodeId, message: ChainMessage) -> None:
        if isinstance(message, Reply | Lost | Progress | Opened | Skipped) or (
            isinstance(message, Need) and message.origin is None
        ):
            one = self.running.get(message.session)
            if one is not None and one.entry == to and not one.over:
                self._session_effects(one, one.core.receive(message, source, self.now))
            return
        self._hop_effects(to, self.nodes[to].hops.receive(message, source, self.now))
        self._wake_hops(self.nodes[to])


def _outcome(worker: HashWorker, job: Begin | Compute | ReadLog | TakeOver) -> Outcome:
    try:
        if isinstance(job, Begin | TakeOver):
            call = job.opening if isinstance(job, Begin) else job.restore
            return CachedPrefix(Positions.read_untrusted(answer(worker, call)).have)
        if isinstance(job, Compute):
            return Ran.read_untrusted(answer(worker, job.run))
        ask = ReadBoundary(job.session, job.layers, job.start, job.end - job.start)
        return LoggedRows(Rows.read_untrusted(answer(worker, ask)).rows)
    except NeedRows as error:
        return Missing(error.have)
    except Busy as error:
        return RunFailed(LossReason.FULL, error.message)
    except RangeNotHeld as error:
        return RunFailed(LossReason.STALE, error.message)


def _word(word: object) -> str:
    """A message as its kind and what orders it."""
    if not isinstance(word, ChainMessage):
        return str(word)
    text = type(word).__name__
    for name in (
        "attempt",
        "seq",
        "layers",
        "origin",
        "start",
        "n",
        "emit",
        "have",
        "upto",
        "end",
        "phase",
        "why",
        "guess",
    ):
        if getattr(word, name, ()) != ():
            text += f" {name}={getattr(word, name)}"
    return text
