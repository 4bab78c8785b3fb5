"""Defines `Engine`, the interface through which a pipeline stage runs its layers.

The worker client (`inference/worker/client.py`), the hash engine and test fakes all implement it. A session is one
request's state on a stage: its KV cache and its boundary log (the hidden states that the stage sent downstream). The
engine truncates and evicts both together, and counts them against one memory budget.

A *row* is one token's input or output, and rows are passed as bytes. If the range starts at layer 0, the input is
little-endian int32 token ids, followed by the embeddings of any images. Otherwise it is hidden states in the model's
dtype, in row-major order with the shape ``[n, hidden_size]``.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Annotated, Final, Protocol, runtime_checkable

from msgspec import Meta, Struct

from meshd.errors import MeshdError
from meshd.inference.breakpoints import Marks
from meshd.inference.images import Spans
from meshd.inference.misses import Reuse
from meshd.inference.prefix import Prefix, prompt_prefix
from meshd.inference.schedule import Answers, Schedule
from meshd.links.codec import Amount, Count, Finite, Packed, Position, Size, TokenId
from meshd.models.sizes.kv_budget import PoolCost
from meshd.models.sizes.offload import DeviceShare
from meshd.planning.live_memory import Ceiling
from meshd.planning.spare_memory import KvGrant
from meshd.vocabulary import LayerRange, ModelSpec, SessionId

MAX_TOP_LOGPROBS: Final = 20  # At most this many alternatives (top logprobs) are returned for one token.
MAX_GRAMMAR_BYTES: Final = 512 << 10
# A request may set a logit bias for at most this many tokens.
MAX_BIASES: Final = 1024
MAX_DRAFTS: Final = 8  # A draft head proposes at most this many tokens per step.
# If a session's replication ended within this time, its node may have failed, and a failover may still need its KV cache.
FAILOVER_GRACE_S: Final = 60.0
NONDETERMINISTIC_ARITH_PREFIX: Final = "gpu-"
"""This prefix marks the arithmetic fingerprint (``arith``) of an engine whose results are not reproducible.

