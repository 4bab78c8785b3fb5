"""Limits that follow from a recorder's errors let that recorder pass."""

from itertools import combinations

from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.inference.tolerance import COMPARED, OUTLIER_FACTOR, PROMPTS, Noise, later_starts, least_noise, probe_errors
from meshd.vocabulary import LayerRange

TABLES = st.lists(st.lists(st.floats(0.0, 2.0), min_size=COMPARED, max_size=COMPARED), min_size=6, max_size=6)


@settings(max_examples=30)
@given(st.lists(st.tuples(TABLES, TABLES), min_size=1, max_size=3))
def test_a_recorder_passes_with_every_choice_of_prompts(layers):
    noise = Noise(*(tuple(map(least_noise, tables)) for tables in zip(*layers, strict=True)))
    for layer, (alone, so_far) in enumerate(layers):
        for start, table in ((layer, alone), (0, so_far)):
            gate = noise.gate(LayerRange(start, layer + 1))
            for middle, worst in map(probe_errors, combinations(table, PROMPTS)):
                assert max(middle, worst / OUTLIER_FACTOR) <= gate


@settings(max_examples=30)
@given(st.lists(st.floats(0.0, 2.0), min_size=3, max_size=3), st.lists(st.floats(0.0, 2.0), min_size=3, max_size=3))
def test_a_range_from_a_later_start_has_the_gate_of_a_model_that_begins_there(own, drift):
    noise = Noise((0.3, 0.3, *own), (0.3,) * 5, later={2: tuple(drift)})
    for start, end in combinations(range(4), 2):
        assert noise.gate(LayerRange(start + 2, end + 2)) == Noise(own, drift).gate(LayerRange(start, end))
    assert noise.gate(LayerRange(1, 5)) == Noise(noise.own, noise.drift).gate(LayerRange(1, 5))


def test_later_starts_are_the_quarters_at_which_a_model_can_be_cut():
    assert later_starts(range(25)) == [6, 12, 18]
    assert later_starts(range(0, 37, 4)) == [8, 16, 24]
    assert later_starts([0, 1, 2]) == [1]
    assert later_starts([0, 30]) == []


def test_the_measured_drift_bounds_the_gate_unless_the_qspec_is_dated():
    layers = LayerRange(0, 100)
    assert Noise((0.02,) * 100, (0.05,) * 100).gate(layers) == 0.1
    assert Noise((0.02,) * 100, (0.2,) * 100).gate(layers) == 0.4
    assert Noise((0.02,) * 100, (0.2,) * 100, dated=True).gate(layers) == 0.25


def test_one_noisy_layer_does_not_open_the_gate_of_a_range_that_ends_quietly():
    """As a layer of SmolLM2-1.7B, in which a large activation rounds otherwise for a few rows."""
    noise = Noise((0.02, 0.25, 0.02), (0.02, 0.1, 0.1))
    assert (noise.gate(LayerRange(0, 3)), noise.gate(LayerRange(1, 2))) == (0.2, 0.5)
