"""A worker's use of the model's own draft head: the memory that it may take, and its guesses after each run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from meshd.inference.engine import MAX_DRAFTS, Choice, Ran, Run
from meshd.inference.worker.stage import Array, Drafter
from meshd.vocabulary import SessionId

_CONTEXT_STEP: Final = 1024  # tokens; a shorter context is no use
MOST_HELD: Final = MAX_DRAFTS  # guesses of one chain that may come true before it is made anew


@dataclass(slots=True)
class GuessChain:
    """A head's guesses of the ``tokens`` from position ``start`` on. ``held`` earlier ones have come true.

    They stay while they hold, since the entry has sent them. But each is made from the head's own hidden state for the one
    before, which drifts from the model's. So a chain ends after `MOST_HELD`.
    """

    start: int = 0
    tokens: list[int] = field(default_factory=list)
    held: int = 0

    def advance(self, drawn: Sequence[Choice]) -> None:
        """Keep the guesses behind the ``drawn`` tokens if those were guessed, and else none."""
        count = len(drawn)
        holds = drawn[0].position == self.start and [choice.token for choice in drawn] == self.tokens[:count]
        self.start = drawn[-1].position + 1
        self.tokens = self.tokens[count:] if holds and self.held + count <= MOST_HELD else []
        self.held = self.held + count if self.tokens else 0


class HeadDrafting:
    """Drafts tokens with the model's own draft head.

    The head is paid from the sessions' budget, and is loaded only while that leaves ``least_tokens`` of context.
    """

    def __init__(self, drafter: Drafter, vocab_size: int, least_tokens: int) -> None:
        self._drafter = drafter
        self._vocab_size = vocab_size
        self._least_tokens = least_tokens
        self._cure = ""

    @property
    def warning(self) -> str:
        """Why the head does not speed answers up, or ""."""
        return self._drafter.warning + self._cure

    def fit(self, kv_bytes: int, tokens_in: Callable[[int], int]) -> int:
        """Load or unload the head for a new budget, and return the bytes that are left for sessions."""
        rest_bytes = kv_bytes - self._drafter.size_bytes
        rest_tokens = tokens_in(rest_bytes) if rest_bytes > 0 else 0
        fits = rest_tokens >= self._least_tokens
        context = rest_tokens - rest_tokens % _CONTEXT_STEP
        self._cure = f"; `--context {context}` on this node frees memory for it" if context and not fits else ""
        loaded = self._drafter.use(fits=fits)
        return rest_bytes if loaded else kv_bytes

    def split(self, output: Array) -> tuple[Array, Array]:
        """Divide a step's rows into their logits and the hidden states that the head reads."""
        return output[:, : self._vocab_size], output[:, self._vocab_size :]

    def guess(
        self, run: Run, choices: Sequence[Choice], hidden: Sequence[Array], state: object
    ) -> tuple[tuple[int, ...], float]:
        """Return the tokens that may follow ``choices``, and the milliseconds that one guess takes."""
        drafts = self._drafter.guesses(run, choices, hidden, state)
        return drafts, self._drafter.guess_ms

    def guess_on(self, run: Run, state: object) -> Ran:
        """Answer a run without rows, which asks for further guesses."""
        drafts = self._drafter.more_guesses(run, state)
        return Ran(drafts=drafts, draft_ms=self._drafter.guess_ms)

    def drop(self, session: SessionId) -> None:
        """Forget an ended session."""
        self._drafter.drop(session)
