"""A prompt beyond the context is refused before any hop; one just below it is answered to the context's end."""

import pytest

from meshd.inference.hash_engine import reference
from tests.sim.models.rooms import refusal, sees
from tests.sim.whole.asking import call
from tests.sim.whole.models import story

CONTEXT = 8192


@pytest.mark.slow
@story
async def test_beyond_at_and_below_the_limit(script):
    def was_routed():
        return any(line.split()[2] == "route" for line in script.room.trace)

    for layers in ("0..1", "1..2") * 2:
        script.add(200, "--layers", layers, models=(2,))
    entry = script.add(0, models=(2,))
    await sees(entry, (0, 1, 2), (1, 2, 2))
    for path, asked in (
        ("/chain", {"prompt": "x" * 9000}),
        ("/v1/completions", {"model": "hash:2", "prompt": "x" * 9000}),
        ("/v1/chat/completions", {"model": "hash:2", "messages": [{"role": "user", "content": "x" * 9000}]}),
    ):
        error = await refusal(entry, path, asked)
        assert (error.status, error.code) == (400, "context_length_exceeded")
    assert not was_routed()

    prompt = "y" * (CONTEXT - 2)
    answer = await call(entry, "/chain", {"prompt": prompt, "max_tokens": 100})
    assert was_routed()
    assert answer["finish_reason"] == "length"
    assert answer["tokens"] == reference(tuple(prompt.encode()), 2, 2)
    assert answer["usage"]["prompt_tokens"] == CONTEXT - 2
