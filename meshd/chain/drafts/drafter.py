"""The interface to a draft model, and its local implementation. See also `remote_drafter.py`.

The draft model uses the request's sampling settings. Sampling noise depends only on the seed, position and token id, so
it usually samples the same token as the target model at any temperature. If the text exceeds its context, it keeps the
first few tokens and the most recent part.
"""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Annotated, Final, Protocol

from msgspec import Meta

from meshd.chain.steps import pack_ids
from meshd.errors import NeedRows
from meshd.inference.engine import Choice, Engine, Opening, Run, Sampling
from meshd.inference.supervisor import compute
from meshd.links.codec import Amount, Count, Packed, Position, TokenId
from meshd.vocabulary import SessionId

# This many leading tokens are kept when the text is truncated, because they act as attention sinks (Xiao et al., 2023).
ATTENTION_SINK_TOKENS: Final = 16
_ENGINE_CALL_S: Final = 0.0003  # Each call to the engine process is assumed to add this much latency.
# The latency estimate decays by this factor per token, so that a slow drafter is eventually retried.
_LATENCY_DECAY: Final = 0.998
# This is the weight of a new sample in the moving average of the drafting latency.
_EWMA_WEIGHT: Final = 0.25
# A latency sample is capped at this multiple of the current estimate, since it may include a one-off wait for a CPU
# core.
_MAX_SAMPLE_RATIO: Final = 2.0


class BeginLine(Packed, frozen=True):
    """The message that starts drafting for a request, with its prompt length and sampling settings.

    ``tenant`` is the value from `tenant_key` that keeps different clients' prefix caches apart.
    """

    KIND = "draft.begin"

    tenant: Annotated[str, Meta(max_length=128)]
    prompt_len: Position
    sampling: Sampling


class DraftToken(Packed, frozen=True):
    """A token proposed by the draft model.

    ``seq`` is the number of `DraftSequence.change` calls that preceded it, and identifies stale results. ``compute_ms``
    is 0 if the forward pass processed more than one token.
    """

    KIND = "draft.guess"

    seq: Count
    token: TokenId
    compute_ms: Amount


class DraftSequence(Protocol):
    """The token sequence that a draft model continues for one request: committed tokens, then draft tokens.

    Its methods raise MeshdError.
    """

    async def change(self, keep: int, ids: Sequence[int]) -> None:
        """Truncate the sequence to ``keep`` tokens, and append ``ids``."""
        ...

    async def guess(self) -> DraftToken:
        """Compute the next draft token. It may be cancelled."""
        ...

    def close(self, *, failed: bool = False) -> None:
        """Release the sequence. ``failed`` is True if the drafter raised an error or timed out."""
        ...


class DraftLatency:
    """An estimate of the seconds that a draft model needs per token, when a CPU core is available to it.

    The estimate includes ``way_s``, the network round-trip time.
    """

    def __init__(self, compute_s: float, way_s: float = 0.0) -> None:
        self._way_s = way_s + _ENGINE_CALL_S
        self.seconds = compute_s + self._way_s

    def took(self, compute_s: float) -> None:
        self.seconds += _EWMA_WEIGHT * (min(self._way_s + compute_s, _MAX_SAMPLE_RATIO * self.seconds) - self.seconds)

    def fade(self) -> None:
        """Lower the estimate slightly. Call this once per generated token."""
        self.seconds = max(self._way_s, _LATENCY_DECAY * self.seconds)


class ModelDrafter(Protocol):
    """The interface of a local or remote draft model. ``closed`` is True once the model is unavailable."""

    time: DraftLatency
    closed: bool

    def line(self, begin: BeginLine) -> DraftSequence: ...


class LocalDrafter:
    """A draft model that is loaded on this node.

    ``vocab_size`` is that of the target model, and ``token_of`` extracts the draft token from a sampling result.
    """

    def __init__(
        self, engine: Engine, vocab_size: int, token_of: Callable[[Choice], int] = attrgetter("token")
    ) -> None:
        self.engine, self.vocab_size, self.token_of = engine, vocab_size, token_of
        self.time = DraftLatency(engine.info.layer_ms_1 * len(engine.info.layers) / 1000.0)
        self.closed = self.has_drafted = False

    def line(self, begin: BeginLine) -> LocalSequence:
        return LocalSequence(self, begin)

    def close(self) -> None:
        """Mark the drafter as closed, before its model is unloaded."""
        self.closed = True


def left_out(length: int, context: int) -> int:
    """Return how many tokens of a text to skip so that it fits the draft model's ``context``.

    The number grows in large steps, because each change repeats the prefill of the remaining tokens.
    """
    step = max(1, context * 2 // 3)
    return max(0, -(-(length - context) // step)) * step


class LocalSequence:
    """A `DraftSequence` that is extended by a draft model on this node, using one engine session."""

    def __init__(self, drafter: LocalDrafter, begin: BeginLine) -> None:
        self.ids: list[int] = []
        self._drafter, self._begin = drafter, begin
        self._session: SessionId | None = None
        self._seq = self._left_out = 0
        self._have = 0  # This counts the positions that the engine has computed.

    async def change(self, keep: int, ids: Sequence[int]) -> None:
        self.ids[keep:], self._seq = ids, self._seq + 1
        self._have = min(self._have, max(0, keep - self._left_out))
        if (skipped := left_out(len(self.ids), self._drafter.engine.info.spec.context)) > self._left_out:
            self.close()
            self._left_out = skipped

    async def guess(self) -> DraftToken:
        drafter, begin = self._drafter, self._begin
        engine, prompt_len = (
            drafter.engine,
            min(begin.prompt_len, max(ATTENTION_SINK_TOKENS, begin.prompt_len - self._left_out)),
        )
        if self._session is None:
            self._session, self._have = SessionId(secrets.token_hex(16)), 0
            prompt = pack_ids(self._read(0)[:prompt_len])
            self._have, _ = await engine.open(Opening(self._session, engine.info.layers, begin.tenant, prompt, 0))
        while True:
            self._have = max(0, min(self._have, len(self.ids) - self._left_out - 1))
            rows = self._read(self._have)
            run = Run(
                session=self._session,
                layers=engine.info.layers,
                start=self._have,
                n=len(rows),
                emit=1,
                prompt_len=prompt_len,
                rows=pack_ids(rows),
                sampling=begin.sampling,
                history=tuple(self.ids[begin.sampling.history_start(begin.prompt_len, len(self.ids)) :])
                if begin.sampling.needs_history
                else (),
                left_out=self._left_out,
            )
            try:
                ran = await compute(engine, run)
            except NeedRows as error:
                self._have = min(self._have, error.have)
                continue
            self._have, drafter.has_drafted = run.start + run.n, True
            # Clamp the token id, because the draft model's vocabulary may be padded to a larger size than the target
            # model's.
            token = min(drafter.token_of(ran.choices[-1]), drafter.vocab_size - 1)
            return DraftToken(self._seq, token, ran.compute_ms if run.n == 1 else 0.0)

    def close(self, *, failed: bool = False) -> None:
        del failed  # The draft model's service monitors its process, so a failure needs no action here.
        if self._session is not None:
            self._drafter.engine.drop(self._session)
            self._session = None

    def _read(self, start: int) -> list[int]:
        """Return the draft model's input ids from its position ``start`` on, without the skipped tokens."""
        return self.ids[start:ATTENTION_SINK_TOKENS] + self.ids[max(start, ATTENTION_SINK_TOKENS) + self._left_out :]
