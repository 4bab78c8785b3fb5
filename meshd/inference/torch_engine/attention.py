"""Batch-invariant attention for many sessions packed into one ``[1, sum T]`` batch, each with its own KV cache.

All layers share one `StepLayout` per step. A token's position alone determines how it is computed, so results are
bit-identical for any chunking or batching:

* Positions below ``prompt_len`` run in aligned, zero-padded blocks of 32, with one masked call per block.
* Later positions run as one masked batch item per row.

KV lengths are rounded up to a multiple of 64, and sliding window starts are rounded down. With a mask and such lengths,
`scaled_dot_product_attention` is batch-invariant (measured on CPU in bf16). That does not hold without a mask, with
unaligned lengths, or with blocks of 8. Soft caps and attention sinks use plain fixed-shape matmuls instead. Masks are
additive (0 or -inf), because the operator would convert a boolean mask in every layer.

For grouped-query attention (GQA), the query heads of one KV head are passed as extra queries, so the keys are read
once. A SmolLM2 block at position 4,000 then takes 0.85 of the time. Results stay bit-identical as long as the operator
processes 32 queries at a time, which it was measured to do below 192 queries.

transformers builds no masks for an attention function without a registered mask function, so this module builds its
own.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from typing import Any, Final

import torch
from torch.nn import functional
from transformers import AttentionInterface
from transformers.cache_utils import Cache

from meshd.inference.torch_engine.devices import HOST
from meshd.inference.torch_engine.kv import GRAIN_TOKENS, PackedState

# The attention function is registered with transformers under this name.
NAME: Final = "meshd_packed"
# Prefill attention runs in aligned blocks of this many tokens.
BLOCK: Final = 32
# Decoding sessions share an attention call only if they attend to at most this many tokens.
MAX_BATCHED_KV_TOKENS: Final = 512
# torch's attention kernel was measured to be batch-invariant up to this many queries per call.
_MAX_INVARIANT_QUERIES: Final = 191


@dataclass(frozen=True, slots=True)
class SessionRows:
    """The tokens that one session contributes to a batch.

    The session's positions ``[start, start + n)`` occupy the batch rows ``[offset, offset + n)``.
    """

    state: PackedState
    start: int
    n: int
    prompt_len: int
    offset: int

    @property
    def end(self) -> int:
        return self.start + self.n


@dataclass(frozen=True, slots=True)
class BlockCall:
    """The arguments of one attention call for a prefill block of `BLOCK` tokens.

    ``rows`` selects the queries in the batch, and ``keys`` the cached positions that they attend to. If the queries
    fill only part of the block, they start at the offset ``inside``.
    """

    state: PackedState
    rows: slice
    inside: int
    keys: slice
    # The mask has the shape [BLOCK, keys], repeated per query head if GQA heads are passed together.
    mask: torch.Tensor


@dataclass(frozen=True, slots=True)
class RowCall:
    """An attention call for one session's decode tokens.

    Each of the ``rows`` is a separate batch item that attends to ``keys``.
    """

    state: PackedState
    rows: slice
    keys: slice
    mask: torch.Tensor  # The shape is [rows, 1, 1, keys].


@dataclass(frozen=True, slots=True)
class GroupCall:
    """An attention call that batches one row from each of several sessions with the same padded KV length."""

    states: tuple[PackedState, ...]
    rows: torch.Tensor  # These are the rows' indices in the batch.
    keys: slice
    mask: torch.Tensor  # The shape is [sessions, 1, 1, keys].


Call = BlockCall | RowCall | GroupCall


class StepLayout:
    """Describes which rows of a batch belong to which session in one forward pass.

    Masks are built once per window size and shared by the layers. The last ``idle`` rows are padding: they belong to no
    session and attend to nothing.
    """

    def __init__(self, segments: Sequence[SessionRows], idle: int = 0) -> None:
        self.segments = segments
        self.idle = idle
        self._calls: dict[tuple[int | None, torch.dtype, int], list[Call]] = {}

    def positions(self) -> torch.Tensor:
        """Return the absolute position of every row, shaped ``[1, sum T]``."""
        rows = [torch.arange(s.start, s.end) for s in self.segments]
        return torch.cat([*rows, torch.zeros(self.idle, dtype=torch.long)])[None]

    def calls(self, window: int | None, dtype: torch.dtype, each: int, device: torch.device) -> list[Call]:
        """Return the attention calls for a layer that computes in ``dtype`` on ``device``.

        ``window`` is its sliding window size, or None for full attention. ``each`` is the number of query heads per KV
        head.
        """
        found = self._calls.get((window, dtype, each))
        if found is None:
            together = each if each * BLOCK <= _MAX_INVARIANT_QUERIES else 1
            calls = (call for s in self.segments for call in _calls(s, window, dtype, together))
            found = self._calls[window, dtype, each] = [_on(device, call) for call in _grouped(calls)]
        return found


def _on(device: torch.device, call: Call) -> Call:
    if device == HOST:
        return call
    if isinstance(call, GroupCall):
        return replace(call, rows=call.rows.to(device), mask=call.mask.to(device))
    return replace(call, mask=call.mask.to(device))


def _grouped(calls: Iterable[BlockCall | RowCall]) -> Iterator[Call]:
    """Batch the single decode rows of several sessions. Long sessions stay separate, as batching copies their KV.

    The rejected alternative, an arena of equal-sized KV slots, avoids the copy. But it reads every slot up to the
    longest session, and small devices have no memory for its free slots. With SmolLM2's 30 layers, 16 sessions and one
    thread, a step took 30 ms with the arena and 42 ms with copying when every session had 300 tokens. With sessions of
    50 to 350 tokens, it took 31.5 ms with the arena and 30.8 ms with copying.
    """
    alike: dict[tuple[int, int], list[RowCall]] = {}
    for call in calls:
        length = call.keys.stop - call.keys.start
        if isinstance(call, RowCall) and call.rows.stop - call.rows.start == 1 and length <= MAX_BATCHED_KV_TOKENS:
            alike.setdefault((call.keys.start, call.keys.stop), []).append(call)
        else:
            yield call
    for group in alike.values():
        if len(group) == 1:
            yield group[0]
        else:
            where = torch.tensor([call.rows.start for call in group])
            mask = torch.cat([call.mask for call in group])
            yield GroupCall(tuple(call.state for call in group), where, group[0].keys, mask)


def _calls(
    segment: SessionRows, window: int | None, dtype: torch.dtype, together: int
) -> Iterator[BlockCall | RowCall]:
    cut = min(max(segment.prompt_len, segment.start), segment.end)
    shift = segment.offset - segment.start
    for block in range(segment.start // BLOCK, -(-cut // BLOCK)):
        low, high = max(segment.start, block * BLOCK), min(cut, (block + 1) * BLOCK)
        if low >= high:
            continue
        grid = torch.arange(block * BLOCK, (block + 1) * BLOCK)
        keys = slice(_first_key(block * BLOCK, window), _round_up((block + 1) * BLOCK))
        mask = _mask(grid, keys, window, dtype).repeat(together, 1)
        yield BlockCall(segment.state, slice(low + shift, high + shift), low - block * BLOCK, keys, mask)
    low = cut
    while low < segment.end:
        # Rows can share a call only if they use the same range of keys.
        high = min(segment.end, _round_up(low + 1))
        first = _first_key(low, window)
        if window is not None:
            high = min(high, first + GRAIN_TOKENS + window - 1)
        keys = slice(first, _round_up(low + 1))
        mask = _mask(torch.arange(low, high), keys, window, dtype)[:, None, None]
        yield RowCall(segment.state, slice(low + shift, high + shift), keys, mask)
        low = high


def _round_up(tokens: int) -> int:
    return -(-tokens // GRAIN_TOKENS) * GRAIN_TOKENS


def _first_key(position: int, window: int | None) -> int:
    return 0 if window is None else max(0, position - window + 1) // GRAIN_TOKENS * GRAIN_TOKENS


def _mask(queries: torch.Tensor, keys: slice, window: int | None, dtype: torch.dtype) -> torch.Tensor:
    key = torch.arange(keys.start, keys.stop)[None]
    seen = key <= queries[:, None]
    if window is not None:
        seen &= key > queries[:, None] - window
    return torch.zeros(seen.shape, dtype=dtype).masked_fill_(~seen, -torch.inf)


class PackedCache(Cache):
    """The KV cache object that transformers' layers receive. It stores new keys and values in each session's buffer."""

    is_compileable = False

    def __init__(self, layout: StepLayout) -> None:
        self.layout = layout
        self.layers: list[Any] = []

    def update(
        self, keys: torch.Tensor, values: torch.Tensor, layer_idx: int, *_args: Any, **_kwargs: Any
    ) -> tuple[torch.Tensor, torch.Tensor]:
        for s in self.layout.segments:
            rows = slice(s.offset, s.offset + s.n)
            s.state.put(layer_idx, s.start, keys[0, :, rows], values[0, :, rows])
        return keys, values

    def get_seq_length(self, *_args: Any) -> int:
        return 0

    def get_mask_sizes(self, query_length: int, *_args: Any) -> tuple[int, int]:
        return query_length, 0

    def get_query_offset(self, *_args: Any) -> int:
        return 0


@dataclass(frozen=True, slots=True)
class AttentionParams:
    """A layer's attention parameters."""

    scale: float
    softcap: float | None = None
    sinks: torch.Tensor | None = None
    window: int | None = None

    @property
    def needs_explicit_attention(self) -> bool:
        """Whether attention must be computed explicitly, because the fused kernel lacks a needed feature."""
        return self.softcap is not None or self.sinks is not None


