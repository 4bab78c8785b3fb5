"""Runs a model's built-in draft head (multi-token prediction, MTP) on the exit stage.

This implements `worker.stage.Drafter`. The head is one extra block. Its input is a token and the hidden state that the
token was sampled from. Its output is the next token's logits and a hidden state for the next draft step. Its KV cache
holds only the tail of the response, because the exit stage does not know the prompt's token ids. As a result, nothing
has to be replicated or replayed for failover.

The head never affects the model's own output. Any error unloads it, and `warning` gives the reason. The module is
single-threaded.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

import numpy as np
from msgspec import structs

from meshd.errors import MeshdError
from meshd.inference.engine import MAX_DRAFTS, Choice, Run, Sampling
from meshd.inference.llama_engine.ggml import Array
from meshd.inference.llama_engine.gpu.split import GpuSplit
from meshd.inference.llama_engine.head_context import (
    CELLS,
    MAX_PENDING_ROWS,
    SESSIONS,
    HeadContext,
    HeadRow,
    PackedHeadContext,
)
from meshd.inference.llama_engine.kernels.native import Kernels
from meshd.inference.llama_engine.library import Model
from meshd.inference.llama_engine.library_log import GpuFailed
from meshd.inference.llama_engine.weights.slices import draft_head_slice
from meshd.inference.worker.calls.messages import no_draft_head
from meshd.inference.worker.decoding.sampling import draw
from meshd.inference.worker.decoding.suppression import suppressed_ids, without
from meshd.inference.worker.drafting import MAX_ACCEPTED_PER_CHAIN, DraftChain
from meshd.models.formats.manifest import read_facts, read_manifest
from meshd.models.formats.sidecars import DRAFT_HEAD
from meshd.models.gguf.architectures import GgufFacts, attention_layers, cached_values
from meshd.vocabulary import MB, LayerRange, ModelSpec, SessionId

# This many initial tokens always stay in the draft head's KV cache, as attention sinks (Xiao et al., 2023).
SINKS: Final = 4
# The draft head's KV cache also keeps this many of the most recent tokens.
WINDOW: Final = CELLS - SINKS - MAX_PENDING_ROWS - MAX_ACCEPTED_PER_CHAIN - MAX_DRAFTS
# The estimated time per draft token grows by at most this factor per step, so that one CPU stall does not distort it.
_MAX_DRAFT_TIME_GROWTH: Final = 1.1
# An acceptance rate below this causes a warning, once `_MIN_VERIFIED_DRAFTS` draft tokens have been verified.
_MIN_ACCEPTANCE_RATE: Final = 0.1
_MIN_VERIFIED_DRAFTS: Final = 50
# Warnings quote this speedup for a draft head on a dense model. It is what llama.cpp's users report.
_DENSE_SPEEDUP_TEXT: Final = "up to twice as fast"
# MoE models gain less, because each extra token reads different experts.
_MOE_SPEEDUP_TEXT: Final = "up to a quarter faster"


@dataclass(slots=True)
class HeadSession:
    """The draft head's state for one request.

    The head's KV cache holds the positions ``[first, cached)``, and ``waiting`` queues the inputs for the positions
    after them. ``guesses`` holds the current draft tokens. As long as those are accepted, drafting continues from their
    KV entries and the queue is not processed. ``last_draft`` is the input for the next draft step.
    """

    sequence: int
    first: int = 0
    cached: int = 0
    waiting: list[HeadRow] = field(default_factory=list)
    guesses: DraftChain = field(default_factory=DraftChain)
    last_draft: list[HeadRow] = field(default_factory=list)
    history: tuple[int, ...] = ()  # Sampling penalties use these token ids, which precede the draft tokens.
    borrowed: int = 0  # Gemma 4's draft head has copied the main model's KV cache up to this position.

    @property
    def end(self) -> int:
        return self.cached + len(self.waiting)

    def add(self, position: int, row: HeadRow) -> None:
        """Queue the draft head's input for ``position``, and discard any inputs at or after that position.

        llama.cpp requires consecutive positions, so a gap restarts the sequence.
        """
        if not self.first <= position <= self.end:
            self.first = self.cached = position
        self.cached = min(self.cached, position)
        self.waiting[position - self.cached :] = [row]
        if len(self.waiting) > MAX_PENDING_ROWS:
            del self.waiting[0]
            self.first = self.cached = self.cached + 1


class DraftHead:
    """The draft head (MTP) of the model in ``folder``, which runs alongside the model's last ``layers``.

    The head is not loaded until `use` is called. ``copied`` is true if those layers hold private copies of their
    weights, so that the head cannot share memory with them. On the CPU it uses the same ``kernels`` as they do.
    """

    def __init__(
        self, folder: Path, layers: LayerRange, *, threads: int, copied: bool, kernels: Kernels | None = None
    ) -> None:
        self.gpu = ""  # This names the GPU that runs the head, and is empty for the CPU.
        self.threads = threads
        self._copied = copied
        self._kernels = kernels
        self.size_bytes = 0
        self.draft_token_ms = 0.0
        self._context: HeadContext | None = None
        self._answers: dict[SessionId, HeadSession] = {}  # The least recently used session comes first.
        self._fault, self._fits = "", True
        self._tried = self._right = 0
        self._gain = _DENSE_SPEEDUP_TEXT
        with self._failing():
            facts, spec = read_facts(folder), read_manifest(folder).spec
            own_bytes = self._prepare(folder, facts, spec, layers)
            self.size_bytes = own_bytes + 4 * (MAX_PENDING_ROWS + SESSIONS) * spec.vocab_size
            if facts.values.get(f"{facts.architecture}.expert_count"):
                self._gain = _MOE_SPEEDUP_TEXT
            self._vocab_size = spec.vocab_size
            self._suppressed = suppressed_ids(folder, spec.vocab_size)

    @property
    def warning(self) -> str:
        if self._fault:
            return no_draft_head(f"it has failed ({self._fault})")
        if not self._fits:
            size_mb = -(-self.size_bytes // MB)
            return no_draft_head(
                f"it takes {size_mb} MB, and layers and context leave less of this node's "
                f"--capacity-mb. With it, generation would be {self._gain}"
            )
        if self._tried >= _MIN_VERIFIED_DRAFTS and self._right < _MIN_ACCEPTANCE_RATE * self._tried:
            return no_draft_head(f"only {self._right} of its {self._tried} draft tokens were accepted")
        return ""

    def use(self, *, fits: bool) -> bool:
        self._fits = fits
        if not fits:
            self.close()
        elif self._context is None and not self._fault:
            with self._failing():
                self._context = context = self._open()
                for position in range(2):  # Only the second pass is timed, because the first builds the graph.
                    began = time.perf_counter()
                    context.run(0, position, [(0, np.ones(context.width, np.float32))], self.threads)
                self.draft_token_ms = (time.perf_counter() - began) * 1e3
        return self._context is not None

    def guesses(
        self, run: Run, choices: Sequence[Choice], hidden: Sequence[Array], state: Any = None
    ) -> tuple[int, ...]:
        if self._context is None or run.targets:
            return ()
        right = next((i for i, draft in enumerate(run.window) if draft != choices[i].token), len(run.window))
        answer, drawn = self._answer(run.session), choices[: right + 1]
        if answer.guesses.tokens and answer.end == drawn[0].position:
            self._tried, self._right = self._tried + 1, self._right + (answer.guesses.tokens[0] == drawn[0].token)
        for choice, row in zip(drawn, hidden, strict=False):
            answer.add(choice.position, (choice.token, row.copy()))
        answer.borrowed = min(answer.borrowed, run.start)
        answer.history = (*run.history, *(choice.token for choice in drawn))
        answer.guesses.advance(drawn)
        return self.extend_draft(run, state)

    def extend_draft(self, run: Run, state: Any = None) -> tuple[int, ...]:
        if self._context is None or (answer := self._answers.get(run.session)) is None:
            return ()
        if run.drafts > len(answer.guesses.tokens):
            with self._failing():
                self._extend(self._context, answer, run, state)
        return tuple(answer.guesses.tokens)

    def drop(self, session: SessionId) -> None:
        self._answers.pop(session, None)

    def close(self) -> None:
        """Unload the draft head and discard the state of all requests."""
        if self._context is not None:
            self._context.close()
        self._context, self.draft_token_ms = None, 0.0
        self._answers.clear()

    @contextlib.contextmanager
    def _failing(self) -> Iterator[None]:
        """Catch any error in this context, record it, and unload the draft head."""
        try:
            yield
        except (Exception, GpuFailed) as error:  # noqa: BLE001  # The model can run without its draft head.
            self._fault = error.message if isinstance(error, MeshdError) else f"{type(error).__name__}: {error}"
            self.close()

    def _answer(self, session: SessionId) -> HeadSession:
        if (answer := self._answers.pop(session, None)) is None:
            if len(self._answers) == SESSIONS:
                self.drop(next(iter(self._answers)))
            answer = HeadSession(min(set(range(SESSIONS)) - {each.sequence for each in self._answers.values()}))
        self._answers[session] = answer
        return answer

    def _extend(self, context: HeadContext, answer: HeadSession, run: Run, state: Any) -> None:
        began = time.perf_counter()
        draft_tokens = answer.guesses.tokens
        count = run.drafts - len(draft_tokens)
        if draft_tokens:
            position, rows = answer.end + len(draft_tokens) - 1, answer.last_draft
        else:
            position, rows = self._catch_up(context, answer, state)
        sampling = structs.replace(run.sampling or Sampling(), logprobs=None)
        for _ in range(count):
            logits, hidden = context.run(answer.sequence, position, rows, self.threads)
            position += len(rows)
            logits = without(logits[:, : self._vocab_size], self._suppressed)  # The output matrix may be padded.
            (draft,) = draw(logits, position, sampling, (*answer.history, *draft_tokens))
            draft_tokens.append(draft.token)
            rows = answer.last_draft = [(draft.token, hidden)]
        self.draft_token_ms = min(
            (time.perf_counter() - began) * 1e3 / count, _MAX_DRAFT_TIME_GROWTH * self.draft_token_ms
        )

    # --- Hooks that other kinds of draft head override ---

    def _prepare(self, folder: Path, facts: GgufFacts, spec: ModelSpec, layers: LayerRange, /) -> int:
        """Find the head's weights, and return the bytes that they and its cache take."""
        self._slice = draft_head_slice(folder)
        shared = {"token_embd.weight"} if layers.start == 0 and not spec.tied else set()
        shared |= set() if self._copied else {"token_embd.weight" if spec.tied else "output.weight"}
        shared -= {part.name for part in self._slice.parts if part.place and part.place[0].name == DRAFT_HEAD.file}
        token_values = max(cached_values(facts.values, [layer]) for layer in attention_layers(facts.values))
        cache_bytes = 2 * SESSIONS * CELLS * token_values
        return cache_bytes + sum(part.size_bytes for part in self._slice.parts if part.name not in shared)

    def _open(self) -> HeadContext:
        if self._kernels and not self.gpu:
            return PackedHeadContext(self._slice, self._kernels, self.threads)
        return HeadContext(Model(self._slice, split=GpuSplit.whole(self.gpu), draft_head=True))

    def _catch_up(self, context: HeadContext, answer: HeadSession, _state: Any, /) -> tuple[int, list[HeadRow]]:
        """Update the head's KV cache, and return the start position and input rows for the first draft token."""
        position, rows = answer.cached, answer.waiting
        # Remove the KV entries of earlier draft tokens.
        context.forget(answer.sequence, position if position > answer.first else 0)
        if position - WINDOW > answer.first + SINKS:
            context.forget(answer.sequence, answer.first + SINKS, position - WINDOW)
        answer.cached, answer.waiting = answer.end, []
        return position, rows
