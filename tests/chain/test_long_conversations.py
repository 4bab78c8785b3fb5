"""Routing decisions for conversations that outgrow the boundary log."""

from dataclasses import replace
from functools import partial

import pytest

from meshd.chain.entry.replicas import DirectoryReplicas
from meshd.chain.messages import LossReason
from meshd.chain.prefix_cache.kv_space import KvLoad, KvSpace
from meshd.chain.recovery import REPLICATION_WAIT_S, ReplacementPolicy
from meshd.chain.routing.bandit import BanditPlanner
from meshd.models.hash_model import HashModel
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.vocabulary import FIRST_SPARE_GENERATION, Hop, LayerRange, Spare
from tests.chain.routing.rooms import member, node, room

FRONT = LayerRange(0, 15)
BACK = LayerRange(15, 30)


@pytest.mark.parametrize(("tokens", "fits"), [(4000, True), (11_000, False)])
def test_a_chat_takes_its_share_of_a_half_full_node_and_not_the_whole_log(tokens, fits):
    spec = replace(HashModel(30).spec, dtype="Q8_0", hidden_size=4 * 4096, kv_bytes_per_token_layer=256)
    budget = kv_bytes_for(spec, FRONT, 20_000)
    space = KvSpace(room(member(1, (0, 15))), spec, {node(1): KvLoad(budget // 2, budget, 20_000)}, tokens)
    assert space.holds((Hop(node(1), FRONT),)) == fits


@pytest.mark.parametrize(("tokens", "wait_s"), [(64, REPLICATION_WAIT_S), (6400, 60.0)])
def test_a_move_from_disk_waits_for_its_kv_cache_as_long_as_recomputing_would_take(monkeypatch, tokens, wait_s):
    directory = room(member(1, (0, 15)), member(2, (15, 30)))
    route = (Hop(node(1), FRONT), Hop(node(1), BACK, FIRST_SPARE_GENERATION))
    replicas = DirectoryReplicas(BanditPlanner(), lambda: directory, directory.get(node(1)).advert.offer.digest, route)
    monkeypatch.setattr(replicas, "copies", lambda _node: True)
    policy = ReplacementPolicy(node(1), replicas)
    for now in (0.0, wait_s - 1):
        assert policy.into_memory(route, tokens, now, exactly=False) is None
    assert policy.into_memory(route, tokens, wait_s + 1, exactly=False).route[1].node_id == node(2)


def move_within_a_node(spare_layout):
    """Return the replicas and a function that looks for a move, on a node that has loaded the layers of its spare."""
    whole = member(1, (0, 30))
    spare = Spare(BACK, FIRST_SPARE_GENERATION, arith="a", layout=spare_layout)
    offer = replace(whole.advert.offer, layout="paged", spares=(spare,))
    directory = room(replace(whole, advert=replace(whole.advert, offers=(offer,))))
    route = (Hop(node(1), FRONT, offer.generation), Hop(node(1), BACK, FIRST_SPARE_GENERATION))
    replicas = DirectoryReplicas(BanditPlanner(), lambda: directory, offer.digest, route)
    return replicas, partial(ReplacementPolicy(node(1), replicas).into_memory, route, 500, exactly=False)


def test_a_move_within_one_node_waits_until_its_kv_cache_is_copied():
    replicas, move = move_within_a_node("paged")
    assert move(0.0) is None
    assert move(100 * REPLICATION_WAIT_S) is None
    replicas.stand_by(BACK, [(node(1), BACK)])
    assert not any(hop.from_disk for hop in move(100 * REPLICATION_WAIT_S).route)


def test_a_move_between_engines_with_different_kv_layouts_does_not_wait_for_ever():
    _, move = move_within_a_node("other")
    assert move(0.0) is None
    assert not any(hop.from_disk for hop in move(REPLICATION_WAIT_S + 1).route)


@pytest.mark.parametrize("lost", [0, 1], ids=["replica", "spare"])
def test_a_node_that_has_reloaded_its_replica_keeps_running_the_layers_on_its_disk(monkeypatch, lost):
    """The new engine has those layers too, but not yet their KV cache."""
    replicas, _ = move_within_a_node("paged")
    monkeypatch.setattr(replicas, "has_spare", lambda hop: hop.from_disk)
    route = (Hop(node(1), FRONT, 99), Hop(node(1), BACK, FIRST_SPARE_GENERATION))
    policy = ReplacementPolicy(node(1), replicas)
    policy.engine_lost(route[lost])
    policy.lost(node(1), LossReason.STALE, node(1), 0.0)
    found = policy.around(route, {node(1)}, "reset", node(1), 0.0).route
    assert found
    assert [hop for hop in route if hop in found] == ([] if lost else [route[1]])