Such an engine's rounding depends on the batch and on where the weights are placed, so a failover is not bit-exact.
"""

SessionName = Annotated[SessionId, Meta(min_length=1, max_length=64)]
DraftCount = Annotated[int, Meta(ge=0, le=MAX_DRAFTS)]
DraftIds = Annotated[tuple[TokenId, ...], Meta(max_length=MAX_DRAFTS)]
_Fraction = Annotated[float, Meta(ge=0, le=1)]
_Penalty = Annotated[float, Meta(ge=-100, le=100)]


class Sampling(Struct, frozen=True, array_like=True):
    """The sampling parameters of the exit stage.

    Randomness is keyed by (seed, absolute position), so a replay or another replica samples the same token.
    ``temperature`` 0 is greedy, and the lowest id wins a tie. ``top_k`` 0 and ``top_p`` 1 disable those filters.
    ``logprobs`` is the number of alternatives to return, or None for no logprobs. Penalties count the last
    ``penalty_window`` ids of the prompt and the response, as in llama.cpp. With a window of 0 they count the whole
    response, as OpenAI's do.
    """

    temperature: Annotated[float, Meta(ge=0, le=100)] = 0.0
    top_p: _Fraction = 1.0
    top_k: Annotated[int, Meta(ge=0, le=1 << 31)] = 0
    min_p: _Fraction = 0.0
    seed: int = 0
    presence_penalty: _Penalty = 0.0
    frequency_penalty: _Penalty = 0.0
    repetition_penalty: Annotated[float, Meta(ge=1e-3, le=1e3)] = 1.0
    logprobs: Annotated[int, Meta(ge=0, le=MAX_TOP_LOGPROBS)] | None = None
    penalty_window: Position = 0

    @property
    def needs_history(self) -> bool:
        """Whether sampling depends on the earlier token ids, which must then be sent with each step."""
        return self.presence_penalty != 0.0 or self.frequency_penalty != 0.0 or self.repetition_penalty != 1.0

    def history_start(self, prompt_len: int, position: int) -> int:
        """Return the first position that the penalties count when the token for ``position`` is sampled."""
        return max(0, position - self.penalty_window) if self.penalty_window else prompt_len

    def counted(self, history: Sequence[int]) -> Sequence[int]:
        """Return the most recent token ids in ``history``, to which the sampling penalties apply."""
        return history[-self.penalty_window :] if self.penalty_window else history


class Constraint(Struct, frozen=True, array_like=True):
    """Restrictions on the tokens that the exit stage may sample.

    ``grammar`` comes from `masks.compile_grammar`, or is empty. ``bias`` is added to the logits. ``eos_ids`` are
    allowed only after ``min_tokens``, and only where the grammar is complete. ``lazy_grammar`` applies only within tool
    calls (`call_checker.py`), and older releases ignore it.
    """

    grammar: Annotated[bytes, Meta(max_length=MAX_GRAMMAR_BYTES)] = b""
    bias: Annotated[tuple[tuple[TokenId, _Penalty], ...], Meta(max_length=MAX_BIASES)] = ()
    min_tokens: Position = 0
    eos_ids: Annotated[tuple[TokenId, ...], Meta(max_length=1024)] = ()
    lazy_grammar: Annotated[bytes, Meta(max_length=MAX_GRAMMAR_BYTES)] = b""

    @property
    def needs_mask(self) -> bool:
        """Whether the logits must be changed before every token is sampled."""
        return bool(self.grammar or self.bias or self.min_tokens)


class Choice(Struct, frozen=True, array_like=True):
    """The token that was sampled for the absolute ``position``, together with the greedy token and its logit."""

    position: Position
    token: TokenId
    argmax: TokenId
    logit: Finite
    logprob: Finite | None = None
    top: Annotated[tuple[tuple[TokenId, Finite], ...], Meta(max_length=MAX_TOP_LOGPROBS)] = ()


class Run(Packed, frozen=True):
    """A request to compute one step of one session through ``layers``.

    - ``rows`` is the input for positions ``[start, start + n)``. The session is first truncated to ``start``, so it is
      always safe to resend a step, correct a token or reject a draft.
    - The last ``emit`` output rows are returned. With 0, the run only fills the KV cache.
    - ``prompt_len`` and ``answers`` determine which kernels compute each position (`schedule.py`).
    - ``reserve_tokens`` is the length to which the session may grow. The first run reserves it, or fails with Busy.
    - ``sampling`` is set when the range includes the last layer. Sampled tokens are then returned instead of rows, and
      row p yields the token for position p + 1.
    - ``history`` holds the ids before the first emitted row's token. It is sent only if `Sampling.needs_history`, or
      with a ``constraint``, in which case it is the whole response.
    - ``targets`` are the prompt's own ids for the first emitted rows, which are scored instead of sampled.
    - ``spans`` locate the prompt's images (`images.py`).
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
    guessed: Position = 0  # This many trailing positions hold draft tokens, including those from earlier runs.
    # A draft model may skip part of a long text. This counts the skipped tokens, which the sampler adds to each KV
    # cache position to get the position in the full text.
    left_out: Position = 0
    # The last stage verifies these draft token ids against the tokens that it samples. There are ``emit - 1`` of them.
    window: tuple[TokenId, ...] = ()
    drafts: DraftCount = 0  # The model's draft head, if it is loaded, should propose at least this many tokens.
    # If there is a constraint, ``history`` holds only the response. These are the last ids of the prompt, to which the
    # sampling penalties also apply.
    prompt_tail: tuple[TokenId, ...] = ()
    marks: Marks = ()
    replay_from: Position = 0  # A failover of a later stage replays no output before this position.

    def __post_init__(self) -> None:
        if self.emit > self.n:
            raise ValueError("emit: more than the run has rows")

    @property
    def is_draft_only(self) -> bool:
        """Whether this run has no input tokens, and only asks the draft head to extend its last draft to ``drafts`` tokens."""
        return self.n == 0 < self.drafts

    @property
    def schedule(self) -> Schedule:
        return Schedule(self.prompt_len, self.answers)


