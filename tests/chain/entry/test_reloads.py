"""How long a request waits for layers that other nodes begin to load."""

from types import SimpleNamespace

from meshd.chain.entry.reloads import ReloadTracker
from meshd.reconnect import GRACE_S
from meshd.vocabulary import LayerRange, Loading

MISSING = [LayerRange(0, 8)]


def tracker_of(loads):
    return ReloadTracker(
        SimpleNamespace(loads=lambda: loads, pending=lambda _: False, members_overlapping=lambda _: [])
    )


def test_a_request_waits_while_survivors_claim_layers_one_after_another():
    loads = {}
    tracker = tracker_of(loads)
    assert not tracker.expects(MISSING, 0)
    loads["a"] = Loading(LayerRange(0, 4), "claimed", 0)
    assert tracker.expects(MISSING, 1)
    assert tracker.expects(MISSING, GRACE_S)
    loads["b"] = Loading(LayerRange(4, 8), "claimed", 0)
    assert tracker.expects(MISSING, GRACE_S)
    assert tracker.expects(MISSING, 10 * GRACE_S)


def test_a_load_that_leaves_a_gap_delays_the_error_only_briefly():
    tracker = tracker_of({"a": Loading(LayerRange(0, 4), "claimed", 0)})
    assert tracker.expects(MISSING, 0)
    assert not tracker.expects(MISSING, GRACE_S)
