"""Pools that know no address of each other, and others between them, over real loopback sockets."""

import os
from dataclasses import replace

import pytest
import trio

from meshd.errors import LinkLost, PeerError
from meshd.links import handshake
from meshd.links.circuit import Connect
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.interface import REPLACED, Message
from meshd.links.settings import PoolSettings
from meshd.links.stream import PeerStream
from tests.links.gateways import DESK, LAPTOP, MINI, PATIENT, SECOND, SETTINGS, knows, nodes, reach
from tests.links.pools import NEW, RING, ask, room, run, until


@pytest.mark.parametrize("ring", [RING, None])
def test_both_roles_cross_a_gateway_both_ways_and_only_tls_hides_them(ring, monkeypatch):
    passed = []
    send = PeerStream.send

    async def overheard(stream, message):
        if message.kind == "bytes":
            passed.append(message.body)
        await send(stream, message)

    async def test():
        laptop, desk, mini = nodes(LAPTOP, DESK, MINI, ring=ring)
        async with room(laptop, desk, mini):
            knows(laptop, desk)
            knows(mini, desk)
            await reach(mini, desk)
            link = await reach(laptop, mini)
            await ask(link, "a secret")
            large = Message("weights", body=os.urandom(3 << 20))
            for one, other in ((laptop, mini), (mini, laptop)):
                with await one.pool.live(other.node_id).open(large, bulk=True) as stream:
                    assert await stream.receive() == large
                assert one.pool.ways[other.node_id].gateway == desk.node_id
                assert one.pool.newest(other.node_id, handshake.BULK).way.gateway == desk.node_id
            assert {where for who, _, where in mini.hellos if who == laptop.node_id} == {None}
            assert desk.pool.connections == 4  # mini has dialled its bulk one because desk asked

    monkeypatch.setattr(PeerStream, "send", overheard)
    run(test)
    assert any(b"a secret" in body for body in passed) == (ring is None)


def test_the_direct_way_is_taken_again_and_open_streams_end_first():
    async def test():
        laptop, desk, mini = nodes(LAPTOP, DESK, MINI)
        async with room(laptop, desk, mini):
            knows(laptop, desk)
            knows(desk, mini)
            circuit = await reach(laptop, mini)
            with await circuit.open(Message("long")) as stream:
                knows(mini, laptop)
                await until(lambda: not circuit.usable)
                assert laptop.pool.ways[mini.node_id].gateway is None
                assert await stream.receive() == Message("long")
                await stream.end()
            assert await circuit.closed() == REPLACED
            await ask(await reach(laptop, mini))
            assert laptop.lost == mini.lost == []

    run(test)


def test_a_retired_circuit_that_hangs_gives_its_streams_up(monkeypatch):
    async def hang(*_):
        await trio.sleep_forever()

    async def test():
        quick = replace(SETTINGS, timing=replace(PATIENT, watched_ping_s=0.05, watched_stuck_s=0.2))
        (laptop,) = nodes(LAPTOP, settings=quick)
        desk, mini = nodes(DESK, MINI)
        async with room(laptop, desk, mini):
            knows(laptop, desk)
            knows(desk, mini)
            circuit = await reach(laptop, mini)
            with await circuit.open(Message("long")) as stream:
                await stream.receive()
                knows(laptop, mini)
                await until(lambda: not circuit.usable)
                monkeypatch.setattr(PeerStream, "send", hang)
                async with laptop.pool.live(mini.node_id).watch():
                    assert await circuit.closed() == REPLACED
            assert circuit._watched_silence_s < PATIENT.watched_silence_s

    run(test)


@pytest.mark.parametrize("politely", [False, True])
def test_the_end_of_a_gateway_loses_nobody_behind_it(politely):
    async def test():
        laptop, desk, mini, second = nodes(LAPTOP, DESK, MINI, SECOND)
        async with room(laptop, desk, mini, second):
            knows(laptop, desk, second)
            knows(desk, mini)
            knows(second, mini)
            circuit = await reach(laptop, mini)
            theirs = mini.pool.live(laptop.node_id)
            if politely:
                await desk.pool.drain("leaving", grace_s=0.05)
            desk.life.cancel()
            assert await circuit.closed() == await theirs.closed() == REPLACED
            await ask(await reach(laptop, mini))
            assert laptop.pool.ways[mini.node_id].gateway == second.node_id
            assert {who for who, _ in laptop.lost + mini.lost} <= {desk.node_id}

    run(test)


