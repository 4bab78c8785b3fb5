"""Manages a model's built-in draft head in a worker: its memory, and the draft tokens after each run."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

from meshd.inference.engine import MAX_DRAFTS, Choice, Ran, Run
from meshd.inference.worker.calls.messages import no_draft_head
from meshd.inference.worker.stage import Array, Drafter
from meshd.planning.live_memory import FALL_AFTER_S, Ceiling
from meshd.vocabulary import SessionId

# If the draft head does not fit in memory, a warning suggests a smaller ``--context``, rounded down to a multiple of
# this many tokens. Nothing is suggested below this length, which would be useless.
_CONTEXT_STEP: Final = 1024
# After this many consecutive draft tokens are accepted, the draft head restarts from the main model's hidden state,
# because its own hidden states drift.
MAX_ACCEPTED_PER_CHAIN: Final = MAX_DRAFTS


@dataclass(slots=True)
class DraftChain:
    """A draft head's pending draft ``tokens`` from position ``start``. ``held`` counts those already accepted.

    Pending tokens are kept as long as the model accepts the chain, because the entry node has already sent them.
    However, each is computed from the head's own previous hidden state, which drifts from the model's, so a chain ends
    after `MAX_ACCEPTED_PER_CHAIN` tokens.
    """

    start: int = 0
    tokens: list[int] = field(default_factory=list)
    held: int = 0

    def advance(self, drawn: Sequence[Choice]) -> None:
        """Remove the sampled tokens ``drawn`` from the front of the chain, or clear the chain if they do not match it."""
        count = len(drawn)
        holds = drawn[0].position == self.start and [choice.token for choice in drawn] == self.tokens[:count]
        self.start = drawn[-1].position + 1
        self.tokens = self.tokens[count:] if holds and self.held + count <= MAX_ACCEPTED_PER_CHAIN else []
        self.held = self.held + count if self.tokens else 0


class HeadDrafting:
    """Drafts tokens with the model's own draft head.

    The head's memory comes out of the KV budget, and it is loaded only while ``least_tokens`` of context remain. It is
    *withheld* while the machine is short of memory: unloaded, but still counted in that budget, so the context stays.
    """

    def __init__(self, drafter: Drafter, vocab_size: int, least_tokens: int) -> None:
        self._drafter = drafter
        self._vocab_size = vocab_size
        self._least_tokens = least_tokens
        self._remedy = ""
        self._is_loaded = False
        self._short_at: float | None = None  # While the head is withheld, this is the last time that memory was short.

    @property
    def resident_bytes(self) -> int:
        return self._drafter.size_bytes * self._is_loaded

    @property
    def warning(self) -> str:
        """The reason why the draft head does not speed up generation, or an empty string."""
        if self._short_at is not None:
            return no_draft_head("it stays unloaded while other programs need the memory")
        return self._drafter.warning + self._remedy

    def fit(self, kv_bytes: int, tokens_in: Callable[[int], int]) -> int:
        """Load or unload the head for a new budget, and return the bytes that are left for sessions."""
        rest_bytes = kv_bytes - self._drafter.size_bytes
        rest_tokens = tokens_in(rest_bytes) if rest_bytes > 0 else 0
        fits = rest_tokens >= self._least_tokens
        context = rest_tokens - rest_tokens % _CONTEXT_STEP
        self._remedy = f"; `--context {context}` on this node frees memory for it" if context and not fits else ""
        if fits and self._short_at is not None:
            return rest_bytes
        self._use(fits=fits)
        return rest_bytes if self._is_loaded else kv_bytes

    def follow(self, spare: Ceiling, now: float, *, is_idle: bool, make_space: Callable[[int], None]) -> None:
        """Withhold the head or load it again. ``spare`` is the memory that the running sessions leave.

        The head gives way after the cached chats, and before any weights are shed. It returns to an idle worker, once
        its memory has been available for as long as a shortage takes to lower the capacity. ``make_space`` must then
        evict cached chats for it.
        """
        size_bytes = self._drafter.size_bytes
        if self._short_at is None:
            if self._is_loaded and spare.session_bytes < size_bytes:
                self._use(fits=False)
                self._short_at = now
        elif spare.cache_bytes < size_bytes:
            self._short_at = now
        elif is_idle and now >= self._short_at + FALL_AFTER_S:
            make_space(size_bytes)
            self._use(fits=True)

    def _use(self, *, fits: bool) -> None:
        self._is_loaded = self._drafter.use(fits=fits)
        self._short_at = None

    def split(self, output: Array) -> tuple[Array, Array]:
        """Split a step's output into the logits and the hidden states that the draft head needs."""
        return output[:, : self._vocab_size], output[:, self._vocab_size :]

    def guess(
        self, run: Run, choices: Sequence[Choice], hidden: Sequence[Array], state: object
    ) -> tuple[tuple[int, ...], float]:
        """Return the draft tokens that follow ``choices``, and the milliseconds per draft token."""
        drafts = self._drafter.guesses(run, choices, hidden, state)
        return drafts, self._drafter.draft_token_ms

    def continue_drafting(self, run: Run, state: object) -> Ran:
        """Handle a request that has no input tokens and only asks for more draft tokens."""
        drafts = self._drafter.extend_draft(run, state)
        return Ran(drafts=drafts, draft_ms=self._drafter.draft_token_ms)

    def drop(self, session: SessionId) -> None:
        """Free the draft head's state for a finished session."""
        self._drafter.drop(session)
