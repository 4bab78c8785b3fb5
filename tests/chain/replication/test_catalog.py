"""Which records of replicated KV caches a node keeps."""

import pytest

from meshd.chain.replication.catalog import MAX_ENDED_SESSIONS, Catalog, CopyRecord
from meshd.directory import Directory
from meshd.inference.engine import FAILOVER_GRACE_S
from meshd.vocabulary import LayerRange
from tests.chain.room import node_id

ROOM = Directory(node_id(1))


def catalog_of(first, tokens, closed_at):
    """Return a catalogue with the record ``first``, and a full count of later ones."""
    later = [record(f"s{number}", tokens, closed_at) for number in range(MAX_ENDED_SESSIONS)]
    return Catalog({each.session: each for each in (first, *later)})


def record(session, tokens, closed_at):
    return CopyRecord(session, parts={LayerRange(0, 4): tokens}, closed_at=closed_at, until=closed_at + 600)


@pytest.mark.parametrize(("now", "gone"), [(2.0, "s0"), (FAILOVER_GRACE_S + 0.5, "chat")])
def test_a_burst_of_short_requests_displaces_no_chat_that_may_still_fail_over(now, gone):
    assert catalog_of(record("chat", 5000, 0.0), 30, 1.0).expire(now, ROOM) == [gone]


def test_the_chat_that_began_first_is_kept_if_it_ended_last():
    assert catalog_of(record("chat", 30, 2.0), 30, 1.0).expire(100.0, ROOM) == ["s0"]


def test_a_chat_that_waits_for_memory_here_keeps_its_record():
    catalog = catalog_of(record("chat", 30, 0.0), 5000, 1000.0)
    assert catalog.expire(1001.0, ROOM, {"chat"}) == []
    assert catalog.expire(1001.0, ROOM) == ["chat"]


def test_only_an_awaited_record_is_renewed_and_only_twice_a_minute():
    catalog = catalog_of(record("chat", 5000, 0.0), 30, 0.0)
    renewals = [now for now in range(100) if catalog.renew(now, lambda one: one.session == "chat") == ["chat"]]
    assert renewals == [30, 60, 90]
