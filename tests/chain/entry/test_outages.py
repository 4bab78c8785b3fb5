"""When a request returns to the route that it left during a brief outage."""

from unittest.mock import Mock

import pytest

from meshd.chain.entry.outages import OutageTracker
from meshd.chain.recovery import Swap
from meshd.vocabulary import FIRST_SPARE_GENERATION, Hop
from tests.chain.steps import MIDDLE, A, B

HOME = (Hop(A, MIDDLE, 1),)


@pytest.mark.parametrize(
    ("on_spare", "has_route", "returns"), [(256, True, True), (257, True, False), (257, False, True)]
)
def test_a_request_does_not_recompute_much_to_leave_a_working_spare(on_spare, has_route, returns):
    outages = OutageTracker(Mock(), HOME)
    outages.record_success(HOME, (), 1000, with_token=False)
    outages.lost(A, 0.0, is_peer_reported=False, was_silent=True)
    swap = Swap(MIDDLE, A, B, "silent", exact=True, from_disk=True)
    outages.record_success((Hop(B, MIDDLE, FIRST_SPARE_GENERATION),), (swap,), 1000 + on_spare, with_token=False)
    outages.heard(A, 5.0)
    home = outages.restored_home_route(outages.returned(5.0, has_route=has_route), has_route=has_route)
    assert (home and home.route) == (HOME if returns else None)


@pytest.mark.parametrize(
    ("position", "silent", "is_cut_off"), [(1000, (A, B), True), (1000, (A,), False), (10, (A, B), False)]
)
def test_a_long_request_is_cut_off_from_its_kv_cache_while_its_standby_is_silent_too(position, silent, is_cut_off):
    outages = OutageTracker(Mock(**{"standbys.return_value": {B}}), HOME)
    outages.record_success(HOME, (), position, with_token=True)
    for node in silent:
        outages.lost(node, 0.0, is_peer_reported=False, was_silent=True)
    assert outages.is_cut_off_from_kv(MIDDLE) == is_cut_off
