"""An architecture that keeps several layers together is cut nowhere else."""

from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import DoesNotFit
from meshd.planning.footprint import Sizes, check_fit
from meshd.planning.rebalance import best_move
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import LayerRange
from tests.planning.specs import hash_spec, node, plan, spec


@pytest.mark.slow
@given(st.lists(st.integers(20, 400), min_size=1, max_size=7), st.sampled_from([4, 30, (1, 2, 8, 14)]), st.randoms())
def test_elections_and_moves_keep_to_the_boundaries(capacities, stride, rng):
    model, settings = spec(), ElectionSettings(stride=stride)
    seats = [seat for seat in plan(model, capacities, settings).seats if seat.layers]
    devices = [RoomDevice(node(seat.index), seat.capacity_mb, rng.uniform(1, 9), seat.layers) for seat in seats]
    ranges = [seat.layers for seat in seats]
    for mine in devices:
        others = [other for other in devices if other is not mine and rng.random() < 0.7]
        if move := best_move(Sizes(model, stride), mine, others, settings, cooled=True):
            ranges.append(move.layers)
    assert {edge for layers in ranges for edge in layers.json()} <= set(model.boundaries(stride))


def test_a_room_is_divided_at_the_nearest_boundary():
    found = plan(hash_spec(36, 10), [230, 230, 30], ElectionSettings(stride=4, kv_reserve=0))
    assert {str(seat.layers) for seat in found.seats[:2]} == {"0..20", "20..36"}
    assert (found.seats[2].layers, found.seats[2].short_mb) == (None, 10)


def test_a_model_whose_later_half_stays_together_is_divided_at_its_uneven_cuts():
    for capacities in permutations([90, 130, 210]):
        found = plan(hash_spec(40, 10), capacities, ElectionSettings(stride=(1, 2, 8, 14, 20), kv_reserve=0))
        assert {str(seat.layers) for seat in found.seats} == {"0..8", "8..20", "20..40"}


def test_a_pinned_range_off_the_boundaries_is_refused():
    check_fit(hash_spec(10, 1), LayerRange(4, 10), 100, ElectionSettings(stride=4))
    with pytest.raises(DoesNotFit, match="begin and end at 0, 4, 8, 10 only"):
        check_fit(hash_spec(10, 1), LayerRange(0, 5), 100, ElectionSettings(stride=4))
