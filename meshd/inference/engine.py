"""The `Engine` contract between a hop and the layers it runs.

The worker client (`inference/worker/client.py`), the hash engine and test fakes implement it interchangeably. All state of a
session, its KV cache and the boundary log (the rows this stage sent downstream), is one object behind this interface: truncated
and evicted together, under one budget.

Rows are bytes: for ``layers.start == 0`` int32 little-endian token ids, and behind them the rows of any pictures; else the
residual in the model's dtype, row-major ``[n, hidden_size]``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Final, Protocol, runtime_checkable

from msgspec import Meta, Struct

from meshd.errors import MeshdError
from meshd.inference.marks import Marks
from meshd.inference.misses import Reuse
from meshd.inference.pictures import Spans
from meshd.inference.prefix import Prefix, prompt_prefix
from meshd.inference.schedule import Answers, Schedule
from meshd.links.codec import Amount, Count, Finite, Packed, Position, Size, TokenId
from meshd.models.sizes.offload import DeviceShare
from meshd.planning.node_memory import NO_RESERVE, CopyReserve
from meshd.vocabulary import LayerRange, ModelSpec, SessionId

MAX_TOP: Final = 20  # alternatives of a token
MAX_GRAMMAR_BYTES: Final = 512 << 10
MAX_BIASES: Final = 1024
MAX_DRAFTS: Final = 8  # guesses of a draft head for one step
UNREPEATABLE: Final = "gpu-"
"""Begins an ``arith`` whose last bits depend on the batch and on where the weights lie, so that no takeover is exact."""

SessionName = Annotated[SessionId, Meta(min_length=1, max_length=64)]
DraftCount = Annotated[int, Meta(ge=0, le=MAX_DRAFTS)]
DraftIds = Annotated[tuple[TokenId, ...], Meta(max_length=MAX_DRAFTS)]
_Share = Annotated[float, Meta(ge=0, le=1)]
_Penalty = Annotated[float, Meta(ge=-100, le=100)]


class Sampling(Struct, frozen=True, array_like=True):
    """The exit's sampling parameters. Keyed by (seed, absolute position), so a replay or another replica draws the same.

    ``temperature`` 0 is greedy: the lowest id among the largest logits. ``top_k`` 0 and ``top_p`` 1 are off. ``logprobs`` is how
    many alternatives to return (None: no logprobs at all). Penalties count the last ``penalty_window`` ids of prompt and
    answer, as in llama.cpp; with 0 they count the whole answer, as OpenAI's do.
    """

    temperature: Annotated[float, Meta(ge=0, le=100)] = 0.0
    top_p: _Share = 1.0
    top_k: Annotated[int, Meta(ge=0, le=1 << 31)] = 0
    min_p: _Share = 0.0
    seed: int = 0
    presence_penalty: _Penalty = 0.0
    frequency_penalty: _Penalty = 0.0
    repetition_penalty: Annotated[float, Meta(ge=1e-3, le=1e3)] = 1.0
    logprobs: Annotated[int, Meta(ge=0, le=MAX_TOP)] | None = None
    penalty_window: Position = 0

    @property
    def needs_history(self) -> bool:
        """True when the ids so far change the draw and must travel with the step."""
        return self.presence_penalty != 0.0 or self.frequency_penalty != 0.0 or self.repetition_penalty != 1.0

    def history_start(self, prompt_len: int, position: int) -> int:
        """Return the first position whose id the penalties count when the token for ``position`` is drawn."""
        return max(0, position - self.penalty_window) if self.penalty_window else prompt_len

    def counted(self, history: Sequence[int]) -> Sequence[int]:
        """Return the end of ``history`` that the penalties count."""
        return history[-self.penalty_window :] if self.penalty_window else history


class Constraint(Struct, frozen=True, array_like=True):
    """Limits on the tokens that the exit draws. ``grammar`` is from `masks.compile_grammar`, or empty. ``bias`` is added to the
    logits. ``eos_ids`` are allowed only after ``min_tokens``, and where the grammar is complete."""

    grammar: Annotated[bytes, Meta(max_length=MAX_GRAMMAR_BYTES)] = b""
    bias: Annotated[tuple[tuple[TokenId, _Penalty], ...], Meta(max_length=MAX_BIASES)] = ()
    min_tokens: Position = 0
    eos_ids: Annotated[tuple[TokenId, ...], Meta(max_length=1024)] = ()


class Choice(Struct, frozen=True, array_like=True):
    """One drawn token: the id for absolute position ``position``, with the greedy id and its logit beside it."""

    position: Position
    token: TokenId
    argmax: TokenId
    logit: Finite
    logprob: Finite | None = None
    top: Annotated[tuple[tuple[TokenId, Finite], ...], Meta(max_length=MAX_TOP)] = ()


class Run(Packed, frozen=True):
    """One step of one session through ``layers``.

    ``rows`` holds positions ``[start, start + n)``. ``emit`` trailing rows come back (0: only fill the state). The session is
    truncated at ``start`` first, so re-sending a step, a corrected token or a rejected draft is always safe.
    ``prompt_len`` and ``answers`` fix the arithmetic (`schedule.py`).
    ``reserve_tokens`` is how far the session may grow; it is granted with its first run or refused as Busy.
    ``sampling`` is given when the range ends the model: then choices come back instead of rows. The token drawn from row p is
    the one for position p + 1. ``history`` (the ids before the first emitted row's token) only if `Sampling.needs_history`
    or, as the whole answer, with a ``constraint``.
    ``targets`` are the prompt's own ids for the first emitted rows, which are scored instead of drawn.
    ``spans`` belong to the prompt's pictures (`pictures.py`).
    """

    KIND = "run"

    session: SessionName
    layers: LayerRange
    start: Position
    n: Position
    emit: Position
    prompt_len: Position
    rows: bytes
    reserve_tokens: Position = 0
    sampling: Sampling | None = None
    history: tuple[TokenId, ...] = ()
    constraint: Constraint | None = None
    targets: tuple[TokenId, ...] = ()
    answers: Answers = ()
    spans: Spans = ()
    guessed: Position = 0  # so many of the positions before its end hold guesses, those of earlier runs included
    left_out: Position = 0  # so many ids of the text are not in the session, as in a draft model's; draws count them
    window: tuple[TokenId, ...] = ()  # at the model's end: the guesses in the emitted rows behind the first
    drafts: DraftCount = 0  # and how many at least the model's draft head is to give, if it is loaded
    prompt_tail: tuple[TokenId, ...] = ()  # with a constraint: the ids before ``history`` that penalties count
    marks: Marks = ()

    def __post_init__(self) -> None:
        if self.emit > self.n:
            raise ValueError("emit: more than the run has rows")

    @property
    def only_guesses(self) -> bool:
        """Whether it has no rows, and asks the draft head to extend the guesses of the session's last run to ``drafts``."""
        return self.n == 0 < self.drafts

    @property
    def schedule(self) -> Schedule:
        return Schedule(self.prompt_len, self.answers)


class Opening(Packed, frozen=True):
    """A prefix cache lookup: a session's prompt, sent before its rows.

    Every range gets ``ids`` (int32 little-endian): a middle range sees no ids in its rows and must not trust a peer's cache keys.
    The cache is isolated per ``tenant``. ``reserve_tokens`` and ``answers`` are as in the first run.
    ``cuts_anywhere``: the other hops can begin within a block, if this one can.
    """

    KIND = "open"

    session: SessionName
    layers: LayerRange
    tenant: str
    ids: bytes
    reserve_tokens: Position
    answers: Answers = ()
    cuts_anywhere: bool = False

    def __post_init__(self) -> None:
        if len(self.ids) % 4:
            raise ValueError("ids: not a whole number of int32")

    def prefix(self, facts: tuple[str, ...], block: int) -> Prefix:
        """Return the prefix to look up in the cache. ``facts`` name the model and the arithmetic."""
        return prompt_prefix((*facts, str(self.layers), self.tenant), self.ids, block, self.answers)


class Computed(Struct, frozen=True):
    """The tokens that an ended session has computed, under which its KV goes into the prefix cache.

    ``final`` has the number of positions in each range that hold ``ids`` (int32): later ones may hold drafts. Nothing is
    cached of a range that it leaves out.
    """

    tenant: str = ""
    ids: bytes = b""
    prompt_len: Position = 0
    answers: Answers = ()
    final: tuple[tuple[LayerRange, Position], ...] = ()

    def prefixes(self, facts: tuple[str, ...], block: int) -> dict[LayerRange, Prefix]:
        """Return the prefix to cache for each range. ``facts`` name the model and the arithmetic."""
        schedule = Schedule(self.prompt_len, self.answers)
        return {
            layers: Prefix((*facts, str(layers), self.tenant), self.ids, schedule, block).computed(final)
            for layers, final in self.final
        }


class Ran(Packed, frozen=True):
    """A run's result: the emitted residual rows, or the choices at the model's end. ``compute_ms`` excludes waiting.

    ``drafts`` follow the last choice that counts. ``draft_ms`` is what one takes, and 0 without a draft head.
    """

    KIND = "ran"

    rows: bytes = b""
    choices: tuple[Choice, ...] = ()
    compute_ms: Amount = 0.0
    queue_ms: Amount = 0.0
    batch: Count = 1
    drafts: DraftIds = ()
    draft_ms: Amount = 0.0


class Export(Packed, frozen=True):
    """Asks an engine to export a piece of a session's KV for a standby.

    The piece covers ``part`` of its ``layers``, from position ``start`` towards ``end``, in about ``most_bytes``.
    """

    KIND = "export"

    session: SessionName
    layers: LayerRange
    part: LayerRange
    start: Position
    end: Position
    most_bytes: Size


class ExportSnapshot(Packed, frozen=True):
    """Asks for a piece of the recurrent state of ``part``, from ``layer`` on, in about ``most_bytes``.

    The first piece is of the latest state up to ``position`` that the session has and that holds no guess. Later pieces name the
    position that it came back with, since the session goes on. With ``layer`` beyond ``part``, only the position comes back.
    """

    KIND = "export_snapshot"

    session: SessionName
    layers: LayerRange
    part: LayerRange
    position: Position
    layer: Size
    most_bytes: Size


class Exported(Packed, frozen=True):
    """An exported piece of a copy, which ends before position ``end``.

    A piece of a snapshot ends before ``next_layer``. ``windowless``: its positions have left the sliding window, so it
    lacks the layers that have one.
    """

    KIND = "exported"

    end: Position
    piece: bytes
    next_layer: Size = 0
    windowless: bool = False


class BeginCopy(Packed, frozen=True):
    """Asks a standby to open a copy of a session's KV.

    It starts at position ``first``, or with the first ``shared`` positions of the copy ``base``. A copy that is its own
    base is cut there. A ``passing`` one is on its way into a session, and loses what a `Restore` has taken.
    """

    KIND = "begin_copy"

    session: SessionName
    layers: LayerRange
    first: Position = 0
    base: SessionName | None = None
    shared: Position = 0
    passing: bool = False


class MarkCopy(Packed, frozen=True):
    """Asks a standby to keep the windows and snapshots at ``marks`` in an open copy."""

    KIND = "mark_copy"

    session: SessionName
    layers: LayerRange
    marks: Marks


class StorePiece(Packed, frozen=True):
    """Asks a standby to store a piece of a peer's KV.

    The piece must be of this session and these layers, and begin at ``start``.
    """

    KIND = "store"

    session: SessionName
    layers: LayerRange
    start: Position
    piece: bytes


class Restore(Packed, frozen=True):
    """Asks to restore a session's KV from the copy of the session ``source``.

    The session has ``start`` final positions, and is extended towards ``end``.

    With ``running``, the source is a session of this engine instead; with ``move`` too, it gives up its state.
    """

    KIND = "restore"

    session: SessionName
    layers: LayerRange
    source: SessionName
    start: Position
    end: Position
    prompt_len: Position
    reserve_tokens: Position
    running: bool = False
    move: bool = False
    foreign: bool = False  # computed in another arithmetic: it must not enter the prefix cache
    answers: Answers = ()

    @property
    def schedule(self) -> Schedule:
        return Schedule(self.prompt_len, self.answers)


PairingKey = Annotated[bytes, Meta(min_length=32, max_length=32)]
_Port = Annotated[int, Meta(ge=1, le=65535)]


class BePartner(Packed, frozen=True):
    """Makes an engine the partner of the leader that connects to ``host`` with ``key``."""

    KIND = "lend"

    host: str
    key: PairingKey


class PartnerPort(Packed, frozen=True):
    """The reply to `BePartner`: the port on which a tensor-parallel partner waits for its leader."""

    KIND = "pair.lent"

    port: _Port


class Borrow(Packed, frozen=True):
    """Asks an engine to split the matrix products of ``layers`` with this partner, which replaces any earlier one."""

    KIND = "borrow"

    host: str
    port: _Port
    key: PairingKey
    layers: LayerRange


class Borrowed(Packed, frozen=True):
    """The state of a pairing. ``fault`` says why it has ended."""

    KIND = "borrowed"

    round_trip_ms: Amount
    products: Size
    fault: str


@dataclass(frozen=True, slots=True)
class EngineInfo:
    """The facts about a loaded engine: its layers, arithmetic, speed and abilities.

    ``arith`` names the arithmetic: equal ``arith`` means bit-equal answers.
    """

    spec: ModelSpec
    layers: LayerRange
    dtype: str
    arith: str
    deterministic: bool
    generation: int
    layer_ms_1: float = 0.0
    layer_ms_64: float = 0.0
    warnings: tuple[str, ...] = ()
    row_exact: bool = False  # see `worker.calls.messages.Loaded`
    layout: str = ""  # names the format of its copies; "": it makes none
    snapshot_bytes: int = 0  # the state of its recurrent layers, which a copy needs beside its positions
    pairs: bool = False  # it implements `Pairing`
    pools: bool = False  # it holds an embedder, and implements `pooling.Pooling`
    version: str = ""  # of the library that computes
    build: str = ""  # what that library uses of this device
    kernels: str = ""  # see `worker.calls.messages.Loaded`
    kv_type: str = "f16"  # see `worker.calls.messages.WorkerConfig`
    threads: int = 1  # the most that it computes with
    kv_tokens: int = 0  # the tokens of all sessions together that its KV budget holds; 0: not known
    from_disk: bool = False  # its weights stay on the disk, and its times include reading them
    needed: bool = False  # it runs from the disk, and was told not to stand by
    placement: tuple[DeviceShare, ...] = ()  # as it was loaded; none without a worker

    def prompt_row_s(self, layers: LayerRange) -> float:
        """Return the seconds that the prefill of one token takes in ``layers``."""
        return self.layer_ms_64 * len(layers) / 64_000


@dataclass(frozen=True, slots=True)
class PoolResize:
    """A KV pool's change of size, which ended ``at`` a monotonic time of its worker."""

    at: Amount
    seconds: Amount
    from_bytes: Size
    to_bytes: Size
    moved_bytes: Size


@dataclass(frozen=True, slots=True)
class EngineHealth:
    """An engine's load, memory and signs of life.

    ``tick`` advances while the worker lives. ``busy_ms`` is the current computation's age (0: idle).
    """

    tick: Size = 0
    busy_ms: Amount = 0.0
    queue_depth: Size = 0
    sessions: Size = 0
    kv_used_bytes: Size = 0
    kv_total_bytes: Size = 0
    kv_held_bytes: Size = 0  # what sessions, cached prompts and copies occupy
    kv_kept_bytes: Size = 0  # of sessions, and of the cached chats that are likely to go on
    kv_claimed_bytes: Size = 0  # The spares of this node must leave this much to the engine.
    tokens_per_s: Amount = 0.0
    alive: bool = True
    reason: str = ""
    counters: dict[str, Size] = field(default_factory=dict)
    draft_warning: str = ""  # `Drafter.warning`
    placement: tuple[DeviceShare, ...] = ()  # these two are those of `Offloading`
    gpu_warning: str = ""
    resizes: tuple[PoolResize, ...] = ()  # the latest


Settle = Callable[[Ran | MeshdError], None]
Withdraw = Callable[[], None]


class Engine(Protocol):
    """Layers that can be run. Every call may raise `EngineFailed` (the worker died) or be cancelled safely."""

    @property
    def info(self) -> EngineInfo: ...

    def health(self) -> EngineHealth:
        """The last known state; never waits."""
        ...

    def submit(self, run: Run, settle: Settle) -> Withdraw:
        """Start one step without spawning a task (saves 90 of 200 us a step, measured). `supervisor.compute` awaits it.

        ``settle`` is called once, later or before this returns, unless the run is withdrawn first. It gets the result or an
        error: NeedRows(have) if the session ends before ``start``, Busy when there is no space, RangeNotHeld for layers that are
        not loaded, BadTensor for rows of the wrong size or not finite, EngineFailed.
        """
        ...

    async def boundary(self, session: SessionId, layers: LayerRange, start: int, end: int) -> bytes:
        """The rows ``[start, end)`` that this session's run of ``layers`` sent downstream. Raises NeedRows(have)."""
        ...

    async def open(self, opening: Opening) -> Reuse:
        """Start a session from the prefix cache; return the number of cached positions, possibly 0.

        The last position never counts: its row must be computed to sample a token. A running session is unchanged.
        """
        ...

    def drop(self, session: SessionId, computed: Computed | None = None, *, moved: bool = False) -> None:
        """Free all ranges of an ended session. Cache what it has ``computed``, or else the prompt given to `open`. Never blocks
        or fails. ``moved``: the state was read out for another session, so the chat that it continues is no longer live."""
        ...

    def resize_kv(self, kv_bytes: int, then: Callable[[], None] | None = None) -> None:
        """Change the KV budget. Caches give way at once, and running sessions when they grow. `EngineInfo.kv_tokens` follows
        shortly, and ``then`` is called if it has changed. Never waits, never fails."""
        ...

    async def resized(self) -> None:
        """Wait until the last `resize_kv` has taken effect, which is after the current pass, or until the engine has ended."""
        ...

    def limit_caches(self, space_bytes: int | None, occupied_bytes: int = 0, reserve: CopyReserve = NO_RESERVE) -> None:
        """Limit cached prompts, KV copies and weights from the disk, so that they fit ``space_bytes`` beside the sessions.

        None, as at the start, means the KV budget. Another engine still has ``occupied_bytes`` of that space, so weights
        and pools leave those out. All of them leave out the ``reserve`` of the budget. Never waits, never fails.
        """
        ...

    def stand_by(self, standing: bool) -> None:
        """Tell an engine that runs from the disk whether to stand by.

        While it stands by, as at its start, it sleeps whenever it has no work, and then keeps only its copies. Otherwise it
        stays ready. Never waits, never fails.
        """
        ...

    async def export(self, ask: Export | ExportSnapshot) -> Exported:
        """Read out a piece of a session's state. Raises NeedRows. This and the next five are called only with a ``layout``."""
        ...

    async def begin_copy(self, ask: BeginCopy) -> int:
        """Open a copy of a session's KV, and return the first position that it lacks. Raises Busy, RangeNotHeld."""
        ...

    async def mark_copy(self, ask: MarkCopy) -> Marks:
        """Add marks to a copy, and return those whose snapshots it lacks."""
        ...

    async def store(self, ask: StorePiece) -> int:
        """Check a piece and append it to its copy; return its end. Raises BadTensor, Busy."""
        ...

    async def restore(self, ask: Restore) -> int:
        """Return how many positions the session has now, or 0 if the source has nothing more. Raises Busy."""
        ...

    def end_copy(self, session: SessionId, *, keep: bool) -> None:
        """Discard a copy, or keep it only while its memory is not needed. Never waits, never fails."""
        ...

    async def forward(self, layers: LayerRange, rows: bytes, n: int) -> bytes:
        """Compute the rows of positions 0..n without a session, and return the residual, also past the last layer."""
        ...

    async def lm_head(self, rows: bytes, n: int) -> bytes:
        """Apply the final norm and the head to residual rows, and return float32 logits ``[n, vocab_size]``."""
        ...

    async def aclose(self) -> None:
        """Stop, with a deadline; idempotent."""
        ...


@runtime_checkable
class Embedding(Protocol):
    """Stateless entry into the model for the tensor API, offered by an engine that holds layer 0."""

    async def embed(self, rows: bytes, n: int) -> bytes:
        """Return the residual that enters layer 0 for these ids (int32 little-endian)."""
        ...

    async def forward_embedded(self, layers: LayerRange, rows: bytes, n: int) -> bytes:
        """`Engine.forward` for a range that starts at 0, given that residual instead of ids."""
        ...


@runtime_checkable
class Pairing(Protocol):
    """Tensor parallelism: an engine (the leader) has a replica's engine (the partner) compute a part of its products."""

    async def be_partner(self, ask: BePartner) -> PartnerPort:
        """Become a partner. Raises Busy."""
        ...

    async def borrow(self, ask: Borrow) -> Borrowed:
        """Connect to a partner. Raises EngineFailed for a link that is closed or too slow."""
        ...

    async def borrowed(self) -> Borrowed:
        """Keep the pairing alive; call it every second or so."""
        ...

    def end_borrow(self) -> None:
        """End the pairing, and go on alone. Never waits, never fails."""
        ...


# --- the bound on logits ----------------------------------------------------------------------------------------------
# The API and the worker both limit the logits per response. A row of logits is up to a hundred times as wide as its residual, so
# a small request could otherwise exhaust a device's memory.

MAX_LOGITS_BYTES: Final = 32 << 20
_FLOAT_BYTES: Final = 4


def is_repeatable(arith: str) -> bool:
    """Whether an engine of this arithmetic gives the same bits when it computes rows again."""
    return not arith.startswith(UNREPEATABLE)


def most_rows(vocab_size: int) -> int:
    """Return the most rows of logits per response; at least 1."""
    return max(1, MAX_LOGITS_BYTES // (_FLOAT_BYTES * vocab_size))
