"""Replicas of the whole model serve one answer together, where that is faster."""

from collections import Counter
from dataclasses import replace
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.chain.entry.timing import HopTimings
from meshd.chain.messages import Trace
from meshd.chain.prefix_cache.affinity import prefers_warm_route
from meshd.chain.routing import splits
from meshd.chain.routing.bandit import BanditPlanner
from meshd.chain.routing.cost import DraftEstimate, Pace, RequestShape
from meshd.vocabulary import CAPABILITY_VERSION, Health, Hop, LayerRange
from tests.chain.routing.rooms import DIGEST, change, member, node, room, rows

PLAIN = RequestShape(prompt_len=40, max_tokens=200, chunk_rows=128)
GUESSED = replace(PLAIN, draft_estimate=DraftEstimate(0.7, 0.005))
WITH_HEAD = replace(PLAIN, draft_estimate=DraftEstimate(0.7, is_head=True))
LONG = replace(PLAIN, prompt_len=2000, max_tokens=16)


def replicas(*layer_ms, **fields):
    fields = {"split_tokens": 100_000, "capability_version": CAPABILITY_VERSION} | fields
    return [member(i, (0, 30), layer_ms=ms, **fields) for i, ms in enumerate(layer_ms, 1)]


def best_split(members, work, **more):
    return splits.best_split(room(*members), members, work, **more)


def widths(split):
    return [len(hop.layers) for hop in split.hops]


def served(directory, work, tps_of, requests=40):
    """How often each route was taken after the first twenty, by its nodes."""
    planner, taken = BanditPlanner(seed=1), Counter()
    for now in range(requests):
        planned = planner.choose(directory, DIGEST, 30, work=work, now=now)
        nodes = tuple(int(hop.node_id, 16) for hop in planned.hops)
        planner.begin(planned, now)
        planner.finish(planned, planned.hops, tokens=100, seconds=100 / tps_of[nodes], failed=False, now=now)
        taken[nodes] += now >= 20
    return taken


def test_stages_that_would_only_take_turns_are_not_worth_it():
    assert best_split(replicas(4, 4), PLAIN) is None


def test_guesses_and_long_prompts_are_shared_evenly():
    guessed, long = (best_split(replicas(4, 4), replace(work, head_layers=2.0)) for work in (GUESSED, LONG))
    assert (widths(guessed), guessed.for_prompt) == ([16, 14], False)
    assert (widths(long), long.for_prompt) == ([15, 15], True)
    assert widths(best_split(replicas(8, 4), LONG)) == [20, 10]


def test_a_device_that_would_slow_the_answer_is_left_out():
    assert best_split(replicas(4, 12), GUESSED) is None
    assert [hop.node_id for hop in best_split(replicas(4, 40, 4), GUESSED).hops] == [node(1), node(3)]


def test_a_split_needs_one_arithmetic_room_for_all_parts_and_a_place_to_cut():
    assert best_split([*replicas(4), member(2, (0, 30), layer_ms=4, arith="b", split_tokens=9999)], LONG) is None
    assert best_split(replicas(4, 4, split_tokens=4000), LONG) is None
    assert best_split(replicas(4, 4), replace(LONG, stride=30)) is None


@pytest.mark.slow
@given(st.lists(st.floats(0.01, 100), min_size=1, max_size=12), st.integers(1, 31), st.floats(0, 20))
def test_a_split_covers_the_model_once_at_legal_cuts(layer_ms, stride, head_layers):
    work = replace(GUESSED, prompt_len=900, stride=stride, head_layers=head_layers)
    if split := best_split(replicas(*layer_ms), work):
        assert (split.hops[0].layers.start, split.hops[-1].layers.end) == (0, 30)
        assert all(a.layers.end == b.layers.start and b.layers.start % stride == 0 for a, b in pairwise(split.hops))
        assert len({hop.node_id for hop in split.hops}) == len(split.hops) > 1


