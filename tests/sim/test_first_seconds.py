"""Requests in the first seconds of a node: what it does not know yet is waited for. Whole daemons on the simulator's clock."""

from unittest import mock

import pytest
import trio

from meshd.errors import ModelNotFound
from meshd.hosting.replica import serving
from tests.sim.whole.asking import call
from tests.sim.whole.models import story

FIRST = "hash:12"
CHAT = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1, "stream": False}
UNNAMED = {
    "/chain": {"prompt": "Hi"},
    "/v1/completions": {"prompt": "Hi", "max_tokens": 1},
    "/v1/chat/completions": CHAT,
    "/v1/messages": CHAT,
    "/v1/responses": {"input": "Hi", "max_output_tokens": 16},
    "/api/chat": CHAT | {"options": {"num_predict": 1}},
}


def slow_trial():
    """The first model takes five seconds to try its device."""
    place = serving.place

    async def slowly(config, local, processor):
        await trio.sleep(5 * (local.spec.name == FIRST))
        return await place(config, local, processor)

    return mock.patch.object(serving, "place", slowly)


@pytest.mark.slow
@story
async def test_the_first_model_answers_although_another_loads_sooner(script):
    answered = {}

    async def ask(path):
        answered[path] = (await call(device, path, UNNAMED[path]))["model"]

    with slow_trial():
        device = script.add(400, models=(12, 11))
        await trio.sleep(2)
        async with trio.open_nursery() as nursery:
            for path in UNNAMED:
                nursery.start_soon(ask, path)
    assert answered == dict.fromkeys(UNNAMED, FIRST)


@pytest.mark.slow
@story
async def test_a_model_is_shown_at_every_moment_of_its_start(script):
    with slow_trial():
        device, _ = (script.add(100, models=(12,)) for _ in range(2))
        await script.until(lambda: device.daemon)
        while not script.room.replicas(12):
            assert (await call(device, "/api/show", {"model": FIRST}))["model_info"]["mesh.vocab_size"]
            assert (await call(device, f"/v1/models/{FIRST}"))["id"] == FIRST
            await trio.sleep(0.1)


@story
async def test_a_request_without_a_prompt_waits_for_the_load(script):
    with slow_trial():
        device = script.add(400, models=(12,))
        await script.until(lambda: device.daemon)
        assert (await call(device, "/api/generate", {"model": FIRST}))["done"]
    assert script.room.replicas(12)


@story
async def test_a_model_of_a_neighbour_is_not_denied_before_that_is_heard(script):
    await script.answered(await started(script, 12), 12)
    device = await started(script, 11)
    assert (await call(device, "/v1/chat/completions", CHAT | {"model": FIRST}))["model"] == FIRST
    with pytest.raises(ModelNotFound):
        await call(device, "/api/show", {"model": "nobody-has-this"})


async def started(script, layers):
    device = script.add(400, models=(layers,))
    while device.daemon is None:
        await trio.sleep(0.001)
    return device
