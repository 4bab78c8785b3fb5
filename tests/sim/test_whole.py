"""Whole daemons under seeds: no wrong token, no lost range, no request without an end, and peace once the faults stop.

Seeds rotate from run to run; ``MESHD_SEED`` fixes the first one. Each batch is a process of its own: a run repeats only where
sets of text have one order. A failure prints the law that was broken and the last lines of the seed's trace.
"""

from __future__ import annotations

import json
import os
import secrets
import subprocess
import sys
from collections import Counter
from typing import Any

import pytest

BASE = int(os.environ.get("MESHD_SEED", secrets.randbelow(1 << 30)))
BATCH = 10
SMALL = ("--nodes", "4", "--faults-s", "12", "--watch-s", "5")  # about four seconds of CPU a seed
DISKS = ("--mode", "disks", "--faults-s", "20")
WIFI = ("--mode", "wifi", "--faults-s", "20", "--watch-s", "3")  # about three
LONG = ("--mode", "long", "--faults-s", "20")
HOUSEHOLD = ("--mode", "household")
TRACE_LINES = 150


def _run(first: int, count: int, *options: str) -> list[dict[str, Any]]:
    """The rows of so many seeds; fails with what was printed if a law was broken."""
    print(f"MESHD_SEED={BASE}: seeds {first}..{first + count - 1} {' '.join(options)}")
    done = subprocess.run(
        [sys.executable, "-m", "tests.sim.whole", str(first), "--count", str(count), *options],
        env={**os.environ, "PYTHONHASHSEED": "0"},
        capture_output=True,
        text=True,
        check=False,
    )
    lines = done.stdout.splitlines()
    rows = [json.loads(line) for line in lines if line.startswith('{"seed"')]
    for row in rows:
        assert not row["broken"], "\n".join([*_of(lines, row), row["broken"]])
    assert done.returncode == 0, done.stderr[-4000:]
    assert len(rows) == count
    return rows


def _of(lines: list[str], row: dict[str, Any]) -> list[str]:
    """The last lines of a seed's trace."""
    at = next(i for i, line in enumerate(lines) if line.startswith(f'{{"seed": {row["seed"]},'))
    return lines[max(0, at - TRACE_LINES) : at]


@pytest.mark.slow
@pytest.mark.parametrize("batch", range(5))
def test_rotating_seeds(batch: int) -> None:
    rows = _run(BASE + batch * BATCH, BATCH, *SMALL)
    tally = sum((Counter({key: row.get(key, 0) for key in ("answered", "faults")}) for row in rows), Counter[str]())
    assert tally["answered"] > 2 * BATCH
    assert tally["faults"] > 2 * BATCH


@pytest.mark.slow
def test_a_seed_with_several_models() -> None:
    assert all(row["loads"] and row["answered"] >= 3 for row in _run(BASE, 1, "--mode", "models", *SMALL))


@pytest.mark.soak
@pytest.mark.parametrize("batch", range(10))
def test_many_seeds_with_several_models(batch: int) -> None:
    _run(BASE + 2_000_000 + batch * BATCH, BATCH, "--mode", "models", "--nodes", "5", "--watch-s", "70")


@pytest.mark.slow
def test_a_seed_with_the_rooms_list() -> None:
    assert all(row["changes"] and row["answered"] for row in _run(BASE, 1, "--mode", "list", *SMALL))


@pytest.mark.soak
@pytest.mark.parametrize("batch", range(20))
def test_many_seeds_with_the_rooms_list(batch: int) -> None:
    _run(BASE + 3_000_000 + batch * BATCH, BATCH, "--mode", "list", "--nodes", "5")


@pytest.mark.slow
def test_seeds_with_small_disks() -> None:
    assert all(row["answered"] and row["faults"] for row in _run(BASE, 5, *DISKS))


@pytest.mark.soak
@pytest.mark.parametrize("batch", range(50))
def test_many_seeds_with_small_disks(batch: int) -> None:
    _run(BASE + 4_000_000 + batch * BATCH, BATCH, *DISKS)


