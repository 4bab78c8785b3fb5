"""A node's in-memory engine and its spares never get more memory than it has, and keep the context where weights can be shed."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.models.hash_model import parse_hash_model
from meshd.models.sizes.kv_budget import PoolCost, token_cost, tokens_held
from meshd.planning.spare_memory import SharedKv, SpareUse
from meshd.vocabulary import MB, LayerRange

SPEC = replace(
    parse_hash_model("hash:24").spec, dtype="Q8_0", hidden_size=2048, kv_bytes_per_token_layer=8192, context=32768
)
OWN = LayerRange(0, 12)
RANGES = (LayerRange(12, 18), LayerRange(18, 22), LayerRange(22, 24))


def node(kv_mb, sheddable_mb):
    sizes = {"kv_bytes": kv_mb * MB, "sheddable_bytes": sheddable_mb * MB, "runtime_bytes": 80 * MB}
    return SharedKv(spec=SPEC, disk_spec=SPEC, own=OWN, **sizes)


nodes = st.builds(node, st.integers(1000, 8000), st.just(0) | st.integers(0, 20_000))
states = st.lists(st.booleans(), min_size=1, max_size=3).map(lambda serves: list(map(SpareUse, RANGES, serves)))


@given(nodes, states, st.integers(0, 100))
def test_the_grants_fit_the_memory_and_what_the_engine_still_holds(shared, spares, held_percent):
    held_bytes = shared.kv_bytes * held_percent // 100
    own, grants = shared.divide(spares, held_bytes)
    awake = [grant for grant in grants if grant.spares_serve]
    assert len(awake) == sum(spare.serves for spare in spares)
    spares_bytes = sum(grant.space_bytes for grant in grants) + len(awake) * shared.runtime_bytes
    assert own.space_bytes + spares_bytes <= shared.kv_bytes
    if not awake:
        assert own.kv_bytes == shared.kv_bytes
        return
    assert own.kv_bytes - own.space_bytes <= shared.sheddable_bytes
    if held_bytes <= own.kv_bytes:
        assert all(grant.space_bytes >= grant.kv_bytes for grant in awake)
    elif all(grant.space_bytes > shared.kv_bytes // 32 for grant in awake):
        assert held_bytes - shared.sheddable_bytes + spares_bytes <= shared.kv_bytes


@given(st.integers(0, 100))
def test_weights_are_shed_for_a_new_spare_before_a_serving_one_loses_its_chats(held_mb):
    shared, startup_bytes = node(150, 400), 160 * MB
    own, (awake,) = shared.divide([SpareUse(RANGES[0], serves=True)], held_mb * MB, startup_bytes)
    assert awake.space_bytes >= awake.kv_bytes
    assert own.space_bytes + awake.space_bytes + shared.runtime_bytes + startup_bytes <= shared.kv_bytes
    assert held_mb * MB - own.space_bytes <= shared.sheddable_bytes


@given(nodes)
def test_both_engines_hold_what_a_sleeping_spare_advertises(shared):
    lost = LayerRange(12, 24)
    _, (asleep,) = shared.divide([SpareUse(lost)])
    own, (awake,) = shared.divide([SpareUse(lost, serves=True)])
    advertised = min(SPEC.context, tokens_held(SPEC, OWN, shared.kv_bytes), tokens_held(SPEC, lost, asleep.kv_bytes))
    assert awake.kv_bytes == asleep.kv_bytes
    assert tokens_held(SPEC, OWN, own.kv_bytes) >= advertised == shared.tokens_with([lost])


@given(nodes, st.integers(0, 500))
def test_an_engine_that_needs_more_than_estimated_holds_what_the_spare_advertises(shared, states_mb):
    cost, lost = PoolCost(token_cost(SPEC, OWN), states_mb * MB), LayerRange(12, 24)
    own, (awake,) = replace(shared, own_cost=cost).divide([SpareUse(lost, serves=True)])
    advertised = min(SPEC.context, cost.tokens_in(shared.kv_bytes), tokens_held(SPEC, lost, awake.kv_bytes))
    assert cost.tokens_in(own.kv_bytes) >= advertised


@pytest.mark.parametrize(("sheddable_mb", "share"), [(4000, 1.0), (500, 0.7), (0, 0.46)])
def test_shedding_keeps_the_context(sheddable_mb, share):
    shared = node(1000, sheddable_mb)
    context = tokens_held(SPEC, OWN, shared.kv_bytes)
    assert shared.tokens_with([LayerRange(12, 24)]) == pytest.approx(share * context, rel=0.06 * (share < 1))


@pytest.mark.parametrize(("sheddable_mb", "tokens"), [(4000, 8000), (0, 0)])
def test_an_engine_that_has_taken_over_layers_keeps_its_context_if_it_can_shed(sheddable_mb, tokens):
    own, _ = replace(node(300, sheddable_mb), kept_tokens=8000).divide([])
    assert tokens <= tokens_held(SPEC, OWN, own.kv_bytes) < 8256
    assert (own.sheds, own.most_bytes) == (bool(tokens), 300 * MB)
