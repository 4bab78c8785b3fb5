"""Where a prefill starts, given how much of the prompt each stage has cached."""

import pytest

from meshd.chain.prefix_cache.prefix_lookup import PrefixLookup
from meshd.vocabulary import Hop
from tests.chain.replication.rooms import BACK, FRONT
from tests.chain.room import node_id

ROUTE = Hop(node_id(1), FRONT, 1), Hop(node_id(2), BACK, 1)


@pytest.mark.parametrize(
    ("cached", "start", "missed"),
    [((512, 512), 512, 0), ((512, 128), 512, 384), ((128, 512), 128, 0), ((512, 0), 0, 0), ((1024, 128), 128, 0)],
)
def test_a_later_stage_misses_tokens_only_when_an_interrupted_prefill_resumes(cached, start, missed):
    lookup = PrefixLookup(ROUTE, 0.0, 1.0)
    for hop, tokens in zip(ROUTE, cached, strict=True):
        lookup.heard((hop.node_id, hop.layers), tokens)
    assert lookup.start(most_ahead=512) == start
    assert lookup.misses(start) == {FRONT: 0, BACK: missed}
