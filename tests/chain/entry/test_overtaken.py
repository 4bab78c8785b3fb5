"""Losses that follow each other: an earlier route that is all that is left after a later one through the same hop was lost, a
hop that is lost while another's layers are waited for. No clock, no links."""

from __future__ import annotations

from collections.abc import Collection, Sequence

import pytest

from meshd.chain.effects import Fail, Failover, Send, Watch
from meshd.chain.effects import SessionEffect as Effect
from meshd.chain.entry.session import Session
from meshd.chain.messages import Ask, LossReason, Lost, Phase, Progress, Step
from meshd.chain.request import GenerationRequest
from meshd.errors import StageUnavailable
from meshd.inference.engine import NONDETERMINISTIC_ARITH_PREFIX
from meshd.vocabulary import Hop, LayerRange, NodeId, Route, SessionId

E, A1, A2, B1, B2 = (NodeId(letter * 32) for letter in "e12ab")
FIRST, LAST = LayerRange(0, 6), LayerRange(6, 12)
HOLDERS = {FIRST: (A1, A2), LAST: (B1, B2)}


class Holders:
    """`recovery.Replicas` of a room that changes only where a test has it do so."""

    def __init__(self) -> None:
        self.holders: dict[LayerRange, tuple[NodeId, ...]] = dict(HOLDERS)
        self.proving: set[LayerRange] = set()

    def replace(self, layers: LayerRange, *, avoid: Collection[NodeId], **_: object) -> Route | None:
        return next(((Hop(node, layers),) for node in self.holders.get(layers, ()) if node not in avoid), None)

    def member(self, node):
        return None

    def members_overlapping(self, layers):
        return []

    def loads(self):
        return {}

    def on_disks(self, missing, avoid) -> bool:
        return False

    def pending(self, layers: LayerRange) -> bool:
        return layers in self.proving

    def arith(self, hop: Hop) -> str:
        return "same"

    def stamp(self, node: NodeId) -> tuple[int, int] | None:
        return 1, 1

    def context_without(self, lost, num_layers):
        return 0

    def draining(self, node: NodeId) -> bool:
        return False

    def has_spare(self, hop):
        return False

    def copies(self, node):
        return False

    def follows_turns(self, node):
        return True

    def expected_s(self, route: Route, rows: int) -> float:
        return 0.0

    def far_ms(self, node):
        return 0.0

    def penalise(self, node: NodeId, *, reporter: NodeId, now: float) -> None: ...


class Entry:
    """A session and what it did last."""

    def __init__(self) -> None:
        route = (Hop(A1, FIRST), Hop(B1, LAST))
        request = GenerationRequest(prompt=(1, 2, 3), max_tokens=8)
        self.room = Holders()
        self.core = Session(
            SessionId("5" * 32), E, request, digest="d", num_layers=12, route=route, replicas=self.room, now=0.0
        )
        self.tickets: dict[NodeId, int] = {}
        self.effects: list[Effect] = []
        self.did(self.core.start(0.0))

    def did(self, effects: Sequence[Effect]) -> None:
        self.effects = list(effects)
        self.tickets |= {effect.node: effect.ticket for effect in effects if isinstance(effect, Watch)}

    def watch_ends(self, node: NodeId, why: LossReason) -> None:
        self.did(self.core.unreachable(node, why, 0.1, ticket=self.tickets[node]))

    def told(self, by: NodeId, lost: NodeId, attempt: int) -> None:
        self.did(self.core.receive(Lost(self.core.session, attempt, lost, LAST, LossReason.REFUSED), by, 0.1))

    @property
    def sent(self) -> list[tuple[NodeId, int]]:
        """Steps: to whom, as which attempt."""
        found = [(effect.to, effect.message) for effect in self.effects if isinstance(effect, Send)]
        return [(to, message.attempt) for to, message in found if isinstance(message, Step)]


def both_of_the_last_layers_die(entry: Entry) -> None:
    """As seen by this entry and by the first hop, until another first hop is asked."""
    entry.watch_ends(B1, LossReason.RESET)
    entry.watch_ends(B2, LossReason.RESET)
    entry.told(A1, B1, 3)
    entry.told(A1, B2, 4)
    assert entry.sent == [(A2, 5)], "two who cannot reach a node are right"


def test_a_hop_that_went_on_to_a_later_attempt_is_asked_anew_about_the_earlier() -> None:
    """Here the answer hung until its deadline: A2 had dropped attempt 5 for 6 and never said that B2 was not there either."""
    entry = Entry()
    both_of_the_last_layers_die(entry)
    entry.watch_ends(B2, LossReason.REFUSED)
    assert entry.sent == [(A2, 6)], "beside it, by B1"
    entry.told(A2, B1, 6)
    assert entry.sent == [(A2, 7)], "the earlier route again, under a number that A2 will speak of"
    assert [hop.node_id for hop in entry.core.route] == [A2, B2]
    entry.told(A2, B2, 7)
    (failed,) = [effect for effect in entry.effects if isinstance(effect, Fail)]
    assert isinstance(failed.error, StageUnavailable)
    assert list(failed.error.missing) == [LAST]


