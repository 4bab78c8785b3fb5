"""The contract between a worker's loop and an engine: a `Stage` computes steps, which consist of an `Item` for each session."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Any, Protocol, runtime_checkable

from meshd.inference.engine import Choice, PoolResize, Run
from meshd.inference.pictures import Spans
from meshd.inference.worker.state import State
from meshd.links.codec import MAX_POSITION
from meshd.links.interface import Message
from meshd.models.sizes.offload import DeviceShare
from meshd.vocabulary import LayerRange, SessionId

Array = Any  # numpy has no types of its own here, see pyproject.toml


@dataclass(slots=True)
class Item:
    """One session's part of a batch: positions ``[start, start + n)``, of which the last ``emit`` rows come back.

    ``rows`` are int64 ids ``[n]`` where the step starts the model, else residuals ``[n, hidden]``. ``prompt_len`` fixes the
    arithmetic: positions below it are computed in blocks, the others row by row. An item lies within one turn of its
    conversation (`schedule.py`), so a longer prompt may be ``expected``. Positions from ``final`` on hold guesses.
    """

    state: Any  # the stage's own kind
    start: int
    n: int
    emit: int
    prompt_len: int
    rows: Any  # arrays from the loop, tensors inside of the torch stage
    expected: int = 0
    spans: Spans = ()  # of the prompt's pictures
    final: int = MAX_POSITION
    unwanted: Callable[[], bool] | None = None  # for guesses: once it says so, the stage may give up by raising

    @property
    def whole_prompt_len(self) -> int:
        """The length of the request's prompt, with all its turns."""
        return max(self.prompt_len, self.expected)

    @property
    def has_guesses(self) -> bool:
        return self.start + self.n > self.final

    def split(self) -> tuple[Item | None, Item | None]:
        """Split into prompt and answer rows; None for an empty part."""
        return self.cut(self.prompt_len - self.start)

    def cut(self, n: int) -> tuple[Item | None, Item | None]:
        """Split after ``n`` rows; None for an empty part."""
        n = min(max(n, 0), self.n)
        if n in (0, self.n):
            return (self, None) if n else (None, self)
        left = self.n - n
        first = replace(self, n=n, emit=max(0, self.emit - left), rows=self.rows[:n])
        others = replace(self, start=self.start + n, n=left, emit=min(self.emit, left), rows=self.rows[n:])
        return first, others


class Stage(Protocol):
    """Loaded layers, as every engine offers them. Rows are ids (int64 ``[n]``) where ``layers`` start at 0, else residuals
    ``[n, hidden_size]`` in the dtype that they travel in."""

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
        """True where a session's state can be copied up to any position."""
        ...

    @property
    def checkpoints(self) -> bool:
        """True where a session's state can be copied and rolled back only at its checkpoints, not anywhere as with `packs`."""
        ...

    @property
    def block_rows(self) -> int:
        """The prefill block size; blocks are aligned to position 0."""
        ...

    @property
    def splits_blocks(self) -> bool:
        """True where computing only a part of a prefill block gives the same rows as computing all of it."""
        ...

    @property
    def runs_ahead(self) -> bool:
        """True if a lone session's next step is worth precomputing.

        This needs rollback, and rows so costly that steps with drafts, which discard the result, are rare.
        """
        ...

    def state(self, layers: LayerRange) -> State:
        """An empty session of ``layers``."""
        ...

    def resize_kv(self, kv_bytes: int) -> None:
        """Note the new budget of its sessions."""
        ...

    def use_threads(self, threads: int) -> None:
        """Compute with so many threads from now on. No bit of a result depends on it."""
        ...

    def rest(self) -> bool:
        """Let the stage rearrange itself while it has no session. True: states made before are void."""
        ...

    def boundary(self, state: State, start: int, end: int) -> Array:
        """The rows ``[start, end)`` that the session sent downstream. Raises NeedRows(have)."""
        ...

    def step(self, layers: LayerRange, items: Sequence[Item], *, logits: bool) -> list[Array]:
        """Run all items as one batch. Per item its last ``emit`` rows, or float32 logits ``[emit, vocab_size]`` where ``layers``
        end the model and ``logits`` are wanted. Raises NeedRows before anything is computed."""
        ...

    def embed(self, ids: Array) -> Array:
        """Return the embeddings."""
        ...

    def forward(self, layers: LayerRange, rows: Array) -> Array:
        """Return the residual of positions 0..n, without a session. Integers are ids."""
        ...

    def lm_head(self, rows: Array) -> Array:
        """Final norm and head of residual rows: float32 logits."""
        ...


@runtime_checkable
class Closeable(Protocol):
    """A stage whose memory can be freed while its process goes on."""

    def close(self) -> None: ...


