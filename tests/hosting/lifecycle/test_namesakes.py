"""Which digest keeps a name."""

import pytest

from meshd.hosting.lifecycle.name_conflicts import prevailing
from meshd.vocabulary import LayerRange, Offer


def offer(age_s, *, holds=True):
    return Offer(layers=LayerRange(0, 1) if holds else None, capability_version=1, age_s=age_s)


@pytest.mark.parametrize(
    ("a", "b", "winner"),
    [
        ([offer(9)], [offer(1)], "a"),
        ([offer(1)], [offer(1)], "b"),
        ([offer(1), offer(None)], [offer(9)], "a"),
        ([offer(9)], [offer(1, holds=False)] * 3, "a"),
        ([Offer()], [offer(9)] * 3, "a"),  # a released node
        ([offer(9)], [offer(None)], None),
    ],
)
def test_both_sides_name_the_same_winner(a, b, winner):
    assert prevailing({"a": a, "b": b}) == prevailing({"b": b, "a": a}) == winner