class Opening(Packed, frozen=True):
    """A prefix cache lookup, which carries a session's prompt and is sent before its rows.

    Every stage gets ``ids`` (int32 little-endian), because a middle stage sees no ids in its rows and must not trust a
    peer's cache keys. The cache is isolated per ``tenant``. ``reserve_tokens`` and ``answers`` are the same as in the
    first run. ``cuts_anywhere`` means that the other stages can resume in the middle of a prefill block if this one
    can.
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
        """Return the prompt prefix to look up in the prefix cache.

        ``facts`` are strings that identify the model and the engine's arithmetic. They become part of the cache key.
        """
        return prompt_prefix((*facts, str(self.layers), self.tenant), self.ids, block, self.answers)


class Computed(Struct, frozen=True):
    """The tokens that a finished session has computed, which are the key of its KV in the prefix cache.

    For each layer range, ``final`` gives the number of positions that hold ``ids`` (int32). Later positions may hold
    draft tokens. A range that is not listed is not cached.
    """

    tenant: str = ""
    ids: bytes = b""
    prompt_len: Position = 0
    answers: Answers = ()
    final: tuple[tuple[LayerRange, Position], ...] = ()

    def prefixes(self, facts: tuple[str, ...], block: int) -> dict[LayerRange, Prefix]:
        """Return the token prefix under which each layer range's KV is stored in the prefix cache.

        ``facts`` are strings that identify the model and the engine's arithmetic. They become part of the cache key.
        """
        schedule = Schedule(self.prompt_len, self.answers)
        return {
            layers: Prefix((*facts, str(layers), self.tenant), self.ids, schedule, block).computed(final)
            for layers, final in self.final
        }


class Ran(Packed, frozen=True):
    """The result of a run: the output hidden states, or the sampled tokens in the exit stage.

    ``compute_ms`` excludes time in the queue. ``drafts`` are draft tokens that follow the last accepted token.
    ``draft_ms`` is the time per draft token, or 0 without a draft head.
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
    """Asks an engine to export a chunk of a session's KV cache, for replication to a standby node.

    ``layers`` is the session's layer range, and ``part`` is the subrange to export. The chunk begins at position
    ``start``, and stops at position ``end`` or when it has about ``most_bytes`` bytes. With a ``source``, it is read from
    that session's replicated KV cache, or from that session itself if it is ``running``. ``session`` then only labels it.
    """

    KIND = "export"

    session: SessionName
    layers: LayerRange
    part: LayerRange
    start: Position
    end: Position
    most_bytes: Size
    source: SessionName | None = None
    running: bool = False


class ExportSnapshot(Packed, frozen=True):
    """Asks an engine to export a chunk of a session's recurrent state, for KV replication.

    The chunk covers the layers of ``part`` from ``layer`` onwards, and has about ``most_bytes`` bytes. The first chunk
    comes from the latest state at or before ``position`` that includes no draft token. The session keeps running
    meanwhile, so requests for further chunks must name the position that the first reply returned. If ``layer`` is
    beyond ``part``, only the position is returned. ``source`` and ``running`` are as in `Export`.
    """

    KIND = "export_snapshot"

    session: SessionName
    layers: LayerRange
    part: LayerRange
    position: Position
    layer: Size
    most_bytes: Size
    source: SessionName | None = None
    running: bool = False


class Exported(Packed, frozen=True):
    """An exported chunk of a session's KV cache, which ends before position ``end``.

    Recurrent state is exported layer by layer, and ``next_layer`` is then the first layer of the next chunk.
    ``later_layers`` lists the first layers of all remaining chunks, so that they can be requested together. If
    ``windowless`` is set, the chunk omits the sliding-window layers, because its tokens have already left the window.
    """

    KIND = "exported"

    end: Position
    piece: bytes
    next_layer: Size = 0
    windowless: bool = False
    later_layers: tuple[Size, ...] = ()


