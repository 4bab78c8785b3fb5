"""Another replica never makes a request slower, whatever its speed and its link."""

from dataclasses import replace

import pytest

from meshd.chain.prefix_cache.affinity import prefers_warm_route
from meshd.chain.routing.bandit import BanditPlanner
from meshd.chain.routing.cost import HOP_OVERHEAD_S, DraftEstimate, RequestShape, least_step_s, route_cost
from meshd.vocabulary import Health, Hop, LayerRange
from tests.chain.routing.rooms import DIGEST, lanes, member, node, room, rows

MBIT = 125_000
CHAT = RequestShape(prompt_len=40, max_tokens=128, row_bytes=16_384)
LONG = replace(CHAT, prompt_len=2000, max_tokens=16)
WHOLE = (Hop(node(1), LayerRange(0, 30), 1),)
HALVES = (Hop(node(1), LayerRange(0, 15)), Hop(node(2), LayerRange(15, 30)))


def peer(number, layers=(0, 30), *, mbit=None, rtt_ms=None, layer_ms=0.2):
    plain = member(number, layers, layer_ms=layer_ms, split_tokens=100_000)
    advert = replace(plain.advert, offers=(replace(plain.advert.offer, layout="k"),))
    return replace(plain, advert=advert, bytes_per_s=mbit and mbit * MBIT, rtt_ms=rtt_ms)


def first_route(work, *members):
    return BanditPlanner(seed=1).choose(room(*members), DIGEST, 30, work=work, now=0).hops


def served(planner, directory, tps, times):
    """The node of each of some requests, one after the other."""
    taken = []
    for now in times:
        planned = planner.choose(directory, DIGEST, 30, work=CHAT, now=now)
        taken.append(int(planned.hops[0].node_id, 16))
        planner.begin(planned, now)
        planner.finish(planned, planned.hops, tokens=128, seconds=128 / tps[taken[-1] - 1], failed=False, now=now)
    return taken


def test_a_pass_pays_for_stages_daemons_latency_and_bandwidth():
    cost = route_cost(room(peer(1), peer(2, mbit=100, rtt_ms=10.0)), HALVES, CHAT)
    assert cost.pass_s() == pytest.approx(0.006 + 2 * HOP_OVERHEAD_S + 0.01 + 16_384 / (100 * MBIT))


@pytest.mark.parametrize(("mbit", "stages"), [(None, 1), (10, 1), (50, 1), (1000, 2)])
def test_a_wide_cheap_model_is_split_only_over_a_link_known_to_be_fast(mbit, stages):
    assert len(first_route(LONG, peer(1), peer(2, mbit=mbit))) == stages


def test_an_expensive_model_is_split_even_over_an_unmeasured_link():
    assert len(first_route(LONG, peer(1, layer_ms=10), peer(2, layer_ms=10))) == 2


@pytest.mark.parametrize(("mbit", "stages"), [(10, 1), (1000, 2)])
def test_a_split_for_drafts_needs_the_bandwidth_for_them(mbit, stages):
    work = replace(CHAT, draft_estimate=DraftEstimate(0.8, 0.008))
    assert len(first_route(work, peer(1, layer_ms=2), peer(2, layer_ms=2, mbit=mbit))) == stages


def test_a_faster_prefill_is_not_bought_with_a_slower_long_response():
    team = peer(1), peer(2, mbit=1000, rtt_ms=4.0)
    assert [len(first_route(replace(LONG, max_tokens=most), *team)) for most in (128, 4000)] == [2, 1]


def test_a_replica_of_some_layers_adds_no_hop():
    assert first_route(CHAT, peer(1), peer(2, (0, 15), mbit=1000)) == WHOLE


def test_routes_and_replacements_avoid_a_slow_link():
    members = peer(1, (0, 15)), peer(2, (15, 30), mbit=1000), peer(3, (15, 30), mbit=10, layer_ms=0.1)
    planner = BanditPlanner(seed=1)
    planned = planner.choose(room(*members), DIGEST, 30, work=CHAT, now=0)
    (spare,) = planner.replace(room(*members), DIGEST, LayerRange(15, 30), avoid=(), arith="a", now=0)
    assert planned.hops[1].node_id == spare.node_id == node(2)


