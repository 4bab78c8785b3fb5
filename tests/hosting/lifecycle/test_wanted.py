"""Which models a node is to serve, source by source."""

from dataclasses import replace

import pytest

from meshd.directory import Directory, Member
from meshd.gossip.room_list.messages import Listing
from meshd.hosting.lifecycle.situation import Origin, SlotPhase
from meshd.hosting.lifecycle.wanted import most_served_offer, wanted
from meshd.vocabulary import LayerRange, NodeStatus
from tests.fakes.adverts import advert_with
from tests.hosting.lifecycle.situations import entry, own, room_of, situation, slot, store_of, table_of
from tests.planning.specs import advert, node

A, B, C = map(entry, "abc")
PIN = LayerRange(0, 2)


def origins(settings=None, **fields):
    return {name: model.origin for name, model in wanted(situation(settings, **fields)).items()}


def test_own_models_come_first_and_the_list_gets_the_places_that_are_left():
    listed = [entry(f"m{at}") for at in range(8)]
    found = origins(own_models=[own(A), own(B, origin=Origin.HERE)], table=table_of(*listed, B))
    assert found == {"a": Origin.OWN, "b": Origin.HERE, **dict.fromkeys(("m4", "m5", "m6", "m7"), Origin.LIST)}


@pytest.mark.parametrize(
    ("settings", "joined", "names"),
    [
        ({}, (), ["a", "b"]),
        ({"room_models": False}, ["b"], []),
        ({"model": "c"}, (), []),
        ({"model": "c"}, ["b"], ["b"]),
        ({"model": "c", "room_models": True}, (), ["a", "b"]),
        ({"layers": PIN}, (), ["a"]),
    ],
)
def test_the_settings_limit_which_listed_models_a_node_takes(settings, joined, names):
    assert list(origins(settings, table=table_of(A, B), joined=joined)) == names


def test_a_declined_model_leaves_its_place_to_the_next():
    assert list(origins(table=table_of(A, B), declined={"a"})) == ["b"]


def test_a_model_is_wanted_once_under_whichever_names():
    alias = entry("alias", files="a")
    slots = [slot(A, Origin.OWN), slot(alias, Origin.OWN, SlotPhase.FOUND)]
    assert origins(own_models=[own(A), own(alias)], slots=slots, table=table_of(entry("listed", files="a"))) == {
        "a": Origin.OWN
    }


def test_an_own_name_goes_to_the_digest_that_was_pulled_last_and_else_to_the_one_that_prevails():
    earlier, later = entry("a", files="0"), entry("a", files="z")
    fields = {"own_models": [own(A)], "slots": [slot(A, Origin.OWN)]}
    assert wanted(situation(directory=room_of(A, earlier, later), **fields))["a"].digest == A.digest  # no ages yet
    room = room_of(A, earlier, later, age_s=1.0)
    assert wanted(situation(directory=room, **fields))["a"].digest == later.digest
    table = table_of()
    table.put(earlier, Listing.UNLISTED, 0)
    assert wanted(situation(directory=room, table=table, **fields))["a"].digest == earlier.digest


def test_a_new_node_adopts_what_most_neighbours_serve_and_an_emptied_one_nothing():
    room = room_of(None, A, B, B)
    (model,) = wanted(situation(directory=room)).values()
    assert (model.name, model.given, model.digest) == ("b", "", B.digest)
    assert origins(directory=room, has_served=True) == {}
    assert origins(directory=room_of(None, B, private=True)) == {}
    assert origins({"model": "c"}, directory=room) == {}


def test_beside_listed_models_a_node_adopts_once_what_the_list_does_not_know():
    fields = {"directory": room_of(None, B), "store": store_of(A), "slots": [slot(A)]}
    assert list(origins(table=table_of(A), **fields)) == ["a", "b"]
    assert list(origins(table=table_of(A), adopted={B.digest}, **fields)) == ["a"]
    assert list(origins(table=table_of(A, deleted=[B]), **fields)) == ["a"]


def test_a_listed_name_is_adopted_from_the_neighbours_only_while_its_own_files_do_not_come():
    other = entry("a", files="other")
    fields = {"table": table_of(A), "directory": room_of(None, other)}
    stuck = fields | {"unavailable": {"a"}}
    assert wanted(situation(**stuck))["a"].digest == other.digest
    assert origins(**fields) == {"a": Origin.LIST}
    assert origins(store=store_of(A), **stuck) == {"a": Origin.LIST}
    assert origins(**stuck | {"directory": room_of(None, A)}) == {"a": Origin.LIST}
    adopted = {"own_models": [own(other, adopted=True)], "slots": [slot(other, Origin.OWN)]}
    assert wanted(situation(**adopted, **stuck))["a"].digest == A.digest


def test_the_list_takes_over_an_adopted_model_but_not_a_named_one():
    fields = {"table": table_of(A), "slots": [slot(A, Origin.OWN)]}
    assert origins(own_models=[own(A, adopted=True)], **fields) == {"a": Origin.LIST}
    assert origins(own_models=[own(A)], **fields) == {"a": Origin.OWN}


def test_pinned_layers_hold_for_the_first_model_and_pass_to_no_other():
    def pinned(**fields):
        return [
            name for name, each in wanted(situation({"model": "a,b", "layers": PIN}, **fields)).items() if each.layers
        ]

    first = replace(slot(A, Origin.OWN), layers=PIN)
    assert pinned(own_models=[own(A), own(B)]) == ["a"]
    assert pinned(own_models=[own(A), own(B)], slots=[first, slot(B, Origin.OWN)]) == ["a"]
    assert pinned(own_models=[own(B)], slots=[slot(B, Origin.OWN)]) == []
    assert pinned(own_models=[own(C)]) == []


def test_a_model_that_only_the_dead_served_is_not_the_rooms():
    new = advert_with(advert(5, 200, digest="new"), model="new")
    old = [Member(advert(n, 200, (0, 15)), state=state) for n, state in ((2, NodeStatus.DEAD), (3, NodeStatus.LEFT))]
    foreign = [Member(advert(n, 200, (0, 15)), incompatible="speaks wire 9") for n in (4, 6)]
    assert most_served_offer(Directory(node(1)).replace([*old, *foreign, Member(new)])).digest == "new"
    assert most_served_offer(Directory(node(1)).replace(old)) is None
