"""A member's outside address: how it is advertised, ranked, remembered and sought."""

from dataclasses import replace

import pytest

from meshd.directory import Member
from meshd.gossip.homing import PublicAddressTracker
from meshd.gossip.member import Belief, Rank, Record
from meshd.gossip.messages.adverts import advert_untrusted, encode_advert
from meshd.gossip.seeds import addresses_to_remember
from meshd.vocabulary import Advert, Endpoint, NodeStatus
from tests.sim.gossip_net import node_id

LAN = Endpoint("192.168.1.2", 8091)
PUBLIC = Endpoint("203.0.113.7", 8091)
NAME = Endpoint("home.example.org", 8091)
DESK = Member(Advert(node_id(1), "desk", 1, 0, (LAN,), outside=NAME), source=LAN)
MINI = Member(Advert(node_id(2), "mini", 1, 0, (Endpoint("192.168.1.3", 8091),)))


@pytest.mark.parametrize("outside", [None, PUBLIC, NAME])
def test_it_is_advertised_even_where_other_addresses_do_not_fit(outside):
    many = tuple(Endpoint(f"{'n' * 60}{index}.lan", 8091) for index in range(16))
    read = advert_untrusted(encode_advert(replace(DESK.advert, addresses=many, outside=outside)), node_id(1), 1, 0)
    assert read.outside == outside
    assert len(read.addresses) < len(many)


def test_it_is_dialled_last_and_left_for_the_lan_whatever_it_resolves_to():
    record = Record(node_id(1), Belief(1, 0, Rank.ALIVE), 0.0, advert=DESK.advert)
    assert record.endpoints() == [LAN, NAME]
    assert record.better_than(PUBLIC) == record.better_than(NAME) == (LAN,)
    assert record.better_than(LAN) == ()


def test_it_is_remembered_at_home_and_the_lan_address_away():
    assert addresses_to_remember([DESK]) == [NAME, LAN]
    assert addresses_to_remember([replace(DESK, source=PUBLIC)]) == [NAME, LAN, PUBLIC]
    assert NAME in addresses_to_remember([replace(DESK, state=NodeStatus.DEAD), MINI])
    assert addresses_to_remember([replace(DESK, state=NodeStatus.DEAD)]) == []


@pytest.mark.parametrize("silence", [{"state": NodeStatus.SUSPECT}, {"one_way": True}, {"source": None}])
def test_it_is_sought_only_while_its_member_is_not_heard(silence):
    homing = PublicAddressTracker([])
    assert homing.addresses_to_dial([DESK, MINI]) == []
    assert homing.addresses_to_dial([replace(DESK, **silence), MINI]) == [NAME]
    assert homing.addresses_to_dial([]) == [NAME], "the member is forgotten, but not the way home"
    assert homing.addresses_to_dial([DESK]) == []


def test_that_of_a_departed_member_is_only_a_seed_while_another_is_heard():
    homing, mini = PublicAddressTracker([]), replace(MINI, source=MINI.advert.addresses[0])
    homing.addresses_to_dial([DESK, mini])
    assert homing.is_urgent([replace(DESK, state=NodeStatus.DEAD), mini])
    assert homing.is_urgent([])
    for peers in ([replace(DESK, state=NodeStatus.LEFT), mini], [mini]):
        assert homing.addresses_to_dial(peers) == [NAME], "it may return, and be unable to call this node"
        assert not homing.is_urgent(peers)


def test_a_closed_one_is_not_sought():
    homing = PublicAddressTracker([NAME])
    assert homing.addresses_to_dial([]) == [NAME]
    homing.addresses_to_dial([DESK])
    homing.addresses_to_dial([replace(DESK, advert=replace(DESK.advert, outside=None))])
    assert homing.addresses_to_dial([]) == []


@pytest.mark.parametrize("host", ["10.1.2.3", "172.31.0.1", "100.64.0.9", "192.0.0.2", "::1", "fd00::1", "example.org"])
def test_what_is_no_public_address(host):
    assert PUBLIC.is_public
    assert not Endpoint(host, 8091).is_public
