"""What entries and the election do about a node that yields."""

from dataclasses import replace

import pytest

from meshd.chain.entry.replicas import DirectoryReplicas
from meshd.chain.prefix_cache.affinity import prefers_warm_route
from meshd.chain.recovery import ReplacementPolicy
from meshd.chain.routing.bandit import BanditPlanner
from meshd.chain.routing.cost import RequestShape
from meshd.election.effects import AskHold, Drop, Load
from meshd.election.elector import YIELD
from meshd.election.messages import HoldAnswer, HoldRequest
from meshd.election.room_view import RoomView, Surroundings
from meshd.vocabulary import Health, Hop, LayerRange
from tests.chain.routing import rooms as routing
from tests.election import electors
from tests.planning.specs import advert

WHOLE = LayerRange(0, 30)


def lanes(count, *yielding):
    directory = routing.room(*(routing.member(number, (0, 30)) for number in range(1, count + 1)))
    for number in yielding:
        directory = routing.change(directory, number, health=Health(jammed=True, yielding=True))
    return directory


def through(number):
    return (Hop(routing.node(number), WHOLE),)


def moved(directory, standby=None):
    """Where an answer that runs on node 1 goes."""
    digest = directory.get(routing.node(1)).advert.offer.digest
    replicas = DirectoryReplicas(BanditPlanner(), lambda: directory, digest, through(1))
    if standby:
        replicas.stand_by(WHOLE, [(routing.node(standby), WHOLE)])
    if not replicas.draining(routing.node(1)):
        return None
    found = ReplacementPolicy(directory.self_id, replicas).before(through(1), {routing.node(1)}, 0.0, max_length=8)
    return found and found.route[0].node_id


def test_an_answer_leaves_only_for_a_node_that_does_not_yield():
    assert moved(lanes(2)) is None
    assert moved(lanes(2, 1)) == routing.node(2)
    assert moved(lanes(1, 1)) is None
    assert moved(lanes(2, 1, 2)) is None
    assert moved(lanes(3, 1, 2), standby=2) == routing.node(3)
    assert moved(routing.change(lanes(3, 1, 2), 3, health=Health(jammed=True))) == routing.node(3)


def test_an_answer_stays_where_its_tokens_could_change():
    members = [*lanes(1, 1).members.values(), routing.member(2, (0, 30), arith="arm")]
    assert moved(routing.room(*members)) is None
    assert moved(routing.room(*members, routing.member(3, (0, 30)))) == routing.node(3)
    assert moved(routing.room(*members, routing.member(3, (0, 30), health=Health(jammed=True)))) != routing.node(2)


def test_the_next_turn_does_not_return_to_a_node_that_yields():
    work = RequestShape(prompt_len=1000, max_tokens=10, cached=990)
    assert prefers_warm_route(lanes(2), through(1), through(2), work, {})
    assert not prefers_warm_route(lanes(2, 1), through(1), through(2), work, {})


class Laptop(electors.Play):
    """Node 2, which holds the whole model, as node 1 does."""

    def __init__(self):
        self.mine, self.other = (advert(number, 2000, (0, 30)) for number in (2, 1))
        super().__init__(2, self.mine, self.other, held=WHOLE)

    def sees(self, *others, wanted=True, busy=False):
        adverts = (self.mine, *others)
        around = Surroundings(busy=busy, wanted_back=wanted)
        self.elector.room(RoomView(adverts, frozenset(a.node_id for a in adverts), surroundings=around), self.now)

    def is_promised(self):
        ask = self.until(AskHold)
        self.elector.receive(HoldAnswer(ask.request.ask_id, granted=True), ask.peer, self.now)

    def never(self, kind):
        with pytest.raises(AssertionError, match=f"no {kind.__name__}"):
            self.until(kind)


@pytest.mark.parametrize("replica_dies", [True, False])
def test_layers_leave_for_the_owner_and_return_afterwards_or_when_the_room_needs_them(replica_dies):
    laptop = Laptop()
    laptop.sees(laptop.other, busy=True)
    laptop.is_promised()
    assert laptop.until(Drop) == Drop(WHOLE, for_good=True)
    laptop.elector.dropped(WHOLE, laptop.now)
    laptop.mine = advert(2, 2000)
    laptop.sees(laptop.other)
    laptop.never(Load)
    assert laptop.elector.decision.why == YIELD
    laptop.sees(*[] if replica_dies else [laptop.other], wanted=replica_dies)
    assert laptop.until(Load).layers == WHOLE


def test_layers_wait_for_an_answer_whose_tokens_could_change():
    laptop = Laptop()
    other = replace(laptop.other, offers=(replace(laptop.other.offer, arith="arm"),))
    laptop.sees(other, busy=True)
    laptop.is_promised()
    laptop.never(Drop)
    laptop.sees(other)
    assert laptop.until(Drop).layers == WHOLE


def test_the_last_replica_keeps_its_layers():
    laptop = Laptop()
    laptop.sees(laptop.other)
    laptop.is_promised()
    laptop.sees()
    laptop.never(Drop)


def test_of_two_nodes_that_are_short_of_memory_one_stays():
    laptop = Laptop()
    laptop.sees(laptop.other)
    ask = laptop.until(AskHold)
    (answer, *_) = laptop.elector.receive(HoldRequest(1, WHOLE), laptop.other.node_id, laptop.now)
    assert answer.answer.granted
    laptop.elector.receive(HoldAnswer(ask.request.ask_id, granted=True), ask.peer, laptop.now)
    laptop.never(Drop)