@runtime_checkable
class PooledStage(Protocol):
    """A stage whose states lie in one pool. Resizing that stalls all of them."""

    before_growth: Callable[[], None]  # it calls this when `pool_bytes` has risen, before it takes the memory
    before_pass: Callable[[], None]  # a step may have several, and each may add to `checkpoint_bytes`
    after_resize: Callable[[PoolResize], None]

    @property
    def pool_bytes(self) -> int:
        """The bytes allocated for states, whether they use them or not."""
        ...

    @property
    def fixed_bytes(self) -> int:
        """The bytes of the KV budget that recurrent states take, however small the pool is."""
        ...

    @property
    def checkpoint_bytes(self) -> int:
        """The bytes of the earlier sliding windows that states keep to go back to. Their own sizes leave these out."""
        ...

    @property
    def checkpoint_places(self) -> int | None:
        """How many checkpoints of recurrent state fit beside the present states; None without such layers."""
        ...

    def drop_checkpoints(self, *, marks: bool) -> None:
        """Free those windows that are at no mark. With ``marks``, free all but each state's last, or else those too."""

    def limit_caches(self, limit_bytes: int, standby_bytes: int, memory_bytes: int) -> None:
        """Limit the pool to states with a total charge of ``limit_bytes``. This resizes nothing.

        The pool grows into the last ``standby_bytes`` of the limit, or beyond it, only if its tokens need that. Weights from the
        disk get what the pool leaves of ``memory_bytes``.
        """

    def shrink_to_limit(self) -> None:
        """Shrink a pool that is over its limit, as far as its states allow. If that fails, the pool stays as it is."""

    def expect(self, layers: LayerRange, tokens: int) -> None:
        """Grow now for a session of ``tokens``. Raises Busy."""

    def shrink(self) -> None:
        """Give back a pool that states hardly use. Raises Busy."""


class PairingStage(Protocol):
    """A stage that takes part in tensor parallelism."""

    def pair(self, message: Message) -> Message | None:
        """The reply to a call of `messages.PAIRING_KINDS`."""
        ...


NoiseScan = Callable[[int, int, int], Array]
"""A function with the arguments and results of `decoding.noise.reaching`."""


@runtime_checkable
class ScanningStage(Protocol):
    """A stage that may have a compiled `NoiseScan`."""

    noise_scan: NoiseScan | None


@runtime_checkable
class ProgressReporter(Protocol):
    """A stage or an embedder that calls ``on_progress`` within a long computation, which then does not count as a hang."""

    on_progress: Callable[[], None]


@runtime_checkable
class StreamingStage(Protocol):
    """A stage that calls ``between_reads`` while a pass reads weights from the disk. Earlier positions can then be exported."""

    between_reads: Callable[[], None]


class Offloading(Protocol):
    """The GPUs of a stage that divides its weights between them and RAM, and moves them as the space there changes."""

    @property
    def placement(self) -> tuple[DeviceShare, ...]: ...
    @property
    def warning(self) -> str:
        """The reason that the stage takes less GPU memory than it may, or ""."""
        ...

    @property
    def uploads_weights(self) -> bool:
        """Whether a pass of a prompt copies weights to a GPU, so that a short one takes nearly as long as a long one."""
        ...


@runtime_checkable
class OffloadingStage(Protocol):
    """A stage that can divide its weights between GPUs and RAM. On them its results are not exact."""

    @property
    def gpus(self) -> Offloading | None: ...

    def crowds_gpus(self) -> bool:
        """Whether the KV of its states is about to move weights off a GPU."""
        ...


class Drafter(Protocol):
    """A model's own draft head. Its troubles never fail a run."""

    @property
    def size_bytes(self) -> int: ...
    @property
    def guess_ms(self) -> float:
        """The milliseconds that one draft token takes; 0 while the draft head is not loaded."""
        ...

    @property
    def warning(self) -> str:
        """The reason that the draft head does not speed answers up, or ""."""
        ...

    def use(self, *, fits: bool) -> bool:
        """Load the draft head if it ``fits``, and else unload it. Returns whether it is loaded."""
        ...

    def guesses(self, run: Run, choices: Sequence[Choice], hidden: Sequence[Array], state: Any) -> tuple[int, ...]:
        """Record a run's sampled tokens with their hidden states, and return the next draft tokens (`Ran.drafts`).

        ``state`` is the session's, whose KV some heads read.
        """
        ...

    def more_guesses(self, run: Run, state: Any) -> tuple[int, ...]:
        """Extend the session's last `guesses` to ``run.drafts``, and return them all."""
        ...

    def drop(self, session: SessionId) -> None:
        """Forget an ended session."""
        ...


class DraftingStage(Protocol):
    """A last stage with a draft head. In its steps, each row of logits is followed by its hidden state."""

    @property
    def drafter(self) -> Drafter: ...


class RowCodec(Protocol):
    """Converts between bytes and a stage's rows. The loop itself only counts, slices and copies rows."""

    def ids_untrusted(self, body: bytes, n: int) -> Array:
        """The rows of ``n`` int32 token ids. Raises BadTensor."""
        ...

    def residual_untrusted(self, body: bytes, n: int) -> Array:
        """``n`` residual rows. Raises BadTensor."""
        ...

    def to_bytes(self, rows: Array) -> bytes: ...
    def size_bytes(self, rows: Array) -> int: ...


class Sampler(Protocol):
    """Draws tokens from what a stage's head puts out."""

    def choices(self, run: Run, logits: Array, position: int, earlier: Sequence[Choice]) -> list[Choice]:
        """Sample one token from each row of ``logits``, the first for ``position``.

        ``earlier`` are those of the run's rows before.
        """
        ...

    def drop(self, session: SessionId) -> None:
        """Forget an ended session."""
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
