"""The planner. A layer takes 1 MB, and a model is named by its number of layers."""

from dataclasses import replace
from random import Random

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.models.hash_model import HashModel
from meshd.models.sizes.kv_budget import tokens_held
from meshd.planning.assign import assign
from meshd.planning.footprint import Footprint
from meshd.planning.forecast import plan_models
from meshd.planning.layout import EMPTY, Layout, ModelPart, PlannedModel
from meshd.planning.node_memory import budget_bytes, kv_shares
from meshd.planning.outlook import PEER_STEP_TIMEOUT_S, Outlook
from meshd.planning.planner import context_in, layout_if_requested, plan
from meshd.planning.room import Room, RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB, Demand, LayerRange
from tests.planning.random_rooms import random_room
from tests.planning.specs import spec

S = ElectionSettings()
NODES = "abcde"


def footprint(layers, **more):
    return Footprint(HashModel(layers, layer_mb=1).spec, **more)


def model(layers, demand=Demand.KEPT, nodes=NODES, **more):
    return PlannedModel(str(layers), layers, frozenset(nodes), footprint(layers), demand, **more)


def whole(node, layers, *, pinned_by_turn=False, serving=True):
    return ModelPart(
        node, str(layers), LayerRange(0, layers), layers * MB, pinned_by_turn=pinned_by_turn, serving=serving
    )


def room(capacities, models, *parts):
    free = {node: capacity * MB for node, capacity in zip(NODES, capacities, strict=False)}
    return Layout(tuple(models), frozenset(), free).changed(adding=parts)


def replicas(layout):
    return [each.replicas(layout.parts) for each in layout.models]


def can_load(layout, wanted):
    return layout_if_requested(layout, wanted, S) is not None


@pytest.mark.slow
def test_one_model_is_planned_as_released_nodes_elect_it():
    rng = Random(3)
    for _ in range(500):
        only, devices = random_room(rng)
        layout = EMPTY.resolved(Footprint(only), devices, frozenset(device.node_id for device in devices))
        elected = {node: each.layers for node, each in assign(only, devices, S).items() if each.layers}
        assert {part.node: part.layers for part in plan(layout, S).parts - layout.parts} == elected


def test_widths_follow_speed_beside_another_model():
    devices = {node: RoomDevice(node, 30, layer_ms) for node, layer_ms in (("a", 1.0), ("b", 2.0))}
    layout = room([24, 24], [model(30, devices=devices), model(2, devices=devices)])
    assert {part.node: len(part.layers) for part in plan(layout, S).parts if part.digest == "30"} == {"a": 20, "b": 10}


def test_a_device_with_one_model_helps_to_cover_it():
    helped = model(12, nodes="a", devices={"z": RoomDevice("z", 8, 1.0)}, exclusive=frozenset("z"))
    assert replicas(plan(room([6], [helped]), S)) == [1]


def test_memory_beyond_the_target_is_left_to_kv_but_no_device_stays_empty():
    goal = plan(room([20] * 5, [model(8), model(7)]), S)
    assert {part.node for part in goal.parts} == set(NODES)
    assert min(replicas(goal)) >= 2
    assert len(goal.parts) == 5


def test_every_model_is_covered_before_any_gets_a_replica():
    models = [model(8), model(7, Demand.BUSY), model(6)]
    assert replicas(plan(room([8, 8, 8], models), S)) == [1, 1, 1]
    assert replicas(plan(room([8, 8, 8, 8], models), S)) == [1, 2, 1]


@pytest.mark.parametrize(
    ("first", "second", "wanted", "after"),
    [
        (model(8, used=1), model(7, used=2), Demand.RECENT, [1, 1, 0]),
        (model(8, used=1), model(7, used=2), Demand.WAITING, [0, 1, 1]),
        (model(8, used=2), model(7, used=1), Demand.WAITING, [1, 0, 1]),
        (model(8, Demand.BUSY), model(7, used=9), Demand.OVERDUE, [1, 0, 1]),
        (model(8, Demand.BUSY), model(7, Demand.BUSY), Demand.WAITING, [1, 1, 0]),
        (model(8, Demand.BUSY, used=1), model(7, Demand.BUSY, used=2), Demand.OVERDUE, [0, 1, 1]),
        (model(8, Demand.EXPIRED, dedicated=True), model(7, used=2), Demand.WAITING, [1, 0, 1]),
        (model(8, Demand.EXPIRED), model(7), Demand.KEPT, [0, 1, 1]),
    ],
)
def test_which_model_makes_room(first, second, wanted, after):
    assert replicas(plan(room([8, 8], [first, second, model(6, wanted)], whole("a", 8), whole("b", 7)), S)) == after


