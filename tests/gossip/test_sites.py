"""Rooms in several places, joined by a VPN, in the simulator."""

from dataclasses import replace

import pytest

from meshd.gossip.member import Belief, Rank, Record
from meshd.gossip.messages.encoding import DATAGRAM_BYTES
from meshd.gossip.settings import GossipSettings
from tests.sim.gossip_net import VPN, SimNet, Vpn, endpoint, node_id


def room(size, vpn, *, seed=1, settings=None, settle_s=5.0):
    net = SimNet(settings, seed=seed, vpn=vpn, health=True)
    net.start_many(size, settle_s=settle_s)
    assert net.agreed()
    return net


def seen_by(net, observer):
    return {net.index(member.node_id): member for member in net.core(observer).members(net.local(net.nodes[observer]))}


def accusations(net, since):
    return [seen for seen in net.seen if seen.at >= since and seen.name in ("suspect", "failed")]


@pytest.mark.parametrize("sites", [2, 3])
def test_all_agree_on_the_sites_and_know_who_is_far(sites):
    net = room(9, Vpn(sites))
    names = [min(node_id(i) for i in range(site, 9, sites)) for site in range(sites)]
    for observer in range(9):
        for index, member in seen_by(net, observer).items():
            assert member.advert.site == names[index % sites]
            assert 40 <= member.far_ms <= 50 if net.apart(observer, index) else member.far_ms == 0


def test_a_newcomer_names_its_site_before_it_would_claim_layers():
    for seed in range(5):
        net = room(4, Vpn(), seed=seed)
        net.start(4, join=(1,))
        net.run(2.0)
        assert net.core(4).advert.site == min(map(node_id, (0, 2, 4)))


def test_neighbours_that_met_in_the_vpn_use_the_lan_while_it_works():
    net = room(4, Vpn(loss=0.0))
    assert net.core(0).addresses_of(node_id(1))[0] == endpoint(1, VPN)
    assert net.core(0).addresses_of(node_id(2))[0] == endpoint(2)
    assert net.core(0).detours_to(node_id(2)) == (endpoint(2, VPN),)

    since = net.now
    del net.by_address[endpoint(0)], net.by_address[endpoint(2)]
    net.run(20.0)
    assert net.core(0).addresses_of(node_id(2))[0] == endpoint(2, VPN)
    assert seen_by(net, 0)[2].far_ms >= 40

    net.by_address.update({endpoint(0): 0, endpoint(2): 2})
    net.run(40.0)
    assert net.core(0).addresses_of(node_id(2))[0] == endpoint(2)
    assert net.core(0).advert.site == net.core(2).advert.site
    assert accusations(net, since) == []


def test_a_lan_whose_radio_is_often_late_stays_one_site():
    net = SimNet(seed=1)
    net.faults.jitter_s = 0.008
    net.start_many(5, settle_s=60.0)
    assert {member.advert.site for member in seen_by(net, 0).values()} == {""}


@pytest.mark.parametrize(("long_trips", "far_ms"), [(3, 0.0), (8, 12.0)])
def test_a_member_at_the_limit_stays_far_only_after_more_than_a_burst(long_trips, far_ms):
    record = Record(node_id(1), Belief(1, 0, Rank.ALIVE), 0.0)
    for rtt_s in [0.05] * long_trips + [0.012]:
        record.measured(rtt_s)
    assert record.far_ms == far_ms


@pytest.mark.slow
def test_nobody_is_accused_across_a_lossy_link_and_a_death_is_seen_in_time():
    net = room(6, Vpn())
    since = net.now
    net.run(120.0)
    assert accusations(net, since) == []
    net.kill(1)
    net.run(7.5)
    assert len(net.times("failed", 1, since)) == 5


def test_probes_wait_longer_for_a_member_that_is_very_far():
    """At a round trip of 0.8 s, the answer to every repeated ping would come after the verdict."""
    net = room(2, Vpn(delay_s=0.4, loss=0.0), settings=GossipSettings(tcp_check=False), settle_s=15.0)
    net.vpn, since = replace(net.vpn, delay_s=0.5), net.now
    net.run(60.0)
    assert accusations(net, since) == []
    assert not seen_by(net, 0)[1].one_way


def test_the_longest_datagram_passes_tailscales_mtu_in_one_piece():
    ipv6_and_udp = 40 + 8
    assert DATAGRAM_BYTES + ipv6_and_udp <= 1280
