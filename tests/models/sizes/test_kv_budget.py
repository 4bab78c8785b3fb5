"""The tokens that a KV budget holds."""

import json
from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from meshd.cli.measuring.plan import spec_of
from meshd.models.hash_model import HashModel
from meshd.models.sizes.kv_budget import (
    MAX_LOG_BYTES,
    RecurrentSpec,
    SlidingWindow,
    WindowedSpec,
    as_stored,
    kv_bytes_for,
    token_bytes,
    tokens_held,
    with_kv_type,
)
from meshd.vocabulary import LayerRange

SMOLLM2 = replace(HashModel(30).spec, hidden_size=576)
SPECS = {
    "hash": HashModel(30).spec,
    "bf16": replace(SMOLLM2, dtype="bf16", kv_bytes_per_token_layer=768),
    "Q8_0": replace(SMOLLM2, dtype="Q8_0", kv_bytes_per_token_layer=1024),
}
GEMMA = WindowedSpec.of(SPECS["Q8_0"], SlidingWindow(1024, tuple(n for n in range(30) if n % 6 != 5), (768,) * 30))
RANGES = st.sampled_from([LayerRange(0, 30), LayerRange(0, 7), LayerRange(29, 30)])


def test_a_token_costs_its_keys_and_values_and_a_row_of_the_log_before_the_last_stage():
    assert token_bytes(SPECS["Q8_0"], LayerRange(15, 30)) == 15 * 768
    assert token_bytes(SPECS["Q8_0"], LayerRange(0, 15)) == 15 * 768 + 4 * 576
    assert token_bytes(SPECS["bf16"], LayerRange(0, 15)) == 15 * 768 + 2 * 576


def test_a_token_that_has_left_the_window_costs_only_the_other_layers():
    short, long = (kv_bytes_for(GEMMA, GEMMA.whole, cells - 64) for cells in (4096, 8192))
    assert long - short == 4096 * 5 * 768
    assert kv_bytes_for(GEMMA, GEMMA.whole, 1000) == kv_bytes_for(SPECS["Q8_0"], GEMMA.whole, 1000)


def test_q8_takes_34_bytes_for_32_keys_or_values_and_shrinks_nothing_else():
    plain = with_kv_type(SPECS["Q8_0"], "q8")
    assert token_bytes(plain, LayerRange(0, 15)) == 15 * 408 + 4 * 576
    assert as_stored(plain) == SPECS["Q8_0"]
    assert (
        kv_bytes_for(with_kv_type(GEMMA, "q8"), GEMMA.whole, 9000) * 64 == kv_bytes_for(GEMMA, GEMMA.whole, 9000) * 34
    )
    hybrid = with_kv_type(RecurrentSpec.of(SPECS["Q8_0"], [100_000] * 30), "q8")
    assert kv_bytes_for(hybrid, plain.whole, 100) - kv_bytes_for(plain, plain.whole, 100) == 13 * 30 * 100_000


def test_a_plan_for_a_running_room_knows_the_window():
    assert spec_of(json.loads(json.dumps(GEMMA.json()))).window == GEMMA.window


@given(st.sampled_from([*SPECS.values(), GEMMA, with_kv_type(GEMMA, "q8")]), RANGES, st.integers(1, 100_000))
def test_the_budget_for_some_tokens_is_the_smallest_that_holds_them(spec, layers, tokens):
    size = kv_bytes_for(spec, layers, tokens)
    assert tokens_held(spec, layers, size - 1) < tokens <= tokens_held(spec, layers, size)


@given(st.sampled_from(list(SPECS.values())), RANGES, st.integers(512, 100_000))
def test_little_of_a_budget_is_lost_to_rounding(spec, layers, tokens):
    assert 0.85 * tokens <= tokens_held(spec, layers, tokens * token_bytes(spec, layers)) <= tokens


@given(st.sampled_from([SPECS["Q8_0"], GEMMA]), st.integers(1, 200_000))
def test_the_log_of_wide_hidden_states_stops_at_its_limit(spec, tokens):
    wide = replace(spec, hidden_size=4 * 4096)
    front = LayerRange(0, 7)
    budget = kv_bytes_for(wide, front, tokens)
    assert tokens_held(wide, front, budget - 1) < tokens <= tokens_held(wide, front, budget)
    assert budget <= kv_bytes_for(replace(spec, hidden_size=0), front, tokens) + MAX_LOG_BYTES
    assert kv_bytes_for(wide, front, tokens, bounded_log=False) > tokens * 4 * wide.hidden_size
