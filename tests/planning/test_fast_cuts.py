"""Rooms of unequal machines: the planner against a search of all cuts, and beside released nodes."""

from __future__ import annotations

from dataclasses import replace
from functools import cache
from itertools import accumulate
from math import inf
from random import Random

import pytest

from meshd.models.sizes.experts import expert_bytes, experts_of, read_bytes
from meshd.planning.assign import ample_context, assign, context_of
from meshd.planning.footprint import Footprint, Sizes
from meshd.planning.layout import Layout, PlannedModel
from meshd.planning.planner import plan
from meshd.planning.rebalance import best_move
from meshd.planning.settings import ElectionSettings
from meshd.planning.token_time import HOP_US, hop_times_us, token_us
from meshd.status.coverage import counts
from meshd.vocabulary import MB, Capability, GpuMemory, LayerRange
from tests.planning.machines import MODELS, ROOMS, machine
from tests.sim.election_room import Room

S = ElectionSettings()
ALL_ROOMS = pytest.mark.parametrize("room", ROOMS, ids=" ".join)
NO_REPLICAS = replace(S, target_replicas=1)
NO_LANES = replace(S, lane_fraction=0.0)
SAFER_THAN_FAST = {ROOMS[5]: NO_REPLICAS, ROOMS[6]: NO_REPLICAS, ROOMS[15]: NO_LANES}
"""The rooms whose fastest cut costs a replica or a lane, with the settings that allow it."""


def built(room):
    return MODELS[room[0]], [machine(name, number) for number, name in enumerate(room[1:], 1)]


def released(device):
    return replace(device, gpus=(), ram_mb_per_s=0)


def holding(devices, ranges):
    return [replace(device, layers=ranges.get(device.node_id)) for device in devices]


def assigned(spec, devices):
    return {node: each.layers for node, each in assign(spec, devices, S).items()}


def promises(spec, devices):
    """The replicas and the context of a room."""
    held = [device for device in devices if device.layers]
    context = context_of(((d.layers, Sizes(spec).tokens(d.layers, d.capacity_mb)) for d in held), spec.num_layers)
    return min(S.target_replicas, *counts((d.layers for d in held), spec.num_layers)), context


def cuts_faster_than(limit_us, spec, devices, settings=S):
    """Every team, order and cut whose answer takes less. A lane holds all layers, so it can only be the last stage."""
    sizes = Sizes(spec)
    count = spec.num_layers
    read = [0, *accumulate(read_bytes(spec, LayerRange(layer, layer + 1)) for layer in range(count))]
    stored = [0, *accumulate(spec.layer_bytes)]
    least_share = min(experts_of(spec).used_shares)

    @cache
    def stages(device, start):
        """Each end, with a time that no placement beats: all is read at the best speed, but for what the GPUs cannot hold."""
        best = max([device.ram_mb_per_s, *(gpu.mb_per_s for gpu in device.gpus)])
        gpu_bytes = sum(gpu.size_mb for gpu in device.gpus) * MB
        found = []
        for end in [count] if device.is_lane(sizes, settings) else range(start + 1, count + 1):
            in_ram = max(0, stored[end] - stored[start] - gpu_bytes) * least_share
            seconds = ((read[end] - read[start] - in_ram) / best + in_ram / device.ram_mb_per_s) / MB
            if sizes.bytes(start, end) <= device.budget(S):
                found.append((end, 1e6 * seconds))
        return found

    @cache
    def least_us(unused):
        """From each layer to the model's end."""
        rests = {device: least_us(unused - {device}) for device in unused}
        return [
            min((us + rest[end] for device, rest in rests.items() for end, us in stages(device, start)), default=inf)
            for start in range(count)
        ] + [0]

    def cuts(unused, start, left_us):
        if start == count:
            yield {}
            return
        for device in unused:
            rest_us = least_us(unused - {device})
            for end in [end for end, us in stages(device, start) if us + rest_us[end] < left_us]:
                held = spec.whole if device.is_lane(sizes, settings) else LayerRange(start, end)
                then_us = left_us - hop_times_us(spec, device.gpus, device.ram_mb_per_s, held)[start - held.start]
                if rest_us[end] < then_us:
                    yield from ({device.node_id: held} | rest for rest in cuts(unused - {device}, end, then_us))

    return cuts(frozenset(devices), 0, limit_us)


