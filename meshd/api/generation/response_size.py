"""Limits the size of responses built in memory, which grows with the product of choices, tokens and logprobs."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from meshd.errors import CallerError

# A response may hold this many log probabilities, counting sampled tokens and their top alternatives. Each takes about
# 100 bytes.
MAX_LOGPROBS: Final = 1 << 19
# A response without log probabilities may hold this many tokens in memory.
MAX_PLAIN_TOKENS: Final = 1 << 23


def max_tokens_per_choice(echoed: Sequence[int], n: int, logprobs: int | None, *, stream: bool) -> int | None:
    """Return the token limit per choice, or None for no limit. Raises CallerError if the echoed prompts are too long.

    ``echoed`` has the number of echoed tokens for each prompt. A stream holds only one echoed prompt in memory at a
    time.
    """
    most = MAX_PLAIN_TOKENS if logprobs is None else MAX_LOGPROBS // (logprobs + 1)
    choices, fixed = (1, max(echoed)) if stream else (n * len(echoed), n * sum(echoed))
    if fixed + choices > most:
        remedy = "ask for fewer logprobs" if stream else "ask for fewer prompts, choices or logprobs, or set stream"
        raise CallerError(
            f"the response would repeat {fixed} tokens, and with these logprobs it may hold {most}: {remedy}",
            param="echo",
        )
    return None if stream else (most - fixed) // choices
