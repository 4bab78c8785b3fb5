"""What a travelling member says when it cannot reach home, and how it takes another address."""

import json
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest
import trio
from trio.testing import MockClock

from meshd.api.admin.remote import JoinRoute
from meshd.api.http.message import Request
from meshd.directory import Member
from meshd.errors import CallerError, Conflict, LinkLost, WrongPeer
from meshd.gossip.homing import PublicAddressTracker
from meshd.gossip.invites.link import is_bare_address
from meshd.gossip.messages.adverts import advert_untrusted, encode_advert
from meshd.gossip.seeds import addresses_to_remember, outside_addresses
from meshd.links.handshake import HelloRefused, SameNodeId
from meshd.node.remote import home_check
from meshd.node.remote.gate import REFUSAL
from meshd.node.remote.home_check import CHECK_S, HomeCheck
from meshd.status.remote import describe_open_port, open_port
from meshd.vocabulary import Advert, Endpoint, NodeStatus

LAN = Endpoint("192.168.1.2", 8091)
PUBLIC = Endpoint("203.0.113.7", 8091)
NAME = Endpoint("home.example.org", 8091)
MISSPELT = Endpoint("hom.example.org", 8091)
DESK = Member(Advert("a" * 32, "desk", 1, 0, (LAN,), outside=PUBLIC), source=PUBLIC)


@pytest.fixture(autouse=True)
def dns(monkeypatch):
    monkeypatch.setattr(home_check, "literals", AsyncMock(side_effect=lambda name: [PUBLIC] if name == NAME else []))


@pytest.mark.parametrize(
    ("home", "own", "error", "cause", "command"),
    [
        (PUBLIC, [LAN], LinkLost("no answer"), "public address has changed", "meshd join ADDRESS"),
        (NAME, [LAN], LinkLost("no answer"), "DNS record is out of date", "meshd join ADDRESS"),
        (MISSPELT, [LAN], None, "does not resolve", "meshd join ADDRESS"),
        (MISSPELT, [], None, "has no network", "meshd status"),
        (NAME, [LAN], WrongPeer("another mesh"), "another mesh", "meshd join LINK"),
        (NAME, [LAN], HelloRefused(f"{PUBLIC}: refused: {REFUSAL}"), "remote access is off", "meshd status"),
    ],
)
def test_the_cause_is_named_until_home_is_back(home, own, error, cause, command):
    lost_home = Mock(return_value=home)
    check = HomeCheck(lost_home, lambda: own, AsyncMock(side_effect=error))

    async def check_once():
        with trio.move_on_after(1.5 * CHECK_S):
            await check.run()

    assert check.finding is None
    trio.run(check_once, clock=MockClock(autojump_threshold=0))
    assert cause in check.finding.text
    assert check.finding.command == command
    lost_home.return_value = None
    assert check.finding is None


def test_it_polls_only_while_home_is_lost():
    lost_home = Mock(return_value=None)
    dial = AsyncMock(side_effect=LinkLost("no answer"))
    check = HomeCheck(lost_home, list, dial)

    async def play():
        async with trio.open_nursery() as nursery:
            nursery.start_soon(check.run)
            await trio.sleep(100 * CHECK_S)
            lost_home.assert_called_once()
            lost_home.return_value = PUBLIC
            check.wake()
            await trio.sleep(3.5 * CHECK_S)
            nursery.cancel_scope.cancel()

    trio.run(play, clock=MockClock(autojump_threshold=0))
    assert dial.call_count == 3


def test_home_is_lost_only_if_it_has_fallen_silent():
    homing = PublicAddressTracker([])
    homing.addresses_to_dial([DESK])
    dead = replace(DESK, state=NodeStatus.DEAD)
    for desk in (DESK, replace(DESK, state=NodeStatus.LEFT), replace(dead, source=LAN, refuses=True)):
        assert homing.lost_home([desk]) is None
    after_restart = PublicAddressTracker(outside_addresses(addresses_to_remember([DESK])))
    assert homing.lost_home([dead]) == homing.lost_home([]) == after_restart.lost_home([]) == PUBLIC
    assert PublicAddressTracker(outside_addresses([LAN])).lost_home([]) is None


@pytest.mark.parametrize(
    ("error", "said"),
    [(LinkLost("no answer"), "remote status"), (WrongPeer("another mesh"), "invite"), (SameNodeId(""), "this device")],
)
def test_a_failed_join_says_why(error, said):
    with pytest.raises(Conflict, match=said):
        trio.run(HomeCheck(Mock(), list, AsyncMock(side_effect=error)).join, NAME)


@pytest.mark.parametrize("address", [None, 7, "", "a.example,b.example", "a.example:8090", "http://a.example"])
def test_the_route_dials_no_invalid_address(address):
    join = AsyncMock()
    request = Request("POST", "/admin/join", body=json.dumps({"address": address}).encode())
    with pytest.raises(CallerError):
        trio.run(JoinRoute(join)._connect, request, Mock())
    join.assert_not_called()


def test_no_secret_is_taken_for_an_address():
    assert all(map(is_bare_address, ["desk", "home.example.org\n", "203.0.113.7:8092", "[2001:db8::1]:8091"]))
    assert not any(map(is_bare_address, ["", "a" * 40, "abcd-efgh-ijkl-mnop-qrst", "mesh-key-v1:abc", "desk/abcd"]))


@pytest.mark.parametrize(
    ("reached", "ending"), [(None, ":8091"), (0, "not reached from outside yet"), (86460, "on 1970-01-02 at 00:01 UTC")]
)
def test_peers_learn_when_a_port_was_last_reached(reached, ending):
    advert = advert_untrusted(encode_advert(replace(DESK.advert, outside_reached=reached)), DESK.node_id, 1, 0)
    assert describe_open_port(open_port("desk", advert)).endswith(ending)