class BeginCopy(Packed, frozen=True):
    """Asks a standby node to create a replicated KV cache for a session.

    The new cache either starts empty at position ``first``, or reuses the first ``shared`` positions of the replicated
    cache of the session ``base``. If ``base`` is this same session, its cache is truncated to ``shared`` positions. If
    ``passing`` is set, the cache is only a buffer for a migrating session, and frees its data as a `Restore` consumes
    it.
    """

    KIND = "begin_copy"

    session: SessionName
    layers: LayerRange
    first: Position = 0
    base: SessionName | None = None
    shared: Position = 0
    passing: bool = False


class MarkCopy(Packed, frozen=True):
    """Asks a standby node to keep a replicated KV cache resumable at the cache breakpoints ``marks``.

    The standby does so by retaining the sliding-window KV and the recurrent state at those positions. It also retains
    a snapshot shortly before ``prompt_len``, for the next turn. During prefill, the stage may be ``lead_tokens`` ahead of
    the position at which a failover resumes, so the standby retains snapshots that far back.
    """

    KIND = "mark_copy"

    session: SessionName
    layers: LayerRange
    marks: Marks
    prompt_len: Position = 0
    lead_tokens: Position = 0


class StorePiece(Packed, frozen=True):
    """Asks a standby node to append a chunk to its replica of a peer's KV cache.

    The chunk must belong to this session and these layers, and begin at position ``start``.
    """

    KIND = "store"

    session: SessionName
    layers: LayerRange
    start: Position
    piece: bytes


class Restore(Packed, frozen=True):
    """Asks an engine to restore a session from the replicated KV cache of the session ``source``.

    The session keeps its first ``start`` tokens, and is extended towards position ``end``. If ``running`` is set, the
    source is a live session of this engine instead. If ``move`` is set too, the source's state is moved instead of
    copied.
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
    foreign: bool = False  # If set, the KV was computed with different arithmetic and must not enter the prefix cache.
    answers: Answers = ()

    @property
    def schedule(self) -> Schedule:
        return Schedule(self.prompt_len, self.answers)


class Reserve(Packed, frozen=True):
    """Asks an engine to reserve memory for ``tokens`` of a session that is failing over, before its KV cache is fetched."""

    KIND = "reserve"

    session: SessionName
    layers: LayerRange
    tokens: Position


PairingKey = Annotated[bytes, Meta(min_length=32, max_length=32)]
_Port = Annotated[int, Meta(ge=1, le=65535)]


class BePartner(Packed, frozen=True):
    """Asks an engine to be the tensor-parallel partner of the leader that connects to ``host`` with ``key``."""

    KIND = "lend"

    host: str
    key: PairingKey


class PartnerPort(Packed, frozen=True):
    """The reply to `BePartner`: the port on which a tensor-parallel partner waits for its leader."""

    KIND = "pair.lent"

    port: _Port


class Borrow(Packed, frozen=True):
    """Asks an engine to run ``layers`` with tensor parallelism, together with the partner at ``host`` and ``port``.

    The new partner replaces any earlier one.
    """

    KIND = "borrow"

    host: str
    port: _Port
    key: PairingKey
    layers: LayerRange


class Borrowed(Packed, frozen=True):
    """The status of a tensor-parallel pair. If the pairing has ended, ``fault`` gives the reason."""

    KIND = "borrowed"

    round_trip_ms: Amount
    products: Size
    fault: str


@dataclass(frozen=True, slots=True)
class EngineInfo:
    """A description of a loaded engine: its layers, arithmetic, speed and capabilities.

    ``arith`` identifies the arithmetic. Engines with the same ``arith`` compute bit-identical results.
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
    # If set, a token's result is bit-identical in any batch (see `worker.calls.messages.Loaded`).
    row_exact: bool = False
    layout: str = ""  # This identifies the KV replication format. It is empty if the engine cannot replicate.
    # A session's recurrent state takes this many bytes, and must be replicated in addition to the per-token KV.
    snapshot_bytes: int = 0
    sheddable_bytes: int = 0  # The engine can free this much of its weights, by streaming them from disk.
    workspace_bytes: int = 0  # The engine's largest forward pass takes this much RAM, beside the weights and the KV.
    copied_bytes: int = 0  # Weights take this much of the engine's KV budget.
    pairs: bool = False  # If set, the engine implements `Pairing` (tensor parallelism).
    pools: bool = False  # If set, the engine holds an embedding model and implements `pooling.Pooling`.
    version: str = ""  # The inference library (llama.cpp or torch) reports this version.
    build: str = ""  # This lists the features of this device that the inference library uses.
    kernels: str = ""  # This names the CPU kernels in use: one of meshd's sets, or llama.cpp's own.
    library: str = ""  # This names the llama.cpp in use, unless it is the pinned one.
    kv_type: str = "f16"  # The KV cache stores its values in this data type.
    threads: int = 1  # The engine uses at most this many compute threads.
    kv_tokens: int = 0  # The KV budget holds this many tokens across all sessions. 0 means unknown.
    kv_cost: PoolCost | None = None  # This is the exact cost of KV memory. Without it, the spec's estimate applies.
    from_disk: bool = False  # If set, the weights stay on disk, and the timings include reading them.
    # If set, this engine runs from disk and must not release its memory when idle (see `Engine.stand_by`).
    needed: bool = False
    # This records how the weights were spread over GPUs and RAM at load time. It is empty for an engine without a
    # worker process.
    placement: tuple[DeviceShare, ...] = ()

    def prefill_s_per_token(self, layers: LayerRange) -> float:
        """Return the seconds that the prefill of one token takes in ``layers``."""
        return self.layer_ms_64 * len(layers) / 64_000


