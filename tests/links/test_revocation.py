"""What a dropped mesh key and the block list do to connections that are already open."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
import trio

from meshd.errors import LinkLost, PeerError
from meshd.links.handshake import BULK, HelloExchange, LinkTls, prove
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.interface import Message
from meshd.node.network import watch_block_list
from tests.links.gateways import DESK, LAPTOP, MINI, SETTINGS, knows, nodes, reach
from tests.links.pools import NEW, OLD, RING, Node, ask, room, run, until

ADDED = KeyRing((OLD, NEW))
USED = KeyRing((NEW, OLD))
DROPPED = KeyRing((NEW,))
KEYS = {key.node_id: key for key in (DESK, LAPTOP, MINI)}
PATHS = ["outbound", "inbound", "circuit"]


@pytest.fixture(autouse=True)
def _endless_echo(monkeypatch):
    async def echo(first, stream):
        try:
            message = first
            while message is not None:
                await stream.send(message)
                message = await stream.receive()
            await stream.end()
        except PeerError:
            stream.cancel()

    async def serve(node):
        async with trio.open_nursery() as nursery:
            async for _peer, first, stream in node.pool.inbound():
                nursery.start_soon(echo, first, stream)

    monkeypatch.setattr(Node, "serve", serve)


def three_nodes(reauthenticate_s):
    return nodes(DESK, LAPTOP, MINI, settings=replace(SETTINGS, reauthenticate_s=reauthenticate_s))


def rekey(ring, *members):
    for node in members:
        node.pool.security = LinkTls(KEYS[node.node_id], ring)


async def open_streams(path, desk, laptop, mini):
    """Connect mini to the laptop by ``path``, and return the laptop's streams on the main and on the bulk connection."""
    if path == "circuit":
        knows(laptop, desk)
        knows(desk, mini)
    elif path == "inbound":
        knows(laptop, mini)
    else:
        knows(mini, laptop)
        await reach(mini, laptop)
    link = await reach(laptop, mini)
    streams = [await link.open(Message("first"), bulk=bulk) for bulk in (False, True)]
    for stream in streams:
        assert await stream.receive() == Message("first")
    return streams


async def assert_running(streams):
    for stream in streams:
        await stream.send(Message("more"))
        assert await stream.receive() == Message("more")


async def assert_cut(streams):
    for stream in streams:
        with pytest.raises(LinkLost):
            await stream.receive()


async def reauthentication_ends(*members):
    def is_running(node):
        return any(task.name.endswith("_reauthenticate") for task in node.pool.running().child_tasks)

    await until(lambda: not any(map(is_running, members)))


@pytest.mark.parametrize("path", PATHS)
def test_a_peer_with_only_the_dropped_key_loses_every_connection(path):
    async def test():
        desk, laptop, mini = three_nodes(0.1)
        async with room(desk, laptop, mini):
            streams = await open_streams(path, desk, laptop, mini)
            rekey(ADDED, desk)
            rekey(USED, desk, mini)
            await reauthentication_ends(desk, mini)
            await assert_running(streams)
            rekey(DROPPED, mini)
            await assert_cut(streams)
            await until(lambda: (laptop.node_id, "its mesh key was dropped") in mini.lost)

    run(test)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("steps", [(ADDED, USED, DROPPED), (DROPPED,)], ids=["in steps", "at once"])
def test_members_with_the_new_key_keep_their_streams(path, steps):
    async def test():
        members = three_nodes(20.0)
        async with room(*members):
            streams = await open_streams(path, *members)
            for ring in steps:
                rekey(ring, *members)
                await reauthentication_ends(*members)
                await assert_running(streams)
            assert [node.lost for node in members] == [[], [], []]

    run(test)


def test_a_member_that_reads_its_key_file_late_keeps_its_streams(monkeypatch):
    async def test():
        desk, laptop, mini = three_nodes(20.0)
        async with room(desk, laptop, mini):
            streams = await open_streams("outbound", desk, laptop, mini)
            handshakes = Mock(wraps=laptop.pool.security.wrap)
            monkeypatch.setattr(laptop.pool.security, "wrap", handshakes)
            rekey(DROPPED, mini)
            await until(lambda: handshakes.call_count >= 2)
            laptop.pool._handshake.security = LinkTls(
                LAPTOP, DROPPED
            )  # Like a released node, it does not dial by itself.
            await reauthentication_ends(mini)
            await assert_running(streams)

    run(test)


def test_a_member_does_not_reauthenticate_a_copy_of_its_identity():
    async def test():
        desk, laptop, mini = three_nodes(20.0)
        (copy,) = nodes(LAPTOP)
        async with room(desk, laptop, mini, copy):
            copied = await open_streams("inbound", desk, copy, mini)
            knows(mini, laptop)
            own = await mini.pool.dial(laptop.endpoint, deadline_s=20.0)
            rekey(DROPPED, laptop, mini)
            await assert_cut(copied)
            await ask(own)

    run(test)


def test_a_handshake_that_began_before_the_drop_is_refused():
    async def test():
        (mini,) = nodes(MINI)
        async with room(mini), await trio.open_tcp_stream(mini.endpoint.host, mini.endpoint.port) as connection:
            stream = LinkTls(LAPTOP, RING).wrap(connection, dialler=True)
            await prove(stream)
            rekey(DROPPED, mini)
            await HelloExchange(stream, dialler=True).ask({"node_id": LAPTOP.node_id}, keyed=True)
            with pytest.raises(trio.BrokenResourceError):
                await stream.receive_some()
            assert mini.pool.connections == 0

    run(test)


@pytest.mark.parametrize("path", PATHS)
def test_a_blocked_node_loses_a_transfer_that_outlived_its_main_connection(path):
    async def test():
        desk, laptop, mini = nodes(DESK, LAPTOP, MINI)
        async with room(desk, laptop, mini), trio.open_nursery() as nursery:
            _, transfer = await open_streams(path, desk, laptop, mini)
            mini.pool.live(laptop.node_id).close("reset")
            assert mini.pool.newest(laptop.node_id, BULK) is not None
            nursery.start_soon(watch_block_list, mini.pool, {laptop.node_id}, Mock())
            await assert_cut([transfer])
            nursery.cancel_scope.cancel()

    run(test)