def elected(spec, devices, *, seed=1):
    """A room of electors whose nodes have started together, after they may have moved."""
    room = Room(spec, seed=seed, settings=replace(S, cool_down_s=5.0, move_every_s=8.0))
    for number, device in enumerate(devices, 1):
        joined = room.join(number, device.capacity_mb)
        can = Capability("cpu", device.capacity_mb, gpus=device.gpus, ram_mb_per_s=device.ram_mb_per_s)
        joined.advert = replace(joined.advert, capability=can)
    room.run_until(lambda: room.covered() and room.at_rest(), 60)
    room.run(20)
    room.run_until(room.at_rest, 60)
    return room, {key: each.serving for key, each in room.nodes.items()}


def run_in(spec, devices, stored=None, settings=S):
    """The ranges after `meshd run`, for which nodes share their memory."""
    nodes = {device.node_id: device for device in devices}
    model = PlannedModel("d", spec.num_layers, frozenset(nodes), Footprint(spec), devices=nodes, stored=stored or {})
    layout = Layout((model,), frozenset(), {node: device.budget(S) for node, device in nodes.items()})
    goal = plan(layout, settings)
    assert plan(goal, settings) == goal
    return {part.node: part.layers for part in goal.parts}


@pytest.mark.slow
@ALL_ROOMS
def test_the_plan_is_within_a_tenth_of_the_best_cut_unless_that_costs_a_replica_or_a_lane(room):
    spec, devices = built(room)
    blind = [released(device) for device in devices]
    replicas, context = promises(spec, holding(devices, assigned(spec, blind)))
    assert replicas > 0

    def keeps_promises(ranges):
        found = promises(spec, holding(devices, ranges))
        return found[0] >= replicas and found[1] >= min(context, ample_context(spec))

    plans = elected(spec, devices)[1], run_in(spec, devices)
    assert all(map(keeps_promises, plans))
    slowest_us = max(token_us(spec, holding(devices, ranges)) for ranges in plans)
    for cut in cuts_faster_than(slowest_us / 1.1, spec, devices):
        assert not keeps_promises(cut | assigned(spec, holding(blind, cut))), cut
    if room in SAFER_THAN_FAST:
        slowest_us = token_us(spec, holding(devices, run_in(spec, devices, settings=SAFER_THAN_FAST[room])))
    for settings in (S, NO_LANES):
        assert next(cuts_faster_than(slowest_us / 1.1, spec, devices, settings), None) is None


@pytest.mark.slow
def test_only_context_beyond_an_ample_one_gives_way_and_only_to_a_tenth_more_speed():
    shortened = {}
    for room in ROOMS:
        spec, devices = built(room)
        _, longest = promises(spec, holding(devices, assigned(spec, [released(device) for device in devices])))
        _, context = promises(spec, holding(devices, run_in(spec, devices)))
        if context < longest:
            shortened[room] = longest, context
    assert shortened == {ROOMS[4]: (40_960, 34_752), ROOMS[11]: (131_072, 72_384)}


def test_a_larger_reserve_brings_the_whole_context_back():
    spec, devices = built(ROOMS[11])
    ranges = {node: each.layers for node, each in assign(spec, devices, replace(S, kv_reserve=0.35)).items()}
    assert promises(spec, holding(devices, ranges))[1] == spec.context


def test_the_search_of_all_cuts_finds_what_the_released_planner_misses():
    spec, devices = built(("gpt-oss-120b", "4090", "mac-m1-max"))
    blind_us = token_us(spec, holding(devices, assigned(spec, [released(device) for device in devices])))
    assert assigned(spec, devices) in list(cuts_faster_than(blind_us / 1.1, spec, devices))


def test_two_cards_share_a_dense_model_once_no_replica_is_wanted():
    spec, devices = built(("llama-70b", "4090", "3090"))
    single = {node: each.layers for node, each in assign(spec, devices, replace(S, target_replicas=1)).items()}
    assert 4 * token_us(spec, holding(devices, single)) < token_us(spec, holding(devices, assigned(spec, devices)))


