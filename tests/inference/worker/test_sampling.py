from __future__ import annotations

import hashlib
import math

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.errors import EngineFailed
from meshd.inference.engine import Sampling
from meshd.inference.worker.decoding.sampling import draw

logit_rows = st.lists(st.integers(-20, 20).map(lambda x: x / 4), min_size=3, max_size=40)


def one(row: list[float], sampling: Sampling, *, position: int = 7, history: tuple[int, ...] = ()) -> int:
    return draw(np.float32([row]), position, sampling, history)[0].token


def kept(row: list[float], sampling: Sampling) -> set[int]:
    """By hand, and differently: which ids may be drawn."""
    scaled = [x / sampling.temperature for x in row]
    order = sorted(range(len(row)), key=lambda i: (-scaled[i], i))
    if sampling.top_k:
        order = order[: sampling.top_k]
    total = sum(math.exp(scaled[i]) for i in order)
    before = 0.0
    head: list[int] = []
    for i in order:
        if head and before >= sampling.top_p + 1e-9:
            break
        head.append(i)
        before += math.exp(scaled[i]) / total
    top = max(scaled[i] for i in head)
    return {i for i in head if scaled[i] >= top + (math.log(sampling.min_p) if sampling.min_p else -1e9) - 1e-9}


@settings(max_examples=150, deadline=None)
@given(logit_rows)
def test_greedy_takes_the_lowest_of_the_largest(row: list[float]) -> None:
    choice = draw(np.float32([row]), 3, Sampling())[0]
    assert choice.token == choice.argmax == row.index(max(row))
    assert choice.logit == max(row)
    assert choice.position == 3
    assert choice.logprob is None


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(
    row=logit_rows,
    temperature=st.floats(0.1, 3.0),
    top_k=st.integers(0, 10),
    top_p=st.sampled_from([1.0, 0.9, 0.5, 0.05]),
    min_p=st.sampled_from([0.0, 0.1, 0.5]),
    seed=st.integers(0, 1 << 32),
)
def test_draws_stay_inside_what_is_allowed(
    *, row: list[float], temperature: float, top_k: int, top_p: float, min_p: float, seed: int
) -> None:
    sampling = Sampling(temperature=temperature, top_k=top_k, top_p=top_p, min_p=min_p, seed=seed)
    assert one(row, sampling) in kept(row, sampling)


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(logit_rows.map(lambda row: (row * 14)[:40]), min_size=2, max_size=5), st.integers(0, 1 << 32))
def test_a_row_is_drawn_the_same_in_any_batch(rows: list[list[float]], seed: int) -> None:
    sampling = Sampling(temperature=0.8, top_p=0.9, seed=seed, logprobs=3)
    together = draw(np.float32(rows), 10, sampling)
    assert together == [draw(np.float32([row]), 10 + i, sampling)[0] for i, row in enumerate(rows)]


@pytest.mark.slow
def test_draws_follow_the_distribution() -> None:
    row = [math.log(p) for p in (0.5, 0.3, 0.15, 0.05)]
    counts = [0] * 4
    for position in range(4000):
        counts[one(row, Sampling(temperature=1.0, seed=5), position=position)] += 1
    for count, p in zip(counts, (0.5, 0.3, 0.15, 0.05), strict=True):
        assert abs(count / 4000 - p) < 5 * math.sqrt(p * (1 - p) / 4000)


def test_other_seeds_and_positions_draw_otherwise() -> None:
    row = [0.0] * 1000
    assert len({one(row, Sampling(temperature=1.0, seed=s), position=p) for s in range(5) for p in range(5)}) > 20


def test_a_last_bit_of_difference_does_not_change_draws() -> None:
    generator = np.random.default_rng(1)
    rows = generator.standard_normal((200, 500), dtype=np.float32)
    nudged = rows + generator.standard_normal((200, 500), dtype=np.float32) * np.float32(1e-6)
    sampling = Sampling(temperature=1.0, seed=3)
    same = [a.token == b.token for a, b in zip(draw(rows, 0, sampling), draw(nudged, 0, sampling), strict=True)]
    assert sum(same) >= 199


def test_penalties_count_what_was_generated_and_drawn_in_the_window() -> None:
    row = [5.0, 4.9, 0.0]
    assert one(row, Sampling(presence_penalty=1.0)) == 0
    assert one(row, Sampling(presence_penalty=1.0), history=(0,)) == 1
    assert one(row, Sampling(frequency_penalty=0.06), history=(0,)) == 0
    assert one(row, Sampling(frequency_penalty=0.06), history=(0, 0)) == 1
    assert one(row, Sampling(repetition_penalty=2.0), history=(0,)) == 1
    assert one([-1.0, -1.5], Sampling(repetition_penalty=2.0), history=(0,)) == 1
    window = draw(np.float32([row, row]), 0, Sampling(presence_penalty=1.0))
    assert [choice.token for choice in window] == [0, 1]
    assert [choice.argmax for choice in window] == [0, 0]


def test_logprobs_are_the_models_own() -> None:
    row = [math.log(p) for p in (0.1, 0.6, 0.3)]
    choice = draw(np.float32([row]), 0, Sampling(temperature=0.5, top_k=1, logprobs=2))[0]
    assert choice.logprob == pytest.approx(math.log(0.6))
    assert [i for i, _ in choice.top] == [1, 2]
    assert choice.top[1][1] == pytest.approx(math.log(0.3))
    assert draw(np.float32([row]), 0, Sampling(logprobs=0))[0].top == ()


