"""Plans how a stage's layers are loaded and how many sessions it can hold. This module does no I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Final

from meshd.errors import ModelRefused
from meshd.inference.llama_engine.kernels.packed import COMMON_TYPES
from meshd.inference.llama_engine.kv.value_types import KV_Q8, KvType
from meshd.models.dtypes import GGUF
from meshd.models.gguf.architectures import (
    PLANNED_STATES,
    GgufFacts,
    Metadata,
    architecture_of,
    attention_layers,
    cached_values,
    layer_count,
    layout_of,
    pieces_of,
    quirks_of,
    state_bytes,
    why_no_q8,
    window_of,
)
from meshd.models.sizes.kv_budget import (
    RECURRENT_SESSIONS,
    RESERVED_SEQUENCES,
    SlidingWindow,
    TokenCost,
    kv_bytes_after_states,
    recurrent_sessions,
)
from meshd.models.sizes.offload import states_budget
from meshd.vocabulary import LayerRange

# A stage holds at most this many sessions. llama.cpp allocates one token's logits for each, so a higher limit costs
# memory.
_MAX_SESSIONS: Final = 59
_EXPERTS: Final = "_exps"  # The names of MoE expert tensors contain this string.
_MIN_CELLS: Final = 256  # llama.cpp's KV cache always holds at least this many tokens.
_REPACKED: Final = frozenset({"Q4_0", "Q4_K", "Q2_K", "IQ4_NL", "MXFP4"})
"""The weight types that run faster on x86 when repacked. On ARM, most types need repacking."""


@dataclass(frozen=True, slots=True)
class ComputeMode:
    """The options and hardware properties that determine how a stage computes."""

    exact: bool  # If true, results must be batch-invariant.
    precise: bool  # If true, the stage computes in float32, to record reference outputs (a qspec).
    kv_type: KvType
    own_graphs: bool  # If true, meshd can rewrite llama.cpp's graphs.
    own_kernels: bool
    arm: bool
    brief: bool = False  # If true, the stage will run only a few prompts.
    from_disk: bool = False
    # If true, the stage uses GPUs. That rules out repacking, because repacked weights cannot be uploaded for prefill.
    gpus: bool = False
    gpu_bytes: int = 0


@dataclass(frozen=True, slots=True)
class StagePlan:
    """The segments, batching and KV sizes of a stage with ``layers``, derived from the model's metadata."""

    layers: LayerRange
    num_layers: int
    recurrent: bool
    uncut: bool  # If true, the model cannot be sharded.
    pieces: tuple[LayerRange, ...]  # These are the smallest layer ranges that can run on their own.
    shares_passes: bool  # If true, a recurrent model may decode one token for each of several sessions in one batch.
    own_caches: bool  # If true, a llama.cpp context can hold only one session (`Survey.own_caches`).
    # If true, exact decode with llama.cpp's kernels must run one token at a time. The model uses a different graph for
    # batches, and the short start-up test might miss the different rounding.
    single_rows: bool
    # If true, a forward pass can skip layers, so any subrange can run without being loaded separately.
    skips_layers: bool
    edges: tuple[int, ...]  # The layers are split at these numbers into separately loaded segments.
    repacked: bool
    window: SlidingWindow | None  # This is set if any of the layers use a sliding window.
    has_indexer: bool  # If true, the model scores all cached tokens to select some for sparse attention.
    may_page: bool  # If true, nothing but its graph can keep the model from using a paged KV cache.
    expert_types: frozenset[str]
    has_further_weights: bool  # If true, the model has weights of a type outside `COMMON_TYPES`, in any layer.
    sessions: int  # The stage holds at most this many sessions at once.
    row_bytes: int  # One token's hidden state takes this many bytes.
    cost: TokenCost  # This gives the KV memory per token, ignoring any savings from sliding windows.
    state_bytes: int  # Recurrent states take this much of the KV budget.

    @property
    def sequences(self) -> int:
        """The number of sequences that a llama.cpp context needs: one per session, plus the reserved ones."""
        return self.sessions + RESERVED_SEQUENCES

    @property
    def tiled_experts(self) -> bool:
        """Whether the experts use a K- or I-quant, for which llama.cpp switches kernels at 8 rows."""
        return any(kind.startswith("IQ") or kind.endswith("_K") for kind in self.expert_types)

    def allows(self, layers: LayerRange) -> bool:
        """Whether ``layers`` starts and ends at valid shard boundaries (see `pieces`)."""
        begins = any(piece.start == layers.start for piece in self.pieces)
        return begins and any(piece.end == layers.end for piece in self.pieces)

    def cells_in(self, kv_bytes: int, cost: TokenCost) -> int:
        """Return the number of cells in the largest KV pool that fits ``kv_bytes``."""
        return max(_MIN_CELLS, cost.cells_in(kv_bytes_after_states(kv_bytes, self.state_bytes)))


