"""The context of a model that is only pulled."""

from dataclasses import replace

from meshd.hosting.room_list.expected_context import ExpectedContexts
from meshd.planning.footprint import Footprint
from meshd.planning.room import Room
from meshd.planning.settings import ElectionSettings
from tests.planning.specs import plan, spec

S = ElectionSettings()
LONG = Footprint(replace(spec(), context=1_000_000))
OTHER = Footprint(replace(spec(), name="other", digest="other"))


def test_the_expected_context_follows_the_room_and_the_models_that_stay_loaded():
    expected = ExpectedContexts()

    def tokens(loaded, *capacities_mb):
        expected.replan([LONG], loaded, lambda _: Room.of_sizes(capacities_mb, S))
        return expected.tokens.get(LONG.spec.digest)

    assert tokens([], 250, 250) == plan(LONG.spec, [250, 250], S).context < LONG.spec.context
    assert tokens([OTHER], 1000) < tokens([], 1000)
    assert tokens([], 10) is None
    expected.replan([], [], lambda _: Room.of_sizes([1000], S))
    assert not expected.tokens
