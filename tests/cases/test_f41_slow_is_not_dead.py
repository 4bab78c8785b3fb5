"""A replica that takes seconds for a step is neither dead nor in everybody's way.

n2 takes 4 s for each forward, n3 its 5 ms. What is not told to go through n2 goes through n3; what is, ends late, or by its
own deadline under its own name; and n2 is asked again afterwards.
"""

import pytest
import trio

from tests.rooms import MODEL, PROMPT, expected
from tests.sim.models.rooms import names_on_route, refusal, sees
from tests.sim.whole.asking import call
from tests.sim.whole.models import story

pytestmark = pytest.mark.slow

THROUGH_THE_SLOW_ONE = {"prompt": PROMPT, "max_tokens": 1, "route": ["n1", "n2"]}


async def uneven(script):
    """Sixteen steps prove a shard, a minute of them for n2: that is admission's patience, not this case's."""

    def add(layers, model, *flags):
        return script.add(200, "--layers", layers, "--model", model, "--no-admit", *flags, models=())

    n1 = add("0..15", MODEL, "--route-explore-share", "0")
    add("15..30", "hash:30,step_ms=8000,layer_mb=1")
    n3 = add("15..30", MODEL)
    await sees(n1, (0, 15, 1), (15, 30, 2))
    return n1, n3


@story
async def test_others_go_on_while_one_waits(script):
    n1, _ = await uneven(script)
    late = []

    async def through_the_slow_one():
        late.append(await call(n1, "/chain", THROUGH_THE_SLOW_ONE))

    async with trio.open_nursery() as nursery:
        nursery.start_soon(through_the_slow_one)
        for _ in range(4):
            answer = await call(n1, "/chain", {"prompt": PROMPT, "max_tokens": 4})
            assert answer["tokens"] == expected(PROMPT, 4)
            assert names_on_route(answer) == ["n1", "n3"]
        assert not late  # they did not wait for it
    assert late[0]["tokens"] == expected(PROMPT, 1)


@story
async def test_a_deadline_is_named_and_a_slow_node_is_not_banned(script):
    n1, _ = await uneven(script)
    error = await refusal(n1, "/chain", {"prompt": "again", "route": ["n1", "n2"], "deadline_ms": 500})
    assert (error.status, error.code) == (504, "deadline_exceeded")
    assert (await call(n1, "/chain", THROUGH_THE_SLOW_ONE))["tokens"] == expected(PROMPT, 1)
    states = {peer["name"]: peer["state"] for peer in (await call(n1, "/mesh/peers"))["peers"]}
    assert states == {"n2": "alive", "n3": "alive"}


@story
async def test_with_nobody_faster_it_is_waited_for(script):
    n1, n3 = await uneven(script)
    await n3.kill()
    answer = await call(n1, "/chain", {"prompt": PROMPT, "max_tokens": 1})
    assert answer["tokens"] == expected(PROMPT, 1)
    assert names_on_route(answer) == ["n1", "n2"]
