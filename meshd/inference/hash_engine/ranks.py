"""The test model's token distribution. It mirrors `worker.decoding.sampling`, with ranks instead of logits.

The greedy id has rank 0, and each further rank is less likely by a constant factor. The decay is slow, so a wrong seed
or position rarely gives the right token by chance. Temperature, top_k, top_p and min_p apply in that order, and
logprobs are reported before any of them. Penalties are mixed into the digest (`arithmetic.py`). This module does no
I/O.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from functools import lru_cache
from itertools import accumulate
from typing import Final

from meshd.inference.engine import Sampling

# The test model samples only printable ASCII characters, starting at this token id (the space).
FIRST_ID: Final = 32
RANKS: Final = 95  # There is one rank for each printable ASCII character.
_LOGIT_STEP: Final = 0.125  # The logits of adjacent ranks differ by this much.
_LOG_NORMALISER: Final = math.log(math.fsum(math.exp(-_LOGIT_STEP * rank) for rank in range(RANKS)))


def logprob(rank: int) -> float:
    """Return the log-probability of the token at ``rank``, before temperature and sampling filters apply."""
    return -_LOGIT_STEP * rank - _LOG_NORMALISER


def sample_rank(sampling: Sampling, noise: bytes) -> int:
    """Sample a rank using 8 uniformly random bytes of ``noise``. The temperature must not be 0."""
    sums = _cumulative_weights(sampling.temperature, sampling.top_k, sampling.top_p, sampling.min_p)
    uniform = (int.from_bytes(noise) >> 11) * 2.0**-53
    return min(bisect_right(sums, uniform * sums[-1]), len(sums) - 1)


@lru_cache(maxsize=64)
def _cumulative_weights(temperature: float, top_k: int, top_p: float, min_p: float) -> tuple[float, ...]:
    """Return the cumulative weights of the ranks that pass the sampling filters. Rank 0 always passes."""
    weights = [math.exp(-_LOGIT_STEP * rank / temperature) for rank in range(min(top_k or RANKS, RANKS))]
    reached = [0.0, *accumulate(weights)]
    # Keep a rank if the total probability of the more likely ranks is below top_p.
    kept = sum(before < top_p * reached[-1] for before in reached[:-1]) if top_p < 1.0 else len(weights)
    sums = [total for total, weight in zip(reached[1:], weights[: max(1, kept)], strict=False) if weight >= min_p]
    return tuple(sums)


def ranked(greedy: int, rank: int) -> int:
    """Return the token id at ``rank`` in the order of likelihood, where ``greedy`` has rank 0."""
    return FIRST_ID + (greedy - FIRST_ID + rank) % RANKS