def test_a_route_that_is_only_slow_is_left_to_go_on() -> None:
    """Nobody refused it: sent again it would begin anew where it is slow."""
    entry = Entry()
    both_of_the_last_layers_die(entry)
    for _ in range(20):
        now = entry.core.deadline()
        entry.core.heard(A2, now)
        entry.did(entry.core.tick(now))
        if entry.sent:
            break
    assert entry.sent == [(A2, 6)], "beside it, by B1"
    entry.told(A2, B1, 6)
    assert entry.sent == []
    assert not entry.core.over


def test_a_hop_that_is_lost_while_others_layers_are_waited_for_is_not_asked_afterwards() -> None:
    entry = Entry()
    entry.room.holders[LAST] = (B1,)
    entry.room.proving = {LAST}
    entry.watch_ends(B1, LossReason.RESET)
    entry.watch_ends(B1, LossReason.RESET)
    assert entry.effects == [], "somebody is about to hold those layers"
    entry.watch_ends(A1, LossReason.RESET)
    assert entry.effects == []
    entry.room.holders[LAST] = (B1, B2)
    entry.did(entry.core.tick(entry.core.deadline()))
    assert [hop.node_id for hop in entry.core.route] == [A2, B2]
    assert entry.sent == [(A2, 3)]


@pytest.mark.parametrize(("arith", "exact"), [("same", True), (f"{NONDETERMINISTIC_ARITH_PREFIX}same", False)])
def test_a_takeover_between_equal_gpus_is_not_called_exact(arith: str, *, exact: bool) -> None:
    entry = Entry()
    entry.room.arith = lambda _hop: arith
    entry.watch_ends(A1, LossReason.RESET)
    assert [swap.exact for each in entry.effects if isinstance(each, Failover) for swap in each.swaps] == [exact]


@pytest.mark.parametrize(
    ("backlog", "freezes_at", "hedged_at"), [(0, 99, 0.6), (100, 99, 3.6), (500, 0, 1.88), (500, 3, 4.93)]
)
def test_a_hop_is_hedged_later_by_the_time_of_other_prompts_while_its_engine_ticks(backlog, freezes_at, hedged_at):
    entry = Entry()
    core = entry.core
    (step,) = (effect.message for effect in entry.effects if isinstance(effect, Send))
    entry.room.expected_s = lambda _route, rows: rows / 100
    while not (core.hedges or core.over):
        now = core.deadline()
        core.heard(B1, now)
        tick = 1 + int(min(now, freezes_at))
        report = Progress(core.session, step.attempt, step.seq, FIRST, Phase.COMPUTING, 0, tick, backlog)
        core.receive(report, A1, now)
        core.tick(now)
    assert now == pytest.approx(hedged_at)


def poll_late(entry, phase, *, until):
    """Fire every timer a second late while the first hop reports this phase, and return the attempts that were sent."""
    entry.room.holders = {FIRST: (A1,), LAST: (B1,)}
    now, attempts = 0.0, set()
    while now < until and not entry.core.over:
        now = max(now, entry.core.deadline()) + 1.0
        entry.did(entry.core.tick(now))
        attempts |= {attempt for _, attempt in entry.sent}
        entry.core.heard(B1, now)
        entry.core.heard(A1, now)
        for effect in entry.effects:
            if isinstance(effect, Send) and isinstance(ask := effect.message, Ask) and effect.to == A1:
                entry.core.receive(Progress(ask.session, ask.attempt, ask.seq, FIRST, phase, 0, tick=int(now)), A1, now)
    return attempts


def test_an_overloaded_entry_node_still_sees_that_a_queue_moves():
    entry = Entry()
    assert not poll_late(entry, Phase.QUEUED, until=600)
    assert not entry.core.over


def test_an_overloaded_entry_node_still_resends_a_lost_step():
    assert poll_late(Entry(), Phase.UNSEEN, until=10)


@pytest.mark.parametrize("awaits_restore", [False, True])
def test_a_chat_that_waits_for_the_memory_to_be_restored_is_not_recomputed_elsewhere(awaits_restore):
    entry = Entry()
    (step,) = (
        effect.message for effect in entry.effects if isinstance(effect, Send) and isinstance(effect.message, Step)
    )
    hedges = []
    while (now := entry.core.deadline()) < 10:
        waiting = Progress(step.session, *step.key, FIRST, Phase.QUEUED, 0, awaits_restore=awaits_restore)
        entry.core.receive(waiting, A1, now)
        for node in (A2, B1, B2):
            entry.core.heard(node, now)
        hedges += [effect for effect in entry.core.tick(now) if isinstance(effect, Failover)]
    assert bool(hedges) != awaits_restore
