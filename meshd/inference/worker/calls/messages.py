"""The messages between a daemon and its engine worker, other than those that `inference/engine.py` defines.

Both ends import this module, so it imports neither torch nor trio. A call (`framing.py`) consists of a request and then
one reply or error. The only exception is `WorkerConfig`, which gets any number of `LoadProgress` messages before its
`Loaded` reply.
"""

from __future__ import annotations

from typing import Annotated, Final

from msgspec import Meta

from meshd.inference.breakpoints import Marks
from meshd.inference.engine import BePartner, Borrow, Computed, SessionName
from meshd.links.codec import MAX_POSITION, Amount, Packed, Payload, Position, Size
from meshd.models.sizes.kv_budget import PoolCost
from meshd.models.sizes.offload import DeviceShare, GpuLimit
from meshd.planning.live_memory import Ceiling
from meshd.vocabulary import LayerRange

_RowCount = Annotated[int, Meta(ge=1, le=MAX_POSITION)]

COLOCATED: Final = "colocated."
"""This prefix on a message type routes the call to the draft model in the worker's process (`colocated.py`)."""
LIBRARY_KERNELS: Final = "library"
"""In settings and status reports, this value means that llama.cpp's kernels are used instead of meshd's."""


class WorkerConfig(Packed, frozen=True):
    """The layers that a worker should load, and its limits.

    ``kv_budget_bytes`` covers the KV cache and the boundary log of all sessions. ``private_budget_bytes`` limits the
    weights that are copied instead of mapped, and None means no limit.
    """

    KIND = "load"

    folder: str
    layers: LayerRange
    state_folder: str = ""  # Replicated KV caches spill into this folder if the model's cannot take them.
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
    # Requests are expected to enter or leave ``layers`` at these layer numbers, which are other nodes' shard
    # boundaries.
    cuts: tuple[int, ...] = ()
    gpus: tuple[GpuLimit, ...] = ()  # The GPUs are filled in this order.
    background: bool = False  # If set, the worker uses only the CPU time that other workers leave free.
    yields: bool = False  # If set, the device owner's programs have priority over the worker.
    from_disk: bool = False  # If set, the weights stay on disk and are read on demand.
    # When weights are streamed from disk, this fraction of them is expected to miss the in-memory cache for each token.
    missed_share: float = 1.0
    # A worker that runs from disk stores results of its first load here, to reload faster after being idle
    # (`sleep.py`).
    notes: bytes = b""
    # The model's draft head is loaded only if the remaining KV budget holds this many tokens. 0 disables the head.
    draft_head_leaves: int = 0

    @property
    def gpu(self) -> str:
        """The first GPU's name, for engines that use only one. An empty string means the CPU."""
        return self.gpus[0].name if self.gpus else ""


class LoadAhead(Packed, frozen=True):
    """Announces an upcoming load while the weights are still downloading.

    The worker can then start preparing the layers that have already arrived.
    """

    KIND = "load_ahead"

    config: WorkerConfig


class Loaded(Packed, frozen=True):
    """The properties of a loaded stage."""

    KIND = "loaded"

    dtype: str
    arith: str  # This identifies the arithmetic. Stages with the same value compute bit-identical results.
    deterministic: bool  # If set, a token's result does not depend on which other tokens are in its batch.
    hidden_size: int
    vocab_size: int
    layer_ms_1: float  # One layer took this many milliseconds to decode one token.
    layer_ms_64: float  # One layer took this many milliseconds to prefill 64 tokens.
    private_bytes: int  # This many bytes of weights were copied instead of memory-mapped.
    warnings: tuple[str, ...]
    layout: str = ""  # This names the stage's KV replication format, and is empty if the stage cannot replicate.
    snapshot_bytes: int = 0  # One session's recurrent state takes this many bytes.
    sheddable_bytes: int = 0  # The stage can free this much of its weights, by streaming them from disk.
    workspace_bytes: int = 0  # The stage's largest forward pass takes this much RAM.
    pairs: bool = False  # If set, the stage is a `PairingStage` and supports tensor parallelism.
    pools: bool = False  # If set, the worker has loaded an embedding model.
    version: str = ""  # The inference library (llama.cpp or torch) reports this version.
    build: str = ""  # This lists the features of this device that the inference library uses.
    kernels: str = ""  # The llama.cpp engine reports the name of meshd's kernel set here, or `LIBRARY_KERNELS`.
    library: str = ""  # This names the llama.cpp in use, unless it is the pinned one.
    kv_type: str = "f16"  # The KV cache is stored as "f16" or "q8".
    bulk_rows: int = 0  # Prefill is much faster in batches of this many tokens. 0 means that there is no such gain.
    # If set, the KV can be truncated at any token, and prefill and decode give bit-identical rows.
    row_exact: bool = False
    kv_cost: PoolCost | None = None  # This is set if the stage's KV memory may differ from the spec's estimate.
    kv_tokens: int = 0  # The worker process fills in how many tokens its KV budget holds.
    placement: tuple[DeviceShare, ...] = ()  # This is set if the stage spreads its weights over several devices.


