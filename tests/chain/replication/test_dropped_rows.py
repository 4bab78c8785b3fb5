"""Failover when the stages drop every logged row as soon as they may, as they do once their logs are full."""

from random import Random

import pytest

from meshd.inference.hash_engine import reference
from meshd.inference.hash_engine.stage import HashStage
from tests.chain.replication.rooms import BACK, ENTRY, FRONT, computed, over, room_of, virtual
from tests.chain.room import LAYERS

pytestmark = [pytest.mark.slow, pytest.mark.parametrize("recurrent", [False, True])]

PROMPT = tuple(Random(1).randbytes(5000))
TOKENS = 60


@pytest.fixture
def dropped(monkeypatch):
    """The positions before which rows have been dropped."""
    positions = [0]
    extend = HashStage._extend

    def dropping(stage, item):
        positions.append(item.replay_from)
        item.state.digests.log[: item.replay_from] = [b""] * item.replay_from
        return extend(stage, item)

    monkeypatch.setattr(HashStage, "_extend", dropping)
    return positions


async def rows_computed_after_killing(room, *victims):
    rows = computed(room)

    def strike(count):
        if count == 40:
            rows.clear()
            for victim in victims:
                room.kill(victim)

    out = await room.ask(ENTRY, over(1, 2, prompt=PROMPT, max_tokens=TOKENS), on_token=strike)
    assert out.tokens == reference(PROMPT, TOKENS, LAYERS)
    return sum(rows)


@virtual
async def test_a_single_failure_needs_no_dropped_row(dropped, recurrent):
    async with room_of(FRONT, BACK, BACK, recurrent=recurrent) as room:
        assert await rows_computed_after_killing(room, 2) <= 256
    assert max(dropped) > len(PROMPT) - 256


@pytest.mark.usefixtures("dropped")
@virtual
async def test_the_rows_are_recomputed_once_if_a_stage_and_its_standby_both_fail(recurrent):
    async with room_of(FRONT, BACK, BACK, recurrent=recurrent) as room:
        room.copying = None
        await room.add(4, BACK, step_ms=40.0)
        assert 2 * len(PROMPT) < await rows_computed_after_killing(room, 2, 3) < 2.1 * len(PROMPT)


@virtual
async def test_no_row_is_dropped_while_a_later_stage_has_no_standby(dropped, recurrent):
    async with room_of(FRONT, BACK, FRONT, recurrent=recurrent) as room:
        await rows_computed_after_killing(room)
    assert not any(dropped)