def test_the_death_of_the_far_end_is_a_loss():
    async def test():
        laptop, desk, mini = nodes(LAPTOP, DESK, MINI)
        async with room(laptop, desk, mini):
            knows(laptop, desk)
            knows(desk, mini)
            await ask(await reach(laptop, mini))
            mini.life.cancel()
            await until(lambda: laptop.lost)
            assert laptop.lost == [(mini.node_id, "reset")]
            await until(lambda: not desk.pool._gateway._carried)

    run(test)


@pytest.mark.parametrize("who", ["desk", "mini"])
def test_no_circuit_leads_past_a_block_list(who):
    async def test():
        (laptop,) = nodes(LAPTOP)
        (desk,) = nodes(DESK, barred={MINI.node_id} if who == "desk" else ())
        (mini,) = nodes(MINI, barred={LAPTOP.node_id} if who == "mini" else ())
        async with room(laptop, desk, mini):
            knows(laptop, desk)
            knows(desk, mini)
            with pytest.raises(PeerError, match="on the block list"):
                await reach(laptop, mini)
            assert laptop.node_id not in mini.pool.peers

    run(test)


def test_a_node_of_another_room_gets_no_circuit():
    async def test():
        (stranger,) = nodes(LAPTOP, ring=KeyRing((NEW,)))
        desk, mini = nodes(DESK, MINI)
        async with room(stranger, desk, mini):
            knows(stranger, desk)
            knows(desk, mini)
            with pytest.raises(PeerError, match="another mesh"):
                await reach(stranger, mini)
            assert mini.hellos == []

    run(test)


def test_a_member_has_a_bounded_number_of_circuits():
    async def test():
        laptop, mini = nodes(LAPTOP, MINI)
        (desk,) = nodes(DESK, settings=PoolSettings(greet_s=30.0, max_circuits_of_one=2))
        async with room(laptop, desk, mini):
            knows(laptop, desk)
            knows(desk, mini)
            link = await reach(laptop, desk)
            held = [await link.open(Connect(mini.node_id).message()) for _ in range(2)]
            await until(lambda: desk.pool._gateway._carried.total() == 2)
            with pytest.raises(LinkLost, match="its limit of relayed connections"):
                await reach(laptop, mini)
            held[0].cancel()
            await until(lambda: desk.pool._gateway._carried.total() == 1)
            laptop.pool.heard(mini.node_id)
            await ask(await reach(laptop, mini))

    run(test)


@pytest.mark.parametrize("released", ["desk", "mini"])
def test_a_released_node_is_named_and_asked_for_no_circuit(released):
    async def test():
        laptop, desk, mini = nodes(LAPTOP, DESK, MINI)
        old = {"desk": desk, "mini": mini}[released]
        old.pool._handshake._mine = lambda role: {"node_id": old.node_id, "role": role}
        async with room(laptop, desk, mini):
            knows(laptop, desk)
            knows(desk, mini)
            with pytest.raises(
                LinkLost, match=f"the version of {old.node_id[:8]} does not support relayed connections"
            ):
                await reach(laptop, mini)
            await ask(await reach(laptop, desk))

    run(test)


def test_a_lost_link_is_dialled_again_by_the_end_that_can():
    async def test():
        laptop, desk = nodes(LAPTOP, DESK)
        async with room(laptop, desk):
            knows(laptop, desk)
            await ask(await reach(laptop, desk))
            desk.pool.close(laptop.node_id)
            await until(lambda: laptop.lost)
            laptop.pool.heard(desk.node_id)
            await until(lambda: desk.pool.live(laptop.node_id))

    run(test)