def test_top_p_over_more_than_the_first_candidates() -> None:
    row = [0.0] * 3000
    assert {one(row, Sampling(temperature=1.0, top_p=0.9, seed=s)) < 2701 for s in range(30)} == {True}


def test_logits_that_are_not_finite_are_the_engines_fault() -> None:
    with pytest.raises(EngineFailed):
        draw(np.float32([[0.0, float("nan"), 1.0]]), 0, Sampling())
    with pytest.raises(EngineFailed):
        draw(np.float32([[0.0, float("inf")]]), 0, Sampling())


def test_tokens_that_the_model_rules_out_are_never_drawn() -> None:
    row = [float("-inf"), 0.0, float("-inf"), 0.0]
    assert {one(row, Sampling(temperature=1.0, seed=s)) for s in range(20)} == {1, 3}
    assert one(row, Sampling(temperature=1.0, top_p=0.3)) == 1
    assert one(row, Sampling()) == 1


def drawn_by_the_book(row, position, sampling):
    """Gumbel-max over the whole vocabulary in float64: what released nodes draw."""
    scores = row.astype(np.float64) / sampling.temperature
    order = np.argsort(-scores, kind="stable")[: sampling.top_k or None]
    if sampling.top_p < 1.0:
        mass = np.exp(scores[order] - np.logaddexp.reduce(scores[order])).cumsum()
        order = order[: 1 + int((mass[:-1] < sampling.top_p).sum())]
    if sampling.min_p > 0.0:
        order = order[scores[order] >= scores.max() + np.log(sampling.min_p)]
    ids = np.sort(order)
    key = hashlib.blake2b(f"{sampling.seed}:{position}".encode(), digest_size=8).digest()
    mixed = ids.astype(np.uint64) * np.uint64(0x9E3779B97F4A7C15) + np.uint64(int.from_bytes(key, "little"))
    mixed = (mixed ^ (mixed >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    mixed = (mixed ^ (mixed >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    uniform = ((mixed ^ (mixed >> np.uint64(31))) >> np.uint64(11)).astype(np.float64) * 2.0**-53
    return int(ids[(scores[ids] - np.log(-np.log(np.maximum(uniform, 2.0**-54)))).argmax()])


@pytest.mark.slow
@pytest.mark.parametrize("limits", [{}, {"min_p": 0.05}, {"top_p": 0.9}, {"top_k": 20, "top_p": 0.95, "min_p": 0.1}])
@pytest.mark.parametrize("temperature", [1e-6, 0.7, 2.0])
def test_a_draw_that_looks_at_few_ids_equals_one_that_looks_at_all(limits, temperature):
    numbers = np.random.default_rng(7)
    for position in range(300):
        row = (numbers.standard_normal(int(numbers.choice([3, 70, 3000]))) * numbers.choice([0.1, 3.0])).astype("f4")
        row[1:][numbers.random(len(row) - 1) < 0.1] = -np.inf
        sampling = Sampling(temperature=temperature, seed=position * 31, **limits)
        assert draw(row[None], position, sampling)[0].token == drawn_by_the_book(row, position, sampling)


@pytest.mark.slow
@settings(max_examples=200, deadline=None)
@given(
    size=st.sampled_from([5, 2048, 5001, 40_000]),
    spread=st.sampled_from([0.1, 2.0, 8.0]),
    decimals=st.sampled_from([0, 6]),
    ruled_out=st.sampled_from([0.0, 0.999]),
    sampling=st.builds(
        Sampling,
        temperature=st.sampled_from([0.7, 1.0, 1e-6, 5.0]),
        top_p=st.sampled_from([1.0, 0.9501, 0.0, 0.3001, 0.9991]),
        top_k=st.sampled_from([0, 0, 1, 64, 3000]),
        min_p=st.sampled_from([0.0, 0.05]),
        seed=st.integers(0, 1 << 32),
        presence_penalty=st.sampled_from([0.0, 1.5]),
    ),
)
def test_a_seed_keeps_its_token_in_a_large_vocabulary(*, size, spread, decimals, ruled_out, sampling):
    numbers = np.random.default_rng(sampling.seed)
    row = (numbers.standard_normal(size) * spread).round(decimals).astype("f4")
    row[1:][numbers.random(size - 1) < ruled_out] = -np.inf
    history = [int(row.argmax())]
    penalised = row.astype("f8")
    penalised[history] -= sampling.presence_penalty
    assert draw(row[None], 9, sampling, history)[0].token == drawn_by_the_book(penalised, 9, sampling)


@pytest.mark.parametrize(("tail", "drawn"), [(-12.0, {0, 1}), (-30.0, {0})])
def test_the_least_likely_ids_together_can_widen_the_nucleus(tail, drawn):
    row = [0.0, -0.001, *[tail] * 1000]
    assert {one(row, Sampling(temperature=1.0, top_p=0.5, seed=seed)) for seed in range(20)} == drawn


def test_the_window_of_penalties_moves_along_the_rows_of_a_step() -> None:
    rows = np.float32([[5, 4, 3, 2, 1]] * 6)
    choices = draw(rows, 3, Sampling(presence_penalty=10.0, penalty_window=2), (1, 0, 0))
    assert [choice.token for choice in choices] == [1, 2, 0, 1, 2, 0]
