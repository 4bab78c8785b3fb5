"""Who is away, and which requests go home whole."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from meshd.api.dispatch import _should_forward_to_remote_site
from meshd.api.forward import entries
from meshd.directory import Directory, Member
from meshd.planning.away import is_away, runs_far_away
from meshd.vocabulary import CAPABILITY_VERSION, Advert, Endpoint, Health, LayerRange, NodeStatus, Offer

LAN = Endpoint("192.168.1.2", 8091)
VPN = Endpoint("100.64.0.2", 8091)
PUBLIC = Endpoint("203.0.113.7", 8091)
BATTERY = Health(battery_pct=80)
FAR = {"rtt_ms": 41.0, "far_ms": 40.0}


def node(name, *, outside=None, layers=None, site="", version=CAPABILITY_VERSION, **seen):
    offer = Offer("m", "d", num_layers=30, layers=layers, capability_version=version)
    advert = Advert(name * 32, name, 1, 0, (LAN, VPN), offers=(offer,), entry=True, site=site, outside=outside)
    return Member(advert, admitted=True, **seen)


def room(me, *peers):
    return Directory(me.node_id).replace((me, *peers))


LAPTOP = node("a", health=BATTERY)
SERVER = node("a")
DOOR = node("b", outside=PUBLIC, source=PUBLIC, layers=LayerRange(0, 30), **FAR)


@pytest.mark.parametrize(
    ("directory", "away"),
    [
        pytest.param(room(SERVER, DOOR), True, id="it comes in through the open port"),
        pytest.param(room(SERVER, node("b", outside=PUBLIC)), True, id="it has only just joined"),
        pytest.param(room(LAPTOP, node("b", source=VPN, **FAR)), True, id="a laptop in a VPN"),
        pytest.param(
            room(SERVER, DOOR, node("c", rtt_ms=1.0, state=NodeStatus.DEAD)), True, id="its neighbour is gone"
        ),
        pytest.param(room(SERVER, replace(DOOR, source=Endpoint("127.0.0.1", 1))), False, id="on one busy machine"),
        pytest.param(room(LAPTOP), False, id="alone"),
        pytest.param(room(LAPTOP, replace(DOOR, source=LAN)), False, id="on slow Wi-Fi at home"),
        pytest.param(room(LAPTOP, DOOR, node("c", rtt_ms=1.0)), False, id="in a second home"),
        pytest.param(room(SERVER, replace(DOOR, source=VPN)), False, id="a desktop in a VPN"),
        pytest.param(room(node("a", outside=PUBLIC), DOOR), False, id="it has an open port itself"),
        pytest.param(room(SERVER, node("b", source=PUBLIC, health=BATTERY, **FAR)), False, id="the other has left"),
        pytest.param(room(LAPTOP, node("b", source=VPN, health=BATTERY, **FAR)), False, id="two laptops"),
    ],
)
def test_who_is_away(directory, away):
    assert is_away(directory) == away


def test_a_request_goes_home_unless_layers_are_near():
    neighbour = node("c", rtt_ms=1.0)
    half = LayerRange(0, 15)
    assert runs_far_away(room(SERVER, DOOR, neighbour), "d")
    assert runs_far_away(room(SERVER, node("b", outside=PUBLIC, **FAR)), "d"), "an idle model is loaded at home"
    assert not runs_far_away(room(SERVER, DOOR, node("c", rtt_ms=1.0, layers=half)), "d")
    assert not runs_far_away(room(node("a", layers=half), DOOR), "d")
    assert not runs_far_away(room(SERVER, neighbour), "d")


def test_it_goes_to_the_site_of_the_layers_and_not_to_a_nearer_traveller():
    companion = node("c", rtt_ms=1.0, site="a" * 32)
    assert [each.advert.name for each in entries(room(SERVER, DOOR, companion), "d")] == ["b", "c"]


@pytest.mark.parametrize(("version", "goes"), [(0, False), (4, False), (5, True), (CAPABILITY_VERSION, True)])
def test_it_stays_here_if_home_would_understand_less_of_it(version, goes):
    directory = room(LAPTOP, node("b", source=VPN, layers=LayerRange(0, 30), version=version, **FAR))
    local, own = Mock(directory=lambda: directory), Mock()
    own.spec = Mock(digest="d")
    assert _should_forward_to_remote_site(Mock(task=""), Mock(passed_on=False), local, own) == goes
