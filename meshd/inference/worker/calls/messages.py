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
"""Before the kind of a call for the second model in a worker's process (`colocated.py`)."""
LIBRARY_KERNELS: Final = "library"
"""As a setting and in a status: llama.cpp's kernels, and not meshd's own."""


class WorkerConfig(Packed, frozen=True):
    """What a worker loads and its limits. ``kv_budget_bytes`` covers KV and boundary log of all its sessions,
    ``private_budget_bytes`` copies of weights (None: no limit)."""

    KIND = "load"

    folder: str
    layers: LayerRange
    dtype: str = "auto"
    threads: int = 1
    adapts: bool = False  # it takes fewer threads while the cores are busy (`threads.py`)
    deterministic: bool = True
    prepack: str = "auto"
    kernels: str = "auto"
    offline: bool = True  # it fetches no compiler for kernels that are missing
    kv_type: str = "f16"  # or "q8": how the llama.cpp engine stores keys and values
    private_budget_bytes: int | None = None
    kv_budget_bytes: int = 256 << 20
    context: int = 0  # 0: not known, no limit
    max_batch: int = 32
    prefill_rows: int = 128
    max_queue: int = 256
    digest: str = ""
    prefix_bytes: int | None = 0  # the prefix cache's limit; None: all free KV memory
    prefix_ttl_s: float = 3600.0
    cuts: tuple[int, ...] = ()  # where sessions will begin and end within ``layers``
    gpus: tuple[GpuLimit, ...] = ()  # in the order in which they are filled
    background: bool = False  # it computes only on cores that other workers leave free
    yields: bool = False  # the owner's programs come first
    from_disk: bool = False  # the weights stay there
    missed_share: float = 1.0  # of those that a token reads, so many are expected to be not in memory
    notes: bytes = b""  # of such a worker for itself, when it wakes (`sleep.py`)
    draft_head_leaves: int = (
        0  # the model's draft head is used while the KV budget holds so many tokens beside it; 0: never
    )

    @property
    def gpu(self) -> str:
        """The first GPU, for an engine that takes only one; "": the CPU."""
        return self.gpus[0].name if self.gpus else ""


class LoadAhead(Packed, frozen=True):
    """Says that a load like ``config`` follows once its weights are fetched. The worker may begin with those that are there."""

    KIND = "load_ahead"

    config: WorkerConfig


class Loaded(Packed, frozen=True):
    """The properties of a loaded stage."""

    KIND = "loaded"

    dtype: str
    arith: str  # names the arithmetic: stages with the same name give the same bits
    deterministic: bool  # a row's bits do not depend on its batch
    hidden_size: int
    vocab_size: int
    layer_ms_1: float  # measured for one layer and one row
    layer_ms_64: float  # and for 64 rows of a prompt
    private_bytes: int  # weights that were copied instead of mapped
    warnings: tuple[str, ...]
    layout: str = ""  # `CopyingStage.layout`, for a stage that is one
    snapshot_bytes: int = 0  # of its recurrent layers
    pairs: bool = False  # it is a `PairingStage`
    pools: bool = False  # it is an `Embedder`
    version: str = ""  # of the library that computes
    build: str = ""  # what the library uses of this device
    kernels: str = ""  # of the llama.cpp engine: meshd's own by their name, or `LIBRARY_KERNELS`
    kv_type: str = "f16"  # see `WorkerConfig`
    bulk_rows: int = 0  # so many rows of a prompt at once are much quicker than fewer; 0: there is no such gain
    row_exact: bool = False  # a state can be cut at any row, and no row's bits depend on how it was computed
    kv_tokens: int = 0  # what its budget holds; filled in by the worker's process
    placement: tuple[DeviceShare, ...] = ()  # of a stage that divides its weights among devices


def no_copies(why: str) -> str:
    """Return the warning that a stage cannot copy its KV to replicas, with the reason ``why``."""
    return f"this model's state is not replicated ({why}): after a node failure, it is recomputed"


def no_draft_head(why: str) -> str:
    """Return the warning that a model's draft head does not speed its answers up."""
    return f"the model's draft head does not speed up generation: {why}"


class LoadProgress(Packed, frozen=True):
    """How far loading is, from 0 to 1."""

    KIND = "progress"

    part: Amount


class Unload(Packed, frozen=True):
    """Asks a worker to unload its colocated model, the small second model in its process."""

    KIND = "unload"


class LackingMarks(Packed, frozen=True):
    """The reply to `MarkCopy`."""

    KIND = "lacking_marks"

    marks: Marks


class Positions(Packed, frozen=True):
    """The reply to an `Opening`: how many positions the session has now. ``lost`` is that of `Reuse`."""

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
    """Limits the memory of cached prompts, copies and weights from the disk (`Engine.limit_caches`)."""

    KIND = "limit_caches"

    space_bytes: Size | None
    occupied_bytes: Size = 0
    reserve: CopyReserve = NO_RESERVE


class StandBy(Packed, frozen=True):
    """Tells an engine that runs from the disk whether to stand by (`Engine.stand_by`)."""

    KIND = "stand_by"

    standing: bool


class EndCopy(Packed, frozen=True):
    """Says that a copy gets no more pieces (`Engine.end_copy`)."""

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
