"""Invites end on time and stay ended, whatever the clocks show."""

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import Conflict
from meshd.gossip.invites.exchange import digest_of
from meshd.gossip.invites.messages import MAX_RECORDS, InviteSync
from meshd.gossip.invites.table import MAX_OPEN, InviteTable
from meshd.links.codec import pack
from meshd.links.identity.mesh_key import KeyRing, MeshKey

OLD, NEW = MeshKey(bytes(32)), MeshKey(bytes([1]) * 32)
KEY = b"k" * 32


def empty():
    return InviteTable(KeyRing((OLD,)))


def invited(*, ask_only=True):
    table = empty()
    table.add(KEY, OLD, ask_only=ask_only, ttl_s=100, now=0)
    return table


def restarted(table, *, down_s):
    after = empty()
    after.restore(table.saved(10, 5000), 0, 5000 + down_s)
    return after


def left(table, now):
    return [invite.ends - now for invite in table.open(now).values()]


@pytest.mark.parametrize(("down_s", "expected"), [(30, [60]), (90, []), (-4000, [90])])
def test_downtime_counts_and_a_clock_set_back_adds_nothing(down_s, expected):
    assert left(restarted(invited(), down_s=down_s), 0) == expected


@pytest.mark.parametrize("down_s", [-1e9, 50, 1e9])
@pytest.mark.parametrize(("now", "expected"), [(20, [80]), (200, [])])
def test_a_peer_that_stayed_up_corrects_a_wrong_clock(down_s, now, expected):
    stayed, back = invited(), restarted(invited(), down_s=down_s)
    stayed.merge(back.records(0), now)
    back.merge(stayed.records(now), 0)
    assert left(stayed, now) == left(back, 0) == expected


def test_a_revocation_outlives_a_restart():
    table = invited()
    assert table.revoke(5) == 1
    table = restarted(table, down_s=-4000)
    table.merge(invited().records(20), 0)
    assert not table.open(0)


def test_only_the_inviting_node_keeps_a_key_and_only_for_a_device():
    assert KEY not in pack((invited().saved(0, 0), invited(ask_only=False).records(0)))
    assert restarted(invited(ask_only=False), down_s=1).open(0)[digest_of(KEY)].key == KEY


def test_invites_end_with_their_mesh_key():
    table = invited()
    table.rekey(KeyRing((NEW, OLD)))
    assert table.open(0)
    table.rekey(KeyRing((NEW,)))
    table.merge(invited().records(0), 0)
    assert not table


def test_a_record_cannot_change_its_kind():
    table = empty()
    table.merge([msgspec.structs.replace(invited(ask_only=False).records(0)[0], ask_only=True)], 0)
    assert not table


def test_the_table_is_bounded_and_drops_tombstones_first():
    table = invited()
    for number in range(MAX_RECORDS + MAX_OPEN - 1):
        table.add(b"%d" % number, OLD, ask_only=True, ttl_s=number >= MAX_RECORDS, now=0)
    with pytest.raises(Conflict, match="--revoke"):
        table.add(b"one more", OLD, ask_only=True, ttl_s=1, now=0)
    assert len(InviteSync.read_untrusted(InviteSync(table.records(0)).message()).records) == MAX_RECORDS
    assert digest_of(KEY) in table.open(0)


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from(["add", "revoke", "send"]), st.integers(0, 2), st.integers(0, 2))))
def test_tables_converge_and_fall_silent(steps):
    tables, offsets, due = [empty(), empty(), empty()], (0, 10**6, -500), {}

    def send(source, target, now):
        tables[target].merge(tables[source].records(now + offsets[source]), now + offsets[target])

    def everybody_sends():
        for source in (0, 1, 2, 0):
            send(source, (source + 1) % 3, len(steps))
        return [table.version for table in tables]

    for now, (step, node, other) in enumerate(steps):
        if step == "add":
            tables[node].add(b"%d" % now, OLD, ask_only=True, ttl_s=8, now=now + offsets[node])
            due[digest_of(b"%d" % now)] = now + 8
        elif step == "revoke":
            due |= dict.fromkeys(tables[node].open(now + offsets[node]), now)
            tables[node].revoke(now + offsets[node])
        else:
            send(node, other, now)
    assert everybody_sends() == everybody_sends()
    for table, offset in zip(tables, offsets, strict=True):
        assert set(table.open(len(steps) + offset)) == {digest for digest, end in due.items() if end > len(steps)}
