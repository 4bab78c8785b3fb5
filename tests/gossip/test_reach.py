"""Gossip between two places that only their gateways can join, in the seeded simulator. No UDP passes between them."""

from dataclasses import replace
from itertools import permutations

import pytest

from meshd.gossip.member import LinkAddress
from meshd.links.interface import LinkPath
from meshd.vocabulary import Endpoint, NodeStatus
from tests.gossip.cores import met
from tests.sim.gossip_net import SimNet, endpoint, node_id

DESK, SECOND, MINI, LAPTOP = 0, 1, 2, 5
GATEWAYS = (DESK, SECOND)
EVERYBODY = range(7)


class Places(SimNet):
    """Nodes 0 to 4 are at home. A link is made when it is needed: directly, or through a gateway that the core names."""

    def __init__(self, seed):
        super().__init__(seed=seed)
        self.ways = {index: {} for index in EVERYBODY}
        self.is_apart = False
        self.start_many(len(EVERYBODY))
        self.is_apart = True
        self.faults.udp_cut = {pair for pair in permutations(EVERYBODY, 2) if self.spans(*pair)}
        self.run(30)

    def spans(self, one, other):
        return self.is_apart and (one < LAPTOP) != (other < LAPTOP)

    def is_direct(self, one, other):
        is_up = all(self.nodes[each].core and not self.nodes[each].unplugged for each in (one, other))
        return is_up and (not self.spans(one, other) or one in GATEWAYS or other in GATEWAYS)

    def link(self, one, other):
        """Make the best link that there can be, and return whether there is one."""
        named = [] if self.is_direct(one, other) else map(self.index, self.core(one).gateways_to(node_id(other)))
        gateway = next((node_id(g) for g in named if self.is_direct(one, g) and self.is_direct(g, other)), None)
        for end, peer in ((one, other), (other, one)):
            before = self.ways[end].pop(node_id(peer), None)
            if gateway or self.is_direct(one, other):
                host = "" if gateway else "203.0.113.1" if self.spans(one, other) else endpoint(peer).host
                self.ways[end][node_id(peer)] = LinkPath(host, None, gateway, takes_circuits=True)
            if self.nodes[end].core and before != self.ways[end].get(node_id(peer)):
                self.at(0.0, lambda end=end: self.tell(end))
        return node_id(other) in self.ways[one]

    def tell(self, index):
        node = self.nodes[index]
        if node.core:
            self.act(node, node.core.linked(self.ways[index], self.local(node)))

    def _send(self, node, to, payload):
        if not isinstance(to, LinkAddress):
            super()._send(node, to, payload)
        elif self.link(node.index, target := self.index(to.host)):
            self.at(0.02, lambda: self._arrive(target, payload, node.index, LinkAddress(node_id(node.index))))

    def _over_tcp(self, source, target, size):
        is_linked = source.core is not None and self.link(source.index, target)
        return super()._over_tcp(source, target, size) if is_linked else None

    def member(self, observer, subject):
        return next(m for m in self.core(observer).members(self.now) if m.node_id == node_id(subject))

    def on_suspected(self, since):
        return {each.subject for each in self.seen if each.at >= since and each.name in ("suspect", "failed")}


@pytest.mark.parametrize("seed", range(3))
def test_all_hear_each_other_and_the_death_of_a_gateway_accuses_nobody_else(seed):
    net = Places(seed)
    mini = net.member(LAPTOP, MINI)
    assert net.agreed()
    assert (mini.one_way, mini.far_ms > 0) == (False, True)
    gateway = net.index(mini.gateway)
    began = net.now
    net.unplug(gateway)
    net.run(25)
    assert net.state(LAPTOP, gateway) is NodeStatus.DEAD
    assert {each.subject for each in net.seen if each.at >= began and each.observer != gateway} == {gateway}
    assert net.member(LAPTOP, MINI).gateway == node_id(1 - gateway)


def test_a_death_behind_a_gateway_is_known_as_soon_as_any():
    net = Places(1)
    net.kill(MINI)
    assert net.run_until(lambda: net.state(LAPTOP, MINI) is NodeStatus.DEAD, 30) < 9


def test_only_a_long_silence_counts_against_a_member_behind_a_gateway():
    net = Places(2)
    began = net.now
    for gateway in GATEWAYS:
        net.kill(gateway)
    net.act(net.nodes[LAPTOP], net.core(LAPTOP).lost(node_id(MINI), net.local(net.nodes[LAPTOP])))
    net.run(9)
    assert net.on_suspected(began) <= set(GATEWAYS)
    net.run_until(lambda: net.state(LAPTOP, MINI) is NodeStatus.DEAD, 90)
    net.start(DESK)
    net.run_until(net.agreed, 30)


def test_who_was_cut_off_brings_no_verdicts_home():
    net = Places(3)
    net.unplug(LAPTOP)
    net.run_until(lambda: net.core(LAPTOP).live_peers == 0, 120)
    began = net.now
    net.plug(LAPTOP)
    net.run_until(net.agreed, 30)
    assert not [each for each in net.seen if each.at >= began and each.name == "failed" and each.subject != LAPTOP]


def test_udp_is_taken_again_when_it_passes():
    net = Places(4)
    net.is_apart = False
    net.heal()
    net.run(20)
    records = [record for index in EVERYBODY for record in net.core(index)._room.records.values()]
    assert not [record for record in records if record.carried or record.one_way]


def test_a_refusal_where_a_member_cannot_be_dialled_is_another_device_s():
    net = Places(5)
    for observer, subject in ((LAPTOP, MINI), (DESK, LAPTOP), (DESK, MINI)):
        net.core(observer).refused(node_id(subject), net.local(net.nodes[observer]))
        assert net.member(observer, subject).refuses == (not net.spans(observer, subject))


@pytest.mark.parametrize("advertised", ["desk.example", "203.0.113.7"])
@pytest.mark.parametrize(("seen", "is_neighbour"), [("192.168.1.2", True), ("198.51.100.9", False)])
def test_the_refusal_of_a_neighbour_counts_whatever_it_advertises(advertised, seen, is_neighbour):
    core = met(1)
    record = core._room.records[node_id(1)]
    record.advert = replace(record.advert, addresses=(Endpoint(advertised, 8091),))
    core.linked({node_id(1): LinkPath(seen, takes_circuits=True)}, 1.0)
    core.refused(node_id(1), 1.0)
    assert (record.refuses, record.behind_nat) == (is_neighbour, not is_neighbour)
