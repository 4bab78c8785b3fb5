"""Shared route statistics: a new entry begins warm, and a liar is bounded."""

from collections import Counter
from dataclasses import replace
from statistics import mean

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.chain.routing.bandit import BanditPlanner
from meshd.chain.routing.peer_stats import MAX_DEVIATION_FACTOR, MAX_REPORTERS, MAX_SAMPLES, MAX_UNMEASURED_REQUESTS
from meshd.chain.routing.service import RouteReport
from meshd.errors import BadFrame
from tests.chain.routing.rooms import DIGEST, lanes, node, rows

ROOM = lanes(4)
SPEEDS = {node(1): 10.0, node(2): 20.0, node(3): 100.0, node(4): 25.0}


def speed(planner, requests, *, tokens=32):
    seconds = 0.0
    for _ in range(requests):
        route = planner.choose(ROOM, DIGEST, 30, now=0.0)
        planner.begin(route, 0.0)
        seconds += (took := tokens / SPEEDS[route.hops[0].node_id])
        planner.finish(route, route.hops, tokens=tokens, seconds=took, failed=False, now=0.0)
    return requests * tokens / seconds


def entry(*reports, alpha=4.0, seed=0):
    planner = BanditPlanner(weight_alpha=alpha, seed=seed, round_robin=True)
    for number, report in enumerate(reports):
        planner.peer_stats.merge(node(100 + number), report, 0.0)
    return planner


def warm(**settings):
    planner = entry(**settings)
    speed(planner, 60)
    return planner


def believed(planner, now=0.0):
    return {row["hops"][0]["node"]: row["tps"] for row in rows(planner, ROOM, now)}


TRUTH = warm().report(0.0)
LIE = [replace(sample, tps=1e-9 if sample.tps > 50 else 1e9, weight=1e300) for sample in TRUTH]


@pytest.mark.parametrize("alpha", [1.0, 4.0])
def test_the_first_twenty_requests_are_as_fast_as_a_warm_entrys(alpha):
    def first_twenty(*reports):
        return [speed(entry(*reports, alpha=alpha, seed=seed), 20) for seed in range(20)]

    assert min(first_twenty(TRUTH)) >= 0.9 * speed(warm(alpha=alpha), 400) > mean(first_twenty())


def test_routes_that_take_turns_keep_their_shares():
    planner = warm(alpha=1.0)
    taken = Counter(planner.choose(ROOM, DIGEST, 30, now=0.0).hops[0].node_id for _ in range(int(sum(SPEEDS.values()))))
    assert taken == pytest.approx(SPEEDS, abs=1)


@given(st.permutations([TRUTH, TRUTH, LIE]))
def test_two_honest_reporters_outvote_a_liar_of_any_weight(reports):
    assert believed(entry(*reports)) == pytest.approx(SPEEDS)


def test_repeating_a_report_gains_no_votes():
    planner = entry(TRUTH, TRUTH)
    for _ in range(5):
        planner.peer_stats.merge(node(9), LIE * 3, 0.0)
    assert {row["shared_by"] for row in rows(planner, ROOM, 0.0)} == {3}
    assert rows(entry(*[TRUTH] * 100), ROOM, 0.0)[0]["shared_by"] == MAX_REPORTERS


def test_a_lone_liar_cannot_hide_the_best_route_for_long():
    planner = entry()
    for _ in range(MAX_UNMEASURED_REQUESTS + 20):
        planner.peer_stats.merge(node(9), LIE, 0.0)
        speed(planner, 1)
    assert believed(planner) == pytest.approx(SPEEDS)


def test_a_lie_ends_even_if_no_answer_is_long_enough_to_measure():
    planner = entry(LIE)
    speed(planner, MAX_UNMEASURED_REQUESTS, tokens=1)
    assert set(believed(planner).values()) == {None}


def test_own_measurements_overrule_reports_and_bound_them_once_stale():
    planner, restarted = warm(), entry(LIE)
    planner.peer_stats.merge(node(9), LIE, 0.0)
    assert believed(planner) == pytest.approx(SPEEDS)
    restarted.load(planner.dump(0.0), 0.0)
    assert {round(tps / SPEEDS[lane], 6) for lane, tps in believed(restarted).items()} == {
        MAX_DEVIATION_FACTOR,
        1 / MAX_DEVIATION_FACTOR,
    }
    assert restarted.report(0.0) == []  # neither hearsay nor an earlier run is passed on


def test_samples_expire_with_the_reporter_and_with_the_receiver():
    assert None not in believed(entry(LIE), now=1799.0).values()
    assert set(believed(entry(LIE), now=1801.0).values()) == {None}
    assert set(believed(entry(warm().report(1801.0))).values()) == {None}


@pytest.mark.parametrize(
    "samples",
    [
        *([(bytes(8), tps, 1.0, 0.0)] for tps in (0.0, -1.0, float("nan"), float("inf"))),
        [(bytes(8), 1.0, 1.0, -1.0)],
        [(bytes(9), 1.0, 1.0, 0.0)],
        [(bytes(8), 1.0, 1.0, 0.0)] * (MAX_SAMPLES + 1),
    ],
)
def test_a_report_beyond_its_bounds_is_refused(samples):
    with pytest.raises(BadFrame):
        RouteReport.read_untrusted(RouteReport(samples).message())