def test_a_young_spare_is_waited_for_rather_than_a_model_evicted():
    parts = whole("a", 8, pinned_by_turn=True), whole("b", 8, pinned_by_turn=True), whole("c", 7)
    before = room([8, 8, 8], [model(8), model(7), model(6, Demand.OVERDUE)], *parts)
    assert plan(before, S).parts == before.parts


def test_a_replica_that_does_not_serve_yet_makes_no_other_spare():
    before = room([8, 8], [model(8), model(7)], whole("a", 8), whole("b", 8, pinned_by_turn=True, serving=False))
    assert plan(before, S).parts == before.parts


def test_a_model_in_use_takes_the_second_replica_of_an_unused_one():
    parts = whole("a", 8), whole("b", 8), whole("c", 7)
    assert replicas(plan(room([8, 8, 8], [model(8), model(7, Demand.RECENT)], *parts), S)) == [1, 2]
    assert replicas(plan(room([8, 8, 8], [model(8, Demand.RECENT), model(7, Demand.BUSY)], *parts), S)) == [2, 1]


@pytest.mark.parametrize(
    ("default", "earlier", "after"),
    [
        (Demand.KEPT, Demand.KEPT, [2, 1]),
        (Demand.RECENT, Demand.RECENT, [2, 1]),
        (Demand.KEPT, Demand.RECENT, [1, 2]),
        (Demand.BUSY, Demand.BUSY, [1, 2]),
    ],
)
def test_the_default_takes_the_second_replica_of_a_model_that_is_used_no_more(default, earlier, after):
    parts = whole("a", 8), whole("b", 7), whole("c", 7)
    assert replicas(plan(room([8, 8, 8], [model(8, default), model(7, earlier, position=1)], *parts), S)) == after


def test_a_replica_that_has_left_for_the_default_does_not_return():
    models = [model(8), model(2, position=1, used=5)]
    emptied = room([10, 9], models, whole("a", 8), whole("a", 2))
    assert plan(emptied.changed(adding=[whole("b", 2)]), S).of_node("b") == {"8": LayerRange(0, 8)}
    assert plan(emptied, S).of_node("b") == {"8": LayerRange(0, 8)}


