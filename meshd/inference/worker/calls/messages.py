"""The messages between a daemon and its engine worker, beside `Run`, `Ran` and `Opening` of the engine contract.

Both ends import this module, so it imports neither torch nor trio. A call (`framing.py`) is a request, then one reply or an
error. Only a `WorkerConfig` is answered with any number of `LoadProgress` before `Loaded`.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from meshd.inference.engine import BePartner, Borrow, Computed, SessionName
from meshd.inference.marks import Marks
from meshd.links.codec import MAX_POSITION, Amount, Packed, Payload, Position, Size
from meshd.models.sizes.offload import DeviceShare, GpuLimit
from meshd.planning.node_memory import NO_RESERVE, CopyReserve
from meshd.vocabulary import LayerRange

_RowCount = Annotated[int, Meta(ge=1, le=MAX_POSITION)]

COLOCATED: Final = "colocated."
"""The prefix of the message kind for calls to the second model in a worker's process (`colocated.py`)."""
LIBRARY_KERNELS: Final = "library"
"""The setting and status value that means llama.cpp's kernels instead of meshd's own."""


class WorkerConfig(Packed, frozen=True):
    """The layers that a worker should load, and its limits.

    ``kv_budget_bytes`` covers the KV cache and the boundary log of all sessions. ``private_budget_bytes`` limits the
    weights that are copied instead of mapped, and None means no limit.
    """

    KIND = "load"

    folder: str
    layers: LayerRange
    dtype: str = "auto"
    threads: int = 1
    adapts: bool = False  # If set, the worker uses fewer threads while the CPU is busy (`threads.py`).
    deterministic: bool = True
    prepack: str = "auto"
    kernels: str = "auto"
    offline: bool = True  # If set, the worker does not download a compiler to build missing kernels.
    kv_type: str = "f16"  # The llama.cpp engine stores its KV cache as "f16" or "q8".
    private_budget_bytes: int | None = None
    kv_budget_bytes: int = 256 << 20
    context: int = 0  # 0 means that the context length is unknown and not enforced.
    max_batch: int = 32
    prefill_rows: int = 128
    max_queue: int = 256
    digest: str = ""
    prefix_bytes: int | None = 0  # This limits the prefix cache. None allows it all free KV memory.
    prefix_ttl_s: float = 3600.0
    cuts: tuple[int, ...] = ()  # These are the expected shard boundaries within ``layers``.
    gpus: tuple[GpuLimit, ...] = ()  # The GPUs are filled in this order.
    background: bool = False  # If set, the worker uses only the CPU time that other workers leave free.
    yields: bool = False  # If set, the device owner's programs have priority over the worker.
    from_disk: bool = False  # If set, the weights stay on disk and are read on demand.
    missed_share: float = 1.0  # This fraction of the weights read per token is expected not to be in memory.
    notes: bytes = b""  # A worker that runs from disk saves state here for when it wakes (`sleep.py`).
    # The model's draft head is loaded only if the remaining KV budget holds this many tokens. 0 disables the head.
    draft_head_leaves: int = 0

    @property
    def gpu(self) -> str:
        """The first GPU's name, for engines that use only one. An empty string means the CPU."""
        return self.gpus[0].name if self.gpus else ""


class LoadAhead(Packed, frozen=True):
    """Announces a load with ``config`` while weights are still downloading, so the worker can start on those present."""

    KIND = "load_ahead"

    config: WorkerConfig


class Loaded(Packed, frozen=True):
    """The properties of a loaded stage."""

    KIND = "loaded"

    dtype: str
    arith: str  # This identifies the arithmetic. Stages with the same value compute bit-identical results.
    deterministic: bool  # If set, a row's result does not depend on its batch.
    hidden_size: int
    vocab_size: int
    layer_ms_1: float  # This is the measured time of one layer for one token.
    layer_ms_64: float  # This is the measured time of one layer for 64 prompt tokens.
    private_bytes: int  # This counts the weights that were copied instead of memory-mapped.
    warnings: tuple[str, ...]
    layout: str = ""  # This is `CopyingStage.layout` if the stage supports KV replication.
    snapshot_bytes: int = 0  # This is the size of the recurrent layers' state.
    pairs: bool = False  # If set, the stage is a `PairingStage` and supports tensor parallelism.
    pools: bool = False  # If set, the stage is an `Embedder`.
    version: str = ""  # This is the version of the inference library.
    build: str = ""  # This lists the features of this device that the inference library uses.
    kernels: str = ""  # The llama.cpp engine reports the name of meshd's kernel set here, or `LIBRARY_KERNELS`.
    kv_type: str = "f16"  # The KV cache is stored as "f16" or "q8".
    bulk_rows: int = 0  # Prefill is much faster in batches of this many tokens. 0 means that there is no such gain.
    # If set, the KV can be truncated at any token, and prefill and decode give bit-identical rows.
    row_exact: bool = False
    kv_tokens: int = 0  # The worker process fills in how many tokens its KV budget holds.
    placement: tuple[DeviceShare, ...] = ()  # This is set if the stage spreads its weights over several devices.


