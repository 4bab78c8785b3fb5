"""Whole rooms electing: instant starts, deaths, partitions, two that would leave at once."""

from __future__ import annotations

from dataclasses import replace
from random import Random

import pytest

from meshd.planning.settings import ElectionSettings
from tests.planning.specs import hash_spec, node, spec
from tests.sim.election_room import Room


@pytest.mark.slow
@pytest.mark.parametrize("count", [2, 3, 5, 20, 50, pytest.param(200, marks=pytest.mark.soak)])
def test_many_that_join_in_one_instant_cover_at_once_and_rest(count: int) -> None:
    room = Room(spec(), seed=count)
    for number in range(1, count + 1):
        room.join(number, 200)
    took = room.run_until(room.covered, 15.0)
    assert took >= 2.0
    room.run_until(room.at_rest, 60.0)
    assert min(room.replicas()) >= min(2, count // 2)
    before = room.loads()
    room.run(20.0 if count > 50 else 300.0)
    assert room.loads() == before
    assert before <= count + count // 10 + 1


def test_a_node_alone_takes_the_lane_without_waiting() -> None:
    room = Room(spec(), load_s=1.0)
    room.join(1, 1000)
    took = room.run_until(room.covered, 10.0)
    assert took < 2.0
    assert room.ranges() == {1: "0..30"}


def test_nodes_that_come_one_by_one() -> None:
    room = Room(spec(), seed=4)
    for number in range(1, 7):
        room.join(number, 200)
        room.run(12.0)
    room.run_until(lambda: min(room.replicas()) >= 2, 300.0)


def test_a_gap_is_filled_by_a_spare_replica_without_the_cool_down() -> None:
    room = Room(spec(), seed=5)
    for number in range(1, 5):
        room.join(number, 200)
    room.run(20.0)
    for number, layers in list(room.ranges().items()):
        if layers == "15..30":
            room.kill(number)
    took = room.run_until(room.covered, 30.0)
    assert took < 20.0
    room.run(200.0)
    assert min(room.replicas()) == 1


@pytest.mark.parametrize("seed", range(5))
def test_a_node_that_stood_in_goes_back_once_both_holders_have_returned(seed: int) -> None:
    room = Room(spec(), seed=seed)
    for number in range(1, 5):
        room.join(number, 200)
    room.run(20.0)
    holders = [number for number, layers in room.ranges().items() if layers == "15..30"]
    for number in holders:
        room.kill(number)
    room.run_until(room.covered, 30.0)
    for number in holders:
        room.join(number, 200, resume=(15, 30))
    room.run_until(lambda: min(room.replicas()) == 2, 60.0)
    loads = room.loads()
    room.run(300.0)
    assert room.loads() == loads


def test_a_node_that_comes_back_resumes_what_it_has_on_disk() -> None:
    room = Room(spec(), seed=6)
    for number in range(1, 5):
        room.join(number, 200)
    room.run(20.0)
    before = room.ranges()
    start, _, end = before[2].partition("..")
    room.kill(2)
    room.run(1.0)
    room.join(2, 200, resume=(int(start), int(end)))
    room.run(20.0)
    assert room.ranges() == before


def test_nobody_claims_for_ever_what_only_the_unproven_could_make_room_for() -> None:
    """Without a qspec nobody is admitted, so nobody can be asked to stay: a node that would shrink does not say so each time."""
    room = Room(hash_spec(30, 10), seed=1)
    room.proves = False
    for number, (capacity_mb, layer_ms) in enumerate([(200, 1.0), (400, 1.0), (300, 4.0)], 1):
        room.join(number, capacity_mb, layer_ms=layer_ms)
        room.run(40.0)
    room.run(200.0)
    before, loads = len(room.claims), room.loads()
    room.run(600.0)
    assert (len(room.claims), room.loads()) == (before, loads)
    room.prove()
    room.run(300.0)
    assert len(room.claims) > before


def test_a_pinned_node_loads_at_once_and_never_moves() -> None:
    room = Room(spec(), seed=7)
    room.join(1, 200, pinned=(0, 15))
    room.join(2, 200, pinned=(0, 15))
    room.run(100.0)
    assert room.ranges() == {1: "0..15", 2: "0..15"}
    assert room.loads() == 2


def test_two_replicas_that_would_both_leave_do_not_both_leave() -> None:
    for seed in range(20):
        room = Room(spec(), seed=seed, settings=replace(ElectionSettings(), cool_down_s=5.0))
        for number in (1, 2):
            room.join(number, 200, resume=(0, 15))
        for number in (3, 4):
            room.join(number, 200, resume=(15, 30))
        room.run(15.0)
        assert min(room.replicas()) == 2
        room.kill(3)
        room.kill(4)
        room.run_until(room.covered, 40.0)
        room.run(60.0)
        assert sorted(room.ranges().values()) == ["0..15", "15..30"]


@pytest.mark.slow
def test_both_halves_of_a_partition_serve_and_the_surplus_is_undone_in_peace() -> None:
    for seed in range(5):
        room = Room(spec(), seed=seed, settings=replace(ElectionSettings(), cool_down_s=20.0))
        for number in range(1, 9):
            room.join(number, 200)
        room.run(25.0)
        assert min(room.replicas()) >= 2
        tails = [number for number, layers in room.ranges().items() if layers == "15..30"]
        room.split([*tails, next(n for n in room.ranges() if n not in tails)])
        room.run_until(lambda room=room: min(room.replicas(0)) > 0 and min(room.replicas(1)) > 0, 60.0)  # type: ignore[misc]  # bound at once
        room.heal()
        room.run(200.0)
        assert min(room.replicas()) >= 2
        settled = room.loads()
        room.run(300.0)
        assert room.loads() == settled


def test_two_that_came_one_after_the_other_end_up_balanced() -> None:
    room = Room(hash_spec(30, 100), seed=8, settings=replace(ElectionSettings(), cool_down_s=10.0))
    room.join(1, 3000, layer_ms=1.0)
    room.run(15.0)
    assert room.ranges() == {1: "0..24"}
    room.join(2, 3000, layer_ms=1.0)
    room.run_until(lambda: room.ranges() == {1: "0..15", 2: "15..30"}, 300.0)
    before = room.loads()
    room.run(300.0)
    assert room.loads() == before


def test_a_load_that_fails_goes_back_to_the_old_range() -> None:
    room = Room(spec(), seed=9)
    for number in (1, 2):
        room.join(number, 200, resume=(0, 15))
    room.join(3, 200, resume=(15, 30))
    room.run(15.0)
    failing = iter([True])
    room.load_fails = lambda node_: next(failing, False)  # noqa: ARG005 - whoever comes first
    room.kill(3)
    room.run_until(room.covered, 120.0)
    assert any("restore 0..15" in line for each in room.alive() for line in each.history)


# Two in which a last replica was given up for a gap that was only to come, and one of an endless exchange.
FOUND = (541, 885, 100590)


@pytest.mark.slow
@pytest.mark.parametrize(
    "seed", [*range(6), *FOUND, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1000, 1994))]
)
def test_churn_never_costs_a_last_replica_and_ends_covered_and_still(seed: int) -> None:
    rng = Random(seed)
    room = Room(spec(), seed=seed, settings=replace(ElectionSettings(), cool_down_s=20.0))
    room.load_fails = lambda node_: rng.random() < 0.1  # noqa: ARG005 - anybody's load may fail
    numbers = range(1, rng.choice([5, 8, 14]) + 1)
    capacities = {number: rng.choice([150, 200, 200, 260, 600]) for number in numbers}
    for number in numbers:
        room.join(number, capacities[number], layer_ms=rng.choice([1.0, 2.0]))
    for _ in range(25):
        room.run(rng.uniform(1, 15))
        victim = rng.choice(list(numbers))
        if room.nodes[node(victim)].died_at is None:
            room.kill(victim)
        else:
            room.join(victim, capacities[victim], layer_ms=rng.choice([1.0, 2.0]))
    for number in numbers:
        if room.nodes[node(number)].died_at is not None:
            room.join(number, capacities[number])
    room.load_fails = lambda node_: False  # noqa: ARG005 - peace
    room.run_until(room.covered, 90.0)
    room.run(600.0)
    before = room.loads()
    room.run(300.0)
    assert room.loads() == before
    assert room.covered()
    assert room.as_decided()


