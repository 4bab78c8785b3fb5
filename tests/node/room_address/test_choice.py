"""The room's name, its URL's port, and the node that answers for it."""

import re
from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.directory import Directory, Member
from meshd.gossip.messages.adverts import advert_untrusted, encode_advert
from meshd.node.room_address.choice import HttpPort, agreed, host_of, responder, room_port, rotated
from meshd.vocabulary import ROOM_NUMBER_BITS, Advert, Endpoint, NodeId, NodeStatus, RoomClaim, RoomName

NAME = RoomName(7, is_shared=True)
NAMES = st.builds(RoomName, st.integers(0, 3), st.integers(0, 3), st.booleans(), st.integers(0, 1))


def node(letter, port=8090, *, answers=False, https=False, draining=False, **fields):
    address = Endpoint("10.0.0.1", port)
    claim = RoomClaim(NAME, can_answer=True, answers=answers)
    advert = Advert(NodeId(letter * 32), letter, 1, 0, (address,), address, https=https, draining=draining, room=claim)
    return Member(advert, **fields)


def chosen(*members, me="c", neighbours="abc"):
    directory = Directory(NodeId(me * 32)).replace(members)
    found = responder(directory, {letter * 32 for letter in neighbours})
    return found and found[0]


def test_names_are_distinct_host_names():
    hosts = {host_of(RoomName(1 << bit)) for bit in range(ROOM_NUMBER_BITS)}
    assert len(hosts) == ROOM_NUMBER_BITS
    assert all(re.fullmatch(r"meshd-[0-9a-z]{6}\.local", host) for host in hosts)


@given(st.lists(NAMES, min_size=2, max_size=5), st.randoms())
def test_nodes_agree_on_one_of_their_names_in_any_order(names, rng):
    numbers = {name.number for name in names}
    for _ in range(3):
        for at in rng.sample(range(len(names)), len(names)):
            names[at] = agreed(names[at], names[:at] + names[at + 1 :])
    (name,) = set(names)
    assert name.number in numbers
    assert name.is_shared


@pytest.mark.parametrize(
    ("room", "newcomer"),
    [
        (RoomName(1, 1, is_shared=True), RoomName(9)),
        (rotated(RoomName(1), 9), RoomName(9)),
        (RoomName(1, 1, is_shared=True), RoomName(9, is_shared=True)),
        (RoomName(1, is_shared=True), rotated(RoomName(9, 5, is_shared=True), 1)),
    ],
    ids=["a new device", "a lone node's first peer", "two new devices", "a device from another room"],
)
def test_a_newcomer_takes_the_rooms_name(room, newcomer):
    assert agreed(room, [newcomer]).number == agreed(newcomer, [room]).number == 1


def test_a_rotation_counts_as_shared_only_once_a_peer_has_followed():
    ahead = rotated(NAME, 8)
    assert not agreed(ahead, [NAME]).is_shared
    assert agreed(ahead, [agreed(NAME, [ahead])]) == RoomName(7, 1, is_shared=True, key=8)


def test_the_lowest_id_answers_unless_another_node_already_does():
    assert chosen(node("a"), node("b"), node("c")) == "a"
    assert chosen(node("a"), node("b", answers=True), node("c")) == "b"
    assert chosen(node("a", answers=True), node("b", answers=True), node("c")) == "a"


@pytest.mark.parametrize(
    "first",
    [
        node("a", answers=True, state=NodeStatus.SUSPECT),
        node("a", answers=True, state=NodeStatus.DEAD),
        node("a", answers=True, draining=True),
        node("a", answers=True, far_ms=40.0),
        node("a", 9000, answers=True),
        node("a", answers=True, https=True),
        Member(replace(node("a").advert, room=None)),
        Member(replace(node("a").advert, room=RoomClaim(NAME))),
    ],
    ids=["suspect", "dead", "draining", "remote", "other port", "other scheme", "released", "loopback"],
)
def test_which_node_leaves_the_name_to_others(first):
    assert chosen(first, node("b"), node("c")) == "b"


def test_each_network_has_a_responder_of_its_own():
    assert chosen(node("a", answers=True), node("c"), neighbours="") == "c"


def test_a_failure_does_not_change_the_url():
    members = node("a", state=NodeStatus.DEAD), node("c", 9000)
    assert room_port(Directory(NodeId("c" * 32)).replace(members)) == HttpPort(https=False, port=8090)
    assert chosen(*members) is None


def test_the_claim_is_advertised():
    advert = node("a", answers=True).advert
    assert advert_untrusted(encode_advert(advert), advert.node_id, 1, 0).room == advert.room