@dataclass(frozen=True, slots=True)
class PoolResize:
    """A record of one KV pool resize. ``at`` is when it finished, on the worker's monotonic clock."""

    at: Amount
    seconds: Amount
    from_bytes: Size
    to_bytes: Size
    moved_bytes: Size


@dataclass(frozen=True, slots=True)
class EngineHealth:
    """An engine's load, memory use and liveness.

    ``tick`` advances while the worker is alive. ``busy_ms`` is how long the current computation has run, or 0 when
    idle.
    """

    tick: Size = 0
    busy_ms: Amount = 0.0
    queue_depth: Size = 0
    sessions: Size = 0
    kv_used_bytes: Size = 0
    kv_total_bytes: Size = 0
    kv_held_bytes: Size = 0  # Sessions, cached prompts and replicated KV caches occupy this many bytes in total.
    # Running sessions, and cached conversations that are likely to continue, occupy this many bytes.
    kv_kept_bytes: Size = 0
    wants_memory: bool = False  # A spare sets this from the call that wakes it until it sleeps again.
    shed_bytes: Size = 0  # This much of the weights has left memory to make space for KV.
    forced_shed_bytes: Size = 0  # The machine's lack of memory accounts for this much of `shed_bytes`.
    # These are the engine's `live_memory.EngineUse`. The first is negative if it has shed more than its KV takes.
    resident_bytes: int = 0
    evictable_bytes: Size = 0
    overcharged_bytes: Size = 0  # This much of them takes no memory, because even a short chat has a minimum charge.
    spill_bytes: Size = 0  # Replicated KV caches take this much disk space.
    spill_warning: str = ""  # This explains why they could not be kept on disk recently, or is empty.
    tokens_per_s: Amount = 0.0
    alive: bool = True
    reason: str = ""
    counters: dict[str, Size] = field(default_factory=dict)
    draft_warning: str = ""  # This explains why the draft head is unavailable or ineffective, or is empty.
    # The device placement and the GPU warning come from the stage's `Offloading` interface.
    placement: tuple[DeviceShare, ...] = ()
    gpu_warning: str = ""
    resizes: tuple[PoolResize, ...] = ()  # Only the most recent resizes are listed.
    frozen: bool = False  # Calls are waiting, but the worker neither sends heartbeats nor uses the CPU.


