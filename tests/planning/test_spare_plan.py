"""The plan of spares, for a model of twelve layers of 100 MB."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.models.sizes.experts import Experts, with_experts
from meshd.planning.footprint import Sizes
from meshd.planning.spare_plan import SpareNode, plan_spares
from meshd.status.coverage import counts
from meshd.vocabulary import FIRST_SPARE_GENERATION, MAX_SPARES, MB, LayerRange, Spare, SpareDisk
from tests.planning.specs import hash_spec, node

SPEC = hash_spec(12, 100)
SSD = SpareDisk(10_000, 500)


def holder(number, start, end, disk=SSD, spares=()):
    proven = tuple(Spare(LayerRange(*each), FIRST_SPARE_GENERATION) for each in spares)
    return SpareNode(node(number), LayerRange(start, end), proven, disk)


def planned(*nodes, stride=1, spec=SPEC, fill_gaps=False):
    plan = plan_spares(Sizes(spec, stride), nodes, fill_gaps=fill_gaps)
    return {int(key, 16): [(each.start, each.end) for each in ranges] for key, ranges in plan.items() if ranges}


def test_two_halves_keep_each_other():
    assert planned(holder(1, 0, 6), holder(2, 6, 12)) == {1: [(6, 12)], 2: [(0, 6)]}


def test_layers_with_a_replica_get_no_spare():
    assert planned(holder(1, 0, 6), holder(2, 6, 12), holder(3, 0, 9)) == {1: [(9, 12)]}
    assert planned(holder(1, 0, 12), holder(2, 0, 12, spares=[(0, 6)])) == {}


def test_a_much_faster_disk_takes_all_that_it_may():
    plan = planned(holder(1, 0, 4), holder(2, 4, 8), holder(3, 8, 12, SpareDisk(10_000, 3000)))
    assert plan == {3: [(0, 4), (4, 8)], 1: [(8, 12)]}


def test_small_disks_share_a_stage_but_take_no_useless_part():
    small = SpareDisk(430, 500)
    assert planned(holder(1, 0, 8, None), holder(2, 8, 10, small), holder(3, 10, 12, small)) == {
        2: [(0, 4)],
        3: [(4, 8)],
    }
    assert planned(holder(1, 0, 6, None), holder(2, 6, 12, small)) == {}


def test_a_token_takes_ten_seconds_at_most():
    def room(mb_per_s):
        return holder(1, 0, 6, None), holder(2, 6, 12, SpareDisk(10_000, mb_per_s))

    assert planned(*room(60)) == {2: [(0, 6)]}
    assert planned(*room(59)) == {}
    sparse = with_experts(SPEC, Experts(((96 * MB,),) * 12, (1 / 16,) * 12))  # a token reads a tenth
    assert planned(*room(6), spec=sparse) == {2: [(0, 6)]}


def test_a_spare_outlasts_its_holder_and_a_better_disk():
    assert planned(holder(1, 0, 6, None, [(6, 12)])) == {1: [(6, 12)]}
    nodes = holder(1, 0, 4, None, [(4, 8)]), holder(2, 4, 8, None), holder(3, 8, 12, SpareDisk(10_000, 3000))
    assert planned(*nodes) == {1: [(4, 8)], 3: [(0, 4)]}


def test_of_two_spares_the_proven_one_stays():
    begun = replace(holder(1, 0, 4, None), spares=(Spare(LayerRange(4, 8)),))
    assert planned(begun, holder(2, 4, 8, None), holder(3, 8, 12, None, [(4, 8)])) == {3: [(4, 8)]}


def test_layers_that_nobody_holds_get_a_spare_only_if_the_model_is_to_run_from_disks():
    assert planned(holder(1, 0, 9)) == {}
    assert planned(holder(1, 0, 9), fill_gaps=True) == {1: [(9, 12)]}


def test_spares_beyond_the_model_harm_no_plan():
    assert planned(holder(1, 0, 6, spares=[(40, 50), (11, 99)]), holder(2, 6, 99))[2] == [(0, 6)]


ranges = st.tuples(st.integers(0, 5), st.integers(1, 6)).map(lambda n: (2 * n[0], min(12, 2 * (n[0] + n[1]))))
disks = st.none() | st.builds(SpareDisk, st.integers(0, 2000), st.integers(1, 3000))


@pytest.mark.slow
@given(st.lists(st.tuples(ranges, disks), max_size=6), st.randoms())
def test_a_plan_fits_the_disks_protects_only_single_layers_and_is_at_rest(devices, rng):
    nodes = [holder(number, *held, disk) for number, (held, disk) in enumerate(devices)]
    plan = planned(*nodes, stride=2)
    replicas = counts([each.held for each in nodes], 12)
    for number, spares in plan.items():
        layers = [layer for start, end in spares for layer in range(start, end)]
        assert len(spares) <= MAX_SPARES
        assert len(layers) * 100 * MB <= nodes[number].disk.room_mb * MB
        assert all(start % 2 == end % 2 == 0 for start, end in spares)
        assert all(replicas[layer] == 1 and layer not in nodes[number].held for layer in layers)
    assert max(counts([LayerRange(*each) for spares in plan.values() for each in spares], 12)) <= 1
    done = [holder(number, *held, disk, plan.get(number, ())) for number, (held, disk) in enumerate(devices)]
    again = planned(*done, stride=2)
    assert all(set(spares) <= set(again[number]) for number, spares in plan.items())
    rng.shuffle(nodes)
    assert planned(*nodes, stride=2) == plan