def plan_stage(
    facts: GgufFacts, layers: LayerRange, mode: ComputeMode, *, hidden_size: int, kv_bytes: int, cuts: Sequence[int]
) -> StagePlan:
    """Plan the segments and session capacity of a stage with ``layers``.

    ``kv_bytes`` is the KV budget, and ``cuts`` are other nodes' shard boundaries. Raises ModelRefused.
    """
    metadata = facts.values
    if mode.kv_type is KV_Q8 and (why := why_no_q8(metadata)):
        raise ModelRefused(f"this model cannot have its KV cache in q8: {why}")
    rules = architecture_of(metadata)
    num_layers = layer_count(metadata)
    blocks = layout_of(metadata, layers).blocks

    session_state_bytes = state_bytes(metadata, blocks)
    budget = min(kv_bytes, states_budget(mode.gpu_bytes)) if mode.gpus else kv_bytes
    sessions = _most_sessions(budget, session_state_bytes, precise=mode.precise)
    states_bytes = (sessions + RESERVED_SEQUENCES) * session_state_bytes
    # Avoid counting memory twice: if the model's sizes come from graph analysis (a survey), its weight budget already
    # includes `PLANNED_STATES` recurrent states. A stage that runs from disk has no weight budget.
    if facts.survey and not mode.from_disk:
        states_bytes -= PLANNED_STATES * state_bytes(metadata, range(layers.start, layers.end))

    row_bytes = 4 * hidden_size
    token_bytes = mode.kv_type.bytes_of(max(1, cached_values(metadata, blocks)))
    log_bytes = row_bytes if layers.end < num_layers else 0

    own_caches = bool(facts.survey and facts.survey.own_caches)
    skips_layers = mode.own_graphs and not (rules.recurrent and own_caches) and not rules.uncut
    pieces = tuple(piece for piece in pieces_of(metadata) if layers.covers(piece))
    inner_cuts = {piece.start for piece in pieces[1:] if piece.start in cuts and not skips_layers}

    window = _window_in(mode.kv_type, metadata)
    has_window = window is not None and window.bytes_in(layers) > 0 and not mode.precise

    has_indexer = bool(metadata.get(f"{facts.architecture}.attention.indexer.top_k"))
    quirks = quirks_of(metadata)
    shares_passes = bool(attention_layers(metadata)) and not quirks.mixes_states
    return StagePlan(
        layers=layers,
        num_layers=num_layers,
        recurrent=bool(rules.recurrent),
        uncut=rules.uncut,
        pieces=pieces,
        shares_passes=shares_passes and not own_caches,
        own_caches=own_caches,
        single_rows=own_caches or quirks.single_rows,
        skips_layers=skips_layers,
        edges=(layers.start, *sorted(inner_cuts), layers.end),
        repacked=_repacks(facts, mode),
        window=window if has_window else None,
        has_indexer=has_indexer,
        may_page=mode.own_graphs and not (mode.precise or own_caches or has_indexer),
        expert_types=frozenset(kind for name, kind in facts.types.items() if _EXPERTS in name),
        has_further_weights=any(kind in GGUF and kind not in COMMON_TYPES for kind in facts.types.values()),
        sessions=sessions,
        row_bytes=row_bytes,
        cost=TokenCost(token_bytes + log_bytes, log_bytes=log_bytes),
        state_bytes=states_bytes,
    )


def _window_in(kv_type: KvType, metadata: Metadata) -> SlidingWindow | None:
    """Return the model's sliding window, with the sizes that its tokens have in ``kv_type``."""
    if (window := window_of(metadata)) is None:
        return None
    sizes = (kv_type.bytes_of(cached_values(metadata, [layer])) for layer in range(layer_count(metadata)))
    return replace(window, token_bytes=tuple(sizes))


def _most_sessions(kv_bytes: int, session_state_bytes: int, *, precise: bool) -> int:
    if not session_state_bytes:
        return _MAX_SESSIONS
    if precise:
        return max(RECURRENT_SESSIONS)
    return recurrent_sessions(kv_bytes, session_state_bytes)


def _repacks(facts: GgufFacts, mode: ComputeMode) -> bool:
    """Whether llama.cpp should repack the weights."""
    if mode.precise or mode.from_disk or mode.own_kernels or mode.gpus:
        return False
    # Repacking a MoE model does not pay off for a few prompts, because each expert would process only a few tokens.
    if mode.brief and any(_EXPERTS in name for name in facts.types):
        return False
    return not mode.exact or mode.arm or not _REPACKED.isdisjoint(facts.types.values())
