"""Whom a node refuses after `remote off`."""

import socket
from contextlib import suppress
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.directory import Member, Roster
from meshd.errors import WrongPeer
from meshd.node.remote import choice
from meshd.node.remote.gate import RemoteGate
from meshd.vocabulary import Advert, Endpoint

ME = "a" * 32
PEER = "b" * 32
LAN = Endpoint("192.168.1.2", 8091)
PUBLIC = Endpoint("203.0.113.7", 8091)
INBOUND = Endpoint(PUBLIC.host, 0)


def gate(state, *, own=LAN, theirs=LAN, outside=None, seeds=()):
    roster = Roster(ME)
    roster.set_self(Advert(ME, "desk", 1, 0, (own,)))
    roster.set_peers([Member(Advert(PEER, "laptop", 1, 0, (theirs,), outside=outside))])
    roster.build()
    links = Mock(ways={}, last_path=lambda _node: None, close_where=Mock(return_value=[]))
    return RemoteGate(roster, Mock(), links, state=state, seeds=seeds)


def admits(gate, source):
    try:
        gate.check_hello(PEER, source, ())
    except WrongPeer:
        return False
    return True


@pytest.mark.parametrize(
    ("source", "room", "is_admitted"),
    [
        pytest.param(INBOUND, {}, False, id="behind NAT"),
        pytest.param(INBOUND, {"theirs": PUBLIC}, False, id="with a public address"),
        pytest.param(Endpoint(LAN.host, 0), {}, True, id="at home"),
        pytest.param(Endpoint("100.64.0.2", 0), {}, True, id="in a VPN"),
        pytest.param(PUBLIC, {}, True, id="dialled from here"),
        pytest.param(INBOUND, {"outside": PUBLIC}, True, id="a second home"),
        pytest.param(INBOUND, {"seeds": [PUBLIC]}, True, id="named by --join"),
        pytest.param(INBOUND, {"own": Endpoint("203.0.113.8", 8091), "theirs": PUBLIC}, True, id="on a campus"),
    ],
)
def test_only_members_that_need_the_open_port_are_refused(tmp_path, source, room, is_admitted):
    assert admits(gate(tmp_path, **room), source)
    choice.save_excluded(tmp_path, [])
    assert admits(gate(tmp_path, **room), source) == is_admitted


def test_a_disconnected_member_is_neither_dialled_nor_heard_until_remote_on(tmp_path):
    choice.save_excluded(tmp_path, [PEER])
    assert not admits(gate(tmp_path), PUBLIC)
    assert not gate(tmp_path).accepts_datagram(PEER, PUBLIC)
    choice.save(tmp_path, choice.RemoteChoice(PUBLIC))
    assert admits(gate(tmp_path), INBOUND)


def test_a_damaged_file_keeps_members_and_invites_out(tmp_path):
    (tmp_path / choice.EXCLUDED_FILE).write_text("[")
    closed = gate(tmp_path)
    stream = Mock()
    stream.socket.getpeername.return_value = (PUBLIC.host, 40000)
    take = AsyncMock(return_value=True)
    assert not admits(closed, INBOUND)
    assert not trio.run(closed.divert, take, stream)
    closed.open()
    assert trio.run(closed.divert, take, stream)


def test_another_open_port_is_reported(tmp_path):
    assert gate(tmp_path).other_ways_in() == []
    assert gate(tmp_path, outside=PUBLIC).other_ways_in() == ["laptop"]


@pytest.mark.parametrize(
    ("source", "is_invite", "is_ended"), [(PUBLIC, True, True), (LAN, True, False), (PUBLIC, False, False)]
)
def test_closing_ends_open_invite_connections_from_the_internet(tmp_path, source, is_invite, is_ended):
    opened = gate(tmp_path)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        stream = trio.SocketStream(trio.socket.from_stdlib_socket(ours))
        stream.socket = Mock(wraps=stream.socket, getpeername=lambda: (source.host, 40000))
        assert trio.run(opened.divert, AsyncMock(return_value=is_invite), stream) == is_invite
        trio.run(opened.close)
        with suppress(OSError):
            ours.send(b"x")
        assert theirs.recv(1) == (b"" if is_ended else b"x")
    trio.run(opened.close)  # A connection that has closed meanwhile causes no error.
