"""What a draft model takes of a node, in a plan as in a running room."""

from dataclasses import replace

from meshd.models.hash_model import parse_hash_model
from meshd.planning.footprint import Footprint
from meshd.planning.node_memory import draft_size
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB
from tests.planning.specs import plan

LARGE = replace(
    parse_hash_model("hash:10").spec, kv_bytes_per_token_layer=10_240, context=8192
)  # 1000 MB and 800 of KV
SMALL = Footprint(replace(parse_hash_model("hash:1").spec, kv_bytes_per_token_layer=10_240, context=32_768))


def test_a_draft_models_context_is_short_unless_memory_is_left_over():
    assert [draft_size(SMALL, 32_768, mb * MB).context for mb in (1000, 150, -5)] == [8192, 4096, 2048]
    assert draft_size(SMALL, 512, 1000 * MB).context == 512


def test_a_plan_counts_it_where_the_layers_leave_room_and_moves_none_for_it():
    def planned(*capacities_mb, draft=SMALL):
        return plan(LARGE, capacities_mb, ElectionSettings(kv_reserve=0.0), draft=draft)

    assert ([seat.draft_mb for seat in planned(3000).seats], planned(3000).context) == ([180], 8192)
    assert [seat.draft_mb for seat in planned(1500).seats] == [120]
    assert (planned(1500).context, planned(1500, draft=None).context) == (3891, 5120)
    assert planned(1100) == planned(1100, draft=None)