Settle = Callable[[Ran | MeshdError], None]
Withdraw = Callable[[], None]


class Engine(Protocol):
    """The interface for running a range of model layers.

    Every call can be cancelled safely, and raises `EngineFailed` if the worker has crashed.
    """

    @property
    def info(self) -> EngineInfo: ...

    def health(self) -> EngineHealth:
        """Return the last known health without blocking."""
        ...

    async def closed(self) -> str:
        """Wait until the engine has crashed or been closed, and return the reason."""
        ...

    def submit(self, run: Run, settle: Settle) -> Withdraw:
        """Start one step, and report its outcome through the callback ``settle``.

        Not spawning a task saves a measured 90 of 200 us per step. `supervisor.compute` is the awaitable wrapper.

        ``settle`` is called once, possibly before this method returns, unless the caller first cancels the run with the
        returned function. It receives the result or one of these errors:

        - NeedRows, if the session's KV cache ends before ``start``.
        - Busy, if there is not enough memory.
        - RangeNotHeld, if the layers are not loaded.
        - BadTensor, if the input has the wrong size or is not finite.
        - EngineFailed, if the engine has failed.
        """
        ...

    async def boundary(self, session: SessionId, layers: LayerRange, start: int, end: int) -> bytes:
        """Return the hidden states that the session's ``layers`` produced for the positions ``[start, end)``.

        Raises NeedRows if the engine does not have all of them.
        """
        ...

    async def open(self, opening: Opening) -> Reuse:
        """Start a session from the prefix cache, and return how much of its prompt was cached.

        The prompt's last token never counts as cached, because it must be computed to sample the next one. A session
        that is already running is left unchanged.
        """
        ...

    def drop(self, session: SessionId, computed: Computed | None = None, *, moved: bool = False) -> None:
        """Free a finished session in all of its layer ranges. This never blocks or fails.

        The prefix cache keeps the KV of the ``computed`` tokens or, without them, of the prompt that was given to
        `open`. Set ``moved`` if the state has migrated to another session. The cached conversation is then no longer
        treated as active on this engine.
        """
        ...

    def resize_kv(self, kv_bytes: int, then: Callable[[], None] | None = None) -> None:
        """Change the KV budget. This never blocks or fails.

        Caches are evicted at once, while running sessions are affected only when they grow. `EngineInfo.kv_tokens` is
        updated shortly afterwards, and ``then`` is called if it changed.
        """
        ...

    async def resized(self) -> None:
        """Wait until the last `resize_kv` takes effect after the current forward pass, or until the engine stops."""
        ...

    def limit_caches(self, grant: KvGrant, then: Callable[[], None] = lambda: None) -> None:
        """Limit the caches to the space in ``grant``, which they share with the sessions. This never blocks or fails.

        The caches are cached prompts, replicated KV and weights read from disk. Initially they have the whole KV budget.
        ``then`` is called once the engine has released the memory, or has stopped.
        """
        ...

    def set_ceiling(self, ceiling: Ceiling) -> None:
        """Keep the engine within what the machine has free, however large its budget is. This never blocks or fails."""
        ...

    def on_wants_memory(self, callback: Callable[[], None]) -> None:
        """Set the callback for a change of `EngineHealth.wants_memory`."""
        ...

    def stand_by(self, standing: bool) -> None:
        """Turn standby mode on or off for an engine that runs from disk. This never blocks or fails.

        In standby mode, which is the initial state, the engine sleeps whenever it is idle and keeps only its replicated
        KV caches. Otherwise it stays ready.
        """
        ...

    async def export(self, ask: Export | ExportSnapshot) -> Exported:
        """Export a chunk of a session's KV cache or recurrent state. Raises NeedRows if the data is missing.

        The KV replication methods, from this one to `end_copy`, are called only if `EngineInfo.layout` is set.
        """
        ...

    async def begin_copy(self, ask: BeginCopy) -> int:
        """Create a replicated KV cache for a session, and return the first position that it lacks.

        Raises Busy or RangeNotHeld.
        """
        ...

    async def mark_copy(self, ask: MarkCopy) -> Marks:
        """Add cache breakpoints to a replicated KV cache, and return those whose recurrent state has not been received."""
        ...

    async def store(self, ask: StorePiece) -> int:
        """Validate a chunk, append it to its replicated KV cache, and return its end position. Raises BadTensor or Busy."""
        ...

    async def restore(self, ask: Restore) -> int:
        """Restore KV into a session. Return its new length, or 0 if the source has no more data. Raises Busy."""
        ...

    async def reserve(self, ask: Reserve) -> None:
        """Open an empty session with the memory for its restore, unless it is open already. Raises Busy."""
        ...

    def end_copy(self, session: SessionId, *, keep: bool) -> None:
        """Discard a replicated KV cache, or ``keep`` it until its memory is needed. This never blocks or fails.

        Each call with ``keep`` restarts the cache's `FAILOVER_GRACE_S`.
        """
        ...

    async def forward(self, layers: LayerRange, rows: bytes, n: int) -> bytes:
        """Run ``n`` tokens through ``layers`` from position 0, without a session, and return their hidden states.

        The output head is not applied, even if the range includes the last layer.
        """
        ...

    async def lm_head(self, rows: bytes, n: int) -> bytes:
        """Apply the final norm and the output head to ``n`` hidden states, and return float32 logits ``[n, vocab_size]``."""
        ...

    async def aclose(self) -> None:
        """Stop the engine within a deadline. This is idempotent."""
        ...