# The layout is global because transformers' modules cannot pass it through. A worker runs one step at a time.
_current: list[StepLayout] = []


@contextmanager
def laid_out(layout: StepLayout) -> Iterator[PackedCache]:
    """Make the attention function use ``layout`` inside this ``with`` block."""
    _current.append(layout)
    try:
        yield PackedCache(layout)
    finally:
        _current.pop()


def packed_attention(  # noqa: PLR0917 - transformers dictates this signature.
    module: Any,
    query: torch.Tensor,
    _key: torch.Tensor,
    value: torch.Tensor,
    _attention_mask: torch.Tensor | None,
    scaling: float | None = None,
    sliding_window: int | None = None,
    softcap: float | None = None,
    s_aux: torch.Tensor | None = None,
    **_kwargs: Any,
) -> tuple[torch.Tensor, None]:
    """Compute attention for transformers' ``AttentionInterface``. ``query`` is ``[1, heads, sum T, head_dim]``."""
    rows = query[0].transpose(0, 1)  # The shape is [T, heads, head_dim].
    recipe = AttentionParams(query.shape[-1] ** -0.5 if scaling is None else scaling, softcap, s_aux, sliding_window)
    out = query.new_empty(rows.shape[0], query.shape[1], value.shape[-1])
    serve(_current[-1], module.layer_idx, rows, out, recipe)
    return out[None], None


