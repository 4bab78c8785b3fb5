"""What a node does about its models, and above all when it deletes their files."""

from copy import deepcopy
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.gossip.room_list.messages import Listing
from meshd.hosting.lifecycle.deletions import (
    Delete,
    DeleteDownloads,
    deletion_by_copy,
    deletion_by_peer,
    deletions_of_downloads,
    names_sharing_files,
    still_pending,
)
from meshd.hosting.lifecycle.reconcile import (
    CONFLICT_S,
    DISPLACED,
    UNLISTED,
    Adopt,
    Fetch,
    Find,
    Rename,
    Restart,
    Start,
    Stop,
    reconcile,
)
from meshd.hosting.lifecycle.situation import Origin, SlotPhase
from meshd.hosting.lifecycle.wanted import DesiredModel, wanted
from meshd.models.storage.registry import fallback_name
from meshd.vocabulary import MAX_MODELS
from tests.hosting.lifecycle.situations import NOW, entry, own, plan, room_of, situation, slot, store_of, table_of

A, B = map(entry, "ab")
NEW_A = entry("a", files="new")


def test_a_listed_model_is_fetched_named_found_and_started():
    table = table_of(A)
    assert plan(table=table, store=None) == {}
    assert plan(table=table) == {"a": [Fetch(A)]}
    assert plan(table=table, retry_at={"a": NOW + 1}) == plan(table=table, busy={"a"}) == {}
    assert plan(table=table, store=store_of(entry("other", files="a"))) == {"a": [Rename(A, keeps_former=True)]}
    stored = {"table": table, "store": store_of(A)}
    assert plan(**stored) == {"a": [Find(DesiredModel("a", "a", Origin.LIST, A.digest))]}
    assert plan(slots=[slot(A, phase=SlotPhase.SEARCHING)], **stored) == {}
    assert plan(slots=[slot(A, phase=SlotPhase.FOUND)], **stored) == {"a": [Start("a")]}
    assert plan(slots=[slot(A)], **stored) == {}


def test_a_listed_model_keeps_its_place_while_it_is_in_use_and_an_unlisted_one_does_not():
    others = [entry(f"m{at}") for at in range(MAX_MODELS)]
    fields = {"table": table_of(A, *others), "store": store_of(A, *others)}
    running = list(map(slot, others[1:]))
    assert plan(slots=[slot(A, in_use=True), *running], **fields) == {}
    assert plan(slots=[slot(A), *running], **fields) == {"a": [Stop("a", DISPLACED)]}
    assert plan(slots=[slot(A, phase=SlotPhase.STOPPING), *running], **fields) == {}
    assert list(plan(slots=running, **fields)) == ["m0"]
    assert plan(slots=[slot(A, in_use=True)]) == {"a": [Stop("a", UNLISTED)]}


def test_a_failure_is_shown_until_the_room_asks_again():
    fields = {"table": table_of(A), "store": store_of(A), "slots": [slot(A, phase=SlotPhase.FAILED)]}
    assert plan(declined={"a"}, **fields) == {}
    assert [type(each) for each in plan(**fields)["a"]] == [Find]


def test_a_pull_restarts_its_model_unless_the_reading_is_older_than_the_model():
    fields = {"own_models": [own(A)], "store": store_of(NEW_A)}
    assert plan(slots=[slot(A, Origin.OWN)], **fields) == {"a": [Restart("a")]}
    assert plan(slots=[slot(A, Origin.OWN, found_at=NOW)], **fields) == {}
    assert plan(slots=[slot(A, Origin.OWN)], read_at=None, **fields) == {}


@pytest.mark.parametrize("since_s", [0.0, CONFLICT_S])
def test_an_own_model_gives_up_its_name_once_the_conflict_has_lasted(since_s):
    losing = slot(A, Origin.OWN, wanted_digest=NEW_A.digest, wanted_since=NOW - since_s)
    found = plan(own_models=[own(A)], slots=[losing], store=store_of(A), directory=room_of(A, NEW_A, age_s=1.0))
    assert found == ({"a": [Adopt("a", NEW_A.digest), Restart("a")]} if since_s else {})


DELETED = {"table": table_of(deleted=[A]), "store": store_of(A), "pending_deletes": {"a"}, "to_give_up": {"a"}}


def test_a_deletion_of_the_room_takes_exactly_that_name_and_those_files():
    assert plan(**DELETED) == {"a": [Delete("a", A.files, "a", table_of().keys)]}


@pytest.mark.parametrize(
    ("change", "waits"),
    [
        ({"slots": [slot(A, phase=SlotPhase.STOPPING)]}, True),
        ({"rekeyed": True}, True),
        ({"read_at": None}, True),
        ({"busy": {"a"}, "store": store_of()}, True),
        ({"to_give_up": set()}, False),
        ({"pending_deletes": set()}, False),
        ({"store": store_of(NEW_A)}, False),
        ({"table": table_of(A), "declined": {"a"}}, False),
        ({"own_models": [own(A)], "slots": [slot(A, Origin.OWN)]}, False),
    ],
)
def test_a_deletion_waits_or_is_void(change, waits):
    assert plan(**DELETED | change) == {}
    assert still_pending(situation(**DELETED | change)) == ({"a"} if waits else set())