@pytest.mark.parametrize(("mbit", "stays"), [(10, False), (1000, True)])
def test_a_chat_leaves_a_short_cached_prefix_behind_a_slow_link(mbit, stays):
    assert prefers_warm_route(room(peer(1), peer(2, mbit=mbit)), HALVES, WHOLE, replace(LONG, cached=200), {}) == stays


def test_a_prefill_over_a_slow_link_is_not_taken_for_a_stall():
    slow, fast = (least_step_s(room(peer(1), peer(2, mbit=mbit)), HALVES, 64, 16_384) for mbit in (10, 1000))
    assert (slow, fast) == pytest.approx((64 * 16_384 / (10 * MBIT), 0.12))


@pytest.mark.parametrize("slower", [1.1, 1.5, 3.0])
def test_a_slower_replica_serves_only_while_the_faster_is_busy(slower):
    planner = BanditPlanner(seed=1)
    directory = lanes(2, [1.0, slower])
    assert set(served(planner, directory, [28, 28 / slower], range(0, 3000, 100))) == {1}
    assert [row["expected_share"] for row in rows(planner, directory, 3000)] == [1.0, 0.0]
    for _ in range(8):
        planner.begin(planner.choose(directory, DIGEST, 30, work=CHAT, now=3000), 3000)
    assert node(2) in planner.running


def test_equal_replicas_share_the_requests():
    assert 10 < served(BanditPlanner(seed=1), lanes(2), [30, 30], range(40)).count(1) < 30


def test_measurements_override_advertised_speeds_until_they_are_old():
    planner = BanditPlanner(seed=1)
    directory = lanes(2, [1.0, 1.5])
    assert served(planner, directory, [5, 20], range(20)) == [1] + [2] * 19
    assert served(planner, directory, [30, 20], range(1000, 9000, 100))[-5:] == [1] * 5


@pytest.mark.parametrize(("queue_depth", "stages"), [(0, 2), (1, 1)])
def test_a_request_at_a_peer_without_layers_is_load_only_while_a_node_computes(queue_depth, stages):
    laptop = member(3, (0, 30), health=Health(in_flight=1))
    laptop = replace(laptop, advert=laptop.advert.as_entry_only())
    second = replace(peer(2, layer_ms=4, mbit=1000), health=Health(queue_depth=queue_depth))
    assert len(first_route(replace(LONG, prompt_len=900), peer(1, layer_ms=4), second, laptop)) == stages


@pytest.mark.parametrize("fields", [{"layer_ms": 2.0}, {"claim_ratio": 0.25}])
def test_a_replica_that_was_slow_once_is_retried(fields):
    directory = room(member(1, (0, 30)), member(2, (0, 30), **fields))
    assert served(BanditPlanner(seed=1), directory, [30, 60], range(300))[-10:] == [2] * 10


@pytest.mark.parametrize(("explore_share", "nodes"), [(0.3, {1, 2, 3}), (0.0, {1})])
def test_retrying_slow_replicas_costs_little(explore_share, nodes):
    tps = [30, 20, 10]
    taken = served(BanditPlanner(seed=1, explore_share=explore_share), lanes(3, [1.0, 1.5, 3.0]), tps, range(400))
    assert set(taken) == nodes
    assert len(taken) / sum(1 / tps[number - 1] for number in taken) >= 0.95 * tps[0]


def test_measurements_count_although_requests_are_an_hour_apart():
    assert served(BanditPlanner(seed=1), lanes(2, [1.0, 1.5]), [5, 20], range(0, 40 * 3600, 3600)).count(2) > 15


def test_a_new_entry_node_in_an_idle_room_uses_shared_statistics():
    directory = lanes(2, [1.0, 1.5])
    old = BanditPlanner(seed=1)
    served(old, directory, [5, 20], range(5))
    new = BanditPlanner(seed=1, round_robin=True)
    new.peer_stats.merge(node(2), old.report(5), 5)
    assert served(new, directory, [5, 20], [5]) == [2]


def test_a_peer_that_reports_a_negative_load_counts_as_idle():
    assert first_route(CHAT, peer(1), replace(peer(2, layer_ms=2), health=Health(in_flight=-2))) == WHOLE