def no_copies(why: str) -> str:
    """Return the warning that a stage cannot copy its KV to replicas, with the reason ``why``."""
    return f"this model's state is not replicated ({why}): after a node failure, it is recomputed"


def no_draft_head(why: str) -> str:
    """Return the warning that a model's draft head does not speed up generation."""
    return f"the model's draft head does not speed up generation: {why}"


class LoadProgress(Packed, frozen=True):
    """How far loading is, from 0 to 1."""

    KIND = "progress"

    part: Amount


class Unload(Packed, frozen=True):
    """Asks a worker to unload its colocated model, the small second model in its process."""

    KIND = "unload"


class LackingMarks(Packed, frozen=True):
    """The reply to `MarkCopy`, which lists the cache breakpoints that still need a snapshot."""

    KIND = "lacking_marks"

    marks: Marks


class Positions(Packed, frozen=True):
    """The reply to an `Opening`: the session's current length, and the reason for any cache miss (`Reuse.lost`)."""

    KIND = "have"

    have: Position
    lost: str = ""


class DropSession(Packed, frozen=True):
    """Asks to free an ended session (`Engine.drop`)."""

    KIND = "drop"

    session: SessionName
    computed: Computed | None = None
    moved: bool = False


class ResizeKv(Packed, frozen=True):
    """Asks to change the KV budget (`Engine.resize_kv`). The reply is how many positions the new budget holds."""

    KIND = "resize_kv"

    kv_bytes: Size


class LimitCaches(Packed, frozen=True):
    """Limits the memory for cached prompts, replicated KV and weights read from disk (`Engine.limit_caches`)."""

    KIND = "limit_caches"

    space_bytes: Size | None
    occupied_bytes: Size = 0
    reserve: CopyReserve = NO_RESERVE


class StandBy(Packed, frozen=True):
    """Tells an engine that runs from the disk whether to stand by (`Engine.stand_by`)."""

    KIND = "stand_by"

    standing: bool


class EndCopy(Packed, frozen=True):
    """Ends the replication of a session's KV cache (`Engine.end_copy`)."""

    KIND = "end_copy"

    session: SessionName
    keep: bool


class ReadBorrowed(Packed, frozen=True):
    """Asks for the state of a pairing, and keeps it alive (`Pairing.borrowed`)."""

    KIND = "read_borrowed"


class EndBorrow(Packed, frozen=True):
    """Ends a pairing (`Pairing.end_borrow`)."""

    KIND = "end_borrow"


PAIRING_KINDS: Final = frozenset(shape.KIND for shape in (BePartner, Borrow, ReadBorrowed, EndBorrow))


class ReadBoundary(Packed, frozen=True):
    """Asks for ``n`` rows that a session has sent downstream (`Engine.boundary`)."""

    KIND = "boundary"

    session: SessionName
    layers: LayerRange
    start: Position
    n: Position


class Embed(Packed, frozen=True):
    """Asks for the embeddings of token ids (`Embedding.embed`)."""

    KIND = "embed"

    n: _RowCount
    rows: bytes


class Forward(Packed, frozen=True):
    """Asks to compute rows without a session (`Engine.forward`).

    With ``embedded``, the rows for layer 0 are residuals instead of ids.
    """

    KIND = "forward"

    layers: LayerRange
    n: _RowCount
    rows: bytes
    embedded: bool = False


class LmHead(Packed, frozen=True):
    """Asks for the logits of residual rows (`Engine.lm_head`)."""

    KIND = "lm_head"

    n: _RowCount
    rows: bytes


class Rows(Payload, frozen=True):
    """The reply to `ReadBoundary`, `Embed`, `Forward` and `LmHead`."""

    KIND = "rows"
    BODY = "rows"

    rows: bytes