def test_the_bandit_keeps_a_split_only_while_it_measures_no_slower():
    directory = room(*replicas(4, 4))
    assert served(directory, GUESSED, {(1,): 8, (2,): 8, (1, 2): 11})[1, 2] >= 19
    assert served(directory, GUESSED, {(1,): 8, (2,): 8, (1, 2): 8.1})[1, 2] >= 19
    assert served(directory, GUESSED, {(1,): 8, (2,): 8, (1, 2): 7.3})[1, 2] <= 4
    assert served(directory, GUESSED, {(1,): 8, (2,): 8, (1, 2): 6})[1, 2] <= 1


def test_a_split_is_judged_by_its_tokens_and_not_by_its_prompts():
    planner, directory, stages = BanditPlanner(seed=1), room(*replicas(4, 4)), []
    for now in range(30):
        planned = planner.choose(directory, DIGEST, 30, work=GUESSED, now=now)
        stages.append(len(planned.hops))
        ttft_s, decode_s = (20.0, 8.0) if stages[-1] == 2 else (0.0, 12.0)
        planner.begin(planned, now)
        planner.finish(
            planned, planned.hops, tokens=100, seconds=ttft_s + decode_s, failed=False, now=now, ttft_s=ttft_s
        )
    assert stages[:3] == [2] * 3
    assert stages[20:] == [2] * 10


def test_a_quiet_room_spares_its_slow_replica():
    assert served(room(*replicas(4, 12)), GUESSED, {(1,): 9, (2,): 3})[1,] == 20


def test_a_busy_room_has_lanes():
    planner, directory = BanditPlanner(seed=1), room(*replicas(4, 4))
    first = planner.choose(directory, DIGEST, 30, work=LONG, now=0)
    assert len(first.hops) == 2
    assert [len(row["hops"]) for row in rows(planner, directory, 0)].count(2) == 1
    elsewhere = change(directory, 2, health=Health(in_flight=1))
    assert len(planner.choose(elsewhere, DIGEST, 30, work=LONG, now=0).hops) == 1
    planner.begin(first, 0)
    assert len(planner.choose(directory, DIGEST, 30, work=LONG, now=0).hops) == 1


def test_a_long_prompt_takes_the_nodes_that_another_request_leaves_idle():
    planner, directory = BanditPlanner(seed=1), room(*replicas(4, 4, 4, 4, split_tokens=4100))
    chat = planner.choose(directory, DIGEST, 30, work=PLAIN, now=0)
    planner.begin(chat, 0)
    hops = planner.choose(directory, DIGEST, 30, work=LONG, now=0).hops
    assert len({hop.node_id for hop in hops} - {chat.hops[0].node_id}) == len(hops) == 3
    for work in (GUESSED, replace(LONG, cached=1900)):
        assert len(planner.choose(directory, DIGEST, 30, work=work, now=0).hops) == 1


def test_a_much_shorter_prompt_does_not_take_the_room_from_a_long_one():
    planner, directory = BanditPlanner(seed=1), room(*replicas(4, 4, 4, 4))
    planner.begin(planner.choose(directory, DIGEST, 30, work=replace(LONG, prompt_len=700), now=0), 0)
    assert len(planner.choose(directory, DIGEST, 30, work=LONG, now=0).hops) == 4


@given(st.lists(st.tuples(st.integers(0, 9), st.integers(1, 10), st.floats(1, 20)), max_size=6))
def test_replicas_of_any_ranges_read_only_layers_that_they_hold(further):
    held = [((0, 15), 4), ((15, 30), 4), *(((3 * at, min(30, 3 * (at + n))), ms) for at, n, ms in further)]
    directory = room(*(member(i, layers, layer_ms=ms, split_tokens=9999) for i, (layers, ms) in enumerate(held, 1)))
    hops = BanditPlanner(seed=1).choose(directory, DIGEST, 30, work=replace(LONG, stride=3), now=0).hops
    assert (hops[0].layers.start, hops[-1].layers.end) == (0, 30)
    assert all(a.layers.end == b.layers.start and b.layers.start % 3 == 0 for a, b in pairwise(hops))
    assert all(directory.get(hop.node_id).advert.offer.layers.covers(hop.layers) for hop in hops)


