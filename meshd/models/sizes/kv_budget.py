"""Converts between a KV cache budget in bytes and the number of tokens that it holds for a layer range.

A token costs its keys and values in each layer. Except in the last stage, it also costs one row of the boundary log,
which a GGUF model limits to `MAX_LOG_BYTES`. These values depend only on the spec, so every node computes the same
ones. If layers differ, as in hybrid models, the average is used, and the loaded engine reports the exact cost
(`EngineInfo.kv_cost`). A sliding-window layer keeps only the latest tokens.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any, Final

from meshd.models.dtypes import DTYPES, GGUF, SAFETENSORS, WIRE_BYTES
from meshd.models.sizes.experts import PlannedSpec, spec_fields
from meshd.vocabulary import F16, MB, Q8, LayerRange, ModelSpec

MAX_LOG_BYTES: Final = 224 * MB
"""The RAM limit for the hidden states that a GGUF stage keeps for replay (its boundary log), over all its sessions."""
RESERVED_CELLS: Final = 64
"""The number of llama.cpp KV cache cells reserved for peers' verification requests and for a precomputed decode step."""
REWIND_TOKENS: Final = 256
"""The extra tokens kept beyond a sliding window. This is how far a session can roll back, or KV replication can lag."""
RESERVED_SEQUENCES: Final = 5
"""The number of llama.cpp sequence ids reserved in addition to one per session.

They hold discarded tokens, KV cache data being replicated, requests that have no session, and a copy of a sequence that
is about to be freed.
"""
RECURRENT_SESSIONS: Final = (8, 16)
"""The minimum and maximum number of concurrent sessions for a recurrent model.

llama.cpp allocates all their states at startup. Verifying a node's output uses five sessions.
"""
_PASS_TOKENS: Final = 64  # One forward pass adds this many tokens to a window before the oldest are evicted.
_MIN_CELL_BYTES: Final = 64  # Each token position costs at least this much memory, for llama.cpp's own bookkeeping.
_POOL_ALIGNMENT: Final = 256  # llama.cpp rounds the KV cache size up to a multiple of this many cells.
# A KV cache with fewer cells than this is not rounded down to `_POOL_ALIGNMENT`, because it would lose too much
# context.
_SMALL_POOL: Final = 2048
_BUFFER_ALIGNMENT: Final = 64  # The torch engine's attention reads whole blocks of this many tokens.
_F16_BYTES: Final = 2
Q8_BLOCK_VALUES: Final = 32
_Q8_BLOCK_BYTES: Final = 34


@dataclass(frozen=True, slots=True)
class SlidingWindow:
    """A model's sliding window: ``layers`` attend to the last ``span`` tokens.

    ``token_bytes`` has the size of one token's keys and values for each layer of the model.
    """

    span: int
    layers: tuple[int, ...]
    token_bytes: tuple[int, ...]

    def bytes_in(self, layers: LayerRange) -> int:
        """Return the KV cache bytes of one token in the sliding-window layers among ``layers``."""
        return sum(self.token_bytes[layer] for layer in self.layers if layer in layers)


@dataclass(frozen=True, slots=True)
class WindowedSpec(PlannedSpec):
    """A model spec extended with the model's sliding window. It is used for planning and never saved in a manifest."""

    window: SlidingWindow = field(kw_only=True)

    @classmethod
    def of(cls, spec: ModelSpec, window: SlidingWindow) -> WindowedSpec:
        return cls(**spec_fields(spec), window=window)

    def json(self) -> Mapping[str, Any]:
        return {**ModelSpec.json(self), "sliding_window": asdict(self.window)}


@dataclass(frozen=True, slots=True)
class RecurrentSpec(PlannedSpec):
    """A model spec extended with the size of one session's recurrent state in each layer, for memory planning.

    The states are charged to the KV cache budget. Earlier releases ignore them when they place layers, so charging them
    to the weights could make those placements too large.
    """

    state_bytes: tuple[int, ...] = field(kw_only=True)

    @classmethod
    def of(cls, spec: ModelSpec, state_bytes: Iterable[int]) -> RecurrentSpec:
        return cls(**spec_fields(spec), state_bytes=tuple(state_bytes))

    def json(self) -> Mapping[str, Any]:
        return {**ModelSpec.json(self), "state_bytes": list(self.state_bytes)}


def kv_type_of(spec: ModelSpec) -> str:
    """Return the KV cache type that planning assumes for a spec."""
    return spec.kv_type if isinstance(spec, PlannedSpec) else F16


