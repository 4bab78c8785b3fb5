"""A chat through real workers."""

from dataclasses import replace
from random import Random

from meshd.chain.drafts.lookup import LookupDrafts
from meshd.chain.request import GenerationRequest
from meshd.inference.engine import Sampling


async def chat(room):
    """The last answer of a chat, and that of the same prompt read in blocks. `test_prefix_torch.py` runs it too."""
    rng, history, answers = Random(1), (), ()
    room.drafts = lambda _request: LookupDrafts()
    # The question's length, the answer's, and how many of its last tokens come back as others.
    for number, (asked, said, changed) in enumerate([(21, 30, 0), (70, 23, 9), (1, 12, 0), (9, 4, 0)]):
        prompt = (*history, *rng.choices(range(3, 90), k=asked))
        request = GenerationRequest(prompt, said, Sampling(logprobs=3), answers=answers)
        warm, cold = await room.ask(request), await room.ask(replace(request, tenant=f"cold {number}"))
        assert warm.choices == cold.choices
        assert cold.finished.cached_tokens == 0
        assert warm.finished.cached_tokens >= len(history) - (9 if number == 2 else 1)
        tokens = [choice.token ^ (at >= said - changed) for at, choice in enumerate(warm.choices)]
        history, answers = (*prompt, *tokens), (*answers, (len(prompt), len(prompt) + said))
    return warm.choices, (await room.ask(replace(request, tenant="blocks", answers=None))).choices
