"""The interface between a worker's loop and an engine. A `Stage` computes batches that have one `Item` per session."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol, runtime_checkable

from meshd.inference.engine import Choice, PoolResize, Run
from meshd.inference.images import Spans
from meshd.inference.worker.kv.block_table import BlockStore
from meshd.inference.worker.state import State
from meshd.links.codec import MAX_POSITION
from meshd.links.interface import Message
from meshd.models.sizes.offload import DeviceShare
from meshd.vocabulary import LayerRange, SessionId

Array = Any  # numpy is not type-checked here (see pyproject.toml).


@dataclass(slots=True)
class Item:
    """One session's part of a batch: positions ``[start, start + n)``, with output for the last ``emit`` rows.

    ``rows`` are int64 ids ``[n]`` at layer 0, and otherwise hidden states ``[n, hidden]``. Positions below
    ``prompt_len`` are computed in prefill blocks, and the others row by row. An item is within one conversation turn
    (`schedule.py`), so ``expected`` gives the length of the whole prompt, which may be greater. Positions from
    ``final`` on hold draft tokens.
    """

    state: Any  # Each stage has its own state type.
    start: int
    n: int
    emit: int
    prompt_len: int
    rows: Any  # The loop passes arrays, which the torch stage converts to tensors.
    expected: int = 0
    spans: Spans = ()  # These spans locate the prompt's images.
    final: int = MAX_POSITION
    # For a step of draft tokens, this callback returns True once the step is cancelled. The stage may then abort the
    # computation by raising an exception.
    unwanted: Callable[[], bool] | None = None
    replay_from: int = 0  # A failover of a later stage replays no output before this position.

    @property
    def whole_prompt_len(self) -> int:
        """The length of the request's prompt, with all its turns."""
        return max(self.prompt_len, self.expected)

    @property
    def has_draft_tokens(self) -> bool:
        return self.start + self.n > self.final

    def split(self) -> tuple[Item | None, Item | None]:
        """Split the item into its prefill and decode parts. An empty part is None."""
        return self.cut(self.prompt_len - self.start)

    def cut(self, n: int) -> tuple[Item | None, Item | None]:
        """Split the item into its first ``n`` tokens and the rest. An empty part is returned as None."""
        n = min(max(n, 0), self.n)
        if n in (0, self.n):
            return (self, None) if n else (None, self)
        left = self.n - n
        first = replace(self, n=n, emit=max(0, self.emit - left), rows=self.rows[:n])
        others = replace(self, start=self.start + n, n=left, emit=min(self.emit, left), rows=self.rows[n:])
        return first, others


class Stage(Protocol):
    """The interface that every engine implements for its loaded layers.

    Input rows are token ids (int64 ``[n]``) if ``layers`` start at 0, and otherwise hidden states ``[n, hidden_size]``
    in the wire dtype.
    """

    @property
    def layers(self) -> LayerRange: ...
    @property
    def num_layers(self) -> int: ...
    @property
    def hidden_size(self) -> int: ...
    @property
    def vocab_size(self) -> int: ...
    @property
    def dtype(self) -> str: ...
    @property
    def arith(self) -> str: ...
    @property
    def packs(self) -> bool:
        """Whether a prefix of any length can be copied from a session's KV state."""
        ...

    @property
    def checkpoints(self) -> bool:
        """Whether a session's state can be copied and rolled back only at saved checkpoints, as with recurrent layers."""
        ...

    @property
    def block_rows(self) -> int:
        """The prefill block size; blocks are aligned to position 0."""
        ...

    @property
    def splits_blocks(self) -> bool:
        """Whether computing part of a prefill block gives the same rows as computing the whole block."""
        ...

    @property
    def runs_ahead(self) -> bool:
        """Whether a session's next decode step is worth computing before it is requested.

        The stage must be able to roll that step back. Speculative decoding, which discards the precomputed step, must
        also be rare, as it is where extra tokens in a batch are expensive.
        """
        ...

    def state(self, layers: LayerRange) -> State:
        """Return an empty session state for ``layers``."""
        ...

    def resize_kv(self, kv_bytes: int) -> None:
        """Set the KV budget of the stage's sessions."""
        ...

    def use_threads(self, threads: int) -> None:
        """Set the number of compute threads. Results are bit-identical for any number."""
        ...

    def rest(self) -> bool:
        """Do maintenance while there is no session. Return True if this invalidated all existing states."""
        ...

    def boundary(self, state: State, start: int, end: int) -> Array:
        """Return the hidden states that the session sent downstream for the positions ``[start, end)``. Raises NeedRows."""
        ...

    def step(self, layers: LayerRange, items: Sequence[Item], *, logits: bool) -> list[Array]:
        """Run all items as one batch, and return the last ``emit`` output rows of each.

        If ``logits`` is set and ``layers`` include the last layer, the outputs are float32 logits ``[emit,
        vocab_size]``. NeedRows is raised before anything is computed.
        """
        ...

    def embed(self, ids: Array) -> Array:
        """Return the embeddings of the token ``ids``."""
        ...

    def forward(self, layers: LayerRange, rows: Array) -> Array:
        """Return the hidden states of positions 0..n, without a session. Integer ``rows`` are treated as token ids."""
        ...

    def lm_head(self, rows: Array) -> Array:
        """Apply the final norm and the head to hidden states, and return float32 logits."""
        ...


