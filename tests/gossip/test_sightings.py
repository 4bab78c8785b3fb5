"""What beacons do to membership, in the gossip simulator."""

import pytest

from meshd.gossip.beacons.messages import Beacon
from meshd.gossip.settings import GossipSettings
from meshd.gossip.state import SendDatagram
from tests.gossip.cores import advert, core
from tests.sim.gossip_net import SimNet, endpoint

LIFETIME_S = 10.0


def radio(net, among):
    """Every second, the running nodes of ``among`` hear each other's beacons."""
    running = [net.nodes[i] for i in among if net.nodes[i].core]
    for sender in running:
        for node in running:
            if node is not sender:
                net.act(node, node.core.sighted(Beacon.of(sender.core.advert, 0), LIFETIME_S, net.local(node)))
    net.at(1.0, lambda: radio(net, among))


def peers(net, observer):
    return {net.index(m.node_id): m for m in net.core(observer).members(net.local(net.nodes[observer]))[1:]}


def room(size, among, seed=0, **settings):
    net = SimNet(GossipSettings(**settings), seed=seed)
    net.start_many(size)
    radio(net, among)
    return net


@pytest.mark.slow
@pytest.mark.parametrize(("size", "detector"), [(2, "swim"), (5, "swim"), (12, "swim"), (4, "window")])
def test_a_partition_kills_no_node_and_heals_within_three_seconds(size, detector):
    net = room(size, range(size), detector=detector, tombstone_s=20.0)
    far = range(size // 2, size)
    net.partition(range(size // 2), far)
    net.run(60)
    seen = peers(net, 0)
    assert {(seen[i].reported_state, seen[i].beacon_only, seen[i].routable) for i in far} == {("suspect", True, False)}
    net.heal()
    net.run_until(net.agreed, 3.0)
    net.run(15)
    assert "failed" not in {event.name for event in net.seen}


def test_a_killed_node_is_replaced_as_early_as_ever_and_dead_when_its_beacon_expires():
    net = room(4, range(4), tombstone_s=20.0)
    began = net.now
    net.kill(1)
    net.run_until(lambda: peers(net, 0)[1].beacon_only, 7.0)
    net.run(10)
    assert net.times("failed", 1, began) == dict.fromkeys((0, 2, 3), pytest.approx(LIFETIME_S, abs=1))
    net.run_until(lambda: 1 not in peers(net, 0), 20.0)


def test_each_node_goes_by_the_beacons_that_it_hears():
    among = [0, 3]
    net = room(4, among)
    net.unplug(3)
    net.run(20)
    assert [peers(net, i)[3].reported_state for i in range(3)] == ["suspect", "dead", "dead"]
    among.append(1)
    net.run(2)
    assert [e.name for e in net.seen if (e.observer, e.subject) == (1, 3)] == ["join", "suspect", "failed", "suspect"]


def test_a_beacon_does_not_undo_a_leave():
    net = room(3, range(3))
    net.leave(1)
    net.run(2)
    assert peers(net, 0)[1].reported_state == "left"


def test_two_rooms_that_only_hear_beacons_merge_once_the_network_allows():
    net = SimNet()
    net.partition([0, 1], [2, 3])
    for index, join in enumerate([(), (0,), (), (2,)]):
        net.start(index, join=join)
    radio(net, [1, 2])
    net.run(20)
    assert set(peers(net, 1)) == {0}
    assert [beacon.address for beacon, _ in net.core(1).sightings.unreached()] == [endpoint(2)]
    net.heal()
    net.run_until(net.agreed, 5.0)
    assert peers(net, 1)[2].via == "beacon"


def test_a_burst_of_beacons_causes_few_pings_and_none_after_it_expired():
    node, pinged = core(), []
    for counter in range(1000):
        assert node.sighted(Beacon.of(advert(1), counter), LIFETIME_S, 0.0) == []
    while (now := node.deadline()) < 60:
        pinged += [now for effect in node.tick(now) if isinstance(effect, SendDatagram)]
    assert 20 <= len(pinged) <= 35
    assert max(pinged) <= LIFETIME_S
