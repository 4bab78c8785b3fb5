"""The bound on a response that is built in memory: it grows with choices, tokens and logprobs together. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from meshd.errors import CallerError

MAX_LOGPROBS: Final = 1 << 19  # each token's own, and those of its alternatives; about 100 bytes each
MAX_PLAIN_TOKENS: Final = 1 << 23


def most_answer_tokens(echoed: Sequence[int], n: int, logprobs: int | None, *, stream: bool) -> int | None:
    """Return how many tokens each choice may have; None for any number. Raises CallerError if the prompts alone are too many.

    ``echoed`` has for each prompt the tokens that the response repeats. A stream holds only one echoed prompt at a time.
    """
    most = MAX_PLAIN_TOKENS if logprobs is None else MAX_LOGPROBS // (logprobs + 1)
    choices, fixed = (1, max(echoed)) if stream else (n * len(echoed), n * sum(echoed))
    if fixed + choices > most:
        cure = "ask for fewer logprobs" if stream else "ask for fewer prompts, choices or logprobs, or set stream"
        raise CallerError(
            f"the response would repeat {fixed} tokens, and with these logprobs it may hold {most}: {cure}",
            param="echo",
        )
    return None if stream else (most - fixed) // choices