def test_released_replicas_need_memory_for_all_parts():
    for version, stages in [(3, 2), (CAPABILITY_VERSION, 4)]:
        assert len(best_split(replicas(4, 4, 4, 4, split_tokens=4100, capability_version=version), LONG).hops) == stages


def test_a_released_replica_takes_no_part():
    directory = room(*replicas(4), member(2, (0, 30), layer_ms=4))
    assert len(BanditPlanner().choose(directory, DIGEST, 30, work=LONG, now=0).hops) == 1


def test_a_chat_leaves_its_split_once_a_survivor_could_not_hold_both_parts():
    team = replicas(4, 4, split_tokens=4000)

    def stays(route, rows):
        return prefers_warm_route(
            room(*team), route, (Hop(node(2), LayerRange(0, 30)),), RequestShape(rows, 100, cached=rows - 20), {}
        )

    halves = (Hop(node(1), LayerRange(0, 15)), Hop(node(2), LayerRange(15, 30)))
    assert stays(halves, 1900)
    assert not stays(halves, 1901)
    assert stays((Hop(node(1), LayerRange(0, 30)),), 3000)


def test_the_stage_that_also_guesses_gets_fewer_layers_and_is_not_the_first():
    def cut(*drafters):
        work = replace(PLAIN, draft_estimate=DraftEstimate(0.8, 0.016, tuple(map(node, drafters))))
        return [(int(hop.node_id, 16), len(hop.layers)) for hop in best_split(replicas(4, 4), work).hops]

    assert (cut(1), cut(2), cut(1, 3)) == ([(2, 17), (1, 13)], [(1, 17), (2, 13)], [(1, 15), (2, 15)])


def test_replicas_share_an_answer_for_the_models_own_head_whose_stage_gets_fewer_layers():
    work = replace(WITH_HEAD, head_layers=1.0)
    assert widths(best_split(replicas(4, 4), work)) in ([16, 14], [17, 13])


def test_a_split_for_the_models_own_head_must_beat_the_windows_of_a_lone_node(monkeypatch):
    assert best_split(replicas(4, 6.5), WITH_HEAD) is None
    assert best_split(replicas(4, 4), WITH_HEAD)
    monkeypatch.setattr(splits, "MIN_SPEEDUP", 1.3)
    assert best_split(replicas(4, 4), WITH_HEAD) is None


def test_a_cut_outlives_small_changes_of_speed():
    assert widths(best_split(replicas(4.7, 4), LONG)) == [15, 15]
    work = replace(PLAIN, draft_estimate=DraftEstimate(0.8, 0.015))
    last = best_split(replicas(4, 5.3), work).hops
    assert best_split(replicas(4, 5.7), work).hops != last
    assert best_split(replicas(4, 5.7), work, last=last).hops == last
    assert best_split(replicas(6, 4), work, last=last).hops != last


def test_what_was_measured_counts_before_claims_until_it_is_old():
    def after(slower, wait_s):
        planner, directory = BanditPlanner(seed=1), room(*replicas(4, 4))
        planned = planner.choose(directory, DIGEST, 30, work=LONG, now=0)
        planner.begin(planned, 0)
        paces = {node(1): Pace(row_s=0.001 * slower), node(2): Pace(row_s=0.001)}
        planner.finish(planned, planned.hops, tokens=1, seconds=60, failed=False, now=60, paces=paces)
        return [len(hop.layers) for hop in planner.choose(directory, DIGEST, 30, work=LONG, now=60 + wait_s).hops]

    assert (after(2, 1), after(20, 1), after(20, 601)) == ([20, 10], [30], [15, 15])


def test_one_stall_does_not_make_a_stage_slow():
    route, timings = best_split(replicas(4, 4), GUESSED).hops, HopTimings()
    for second_ms in (*[60] * 30, 3000, *[60] * 30):
        timings.computed(route, (Trace(60, 60, 0, True), Trace(second_ms, second_ms, 0, True)), 0)
    first, second = timings.paces(route, head_layers=0).values()
    assert first == second == Pace(token_s=0.004)