def no_copies(why: str) -> str:
    """Return the warning that a stage cannot replicate its KV cache, with the reason ``why``."""
    return f"this model's state is not replicated ({why}): after a node failure, it is recomputed"


def no_draft_head(why: str) -> str:
    """Return the warning that a model's draft head does not speed up generation."""
    return f"the model's draft head does not speed up generation: {why}"


class LoadProgress(Packed, frozen=True):
    """Reports the completed fraction of a load, from 0 to 1."""

    KIND = "progress"

    part: Amount


class Unload(Packed, frozen=True):
    """Asks a worker to unload its colocated model, the small second model in its process."""

    KIND = "unload"


class LackingMarks(Packed, frozen=True):
    """The reply to `MarkCopy`, which lists the cache breakpoints whose recurrent state has not been replicated yet."""

    KIND = "lacking_marks"

    marks: Marks


class Positions(Packed, frozen=True):
    """A reply that carries a token count, such as how much of a prompt was found in the prefix cache.

    After a prefix cache lookup, ``lost`` gives the reason for any miss (`Reuse.lost`).
    """

    KIND = "have"

    have: Position
    lost: str = ""


class DropSession(Packed, frozen=True):
    """Asks the worker to free a finished session (`Engine.drop`)."""

    KIND = "drop"

    session: SessionName
    computed: Computed | None = None
    moved: bool = False


class ResizeKv(Packed, frozen=True):
    """Asks the worker to change its KV budget (`Engine.resize_kv`). The reply gives the new capacity in tokens."""

    KIND = "resize_kv"

    kv_bytes: Size


class LimitCaches(Packed, frozen=True):
    """Limits the memory for cached prompts, replicated KV and weights read from disk (`Engine.limit_caches`)."""

    KIND = "limit_caches"

    space_bytes: int | None
    spares_serve: bool = False
    sheds: bool = False


class SetCeiling(Packed, frozen=True):
    """Limits the worker to the memory that the machine has free (`Engine.set_ceiling`)."""

    KIND = "set_ceiling"

    ceiling: Ceiling


class StandBy(Packed, frozen=True):
    """Tells an engine that runs from disk whether it may unload its layers when idle (`Engine.stand_by`)."""

    KIND = "stand_by"

    standing: bool


class EndCopy(Packed, frozen=True):
    """Ends the replication of a session's KV cache (`Engine.end_copy`)."""

    KIND = "end_copy"

    session: SessionName
    keep: bool


class ReadBorrowed(Packed, frozen=True):
    """Asks for the status of a tensor-parallel pairing, and keeps it alive (`Pairing.borrowed`)."""

    KIND = "read_borrowed"


class EndBorrow(Packed, frozen=True):
    """Asks the worker to disconnect from its tensor-parallel partner (`Pairing.end_borrow`)."""

    KIND = "end_borrow"


# These kinds of call manage tensor parallelism between two engines. The worker passes them to `PairingStage.pair`.
PAIRING_KINDS: Final = frozenset(shape.KIND for shape in (BePartner, Borrow, ReadBorrowed, EndBorrow))


class ReadBoundary(Packed, frozen=True):
    """Asks for the hidden states of ``n`` tokens that a session has sent to the next stage (`Engine.boundary`)."""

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
    """Asks the worker to run ``n`` tokens through ``layers`` without a session (`Engine.forward`).

    If ``embedded`` is set, the input for layer 0 is embeddings instead of token ids.
    """

    KIND = "forward"

    layers: LayerRange
    n: _RowCount
    rows: bytes
    embedded: bool = False


class LmHead(Packed, frozen=True):
    """Asks the worker to compute logits from final hidden states (`Engine.lm_head`)."""

    KIND = "lm_head"

    n: _RowCount
    rows: bytes


class Rows(Payload, frozen=True):
    """The reply to `ReadBoundary`, `Embed`, `Forward` and `LmHead`."""

    KIND = "rows"
    BODY = "rows"

    rows: bytes
