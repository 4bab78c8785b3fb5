"""Layers that do not fit the memory a node gives: refused before anything is allocated, in words that say how much is missing.

Layers of 100 MB: 15 of them take 1500 MB, and with a fifth kept for KV 1875 MB are wanted.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import trio

from tests.rooms import daemon, one_line, ports
from tests.sim.models.rooms import refusal
from tests.sim.whole.asking import call
from tests.sim.whole.models import story

SETTLED_S = 6.0  # the election is over


@pytest.mark.daemon
def test_a_pinned_range_ends_the_start(tmp_path: Path) -> None:
    http, mesh = ports()
    flags = ["--model", "hash:30", "--layers", "15..30", "--capacity-mb", "1000", "--http", http, "--mesh", mesh]
    ran = daemon(*flags, home=tmp_path)
    assert ran.returncode == 1
    said = one_line(ran.stderr)
    assert "15..30" in said
    assert "MB" in said
    assert "Traceback" not in ran.stdout + ran.stderr


async def tight(script):
    """n1 holds 0..15; n2 would take anything, but gives less than one layer needs."""
    n1 = script.add(1875, "--model", "hash:30", "--layers", "0..15", models=())
    n2 = script.add(100, "--model", "hash:30", models=())
    await script.until(lambda: n1.layers)
    await trio.sleep(SETTLED_S)
    return n1, n2


@story
async def test_an_elected_node_says_why_it_holds_nothing(script):
    _, n2 = await tight(script)
    status = await call(n2, "/status")
    assert "MB" in status["reason"]
    assert status["state"] == "observer"
    assert status["layers"] is None


@story
async def test_the_neighbour_of_a_node_that_is_too_small_answers_at_once(script):
    n1, n2 = await tight(script)
    for device in (n1, n2, n1):
        began = trio.current_time()
        error = await refusal(device, "/chain", {"prompt": "anybody there?"})
        assert error.status == 503
        assert error.message.startswith("stage 15..30 unavailable")
        assert trio.current_time() - began < 1.0  # nothing is waited for