def serve(layout: StepLayout, layer: int, rows: torch.Tensor, out: torch.Tensor, recipe: AttentionParams) -> None:
    """Compute one layer's attention into ``out``.

    The queries ``rows`` are ``[T, heads, head_dim]``, and ``out`` is ``[T, heads, value_dim]``.
    """
    if layout.idle:
        out[-layout.idle :] = 0
    groups = layout.segments[0].state.layer(layer).shape[1]
    for call in layout.calls(recipe.window, rows.dtype, rows.shape[1] // groups, rows.device):
        if isinstance(call, GroupCall):
            out[call.rows] = _group(call, layer, rows[call.rows], recipe)
            continue
        part = rows[call.rows]
        if isinstance(call, BlockCall):
            out[call.rows] = attend_block(call, layer, part, recipe)
        else:
            out[call.rows] = _rows(call, layer, part, recipe)


def _group(call: GroupCall, layer: int, part: torch.Tensor, recipe: AttentionParams) -> torch.Tensor:
    held = [state.layer(layer)[:, :, call.keys] for state in call.states]
    if recipe.needs_explicit_attention:
        each = [
            _explicit(part[i : i + 1], keys, values, call.mask[i, 0], recipe) for i, (keys, values) in enumerate(held)
        ]
        return torch.cat(each)
    keys, values = torch.stack(held, 1)
    return _row_items(part, keys, values, call.mask, recipe.scale)


def attend(
    state: PackedState,
    start: int,
    query: torch.Tensor,
    *,
    prompt_len: int,
    scale: float,
    beside: PackedState | None = None,
) -> torch.Tensor:
    """Return the first layer's attention output for ``query``, whose keys must already be cached.

    ``query`` is ``[n, heads, head_dim]`` and begins at position ``start``. ``beside`` is an optional second session
    that runs the same query in the same batch.
    """
    n = len(query)
    segments = [SessionRows(state, start, n, prompt_len, 0)]
    if beside is not None:
        segments.append(SessionRows(beside, start, n, prompt_len, n))
        query = torch.cat([query, query])
    out = torch.empty_like(query)
    serve(StepLayout(segments), 0, query, out, AttentionParams(scale))
    return out[:n]


def attend_block(call: BlockCall, layer: int, part: torch.Tensor, recipe: AttentionParams) -> torch.Tensor:
    """Return one layer's attention output for a prefill block, whose queries ``part`` are ``[rows, heads, head_dim]``."""
    n = len(part)
    keys, values = call.state.layer(layer)[:, :, call.keys]
    if n < BLOCK:
        whole = part.new_zeros(BLOCK, *part.shape[1:])
        whole[call.inside : call.inside + n] = part
        part = whole
    if recipe.needs_explicit_attention:
        result = _explicit(part, keys, values, call.mask[:BLOCK], recipe)
    else:
        heads = part.transpose(0, 1)
        together = len(call.mask) > BLOCK
        result = functional.scaled_dot_product_attention(
            heads.reshape(1, len(keys), -1, heads.shape[-1]) if together else heads[None],
            keys[None],
            values[None],
            attn_mask=call.mask,
            scale=recipe.scale,
            enable_gqa=not together,
        ).reshape(len(heads), BLOCK, -1)
        result = result.transpose(0, 1)
    return result[call.inside : call.inside + n]


def _rows(call: RowCall, layer: int, part: torch.Tensor, recipe: AttentionParams) -> torch.Tensor:
    n = len(part)
    keys, values = call.state.layer(layer)[:, :, call.keys]
    if recipe.needs_explicit_attention:
        # Rows run one at a time, because a matmul's rounding may depend on its row count.
        each = [_explicit(part[i : i + 1], keys, values, call.mask[i, 0], recipe) for i in range(n)]
        return each[0] if n == 1 else torch.cat(each)
    return _row_items(part, keys.expand(n, -1, -1, -1), values.expand(n, -1, -1, -1), call.mask, recipe.scale)


def _row_items(
    part: torch.Tensor, keys: torch.Tensor, values: torch.Tensor, mask: torch.Tensor, scale: float
) -> torch.Tensor:
    """Compute attention with one batch item per row, passing each KV head's query heads as its queries."""
    n, heads, width = part.shape
    query = part.reshape(n, keys.shape[1], heads // keys.shape[1], width)
    result = functional.scaled_dot_product_attention(query, keys, values, attn_mask=mask, scale=scale)
    return result.reshape(n, heads, -1)


def _explicit(
    part: torch.Tensor, keys: torch.Tensor, values: torch.Tensor, mask: torch.Tensor, recipe: AttentionParams
) -> torch.Tensor:
    """Compute attention with plain matmuls, to support soft caps and attention sinks, which the fused kernel lacks."""
    n, heads, width = part.shape
    groups = keys.shape[0]
    query = part.transpose(0, 1).reshape(groups, heads // groups * n, width)
    scores = (torch.bmm(query, keys.transpose(1, 2)) * recipe.scale).view(heads, n, -1)
    if recipe.softcap is not None:
        scores = torch.tanh(scores / recipe.softcap) * recipe.softcap
    scores = scores.masked_fill(mask < 0, torch.finfo(scores.dtype).min)
    if recipe.sinks is not None:
        scores = torch.cat([scores, recipe.sinks.to(scores.dtype).view(-1, 1, 1).expand(-1, n, 1)], -1)
        # GPT-OSS subtracts the maximum to avoid overflow. The same is done here, because it affects rounding.
        scores = scores - scores.amax(-1, keepdim=True)
    weights = scores.softmax(-1, dtype=torch.float32).to(part.dtype)[..., : keys.shape[1]]
    result = torch.bmm(weights.reshape(groups, heads // groups * n, -1), values)
    return result.view(heads, n, -1).transpose(0, 1)


AttentionInterface.register(NAME, packed_attention)
