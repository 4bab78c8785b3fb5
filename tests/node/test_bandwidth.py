"""Bandwidth probes: their accuracy, and which peers get them."""

from collections import Counter
from itertools import cycle
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest
import trio

from meshd.directory import Member, Roster
from meshd.errors import BadFrame, LinkLost
from meshd.node import bandwidth
from meshd.node.bandwidth import MAX_EARLY_PEERS, REFRESH_S, BandwidthMeter, measure
from meshd.vocabulary import Advert, LayerRange, NodeId, Offer
from tests.chain.replication.rooms import virtual
from tests.links import pools
from tests.links.link_pair import B, Ends, Radio


@pytest.mark.parametrize(("mbit", "rtt_s"), [(1, 0.08), (10, 0.001), (100, 0.01), (900, 0.0005)])
@pytest.mark.parametrize("late_s", [0.0, 0.03])
@virtual
async def test_a_probe_tells_bandwidth_from_latency(mbit, rtt_s, late_s):
    delays_s = cycle([late_s, late_s, 0.0])

    async def reject(stream):
        await trio.sleep(next(delays_s))
        stream.fail(BadFrame(stream.kind))

    async def get(_node):
        return ends.dialler

    async with trio.open_nursery() as nursery:
        ends = Ends(nursery, *Radio.pair(mbit * 125_000, rtt_s), reject)
        assert await measure(SimpleNamespace(get=get), B) == pytest.approx(mbit * 125_000, rel=0.05)
        nursery.cancel_scope.cancel()


def test_a_link_pool_replies_to_probes_and_an_unreachable_peer_has_no_bandwidth():
    async def test():
        book = {}
        here, there, absent = (pools.Node(key, pools.RING, book) for key in pools.KEYS)
        async with pools.room(here, there, book=book):
            assert await measure(here.pool, there.node_id) > 0
            with pytest.raises(LinkLost):
                await measure(here.pool, absent.node_id)

    pools.run(test)


def advert(name, digest="ours", *, has_layers=True):
    offer = Offer(digest=digest, layers=LayerRange(0, 2) if has_layers else None)
    return Advert(NodeId(name), name, 1, incarnation=0, addresses=(), offers=(offer,))


@virtual
async def test_only_peers_that_requests_may_use_are_probed_and_again_only_after_a_request(monkeypatch):
    probes = Counter()
    requests = []

    async def count(_links, node):
        probes[node] += 1
        return 1e6 * probes[node]

    async def settle():
        roster.publish()
        await trio.sleep(2 * REFRESH_S)

    monkeypatch.setattr(bandwidth, "measure", count)
    holders = [f"holder{number}" for number in range(MAX_EARLY_PEERS + 1)]
    roster = Roster(NodeId("me"))
    roster.set_self(advert("me"))
    roster.set_peers(map(Member, [advert("a", "theirs"), advert("b", has_layers=False), *map(advert, holders)]))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(BandwidthMeter(roster, None, lambda: bool(requests)).run)
        await settle()
        await settle()
        assert probes == Counter(holders[:-1])
        requests.append("running")
        await settle()
        assert probes == Counter(holders)
        requests.clear()
        await settle()
        await settle()
        assert probes == Counter(holders + holders[:-1])
        nursery.cancel_scope.cancel()
    of_model = Roster(roster.self_id)
    of_model.follow(roster, "ours")
    assert of_model.directory.get(holders[0]).bytes_per_s == 2e6


@virtual
async def test_a_failed_probe_is_retried_on_a_node_that_is_always_busy(monkeypatch):
    probe = AsyncMock(side_effect=[LinkLost("reset"), 1e6])
    monkeypatch.setattr(bandwidth, "measure", probe)
    roster = Roster(NodeId("me"))
    roster.set_self(advert("me"))
    roster.set_peers([Member(advert("a"), incompatible="too old"), Member(advert("b"))])
    async with trio.open_nursery() as nursery:
        nursery.start_soon(BandwidthMeter(roster, None, lambda: True).run)
        for _ in range(4):
            roster.publish()
            await trio.sleep(2 * REFRESH_S)
        nursery.cancel_scope.cancel()
    assert [call.args[1] for call in probe.call_args_list] == ["b", "b"]
    assert roster.directory.get("b").bytes_per_s == 1e6