@pytest.mark.parametrize("seed", [*range(12), *(pytest.param(s, marks=pytest.mark.soak) for s in range(2000, 2200))])
def test_an_engine_that_dies_while_another_comes_beside_it(seed: int) -> None:
    """During the load, while it asks who stays, after the drop: the node runs what it believes to hold, and nothing else."""
    rng = Random(seed)
    room = Room(spec(), seed=seed, settings=replace(ElectionSettings(), lane_fraction=0.0, kv_reserve=0.7))
    for number in (1, 2, 3):
        room.join(number, 700, resume=(0, 15))
    room.join(4, 700, resume=(15, 30))
    room.run(15.0)
    room.kill(4)
    room.run_until(lambda: any(each.loading for each in room.alive()), 60.0)
    mover = next(each for each in room.alive() if each.loading)
    assert mover.serving is not None
    room.run(rng.uniform(0.0, 7.0))
    room.crash(mover.number)
    room.run_until(room.covered, 90.0)
    room.run(300.0)
    assert room.covered()
    assert room.as_decided()


def halves(seed: int) -> Room:
    """Two devices that need each other. Each has room for one layer more than it holds."""
    room = Room(spec(), seed=seed)
    for number in (1, 2):
        room.join(number, 205)
    room.run(20.0)
    assert sorted(room.ranges().values()) == ["0..15", "15..30"]
    return room


@pytest.mark.parametrize("away_s", [2.0, 4.5, 6.0, 300.0])
def test_nobody_reloads_for_a_gap_that_only_the_absent_node_can_close(away_s: float) -> None:
    for seed in range(6):
        room, number = halves(seed), 1 + seed % 2
        before, held = room.ranges(), room.nodes[node(number)].serving
        room.kill(number)
        room.run(away_s)
        room.join(number, 205, resume=(held.start, held.end))
        room.run(200.0)
        assert room.ranges() == before
        assert [each.loads for each in room.alive()] == [1, 1]


def test_a_holder_grows_once_a_smaller_device_has_come_for_the_rest_of_the_gap() -> None:
    for seed in range(6):
        room = halves(seed)
        room.kill(1 + seed % 2)
        room.run(60.0)
        room.join(3, 190)  # 14 layers
        room.run_until(room.covered, 25.0)