@runtime_checkable
class Closeable(Protocol):
    """A stage whose memory can be freed while its process keeps running."""

    def close(self) -> None: ...


@runtime_checkable
class PooledStage(Protocol):
    """A stage that stores all KV states together, in `blocks` and perhaps in a pool of cells for running sessions.

    Resizing a pool stalls every session. The methods that do it have no effect on a stage with only blocks.
    """

    # The stage calls this before it takes more memory, which `reserved_bytes` then includes. It may evict any state
    # that is not running.
    before_growth: Callable[[], None]
    # The stage calls this before each forward pass of a step, because each pass may increase `checkpoint_bytes`.
    before_pass: Callable[[], None]
    after_resize: Callable[[PoolResize], None]

    @property
    def blocks(self) -> BlockStore | None:
        """The store of the stage's blocks, or None. Replicated caches in it are restored without a copy."""
        ...

    def use_blocks(self, blocks: BlockStore) -> None:
        """Continue with the store of an earlier load of this stage. The stage must have no sessions."""

    def reclaim(self) -> None:
        """Free the KV of the states that have been dropped."""

    @property
    def reserved_bytes(self) -> int:
        """The bytes of the KV budget that only running sessions can use, and which stay allocated without them."""
        ...

    @property
    def pool_bytes(self) -> int:
        """The bytes that are allocated for sessions and cached prompts."""
        ...

    @property
    def unallocated_bytes(self) -> int:
        """The part of `reserved_bytes` that a resize in progress has yet to allocate."""
        ...

    @property
    def fixed_bytes(self) -> int:
        """The bytes of the KV budget that recurrent states take, however small the pool is."""
        ...

    @property
    def checkpoint_bytes(self) -> int:
        """The bytes of the sliding-window checkpoints that are kept for rollback. The states' own sizes exclude them."""
        ...

    @property
    def checkpoint_places(self) -> int | None:
        """The number of recurrent checkpoints that fit in addition to the current states, or None without recurrent layers."""
        ...

    def drop_checkpoints(self, *, marks: bool) -> None:
        """Free the sliding-window checkpoints that are not at a cache breakpoint.

        If ``marks`` is true, also free those at breakpoints, except each session's last one. If no session has more
        than one left, free those too.
        """

    def limit_caches(self, spare_bytes: int, memory_bytes: int) -> None:
        """Tell the pool that ``spare_bytes`` beside it hold no live chat or active replicated cache. They may be negative.

        Weights streamed from disk may be cached in the part of ``memory_bytes`` that the KV states do not use.
        """

    @property
    def sheddable_bytes(self) -> int:
        """The most that `shed_weights` can free."""
        ...

    @property
    def shed_bytes(self) -> int:
        """The bytes of the weights that are not in memory now, because of `shed_weights`."""
        ...

    @property
    def extra_weights_bytes(self) -> int:
        """The memory for cached weights from disk or, as a negative number, the memory that `shed_weights` saves."""
        ...

    def shed_weights(self, size_bytes: int) -> None:
        """Free ``size_bytes`` by streaming weights from disk, and begin to load again those that are no longer needed.

        During a step, only `InterruptibleStage.between_moves` may call this.
        """

    def expect(self, layers: LayerRange, tokens: int) -> None:
        """Grow the pool in advance for a session of ``tokens``. Raises Busy."""

    def shrink(self) -> None:
        """Shrink a pool that is mostly unused or over its limit. If that fails, the pool stays as it is."""


class PairingStage(Protocol):
    """A stage that takes part in tensor parallelism."""

    def pair(self, message: Message) -> Message | None:
        """Handle a tensor-parallelism call (`messages.PAIRING_KINDS`) and return its reply."""
        ...


NoiseScan = Callable[[int, int, int], Array]
"""A function that finds the token ids with high sampling noise, like `decoding.noise.reaching`."""


