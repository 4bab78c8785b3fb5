"""The plan of a room in several places: a token crosses between them as seldom as possible."""

from dataclasses import replace
from itertools import groupby, permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.planning.assign import assign, deficit, one_replica
from meshd.planning.footprint import Sizes
from meshd.planning.rebalance import best_move
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.status.coverage import counts
from meshd.vocabulary import LayerRange
from tests.planning.specs import hash_spec, node

S = ElectionSettings()
MODEL = hash_spec(30, 10)
HALF_MB, QUARTER_MB = 190, 101


def devices(sites, capacity_mb):
    return [RoomDevice(node(number), capacity_mb, 1.0, site=site) for number, site in enumerate(sites)]


def assigned(room):
    decisions = assign(MODEL, room, S)
    return [replace(each, layers=each.layers or decisions[each.node_id].layers) for each in room]


def replicas(room, site=None):
    return counts((each.layers for each in room if each.layers and site in (None, each.site)), 30)


@pytest.mark.parametrize("sites", sorted(set(permutations("aabb"))))
def test_each_site_gets_a_whole_replica_in_whatever_order_its_devices_come(sites):
    one_by_one = []
    for device in devices(sites, HALF_MB):
        one_by_one = assigned([*one_by_one, device])
    for room in (one_by_one, assigned(devices(sites, HALF_MB))):
        assert replicas(room, "a") == replicas(room, "b") == [1] * 30


@pytest.mark.parametrize("sites", sorted(set(permutations("abbc"))))
def test_a_single_replica_goes_to_the_site_that_can_hold_it(sites):
    room = devices(sites, HALF_MB)
    assert set(one_replica(MODEL, room, S, generous=False)) == {each.node_id for each in room if each.site == "b"}


@pytest.mark.parametrize("sites", sorted(set(permutations("aabb"))))
def test_a_chain_that_needs_both_sites_passes_from_one_to_the_other_once(sites):
    room = sorted(assigned(devices(sites, QUARTER_MB)), key=lambda each: each.layers)
    assert min(replicas(room)) == 1
    assert len(list(groupby(each.site for each in room))) == 2


@pytest.mark.slow
@given(st.lists(st.tuples(st.sampled_from("abc"), st.integers(20, 400)), min_size=1, max_size=7))
def test_sites_never_cost_a_replica(drawn):
    room = [RoomDevice(node(number), mb, 1.0, site=site) for number, (site, mb) in enumerate(drawn)]
    by_sites, blind = (replicas(assigned(each)) for each in (room, [replace(one, site="") for one in room]))
    assert [deficit(by_sites, 1), deficit(by_sites, 2)] <= [deficit(blind, 1), deficit(blind, 2)]


def test_no_move_for_speed_takes_layers_from_a_site_that_has_them_all():
    front, back = LayerRange(0, 15), LayerRange(15, 30)
    held = [(front, 1.0, "a"), (back, 9.0, "a"), (front, 1.0, "b"), (front, 1.0, "b"), (back, 9.0, "b")]
    room = [RoomDevice(node(number), HALF_MB, ms, layers, site) for number, (layers, ms, site) in enumerate(held)]
    blind = [replace(each, site="") for each in room]
    assert best_move(Sizes(MODEL), blind[0], blind[1:], S, cooled=True).layers == back
    assert best_move(Sizes(MODEL), room[0], room[1:], S, cooled=True) is None
