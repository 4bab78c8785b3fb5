"""A far node is used only where it helps."""

from dataclasses import replace

from meshd.chain.entry.replicas import DirectoryReplicas
from meshd.chain.recovery import HopLiveness
from meshd.chain.replication.placement import standbys
from meshd.chain.routing.bandit import BanditPlanner
from meshd.chain.routing.cost import RequestShape
from meshd.vocabulary import Hop, LayerRange
from tests.chain.routing.rooms import DIGEST, member, node, room, without

FRONT, BACK, WHOLE = (0, 15), (15, 30), (0, 30)


def far(one, site="b", far_ms=40.0):
    return replace(one, far_ms=far_ms, rtt_ms=far_ms, advert=replace(one.advert, site=site))


def taken(directory, requests=60, *, at_once=False, work=None):
    """The routes of some requests, as node numbers."""
    planner, found = BanditPlanner(seed=1), set()
    for now in range(requests):
        route = planner.choose(directory, DIGEST, 30, work=work, now=now)
        planner.begin(route, now)
        if not at_once:
            planner.finish(route, route.hops, tokens=64, seconds=1.0, failed=False, now=now)
        found.add(tuple(int(hop.node_id, 16) for hop in route.hops))
    return found


def test_time_between_sites_counts_each_crossing():
    directory = room(member(1, FRONT), far(member(2, BACK)), far(member(3, BACK)), far(member(4, BACK), "c", 60.0))
    times = [directory.crossing_ms(map(node, route)) for route in ([1], [2], [1, 2, 3], [2, 1, 3], [2, 4])]
    assert times == [0, 40, 40, 80, 20 + 30 + 30]


def test_a_quiet_room_answers_at_its_own_site_and_a_busy_one_spills_over():
    directory = room(member(1, FRONT), member(2, BACK), far(member(3, FRONT)), far(member(4, BACK)))
    assert taken(directory) == {(1, 2)}
    assert taken(directory, 2, at_once=True) == {(1, 2)}
    assert (3, 4) in taken(directory, 8, at_once=True)
    assert taken(without(directory, 2)) == {(1, 4), (3, 4)}


def test_a_far_node_that_is_fast_enough_is_used():
    assert (2,) in taken(room(member(1, WHOLE, layer_ms=10.0), far(member(2, WHOLE))))
    assert taken(room(member(1, WHOLE, layer_ms=2.0), far(member(2, WHOLE)))) == {(1,)}


def test_a_route_does_not_cross_back_and_forth():
    thirds = [far(member(2, (0, 10))), member(1, (10, 20)), far(member(3, (10, 20))), far(member(4, (20, 30)))]
    assert taken(room(*thirds)) == {(2, 3, 4)}


def test_the_near_route_is_found_among_many_far_ones():
    crowd = [far(member(3 + i, BACK if i % 2 else FRONT, layer_ms=0.9)) for i in range(200)]
    assert taken(room(member(1, FRONT), member(2, BACK), *crowd), 10) == {(1, 2)}


def test_replicas_share_an_answer_only_within_a_site():
    lanes = [member(number, WHOLE, split_tokens=1 << 20) for number in (1, 2, 3)]
    long_prompt = RequestShape(prompt_len=4000, max_tokens=8, chunk_rows=64)
    assert taken(room(*lanes), 5, work=long_prompt) == {(1, 2, 3)}
    assert taken(room(*lanes[:2], far(lanes[2])), 5, work=long_prompt) == {(1, 2)}


def test_an_answer_waits_longer_for_a_far_hop():
    directory = room(member(1, FRONT), member(2, BACK), far(member(3, BACK), far_ms=250.0))
    replicas = DirectoryReplicas(BanditPlanner(seed=1), lambda: directory, DIGEST)
    liveness = HopLiveness(node(1), replicas.far_ms)
    for number in (2, 3):
        liveness.watch(node(number), 0.0, direct=True)
    assert [liveness.quiet(node(number), 1.0) for number in (2, 3)] == [True, False]
    assert [liveness.dead_at(node(number)) for number in (2, 3)] == [1.5, 2.5]
    assert [replicas.expected_s((Hop(node(number), LayerRange(*BACK)),), 1) for number in (2, 3)] == [0.015, 0.265]


def test_replacements_and_standbys_are_near_ones_while_there_are_any():
    def copying(one):
        return replace(one, advert=replace(one.advert, offers=(replace(one.advert.offer, layout="k"),)))

    directory = room(*map(copying, (member(1, BACK), member(2, BACK, layer_ms=2.0), far(member(3, BACK)))))
    for each, expected in ((directory, 2), (without(directory, 2), 3)):
        (hop,) = BanditPlanner(seed=1).replace(each, DIGEST, LayerRange(*BACK), avoid={node(1)}, arith="a", now=0.0)
        kept = {standbys(each, str(session), hop.layers, current=(), avoid=())[0].node_id for session in range(20)}
        assert {hop.node_id} == kept == {node(expected)}