def test_the_other_listed_names_of_deleted_files_inherit_them():
    assert names_sharing_files(Delete("a", A.files, "a"), table_of(entry("copy", files="a"), B, deleted=[A])) == [
        "copy"
    ]


def test_a_name_does_not_inherit_the_files_that_it_has_just_lost():
    assert names_sharing_files(deletion_by_copy("a", A.files, B.files), table_of(A)) == []


def test_an_own_model_takes_the_place_of_its_listed_twin():
    twin = entry("b", files="a")
    fields = {"table": table_of(twin), "store": store_of(A, twin), "own_models": [own(A)]}
    found = slot(A, Origin.OWN, SlotPhase.FOUND)
    assert plan(slots=[found, slot(twin)], **fields) == {"b": [Stop("b", DISPLACED)]}
    assert plan(slots=[found], **fields) == {"a": [Start("a")]}


def test_an_adopted_model_that_the_list_gives_no_place_stays_while_it_is_in_use():
    adopted = replace(slot(A, Origin.OWN), given="")
    fields = {"table": table_of(A), "store": store_of(A), "declined": {"a"}}
    assert plan(slots=[replace(adopted, in_use=True)], **fields) == {}
    assert plan(slots=[adopted], **fields) == {"a": [Stop("a", DISPLACED)]}


def replaced(**change):
    store = store_of(entry("fetched", files="new"), whole=[A])
    return plan(**{"table": table_of(A, NEW_A), "store": store, "slots": [slot(A)], "to_give_up": {"a"}} | change)


def test_replaced_files_go_after_their_model_has_ended():
    delete = Delete(fallback_name("a", A.files), A.files, keys=table_of().keys, replaced="a")
    assert replaced() == {"a": [Rename(NEW_A, keeps_former=False), Restart("a"), delete]}
    assert replaced(read_at=None) == {}


@pytest.mark.parametrize("change", [{"to_give_up": set()}, {"rekeyed": True}, {"table": table_of(NEW_A)}])
def test_replaced_files_stay_if_the_order_did_not_mean_them(change):
    assert replaced(**change) == {"a": [Rename(NEW_A, keeps_former=True), Restart("a")]}


def test_only_the_downloads_of_a_deleted_name_go():
    found = deletions_of_downloads(["poet"], ["Lawyer"], {"poet", "poet:Q8_0", "lawyer"})
    assert found == [DeleteDownloads("lawyer"), DeleteDownloads("poet")]


@pytest.mark.parametrize(
    "fields",
    [{}, {"table": table_of(B, deleted=[A])}, {"slots": [slot(A), slot(B, Origin.OWN)]}],
    ids=["never listed", "deleted", "served for the list"],
)
def test_a_download_goes_on_a_peers_word(fields):
    assert deletion_by_peer("a", situation(**fields)) == DeleteDownloads("a")


@pytest.mark.parametrize(
    "fields",
    [
        {"table": table_of(A)},
        {"slots": [slot(A, Origin.OWN)]},
        {"slots": [slot(A, Origin.HERE)]},
        {"slots": [slot(entry("A@f32"), Origin.OWN, SlotPhase.SEARCHING)]},
    ],
    ids=["listed again", "own", "loaded here", "own as it was typed"],
)
def test_a_download_that_is_still_wanted_outlasts_a_peers_word(fields):
    assert deletion_by_peer("a", situation(**fields)) is None


NAMES = st.sampled_from("abcdefgh")
ENTRIES = st.builds(entry, NAMES, st.sampled_from(["a", "b", "c", None]))


@st.composite
def situations(draw):
    table = table_of()
    for model, listing in draw(st.lists(st.tuples(ENTRIES, st.sampled_from(Listing)), max_size=12)):
        table.put(model, listing, 0)
        table.ask(model.name, 0)
    present = draw(st.lists(ENTRIES, max_size=MAX_MODELS, unique_by=lambda model: model.name))
    slots = [slot(model, draw(st.sampled_from(Origin)), draw(st.sampled_from(SlotPhase))) for model in present]
    return situation(
        table=table,
        slots=slots,
        own_models=[own(each) for each in slots if each.origin is not Origin.LIST],
        store=store_of(*draw(st.lists(ENTRIES))),
        rekeyed=draw(st.booleans()),
        **{names: draw(st.sets(NAMES)) for names in ("declined", "to_give_up", "pending_deletes", "busy")},
    )


@pytest.mark.slow
@settings(max_examples=100)
@given(situations())
def test_laws_of_every_plan(given):
    records = deepcopy(given.table.records())
    found = reconcile(wanted(given), given)
    assert found == reconcile(wanted(given), given)
    assert given.table.records() == records
    assert all(found[name] == [Start(name)] for name in found.keys() & given.busy)
    effects = [(name, effect) for name, job in found.items() for effect in job]
    taken = sum(each.phase is not SlotPhase.FAILED for each in given.slots)
    assert taken + sum(isinstance(effect, Find) for _, effect in effects) <= MAX_MODELS
    for name, effect in effects:
        if isinstance(effect, Delete):
            assert name in given.to_give_up
            assert not given.rekeyed
            assert given.store.has(name, effect.files)
            assert given.table.files(effect.name) is None
