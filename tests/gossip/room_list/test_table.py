"""The room's list as a replicated table."""

import contextlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import BadFrame, Conflict
from meshd.gossip.room_list.messages import MAX_LISTED, MAX_RECORDS, ListEntry, Listing, ListSync, NodeReport
from meshd.gossip.room_list.older_nodes import for_older
from meshd.gossip.room_list.table import ListTable
from meshd.links.interface import Message


def model(name, version=0):
    digest = f"{name}{version}".encode().hex().zfill(32)
    return ListEntry(name, name, digest, digest, "bf16", 4, 100, 512)


def tables(count):
    return [ListTable(str(number) * 32) for number in range(count)]


def names(records):
    return [record.model.name for record in records]


STEP = st.tuples(
    st.integers(0, 2), st.sampled_from([*Listing, "ask", "use", "send"]), st.sampled_from("abc"), st.integers(0, 5)
)


@pytest.mark.slow
@given(st.lists(STEP, max_size=30), st.permutations(range(3)))
def test_tables_converge_whatever_the_clocks_and_the_order(steps, order):
    nodes = tables(3)
    for at, action, name, number in steps:
        if isinstance(action, Listing):
            nodes[at].put(model(name, number), action, wall=number)
        elif action == "send":
            nodes[number % 3].merge(nodes[at].records())
        elif nodes[at].get(name):
            getattr(nodes[at], action)(name, wall=number)
    sent = [node.records() for node in nodes]
    for shift, node in enumerate(nodes):
        for at in order:
            node.merge(sent[(at + shift) % 3])
    assert nodes[0].records() == nodes[1].records() == nodes[2].records()
    version = nodes[0].version
    assert (nodes[0].merge(sent[1]), nodes[0].version) == ([], version)


@given(st.lists(STEP, max_size=30))
def test_a_name_is_deleted_only_if_deletions_knew_of_every_other_change(steps):
    nodes = tables(3)
    knows = [set() for _ in nodes]
    unanswered = {name: set() for name in "abc"}
    for step, (at, action, name, number) in enumerate(steps):
        if action == "send":
            nodes[number % 3].merge(nodes[at].records())
            knows[number % 3] |= knows[at]
        elif isinstance(action, Listing):
            nodes[at].put(model(name), action, wall=number)
            knows[at].add(step)
            unanswered[name] -= knows[at]
            if action is not Listing.DELETED:
                unanswered[name].add(step)
    for node in nodes:
        nodes[0].merge(node.records())
    assert all(record.deleted == (not unanswered[record.model.name]) for record in nodes[0].records())


def test_an_older_newcomer_with_the_files_gets_a_record_that_outranks_the_deletion():
    (table,) = tables(1)
    table.put(model("a"), Listing.DELETED, wall=7)
    (shown,) = for_older(table, "f" * 32, NodeReport(pulled=(model("a"),)))
    assert (shown.listing, shown.stamp) == (Listing.UNLISTED, 8)


def test_a_change_wins_over_all_that_its_author_saw_even_with_a_clock_in_1970():
    fast, unset = tables(2)
    fast.put(model("a"), Listing.LISTED, wall=10**15)
    unset.merge(fast.records())
    unset.put(model("a"), Listing.UNLISTED, wall=5)
    fast.merge(unset.records())
    assert fast.listed() == []


def test_a_request_on_the_far_side_of_a_partition_does_not_bring_a_removed_model_back():
    here, away = tables(2)
    here.put(model("a"), Listing.LISTED, wall=1)
    away.merge(here.records())
    here.put(model("a"), Listing.UNLISTED, wall=2)
    away.ask("a", wall=3)
    here.merge(away.records())
    assert here.listed() == []


def test_a_replacement_keeps_its_place_and_names_the_files_that_it_replaces():
    (table,) = tables(1)
    for name, version in (("b", 0), ("a", 0), ("b", 1), ("b", 1)):
        table.put(model(name, version), Listing.LISTED, wall=0)
    assert names(table.listed()) == ["b", "a"]
    assert (table.latest_digest("b"), table.get("b").replaces) == (model("b", 1).digest, model("b").files)


def test_the_places_go_to_the_models_that_were_wanted_last():
    (table,) = tables(1)
    for name in "abcd":
        table.put(model(name), Listing.LISTED, wall=0)
    table.put(msgspec.structs.replace(model("d"), name="copy"), Listing.LISTED, wall=0)
    for name in "abc":
        table.ask(name, wall=0)
    table.use("a", wall=0)
    assert names(table.chosen(2, bool)) == ["a", "c"]
    assert names(table.chosen(9, bool)) == ["a", "b", "c"]  # d was only pulled
    table.ask("copy", wall=0)
    assert names(table.chosen(2, bool)) == ["a", "d"]


@pytest.mark.slow
def test_a_full_list_refuses_and_tombstones_never_push_a_listed_model_out():
    (table,) = tables(1)
    for number in range(MAX_LISTED):
        table.put(model(f"m{number}"), Listing.LISTED, wall=0)
    with pytest.raises(Conflict, match="meshd stop MODEL --room"):
        table.put(model("more"), Listing.LISTED, wall=0)
    for number in range(MAX_RECORDS):
        table.put(model(f"t{number}"), Listing.UNLISTED, wall=0)
    sync = ListSync(table.records(), 1, NodeReport())
    assert len(table.listed()) == MAX_LISTED
    assert ListSync.read_untrusted(sync.message()) == sync


@pytest.mark.parametrize("given", ["../x", "/etc/passwd", "--help me", "hash:x"])
def test_a_record_names_a_model_and_never_a_path(given):
    (table,) = tables(1)
    table.put(model("a"), Listing.LISTED, wall=0)
    sync = msgspec.to_builtins(ListSync(table.records(), 1, NodeReport()))
    sync["records"][0]["model"]["given"] = given
    with pytest.raises(BadFrame):
        ListSync.read_untrusted(Message(ListSync.KIND, {}, msgspec.msgpack.encode(sync)))


@given(st.integers(0, 400), st.binary(max_size=4))
def test_a_damaged_message_raises_only_bad_frame(at, noise):
    (table,) = tables(1)
    table.put(model("a"), Listing.LISTED, wall=0)
    message = ListSync(table.records(), 1, NodeReport(troubles={"a": "why"})).message()
    damaged = Message(message.kind, {}, message.body[:at] + noise + message.body[at + len(noise) :])
    with contextlib.suppress(BadFrame):
        table.merge(ListSync.read_untrusted(damaged).records)
    assert table.get("a")
