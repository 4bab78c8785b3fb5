"""Two replicas of the whole rehearsal model share an answer, with no setting but the draft. Whole daemons, simulated."""

from functools import partial

import pytest
import trio

from meshd.inference.hash_engine import reference
from tests.sim.models.rooms import sees
from tests.sim.whole.asking import Attempt, Wish, call
from tests.sim.whole.models import story

MODEL = "hash:8,step_ms=100"
PROMPT = "Once upon a time"
TOKENS = 40
WANT = reference(tuple(PROMPT.encode()), TOKENS, 8)
TRIES = 20  # the bandit may take one node


async def is_shared(entry):
    answer = await call(entry, "/chain", {"prompt": PROMPT, "max_tokens": TOKENS})
    assert answer["tokens"] == WANT
    return len(answer["route"]) == 2 and answer["drafts"]["accepted"] > 0


async def is_shared_and_survives_a_kill(script, entry):
    wish = Wish(1, PROMPT, TOKENS, 8, deadline_s=60.0)
    attempt = Attempt(wish, entry, trio.current_time(), trio.current_time())
    async with trio.open_nursery() as nursery:
        nursery.start_soon(attempt.run)
        with trio.fail_after(5.0):
            while not attempt.route:
                await trio.sleep(0.01)
        if shared := len(attempt.route) == 2:
            await script.room.devices[attempt.route[0]["name"]].kill()
    assert wish.final["tokens"] == WANT
    assert len(wish.final["recoveries"]) >= shared
    return shared


async def once(happens, *arguments):
    for _ in range(TRIES):
        if await happens(*arguments):
            return True
    return False


@pytest.mark.slow
@pytest.mark.parametrize("model", [MODEL, f"{MODEL},recurrent=1"])
def test_two_replicas_share_an_answer_and_one_finishes_it_alone(model):
    story(partial(share_and_lose_one, model=model))()


async def share_and_lose_one(script, model):
    entry = script.add(0, "--model", model, "--draft", "hash:right=87", models=())
    for _ in range(2):
        script.add(1100, "--model", model, "--layers", "0..8", models=())
    await sees(entry, (0, 8, 2))
    assert await once(is_shared, entry)
    assert len((await call(entry, "/chain", {"prompt": PROMPT, "max_tokens": 9, "drafts": False}))["route"]) == 1
    assert await once(is_shared_and_survives_a_kill, script, entry)
