"""The send window of one request: which positions are acknowledged, and which steps may be sent next.

This module is pure, and times are monotonic seconds.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from meshd.chain.drafts.pipeline import Pipeline
from meshd.chain.effects import Send
from meshd.chain.steps import WINDOW_ROWS, Attempt, StepBuilder
from meshd.chain.transcript import BLOCK_TOKENS
from meshd.inference.images import cut_after
from meshd.links.codec import MAX_POSITION
from meshd.vocabulary import Route

MAX_STEP_TIMEOUT_S: Final = 86_400.0  # A step waits at a hop for at most this long, whatever the request's deadline.


class StepWindow:
    """Splits a request's tokens into steps, and limits how many tokens are in flight.

    ``chunk_rows`` is the number of tokens per step, and ``window_rows`` is the limit on unacknowledged tokens.
    ``expires`` is the request's deadline, which the steps pass on to the stages.
    """

    def __init__(
        self, steps: StepBuilder, pipeline: Pipeline, *, chunk_rows: int, window_rows: int, expires: float
    ) -> None:
        self.acked = 0  # The exit stage has acknowledged this many positions.
        # Prefill pauses at these token positions, so that other requests can reuse the prefix up to there.
        self.forks: list[int] = []
        self._steps = steps
        self._pipeline = pipeline
        self._chunk_rows = chunk_rows
        self._window_rows = window_rows
        self._expires = expires
        self._computed_on: Route = ()  # This is the route that acknowledged the highest token position.

    @property
    def is_in_prefill(self) -> bool:
        return self.acked < self._steps.prompt_len

    @property
    def unfinished(self) -> Route:
        """The route that has computed part of the prompt, or an empty tuple once prefill is complete."""
        return self._computed_on if self.is_in_prefill else ()

    @property
    def most_ahead(self) -> int:
        """The maximum number of tokens by which the first hop can be ahead of the exit stage."""
        return self._window_rows + self._chunk_rows

    def skip_to(self, position: int) -> None:
        """Start at ``position``, because the hops have cached everything before it."""
        self.acked = position

    def confirm(self, position: int, attempt: Attempt | None) -> None:
        """Record that the exit stage has reached ``position``, and on which route if ``attempt`` is known."""
        self.acked = position
        if attempt is not None:
            self._computed_on = attempt.route

    def pause_at(self, forks: Iterable[int]) -> None:
        """Set the prompt positions at which sending pauses."""
        self.forks = [fork for fork in forks if fork < self._steps.prompt_len]

    def is_paused(self, attempt: Attempt) -> bool:
        """Return whether ``attempt`` has reached a position at which prefill pauses."""
        return not attempt.dead and attempt.sent == self.acked and self.acked in self.forks

    def rows_ahead(self, attempt: Attempt) -> int:
        """Return the number of tokens that are in flight or must be replayed, not counting the one token of a decode step."""
        under_way = min(attempt.unacked[-1].end, len(self._steps.ids)) - self.acked if attempt.unacked else 0
        # The count determines a timeout, and a smaller send window does not make prefill faster. So count the tokens
        # that would be in flight with the default window.
        if under_way:
            under_way = max(under_way, min(self._steps.prompt_len - self.acked, WINDOW_ROWS))
        return max(0, under_way - 1) + attempt.replayed

    def send_known(self, attempt: Attempt, now: float) -> list[Send]:
        """Return the prefill and decode steps that the window allows. The last may carry draft tokens."""
        sends = []
        fork = min((fork for fork in self.forks if fork >= attempt.sent), default=MAX_POSITION)
        end = min(len(self._steps.ids), fork)
        while attempt.sent < min(end, self.acked + self._window_rows) and self._pipeline.window(attempt, now):
            n = min(self._chunk_rows - attempt.sent % self._chunk_rows, end - attempt.sent)
            # Recurrent state is checkpointed only at the end of a step. End this step one cache block before the end of
            # the shared prefix (``fork``), so that there is a checkpoint at that position too.
            if attempt.sent < fork - BLOCK_TOKENS:
                n = min(n, fork - BLOCK_TOKENS - attempt.sent)
            n = cut_after(self._steps.spans, attempt.sent + n) - attempt.sent
            sends.append(self._send(attempt, attempt.sent, n, now))
        return sends

    def send_speculative(self, attempt: Attempt, now: float) -> list[Send]:
        """Return the speculative steps that may follow those in flight."""
        sends = []
        while draft := self._pipeline.follow(attempt):
            sends.append(self._send(attempt, attempt.sent + len(attempt.guesses) - len(draft), 0, now))
        return sends

    def _send(self, attempt: Attempt, start: int, n: int, now: float) -> Send:
        remaining_s = min(MAX_STEP_TIMEOUT_S, self._expires - now)
        draft = tuple(attempt.guesses)
        head = self._pipeline.drafts_wanted(attempt)
        step = self._steps.step(attempt.number, attempt.route, start, n, remaining_s, guess=draft, head=head)
        attempt.record(step, now)
        return Send(attempt.route[0].node_id, step)
