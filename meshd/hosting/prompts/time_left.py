"""Estimates the remaining time of a prefill, in seconds.

A token attends to all earlier tokens, so its cost grows linearly with its position. The line is fitted to the completed
chunks by least squares, with a prior slope from the model's architecture. There is no estimate before a chunk has been
timed: a node's advertised speed comes from one block at start-up, when the node is cold and busy, and may be off by a
factor of ten.
"""

from __future__ import annotations

from typing import Final

from meshd.models.sizes.kv_budget import RecurrentSpec, WindowedSpec
from meshd.vocabulary import ModelSpec

_DOUBLING_WIDTHS: Final = 4  # On a CPU, a token's cost doubles at a position of about this many times the hidden size.
# A line is fitted to the prefill time per token against its position. In that fit, the slope predicted from the model's
# architecture has the same weight as 1,500 measured tokens.
_PRIOR_WEIGHT: Final = 1500**3 / 12
# A prefill counts as stalled once a chunk has taken this many times its expected duration, and at least `_OVERDUE_S`.
_OVERDUE_CHUNKS: Final = 4
_OVERDUE_S: Final = 10.0


def cost_growth_per_token(spec: ModelSpec) -> float:
    """Return how much each preceding token adds to a token's prefill time, as a fraction of the first token's time."""
    if spec.dtype == "hash":
        return 0.0
    attending = spec.num_layers
    if isinstance(spec, WindowedSpec):
        attending -= len(spec.window.layers)
    elif isinstance(spec, RecurrentSpec):
        attending = spec.state_bytes.count(0)
    return attending / spec.num_layers / (_DOUBLING_WIDTHS * spec.hidden_size)


class PrefillPace:
    """Estimates the remaining time of a prefill from the speed of its completed chunks.

    ``read`` is the token position at which the prefill starts. ``slowing`` is the expected growth of the cost per
    token, from `cost_growth_per_token`.
    """

    def __init__(self, read: int, now: float, *, slowing: float) -> None:
        self._read = read
        self._read_at = now
        self._slowing = slowing
        self._chunk_tokens = 0  # This is the size of the largest chunk so far.
        # These running sums feed the least-squares fit.
        self._tokens = 0
        self._seconds = 0.0
        self._positions = 0.0
        self._squares = 0.0
        self._products = 0.0

    def advance(self, read: int, now: float) -> None:
        """Record that the prefill has reached position ``read``. The first chunk is not timed, as it may have been queued."""
        tokens = read - self._read
        if tokens <= 0:
            return
        seconds = now - self._read_at
        middle = read - tokens / 2
        if self._chunk_tokens:
            self._tokens += tokens
            self._seconds += seconds
            self._positions += tokens * middle
            self._squares += tokens * middle**2
            self._products += seconds * middle
        self._chunk_tokens = max(self._chunk_tokens, tokens)
        self._read = read
        self._read_at = now

    def left_s(self, tokens: int, now: float) -> float | None:
        """Return the seconds until ``tokens`` positions are done, or None if no chunk has been timed or the prefill has
        stalled.
        """
        if not self._tokens:
            return None
        chunk_s = self._until_s(self._read + self._chunk_tokens)
        waited_s = now - self._read_at
        if waited_s > max(_OVERDUE_S, _OVERDUE_CHUNKS * chunk_s):
            return None
        return max(0.0, self._until_s(tokens) - min(waited_s, chunk_s))

    def _until_s(self, end: int) -> float:
        first_s, slope = self._line()
        return (end - self._read) * (first_s + slope * (self._read + end) / 2)

    def _line(self) -> tuple[float, float]:
        """Return the fitted line: the seconds per token at position 0, and the increase per position.

        Neither value is negative.
        """
        mean_s = self._seconds / self._tokens
        middle = self._positions / self._tokens
        expected = mean_s * self._slowing / (1 + self._slowing * middle)
        covariance = self._products - self._seconds * middle
        variance = self._squares - self._positions * middle
        fitted = (covariance + _PRIOR_WEIGHT * expected) / (variance + _PRIOR_WEIGHT)
        slope = min(max(fitted, 0.0), mean_s / middle)
        return mean_s - slope * middle, slope