@runtime_checkable
class ScanningStage(Protocol):
    """A stage that may provide a compiled function for scanning the sampling noise, which speeds up sampling."""

    noise_scan: NoiseScan | None


@runtime_checkable
class ProgressReporter(Protocol):
    """A stage or an embedder that calls ``on_progress`` within a long computation, which then does not count as a hang."""

    on_progress: Callable[[], None]


@runtime_checkable
class InterruptibleStage(Protocol):
    """A stage that lets the worker export KV and free memory in the middle of a slow step.

    It calls ``between_reads`` while it reads weights from disk. A prefill also polls ``should_abort``. If that returns
    true, the step raises and is rolled back. It calls ``between_moves`` while it resizes or compacts a KV pool. Weights
    may then be shed, but no state may be evicted.
    """

    between_reads: Callable[[], None]
    between_moves: Callable[[], None]
    should_abort: Callable[[], bool]

    def trim_weights(self, size_bytes: int) -> None:
        """Keep at most ``size_bytes`` of streamed weights cached, until the next `PooledStage.limit_caches`."""
        ...


class Offloading(Protocol):
    """The GPU status of a stage that splits its weights between GPUs and RAM, and moves them as free GPU memory changes."""

    @property
    def placement(self) -> tuple[DeviceShare, ...]: ...
    @property
    def warning(self) -> str:
        """The reason why the stage uses less GPU memory than it is allowed, or an empty string."""
        ...

    @property
    def uploads_weights(self) -> bool:
        """Whether each prefill pass uploads weights to a GPU, which makes a short pass nearly as slow as a long one."""
        ...


@runtime_checkable
class OffloadingStage(Protocol):
    """A stage that can split its weights between GPUs and RAM. Results on a GPU are not bit-exact."""

    @property
    def gpus(self) -> Offloading | None: ...


class Drafter(Protocol):
    """A model's built-in draft head. An error in the head never fails a run."""

    @property
    def size_bytes(self) -> int: ...
    @property
    def draft_token_ms(self) -> float:
        """The time to generate one draft token in milliseconds, or 0 while the draft head is not loaded."""
        ...

    @property
    def warning(self) -> str:
        """The reason why the draft head does not speed up generation, or an empty string."""
        ...

    def use(self, *, fits: bool) -> bool:
        """Load the draft head if it ``fits``, and else unload it. Returns whether it is loaded."""
        ...

    def guesses(self, run: Run, choices: Sequence[Choice], hidden: Sequence[Array], state: Any) -> tuple[int, ...]:
        """Record a run's sampled tokens with their hidden states, and return the next draft tokens (`Ran.drafts`).

        ``state`` is the session's KV state in the main model, which some draft heads read.
        """
        ...

    def extend_draft(self, run: Run, state: Any) -> tuple[int, ...]:
        """Extend the session's last draft to ``run.drafts`` tokens, and return the whole draft."""
        ...

    def drop(self, session: SessionId) -> None:
        """Free the draft head's state for a finished session."""
        ...


class DraftingStage(Protocol):
    """A last stage with a draft head. In its steps, each row of logits is followed by its hidden state."""

    @property
    def drafter(self) -> Drafter: ...


class RowCodec(Protocol):
    """Converts between bytes and a stage's rows. The loop itself only counts, slices and copies rows."""

    def ids_untrusted(self, body: bytes, n: int) -> Array:
        """Decode ``n`` int32 token ids into input rows. Raises BadTensor."""
        ...

    def residual_untrusted(self, body: bytes, n: int) -> Array:
        """Decode ``n`` rows of hidden states. Raises BadTensor."""
        ...

    def to_bytes(self, rows: Array) -> bytes: ...
    def size_bytes(self, rows: Array) -> int: ...


class Sampler(Protocol):
    """Samples tokens from the output of a stage's head."""

    def choices(self, run: Run, logits: Array, position: int, earlier: Sequence[Choice]) -> list[Choice]:
        """Sample one token from each row of ``logits``, starting at ``position``.

        ``earlier`` holds the tokens that were sampled from the run's preceding rows.
        """
        ...

    def drop(self, session: SessionId) -> None:
        """Free the sampler's state for a finished session."""
        ...


def in_passes(items: Iterable[Item | None], most: int) -> Iterator[list[Item]]:
    """Pack the items, in order, into passes of ``most`` rows. Only the last pass may have fewer."""
    together: list[Item] = []
    for item in items:
        rest = item
        while rest is not None:
            part, rest = rest.cut(most - sum(other.n for other in together))
            if part is None:
                yield together
                together = []
            else:
                together.append(part)
    if together:
        yield together