@runtime_checkable
class Embedding(Protocol):
    """Stateless access to the token embeddings, for the tensor API. An engine that holds layer 0 provides it."""

    async def embed(self, rows: bytes, n: int) -> bytes:
        """Return the embeddings, which are the input of layer 0, for ``n`` little-endian int32 token ids."""
        ...

    async def forward_embedded(self, layers: LayerRange, rows: bytes, n: int) -> bytes:
        """Run `Engine.forward` from layer 0, with embeddings as the input instead of token ids."""
        ...


@runtime_checkable
class Pairing(Protocol):
    """Tensor parallelism: a leader engine offloads part of each matrix multiplication to a partner replica."""

    async def be_partner(self, ask: BePartner) -> PartnerPort:
        """Start listening for a tensor-parallel leader, and return the port. Raises Busy."""
        ...

    async def borrow(self, ask: Borrow) -> Borrowed:
        """Connect to a tensor-parallel partner. Raises EngineFailed if the connection is closed or too slow."""
        ...

    async def borrowed(self) -> Borrowed:
        """Keep the tensor-parallel pairing alive and return its status. Call this about once a second."""
        ...

    def end_borrow(self) -> None:
        """End the pairing and continue without the partner. This never blocks or fails."""
        ...


# The API and the worker both limit the logits in one response to this size. A token's logits are up to a hundred times
# as large as its hidden state, so a small request could otherwise exhaust a device's memory.

MAX_LOGITS_BYTES: Final = 32 << 20
_FLOAT_BYTES: Final = 4


def is_repeatable(arith: str) -> bool:
    """Whether an engine with the arithmetic fingerprint ``arith`` gives bit-identical results when it recomputes tokens."""
    return not arith.startswith(NONDETERMINISTIC_ARITH_PREFIX)


def max_logit_rows(vocab_size: int) -> int:
    """Return the maximum number of tokens whose logits fit in one response, which is at least 1."""
    return max(1, MAX_LOGITS_BYTES // (_FLOAT_BYTES * vocab_size))
