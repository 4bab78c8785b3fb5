"""Strangers at the mesh port keep no member out, and get nothing."""

import contextlib

import pytest
import trio

from benchmarks.rigs.stranger import client_hello
from meshd.links import listener
from meshd.links.settings import PoolSettings
from tests.links.pools import KEYS, RING, Node, ask, rest_of, room, run

FEW = PoolSettings(greet_s=60.0, max_silent=8, max_greeting=4)


@pytest.mark.parametrize("said", [b"", b"\x16\x03\x01", client_hello()], ids=["silent", "slow", "replayed"])
def test_a_member_gets_in_while_strangers_hold_every_place(said, monkeypatch):
    async def test():
        desk, laptop = Node(KEYS[0], RING, {}, settings=FEW), Node(KEYS[1], RING, {})
        async with room(desk, laptop), contextlib.AsyncExitStack() as stack:
            strangers = []
            for _ in range(40):
                strangers.append(await trio.open_tcp_stream("127.0.0.1", desk.endpoint.port))
                await stack.enter_async_context(strangers[-1])
                await strangers[-1].send_all(said)
            await rest_of(strangers[0])  # displaced long before its time is over
            await ask(await laptop.pool.dial(desk.endpoint, deadline_s=20.0))
            assert [who for who, _, _ in desk.hellos] == [laptop.node_id]

    monkeypatch.setattr(listener, "_defer_silent", lambda *_: None)
    run(test)


def test_a_crowd_from_one_host_displaces_only_itself():
    async def test():
        places = listener._ConnectionSlots(4)
        member = trio.CancelScope()
        crowd = [trio.CancelScope() for _ in range(10)]
        with contextlib.ExitStack() as stack:
            stack.enter_context(places.held("member", member))
            for scope in crowd:
                stack.enter_context(places.held("stranger", scope))
        assert not member.cancel_called
        assert [scope.cancel_called for scope in crowd] == [True] * 7 + [False] * 3
        assert not places._held

    run(test)


@pytest.mark.parametrize("is_invite", [False, True])
def test_a_host_that_proves_no_membership_has_to_take_turns(is_invite):
    async def divert(stream):
        await stream.aclose()
        return True

    async def test():
        desk = Node(KEYS[0], RING, {})
        desk.pool.divert = divert if is_invite else None
        async with room(desk):
            began = trio.current_time()
            for _ in range(12):
                stream = await trio.open_tcp_stream("127.0.0.1", desk.endpoint.port)
                await stream.send_all(bytes(100))
                await rest_of(stream)
            assert trio.current_time() - began >= 10 * listener._THROTTLED_HANDSHAKE_INTERVAL_S

    run(test)