def with_kv_type(spec: ModelSpec, kv_type: str) -> ModelSpec:
    """Return the spec with its KV cache type set to ``kv_type``, for memory planning."""
    if kv_type == kv_type_of(spec):
        return spec
    planned = spec if isinstance(spec, PlannedSpec) else PlannedSpec(**spec_fields(spec))
    return replace(planned, kv_type=kv_type)


def spec_from_disk(spec: ModelSpec, surveyed_states: Sequence[int]) -> ModelSpec:
    """Return the spec for an engine that runs from disk, given the recurrent states that ``spec`` counts as weights.

    Such an engine has no budget for weights, so its states take KV memory.
    """
    return with_kv_type(RecurrentSpec.of(spec, surveyed_states), kv_type_of(spec)) if any(surveyed_states) else spec


def in_kv_type(spec: ModelSpec, f16_bytes: int) -> int:
    """Convert a KV cache size in bytes from F16 to the spec's KV cache type."""
    if kv_type_of(spec) != Q8 or spec.dtype not in GGUF:
        return f16_bytes
    return -(-f16_bytes * _Q8_BLOCK_BYTES // (Q8_BLOCK_VALUES * _F16_BYTES))


def as_stored(spec: ModelSpec) -> ModelSpec:
    """Return the spec without its planning-only fields. Earlier releases plan layer placement with this reduced spec."""
    return ModelSpec(**spec_fields(spec))


@dataclass(frozen=True, slots=True)
class TokenCost:
    """The KV cache memory that one token takes in a GGUF model.

    A token always takes ``lasting_bytes``. It also takes ``window_bytes`` while it is in the sliding window of ``span``
    tokens. Of ``lasting_bytes``, ``log_bytes`` are for the boundary log, which stops growing at `MAX_LOG_BYTES`.
    """

    lasting_bytes: int
    window_bytes: int = 0
    span: int = 0
    log_bytes: int = 0

    def with_window(self, window_bytes: int, span: int) -> TokenCost:
        """Return the cost if ``window_bytes`` of a token's bytes are in sliding-window layers."""
        lasting_bytes = max(self.lasting_bytes - window_bytes, _MIN_CELL_BYTES if window_bytes else 1)
        return TokenCost(lasting_bytes, window_bytes, span, self.log_bytes)

    def amortised(self, cells: int) -> TokenCost:
        """Return the average cost in a full pool of ``cells``, over which the boundary log's limit is spread."""
        return self._with_log(min(self.log_bytes, MAX_LOG_BYTES // max(cells, 1)))

    def _with_log(self, log_bytes: int) -> TokenCost:
        lasting_bytes = max(self.lasting_bytes - self.log_bytes + log_bytes, min(self.lasting_bytes, _MIN_CELL_BYTES))
        return replace(self, lasting_bytes=lasting_bytes, log_bytes=log_bytes)

    @property
    def kept(self) -> int:
        """Return the maximum number of tokens per session that sliding-window layers keep."""
        return self.span + REWIND_TOKENS + _PASS_TOKENS

    def of(self, tokens: int) -> int:
        """Return the KV cache size in bytes of a session with ``tokens`` tokens."""
        return tokens * self.lasting_bytes + min(tokens, self.kept) * self.window_bytes

    def bytes_for(self, cells: int) -> int:
        """Return the size in bytes of a KV pool with ``cells`` cells, `RESERVED_CELLS` included."""
        if cells * self.log_bytes > MAX_LOG_BYTES:
            return self._with_log(0).bytes_for(cells) + MAX_LOG_BYTES
        return cells * self.lasting_bytes + min(cells, self.kept + RESERVED_CELLS) * self.window_bytes

    def cells_in(self, kv_bytes: int) -> int:
        """Return the number of cells in the largest KV pool that fits in ``kv_bytes``."""
        beyond_window = (kv_bytes - (self.kept + RESERVED_CELLS) * self.window_bytes) // self.lasting_bytes
        cells = max(kv_bytes // (self.lasting_bytes + self.window_bytes), beyond_window, 0)
        if cells * self.log_bytes > MAX_LOG_BYTES:
            return self._with_log(0).cells_in(kv_bytes - MAX_LOG_BYTES)
        return aligned_cells(cells)


def aligned_cells(cells: int) -> int:
    """Return the size of the largest KV pool with at most ``cells`` cells."""
    return cells if cells < _SMALL_POOL else cells - cells % _POOL_ALIGNMENT


def token_bytes(spec: ModelSpec, layers: LayerRange) -> int:
    """Return the bytes of session memory that one token takes in ``layers`` before it leaves any sliding window."""
    size = max(1, spec.kv_bytes_per_token_layer) * len(layers)
    if isinstance(spec, WindowedSpec):
        size = max(1, sum(spec.window.token_bytes[layers.start : layers.end]))
    elif spec.dtype in GGUF:  # The KV size in a stored spec includes 33 % of headroom, which is removed here.
        size = max(1, round(size * _F16_BYTES / DTYPES[spec.dtype].kv_bytes))
    return in_kv_type(spec, size) + _log_row_bytes(spec, layers)


def _log_row_bytes(spec: ModelSpec, layers: LayerRange) -> int:
    has_log = layers.end < spec.num_layers and spec.dtype in DTYPES
    return spec.hidden_size * WIRE_BYTES.get(DTYPES[spec.dtype].wire, 0) if has_log else 0


def token_cost(spec: ModelSpec, layers: LayerRange, *, bounded_log: bool = True) -> TokenCost:
    """Return a token's memory cost in ``layers``, both inside and outside the sliding window.

    Earlier releases keep the whole boundary log in RAM. ``bounded_log=False`` gives their cost, which layer placement
    uses too, because nodes of all releases must compute the same plan.
    """
    log_bytes = _log_row_bytes(spec, layers) if bounded_log and spec.dtype in GGUF else 0
    cost = TokenCost(token_bytes(spec, layers), log_bytes=log_bytes)
    if isinstance(spec, WindowedSpec):
        return cost.with_window(in_kv_type(spec, spec.window.bytes_in(layers)), spec.window.span)
    return cost


def recurrent_sessions(kv_bytes: int, state_bytes: int) -> int:
    """Return how many sessions get a recurrent state of ``state_bytes`` under a KV budget of ``kv_bytes``."""
    fewest, most = RECURRENT_SESSIONS
    return min(max(kv_bytes // 4 // state_bytes, fewest), most)


def kv_bytes_after_states(kv_bytes: int, taken_bytes: int) -> int:
    """Return how much of the KV cache budget remains after the recurrent states take ``taken_bytes``.

    The result is at least a quarter of the budget. If the states leave less than that, the engine exceeds the budget
    and warns.
    """
    return max(kv_bytes - taken_bytes, kv_bytes // 4)


@dataclass(frozen=True, slots=True)
class PoolCost:
    """The KV memory of a GGUF stage: that of each ``token``, and ``fixed_bytes`` for its recurrent states."""

    token: TokenCost
    fixed_bytes: int = 0

    def tokens_in(self, kv_bytes: int) -> int:
        """Return the longest session that fits in ``kv_bytes``."""
        return max(0, self.token.cells_in(kv_bytes_after_states(kv_bytes, self.fixed_bytes)) - RESERVED_CELLS)

    def bytes_for(self, tokens: int) -> int:
        """Return the KV budget that holds a session of ``tokens``."""
        cells = tokens + RESERVED_CELLS
        cells += 0 if cells < _SMALL_POOL else -cells % _POOL_ALIGNMENT
        return self.token.bytes_for(cells) + self.fixed_bytes


def states_bytes(spec: ModelSpec, layers: LayerRange, kv_bytes: int) -> int:
    """Return the total bytes of all sessions' recurrent states in ``layers``, under a KV budget of ``kv_bytes``."""
    state = sum(spec.state_bytes[layers.start : layers.end]) if isinstance(spec, RecurrentSpec) else 0
    return state and (recurrent_sessions(kv_bytes, state) + RESERVED_SEQUENCES) * state


def tokens_held(spec: ModelSpec, layers: LayerRange, kv_bytes: int, *, bounded_log: bool = True) -> int:
    """Return the longest session, in tokens, that fits in ``kv_bytes``. It may exceed the model's context length."""
    if spec.dtype in GGUF:
        cost = token_cost(spec, layers, bounded_log=bounded_log)
        return PoolCost(cost, states_bytes(spec, layers, kv_bytes)).tokens_in(kv_bytes)
    tokens = max(0, kv_bytes) // token_bytes(spec, layers)
    return tokens - tokens % _BUFFER_ALIGNMENT if spec.dtype in SAFETENSORS else tokens


def kv_bytes_for(spec: ModelSpec, layers: LayerRange, tokens: int, *, bounded_log: bool = True) -> int:
    """Return the smallest KV budget that holds ``tokens`` in ``layers``, including any recurrent states."""
    cost = token_cost(spec, layers, bounded_log=bounded_log)
    if spec.dtype in SAFETENSORS:
        tokens += -tokens % _BUFFER_ALIGNMENT
    kv_bytes = cells_bytes = PoolCost(cost).bytes_for(tokens) if spec.dtype in GGUF else cost.bytes_for(tokens)
    # This iterates because a larger budget allocates more recurrent states.
    while (more := cells_bytes + states_bytes(spec, layers, kv_bytes)) > kv_bytes:
        kv_bytes = more
    return kv_bytes