def test_a_token_of_a_model_with_experts_reads_its_shared_weights_on_the_gpu_and_few_experts_in_ram():
    spec = MODELS["qwen3-30b-a3b"]
    shared_bytes = sum(spec.layer_bytes) - sum(expert_bytes(spec)) + spec.head_bytes
    assert read_bytes(spec, spec.whole) == pytest.approx(shared_bytes + sum(expert_bytes(spec)) * 8 / 128)
    card = GpuMemory(round(shared_bytes / 0.8 / MB) + 1, 300_000)  # a fifth of it is for KV
    seconds = (shared_bytes / 300_000 + sum(expert_bytes(spec)) * 8 / 128 / 50_000) / MB
    assert hop_times_us(spec, (card,), 50_000, spec.whole)[0] == pytest.approx(HOP_US + seconds * 1e6, rel=0.01)


@pytest.mark.parametrize("room", [ROOMS[4], ROOMS[13], ROOMS[19]], ids=" ".join)
def test_beside_one_released_node_all_plan_as_it_does_and_come_to_rest(room):
    spec, devices = built(room)
    blind = [released(device) for device in devices]
    mixed = [*devices[:-1], blind[-1]]
    assert assigned(spec, mixed) == assigned(spec, blind) != assigned(spec, devices)
    assert run_in(spec, mixed) == run_in(spec, blind)
    assert elected(spec, mixed)[1] == elected(spec, blind)[1]


def test_a_released_node_that_joins_a_fast_cut_uncovers_no_layer_and_the_room_comes_to_rest():
    spec, devices = built(ROOMS[14])
    room, _ = elected(spec, devices)
    room.join(9, 13_000)
    room.run(60)  # the room itself fails if a last replica goes
    loads = room.loads()
    room.run(60)
    assert room.covered()
    assert room.loads() == loads


def test_equal_machines_share_evenly_although_their_speeds_are_measured_apart():
    spec, devices = built(("llama-70b", "office", "office"))
    rng = Random(1)
    for _ in range(5):
        wobbled = [replace(d, ram_mb_per_s=round(d.ram_mb_per_s * rng.uniform(0.6, 1.15))) for d in devices]
        assert assigned(replace(spec, context=2048), wobbled) == assigned(replace(spec, context=2048), devices)


def test_a_stored_cut_outlasts_wobbling_speeds_but_not_a_much_faster_one():
    spec, devices = built(("qwen3-235b-a22b", "xeon", "mac-m2-ultra"))
    fast = run_in(spec, devices)
    wobbled = [replace(devices[0], ram_mb_per_s=devices[0].ram_mb_per_s * 5 // 4), devices[1]]
    assert run_in(spec, wobbled, stored=fast) == fast
    even = run_in(spec, [released(device) for device in devices])
    assert run_in(spec, devices, stored=even) == fast != even


def test_no_move_evens_out_the_stages_of_a_fast_cut():
    spec = replace(MODELS["qwen3-14b"], context=2048)
    _, (mac, laptop) = built(("qwen3-14b", "mac-m1", "laptop"))
    mac = replace(mac, layers=LayerRange(2, 40), layer_ms=3.0)
    laptop = replace(laptop, layers=LayerRange(0, 2), layer_ms=8.0)
    settings = replace(S, lane_fraction=0.0)
    assert best_move(Sizes(spec), released(laptop), [mac], settings, cooled=True).why == "slow"
    assert best_move(Sizes(spec), laptop, [mac], settings, cooled=True) is None


def test_many_unequal_devices_are_planned_alike_in_any_order():
    spec, devices = built(("qwen3-14b", "4060-laptop", *["pi5"] * 7, *["old-laptop"] * 7))
    devices = [replace(device, capacity_mb=device.capacity_mb // 2) for device in devices]
    ranges = assigned(spec, devices)
    assert ranges == assigned(spec, devices[::-1])
    blind = holding(devices, assigned(spec, [released(device) for device in devices]))
    assert token_us(spec, holding(devices, ranges)) < token_us(spec, blind)
