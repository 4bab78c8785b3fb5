"""The parts of a fetch keep pace with each other, so that little waits outside the session."""

from types import SimpleNamespace

import pytest
import trio

from meshd.chain.prefix_cache import fetch as fetching
from meshd.chain.prefix_cache.fetch import SpanFetch
from meshd.chain.replication.placement import KvLocation
from meshd.errors import PeerError
from tests.chain.replication.rooms import BACK, FRONT, virtual
from tests.chain.room import spec

END = 2000
PIECE = 50
SPAN = 64
ROW_S = 0.01  # of one part


@pytest.fixture(autouse=True)
def _shortest_spans(monkeypatch):
    monkeypatch.setattr(fetching, "SPAN_BYTES", 0)


async def fetched(piece_s, *, fails_at=END, nodes="ab", snapshot_bytes=0, row_s=ROW_S, start_s=0.0, is_failover=False):
    """The positions that were restored, the most that waited for that, and the slow peers."""
    info = SimpleNamespace(
        spec=spec(), snapshot_bytes=snapshot_bytes, prefill_s_per_token=lambda layers: row_s * len(layers) / len(FRONT)
    )
    restored = [0]
    waiting = []

    async def restore(end):
        await trio.sleep(1.0 if restored == [0] else 0.0)  # the pool grows
        restored.append(end)

    async def bring(part, place):
        await trio.sleep(start_s)
        for have in range(PIECE, fetch.end + 1, PIECE):
            await trio.sleep(piece_s[place.node])
            if part == BACK and have > fails_at:
                raise PeerError("gone")
            waiting.append(have - max(restored))
            if not await fetch.arrived(part, have):
                return

    parts = [(part, KvLocation(node, part, END)) for part, node in zip((FRONT, BACK), nodes, strict=True)]
    fetch = SpanFetch(info, parts, 0, END, here="h", restore=restore, is_failover=is_failover)
    slow = await fetch.run(bring)
    return restored[1:], max(waiting, default=0), slow


@virtual
async def test_a_fast_part_waits_for_a_slow_one():
    restored, most_waiting, slow = await fetched({"a": 0.001, "b": 0.2})
    assert (restored[-1], slow) == (END, set())
    assert most_waiting <= 3 * (SPAN + PIECE)


@virtual
async def test_the_survivor_of_a_split_joins_its_own_parts_in_spans():
    restored, most_waiting, _ = await fetched({"h": 0.001}, nodes="hh")
    assert restored[-1] == END
    assert most_waiting <= 3 * (SPAN + PIECE)


@virtual
async def test_what_all_parts_have_stays_when_one_fails():
    restored, _, slow = await fetched({"a": 0.001, "b": 0.1}, fails_at=750)
    assert (restored[-1], slow) == (750, set())


@virtual
async def test_a_peer_that_is_slower_than_computing_is_given_up():
    restored, _, slow = await fetched({"a": 0.001, "b": 3.0})
    assert 0 < restored[-1] < END // 4
    assert slow == {"b"}


@pytest.mark.parametrize(
    ("is_failover", "start_s", "is_complete"), [(False, 1.0, False), (True, 1.0, True), (True, 6.0, False)]
)
@virtual
async def test_only_a_failover_waits_for_a_busy_peer_to_start(is_failover, start_s, is_complete):
    restored, _, slow = await fetched({"a": 0.001, "b": 0.001}, row_s=0.0002, start_s=start_s, is_failover=is_failover)
    assert (END in restored, not slow) == (is_complete, is_complete)


@virtual
async def test_a_part_that_has_not_had_its_turn_is_not_blamed():
    _, _, slow = await fetched({"a": 3.0, "b": 0.001}, snapshot_bytes=1)
    assert slow == {"a"}


@pytest.mark.parametrize("how", [{"nodes": "aa"}, {"snapshot_bytes": 1}])
@virtual
async def test_parts_that_cannot_come_together_are_restored_at_once(how):
    restored, _, _ = await fetched({"a": 0.001, "b": 0.001}, **how)
    assert restored == [END]