@pytest.mark.parametrize(("capacity_mb", "spare"), [(5, 0), (500, 1)])
def test_a_spare_replica_leaves_and_stays_away_if_it_shortens_the_conversations_of_the_default(capacity_mb, spare):
    devices = {node: RoomDevice(node, capacity_mb, 1.0) for node in "ab"}
    models = [model(3, nodes="a", devices=devices), model(1, devices=devices, position=1)]
    default = replace(models[0], footprint=Footprint(replace(footprint(3).spec, context=1 << 17)))
    goal = plan(room([capacity_mb * 4 // 5] * 2, [default, models[1]], whole("a", 3), whole("a", 1), whole("b", 1)), S)
    assert replicas(goal) == [1, 1 + spare]
    assert plan(goal, S).parts == goal.parts


@pytest.mark.parametrize(("demand", "spare"), [(Demand.KEPT, 1), (Demand.RECENT, 0), (Demand.BUSY, 0)])
def test_a_busy_model_gains_no_replica_that_shortens_the_context_of_a_default_in_use(demand, spare):
    devices = {node: RoomDevice(node, 5, 1.0) for node in "ab"}
    default = model(3, demand, nodes="a", devices=devices)
    default = replace(default, footprint=Footprint(replace(footprint(3).spec, context=1 << 17)))
    models = [default, model(1, Demand.BUSY, devices=devices, position=1)]
    assert replicas(plan(room([4, 4], models, whole("a", 3), whole("b", 1)), S)) == [1, 1 + spare]


def test_a_model_that_is_first_loaded_gets_no_second_replica_that_shortens_the_context_of_a_default_in_use():
    devices = {node: RoomDevice(node, 5, 1.0) for node in "ab"}
    default = model(3, Demand.BUSY, nodes="a", devices=devices)
    default = replace(default, footprint=Footprint(replace(footprint(3).spec, context=1 << 17)))
    models = [default, model(1, Demand.BUSY, devices=devices, position=1)]
    goal = plan(room([4, 4], models, whole("a", 3)), S)
    assert {part.node for part in goal.parts if part.digest == "1"} == {"b"}


def test_nothing_leaves_for_a_model_that_cannot_fit():
    before = room([8, 8], [model(8), model(17, Demand.OVERDUE)], whole("a", 8), whole("b", 8))
    assert not can_load(before, before.models[1])
    assert plan(before, S) == before


def test_further_workers_are_paid_from_the_weights():
    one = footprint(100, worker_bytes=330 * MB)
    assert budget_bytes(1000, S, [one]) - one.worker_bytes == 800 * MB
    assert budget_bytes(1000, S, [one, one]) - 2 * one.worker_bytes == (800 - 330) * MB


def test_all_that_weights_leave_is_kv_and_models_get_equally_many_tokens():
    small = spec()
    parts = [(small, small.whole), (replace(small, context=100_000), LayerRange(20, 30))]
    assert kv_shares(1000, S, 300 * MB, parts[:1]) == [500 * MB]
    for free_mb, reached in ((0, False), (300, True)):
        shares = kv_shares(1000, S, free_mb * MB, parts)
        assert 0 <= (200 + free_mb) * MB - sum(shares) <= 2
        short, long = (tokens_held(*part, each) for part, each in zip(parts, shares, strict=True))
        assert (short == small.context < long) if reached else (short == long)


def test_an_idle_model_has_the_context_that_it_would_hold():
    prints = [Footprint(replace(spec(), name=name, digest=name)) for name in "xy"]
    first, second = plan_models([(Room.of_sizes([350], S), each) for each in prints])
    assert (first.state, second.state) == ("loaded", "idle")
    assert first.context == second.context == tokens_held(spec(), spec().whole, int(93.5 * MB))


def test_a_peer_that_does_not_take_its_step_is_planned_around():
    layout, outlook = room([9, 8], [model(8, Demand.WAITING), model(7)]), Outlook("b", S)
    outlook.see(layout, 0.0)
    assert outlook.goal.of_node("b") == {"7": LayerRange(0, 7)}
    outlook.see(layout, PEER_STEP_TIMEOUT_S)
    assert outlook.goal.of_node("b") == {"8": LayerRange(0, 8)}


@pytest.mark.slow
@settings(max_examples=60, deadline=None)
@given(st.lists(st.integers(0, 20), min_size=2, max_size=5), st.randoms(use_true_random=True))
def test_nodes_that_act_one_by_one_come_to_rest_and_serve_who_waits(capacities, rng):
    layout = room(capacities, [model(n, nodes=rng.sample(NODES, rng.randint(3, 5))) for n in (12, 9, 5)])
    for _ in range(4):
        demands = rng.sample([Demand.WAITING, *rng.choices([Demand.EXPIRED, Demand.KEPT, Demand.RECENT], k=2)], 3)
        models = tuple(replace(m, demand=d, used=rng.randrange(9)) for m, d in zip(layout.models, demands, strict=True))
        layout = replace(layout, models=models)
        for _minute in range(6):
            aged = replace(
                layout, parts=frozenset(replace(p, pinned_by_turn=False, serving=True) for p in layout.parts)
            )
            layout = at_rest(aged, rng)
            if layout == aged:
                break
        assert layout == aged
        waiting = models[demands.index(Demand.WAITING)]
        fits = (
            sum(mb for node, mb in zip(NODES, capacities, strict=False) if node in waiting.nodes) >= waiting.num_layers
        )
        assert bool(waiting.replicas(layout.parts)) == fits == can_load(layout, waiting)


def at_rest(layout, rng):
    for _ in range(80):
        goal = plan(layout, S)
        moving = [node for node in layout.free_bytes if goal.of_node(node) != layout.of_node(node)]
        if not moving:
            return layout
        assert min(goal.free_bytes.values()) >= 0
        assert len({(part.node, part.digest) for part in goal.parts}) == len(goal.parts)
        for each in layout.models:
            assert {part.node for part in goal.movable(each)} <= each.nodes
            if each.replicas(layout.parts):
                assert all(part in goal.parts for part in layout.movable(each) if part.pinned_by_turn)
        node = rng.choice(moving)
        old, new = ([part for part in side.parts if part.node == node] for side in (layout, goal))
        leaving = set(old) - set(new)  # a node withdraws first, and plans again before it claims
        layout = layout.changed(without=leaving) if leaving else layout.changed(adding=set(new) - set(old))
    raise AssertionError("the room does not come to rest")


def ranges(layout):
    return {part.node: (part.layers.start, part.layers.end) for part in layout.parts}


@pytest.mark.parametrize(
    ("other_mb", "state", "is_taken"),
    [
        (200, {}, True),
        (300, {}, False),
        (300, {"resuming": frozenset("a")}, True),
        (245, {}, False),
        (245, {"has_lost_context": True}, True),
        (300, {"has_lost_context": True}, False),
    ],
)
def test_a_device_with_another_model_takes_back_its_shard_for_context_or_after_a_restart(other_mb, state, is_taken):
    chat, first = spec(), LayerRange(0, 15)
    devices = {node: RoomDevice(node, mb, 1.0) for node, mb in (("a", 280), ("b", other_mb), ("c", 300))}
    default = PlannedModel("chat", 30, frozenset("abc"), Footprint(chat), devices=devices, stored={"a": first})
    default = replace(default, **state)
    small = model(2, nodes="a", devices=devices, position=1)
    shards = (("b", first), ("c", LayerRange(15, 30)))
    parts = [ModelPart(node, "chat", layers, chat.weight_bytes(layers), serving=True) for node, layers in shards]
    layout = room([each.budget(S) // MB for each in devices.values()], [default, small], whole("a", 2), *parts)
    goal = plan(layout, S)
    assert [(part.node, part.layers) for part in goal.parts - layout.parts] == [("a", first)] * is_taken
    assert plan(goal, S) == goal


def test_of_two_replicas_the_one_that_limits_the_default_model_s_context_makes_way():
    chat = spec()
    devices = {"a": RoomDevice("a", 500, 1.0), "b": RoomDevice("b", 280, 1.0)}
    models = [PlannedModel("chat", 30, frozenset("ab"), Footprint(chat), devices=devices), model(60, position=1)]
    shards = (("a", LayerRange(0, 15)), ("b", LayerRange(15, 30)))
    parts = [ModelPart(node, "chat", layers, chat.weight_bytes(layers), serving=True) for node, layers in shards]
    layout = room([each.budget(S) // MB for each in devices.values()], models, *parts, whole("a", 60), whole("b", 60))
    goal = plan(layout, S)
    assert layout.parts - goal.parts == {whole("b", 60)}
    assert plan(goal, S) == goal


@pytest.mark.parametrize(
    ("chat_demand", "side_demand", "used", "side_replicas"),
    [
        (Demand.BUSY, Demand.RECENT, 1, 0),
        (Demand.BUSY, Demand.WAITING, 1, 1),
        (Demand.BUSY, Demand.KEPT, 0, 1),
        (Demand.KEPT, Demand.KEPT, 1, 1),
    ],
)
def test_an_idle_model_does_not_take_the_context_of_a_default_model_in_use(
    chat_demand, side_demand, used, side_replicas
):
    chat, device = spec(), RoomDevice("a", 400, 1.0)
    default = PlannedModel("chat", 30, frozenset("a"), Footprint(chat), chat_demand, devices={"a": device})
    side = model(60, side_demand, used=used, position=1)
    loaded = ModelPart("a", "chat", chat.whole, chat.weight_bytes(chat.whole), serving=True)
    goal = plan(room([device.budget(S) // MB], [default, side], loaded), S)
    assert side.replicas(goal.parts) == side_replicas


@pytest.mark.parametrize("lost", ["suspect", "dead"])
@pytest.mark.parametrize(("demand", "side_replicas"), [(Demand.BUSY, 1), (Demand.KEPT, 2)])
def test_no_surplus_replica_is_loaded_beside_the_default_model_during_its_failover(lost, demand, side_replicas):
    shards = [ModelPart("a", "12", LayerRange(0, 6), 6 * MB, serving=True)]
    shards += [ModelPart("c", "12", LayerRange(6, 12), 6 * MB)] * (lost == "suspect")
    side = model(3, position=1)
    goal = plan(room([9, 3], [model(12, demand, has_spares=frozenset("a")), side], whole("b", 3), *shards), S)
    assert side.replicas(goal.parts) == side_replicas


@pytest.mark.parametrize(
    ("demand", "pinned", "short", "side_nodes"),
    [
        (Demand.RECENT, False, "a", ""),
        (Demand.RECENT, False, "b", "a"),
        (Demand.RECENT, True, "a", "a"),
        (Demand.BUSY, False, "a", "a"),
    ],
)
def test_a_request_that_waits_for_kv_cache_memory_evicts_an_idle_model(demand, pinned, short, side_nodes):
    shards = [ModelPart(node, "12", LayerRange(at, at + 6), 6 * MB, serving=True) for node, at in (("a", 0), ("b", 6))]
    models = [model(12, Demand.BUSY, short_of_kv=frozenset(short)), model(3, demand, position=1)]
    goal = plan(room([9, 6], models, whole("a", 3, pinned_by_turn=pinned), *shards), S)
    assert goal.parts == {*shards, *(whole(node, 3, pinned_by_turn=pinned) for node in side_nodes)}
    assert plan(goal, S) == goal


def lone_default(*others, can_spare="b", **more):
    """Return a room in which node "a" holds the default model, and the smaller node "b" does not."""
    return room(
        [13, 10], [model(12, can_spare=frozenset(can_spare)), model(3, position=1, **more)], whole("a", 12), *others
    )


def test_a_node_with_other_models_loads_a_shard_so_that_it_can_keep_a_spare():
    layout = lone_default(whole("b", 3))
    goal = plan(layout, S)
    assert [(part.node, part.layers) for part in goal.parts - layout.parts] == [("b", LayerRange(5, 12))]
    assert plan(goal, S) == goal


@pytest.mark.parametrize(
    ("layout", "changes"),
    [
        (lone_default(whole("b", 3), can_spare=""), {}),
        (lone_default(whole("b", 3, serving=False)), {}),
        (lone_default(whole("b", 3)), {"target_replicas": 1}),
    ],
    ids=["no spares", "still loading", "one replica"],
)
def test_no_shard_is_loaded_for_a_spare(layout, changes):
    assert plan(layout, replace(S, **changes)) == layout


@pytest.mark.parametrize(
    ("layers", "cannot_spare", "is_loaded"),
    [(LayerRange(9, 12), "c", True), (LayerRange(9, 12), "a", False), (LayerRange(0, 12), "ac", False)],
)
def test_a_holder_that_cannot_keep_a_needed_spare_is_no_protection(layers, cannot_spare, is_loaded):
    default = model(12, can_spare=frozenset("b"), cannot_spare=frozenset(cannot_spare))
    other = ModelPart("c", "12", layers, len(layers) * MB, serving=True)
    layout = room([12, 10, len(layers)], [default, model(3, position=1)], whole("a", 12), whole("b", 3), other)
    goal = plan(layout, S)
    assert ("12" in goal.of_node("b")) == is_loaded
    assert plan(goal, S) == goal


def full_standby(default_used, **side):
    """Return a room in which the only replicas of two other models fill node "b". Model 4 was used before model 5."""
    models = [
        model(12, can_spare=frozenset("b"), used=default_used),
        model(4, position=1, **{"used": 1, **side}),
        model(5, position=2, used=3),
    ]
    return room([12, 9], models, whole("a", 12), whole("b", 4), whole("b", 5))


@pytest.mark.parametrize("default_used", [2, 4])
def test_the_least_recently_used_model_makes_way_for_that_shard_until_it_is_requested(default_used):
    goal = plan(full_standby(default_used), S)
    assert goal.of_node("b") == {"12": LayerRange(8, 12), "5": LayerRange(0, 5)}
    assert plan(goal, S) == goal
    loaded = replace(goal, parts=frozenset(replace(part, serving=True) for part in goal.parts))
    assert plan(loaded, S) == loaded
    requested = replace(loaded, models=full_standby(default_used, demand=Demand.WAITING).models)
    assert plan(requested, S).of_node("b") == {"4": LayerRange(0, 4), "5": LayerRange(0, 5)}


@pytest.mark.parametrize(
    "layout",
    [
        full_standby(0),
        full_standby(2, demand=Demand.RECENT),
        full_standby(2, used=0),
        full_standby(2, dedicated=True),
        full_standby(4).changed(without=[whole("a", 12)], adding=[whole("a", 12, serving=False)]),
    ],
    ids=["default unused", "in use", "never used", "dedicated", "still loading"],
)
def test_no_other_only_replica_makes_way_for_that_shard(layout):
    assert plan(layout, S) == layout


def test_a_surplus_replica_makes_way_for_that_shard_and_stays_away():
    models = [model(12, can_spare=frozenset("b")), model(3, position=1)]
    kept = room([15, 3], models, whole("a", 12), whole("a", 3))
    goal = plan(kept.changed(adding=[whole("b", 3)]), S)
    assert goal.of_node("b") == {"12": LayerRange(9, 12)}
    assert plan(kept, S) == plan(goal, S) == goal


@pytest.mark.parametrize(("can_spare", "holder"), [("b", "a"), ("", "b")])
def test_that_shard_outranks_a_longer_context(can_spare, holder):
    chat = spec()
    weights_mb = chat.weight_bytes(chat.whole) // MB
    devices = {"a": RoomDevice("a", 2 * weights_mb, 1.0), "b": RoomDevice("b", weights_mb, 1.0)}
    default = PlannedModel(
        "chat", 30, frozenset("ab"), Footprint(chat), devices=devices, can_spare=frozenset(can_spare)
    )
    side_mb = weights_mb // 2
    part = ModelPart("a", "chat", chat.whole, chat.weight_bytes(chat.whole), serving=True)
    capacities = [weights_mb + side_mb + 1, side_mb]
    layout = room(capacities, [default, model(side_mb, position=1)], part, whole("a", side_mb), whole("b", side_mb))
    goal = plan(layout, S)
    assert [part.node for part in goal.parts if part.digest == str(side_mb)] == [holder]
    assert ("chat" in goal.of_node("b")) == bool(can_spare)
    assert plan(goal, S) == goal


def test_that_shard_hardly_shortens_another_model_s_context():
    devices = {node: RoomDevice(node, mb, 1.0) for node, mb in (("a", 400), ("b", 600))}
    default = model(300, devices=devices, can_spare=frozenset("b"))
    other = PlannedModel("chat", 30, frozenset("b"), Footprint(chat := spec()), devices=devices, position=1)
    part = ModelPart("b", "chat", chat.whole, chat.weight_bytes(chat.whole), serving=True)
    layout = room([each.budget(S) // MB for each in devices.values()], [default, other], whole("a", 300), part)
    goal = plan(layout, S)
    assert 0 < len(goal.of_node("b")["300"]) < layout.free_bytes["b"] // MB
    assert context_in(goal, other, S) * (1 + S.margin) >= context_in(layout, other, S)


def test_the_ranges_that_disks_hold_win_unless_one_no_longer_fits():
    stored = {"a": LayerRange(20, 30), "b": LayerRange(0, 7), "c": LayerRange(7, 20)}
    assert ranges(plan(room([14] * 3, [model(30, stored=stored)]), S)) == {"a": (20, 30), "b": (0, 7), "c": (7, 20)}
    assert replicas(plan(room([14, 14, 10], [model(30, stored=stored)]), S)) == [1]


def test_nodes_that_come_back_wait_for_the_rest_of_their_replica():
    two = model(30, stored={"a": LayerRange(0, 10), "b": LayerRange(10, 20)})
    assert not plan(room([16] * 2, [model(4), replace(two, resuming=frozenset("ab"))]), S).parts
    assert replicas(plan(room([16] * 2, [two]), S)) == [1]