@pytest.mark.slow
def test_seeds_with_bad_wifi() -> None:
    assert all(row["answered"] and row["faults"] for row in _run(BASE, 2 * BATCH, *WIFI))


@pytest.mark.slow
def test_a_step_right_behind_a_question_about_its_progress_is_not_lost() -> None:
    assert all(row["answered"] for row in _run(1439, 1, *WIFI))


@pytest.mark.slow
def test_a_step_right_behind_the_end_of_an_earlier_attempt_is_not_lost() -> None:
    assert all(row["answered"] for row in _run(159657216, 1, *WIFI))


@pytest.mark.slow
def test_a_request_that_has_just_begun_on_a_spare_moves_to_the_returned_node_at_once() -> None:
    assert all(row["back to memory"] for row in _run(41593188, 1, *WIFI))


@pytest.mark.soak
@pytest.mark.parametrize("batch", range(50))
def test_many_seeds_with_bad_wifi(batch: int) -> None:
    _run(BASE + 5_000_000 + batch * BATCH, BATCH, *WIFI)


@pytest.mark.slow
def test_seeds_with_long_chats() -> None:
    assert all(row["answered"] and row["faults"] for row in _run(BASE, 5, *LONG))


@pytest.mark.soak
@pytest.mark.parametrize("batch", range(20))
def test_many_seeds_with_long_chats(batch: int) -> None:
    _run(BASE + 6_000_000 + batch * BATCH, BATCH, *LONG)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [25, 76, 111, 148, 173, 181, 605, 726])
def test_a_household_that_lost_or_recomputed_a_chat(seed: int) -> None:
    assert all(row["faults"] for row in _run(seed, 1, *HOUSEHOLD))


@pytest.mark.soak
@pytest.mark.parametrize(
    "seed", [60, 90, 98, 101, 119, 155, 165, 168, 185, 188, 199, 311, 444, 564, 594, 600, 655, 660]
)
def test_more_households_that_lost_or_recomputed_a_chat(seed: int) -> None:
    assert all(row["faults"] for row in _run(seed, 1, *HOUSEHOLD))


@pytest.mark.soak
@pytest.mark.parametrize("seed", [213, 223, 309, 552, 683, 716, 744, 812])
def test_households_whose_context_another_model_had_taken(seed: int) -> None:
    assert all(row["faults"] for row in _run(seed, 1, *HOUSEHOLD))


@pytest.mark.slow
def test_a_seed_in_which_a_file_of_the_cache_became_another_conversations() -> None:
    _run(230117824, 1, *SMALL)


@pytest.mark.slow
def test_a_seed_in_which_a_spare_was_dropped_and_announced_without_end() -> None:
    _run(1, 1, "--mode", "list", *SMALL, "--nodes", "3")


@pytest.mark.slow
def test_a_seed_in_which_a_model_was_loaded_before_another_had_given_up_its_memory() -> None:
    _run(784, 1, "--mode", "models", *SMALL, "--nodes", "3")


@pytest.mark.slow
def test_a_seed_in_which_three_nodes_must_move_to_close_a_gap() -> None:
    _run(10105, 1, *SMALL, "--nodes", "3")


@pytest.mark.slow
def test_a_seed_in_which_a_request_waited_for_a_node_that_came_back_too_busy_to_be_verified() -> None:
    _run(216296265, 1, "--mode", "long", "--faults-s", "20")


@pytest.mark.slow
def test_a_seed_repeats() -> None:
    first, again = (_run(BASE, 1, *SMALL)[0] for _ in range(2))
    assert (first["trace"], first["simulated_s"]) == (again["trace"], again["simulated_s"])


@pytest.mark.soak
@pytest.mark.parametrize("batch", range(200))
def test_many_seeds(batch: int) -> None:
    _run(BASE + 1_000_000 + batch * BATCH, BATCH, *(() if batch % 10 == 0 else SMALL))
