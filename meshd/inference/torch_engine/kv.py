"""A stage's per-session state: the KV cache and the boundary log, for packed and unpacked sessions.

The boundary log holds the rows sent downstream, so a replacement for the next stage can be fed without earlier stages. Log and KV
cache are truncated and evicted together and share one budget. A state belongs to one sub-range of the loaded layers.

Invariants: rows ``[0, have)`` are valid; later rows are junk and never read unmasked. Buffers are zero-initialised, because
masked junk must be finite (zero times NaN is NaN). Capacity is a multiple of 64, because attention reads whole blocks of 64.
Lengths are in tokens, sizes in bytes.
"""

from __future__ import annotations

from typing import Any, Final

import torch
from transformers import DynamicCache
from transformers.cache_utils import DynamicLayer

from meshd.errors import NeedRows
from meshd.inference.torch_engine.devices import guarded
from meshd.inference.worker import pages
from meshd.vocabulary import LayerRange

# Attention reads the KV cache in blocks of this many tokens, so every buffer's capacity is a multiple of it.
GRAIN_TOKENS: Final = 64
# Once a KV buffer has reached this many tokens, it grows in steps of this size.
STRIDE_TOKENS: Final = 256


def capacity_for(tokens: int) -> int:
    """Return the buffer capacity to allocate for ``tokens`` tokens.

    Small buffers are rounded up to a multiple of 64, and larger ones to a multiple of 256, because growing a buffer
    copies it.
    """
    grain = GRAIN_TOKENS if tokens <= STRIDE_TOKENS else STRIDE_TOKENS
    return max(1, -(-tokens // grain)) * grain


def _whole_blocks(tokens: int) -> int:
    return max(1, -(-tokens // GRAIN_TOKENS)) * GRAIN_TOKENS


def _moved(old: torch.Tensor, capacity: int) -> torch.Tensor:
    """Copy the KV buffer of all layers (`PackedState.whole`) into a new one of ``capacity``.

    On the CPU, ``old`` is released layer by layer, because it may occupy most of the memory.
    """
    layers, halves, heads, had, width = old.shape
    new = old.new_empty(layers, halves, heads, capacity, width)
    for target, source in zip(new, old, strict=True):
        target[:, :, :had] = source[:, :, :capacity]
        target[:, :, had:] = 0
        if source.device.type == "cpu":
            pages.release(source.data_ptr(), source.nbytes)
    return new


def grown(old: torch.Tensor | None, like: torch.Tensor, axis: int, capacity: int) -> torch.Tensor:
    """Return a buffer of ``capacity`` along ``axis``, with the contents of ``old`` followed by zeros."""
    shape = list(like.shape)
    shape[axis] = capacity
    new = like.new_zeros(shape)
    if old is not None:
        new.narrow(axis, 0, old.shape[axis]).copy_(old)
    return new


def _copy(old: torch.Tensor, axis: int, tokens: int, capacity: int) -> torch.Tensor:
    """Copy the first ``tokens`` positions of ``old`` into a new buffer of length ``capacity`` along ``axis``.

    Raises Busy if the GPU is out of memory.
    """
    with guarded(old.device):
        new = grown(None, old, axis, capacity)
        new.narrow(axis, 0, tokens).copy_(old.narrow(axis, 0, tokens))
    return new


class SessionState:
    """The state of one session on the layer range ``layers``, with ``have`` positions computed so far."""

    __slots__ = ("_log", "_wanted", "have", "layers", "log_from", "logs", "token_bytes")

    def __init__(self, layers: LayerRange, *, logs: bool, token_bytes: int = 0) -> None:
        self.layers = layers
        self.token_bytes = token_bytes
        # Only stages that send hidden states downstream log them, so this is False for the last pipeline stage.
        self.logs = logs
        self.have = 0
        # The log of sent hidden states starts at this position, because a replicated KV cache may arrive without the
        # log's earlier part.
        self.log_from = 0
        self._wanted = 0
        self._log: torch.Tensor | None = None

    def truncate(self, n: int) -> None:
        """Drop the positions from ``n`` on.

        A cache that cannot be truncated at ``n`` drops more positions, so callers must check the new length in
        ``have``.
        """
        self.have = min(self.have, n)

    def reserve(self, tokens: int) -> None:
        """Make future buffer allocations hold at least ``tokens``."""
        self._wanted = max(self._wanted, tokens)

    def bytes_for(self, tokens: int) -> int:
        """Return how many bytes this session's state needs when it holds ``tokens`` tokens."""
        return _whole_blocks(max(tokens, self._wanted)) * self.token_bytes

    def copy_from(self, source: SessionState, tokens: int) -> None:
        """Copy the first ``tokens`` positions of ``source``, which must have them, into this empty state."""
        if source._log is not None:
            self._log = _copy(source._log, 0, min(tokens, len(source._log)), self._capacity(tokens))
        self.have, self.log_from = tokens, source.log_from

    @property
    def nbytes(self) -> int:
        """The number of bytes currently allocated."""
        return 0 if self._log is None else self._log.nbytes

    def boundary(self, start: int, end: int) -> torch.Tensor:
        """Return the hidden states ``[start, end)`` that were sent downstream. Raises NeedRows if any are missing."""
        if start < min(self.log_from, self.have):
            raise NeedRows(start)
        if self._log is None or not 0 <= start <= end <= self.have:
            raise NeedRows(self.have if self.logs else 0)
        return self._log[start:end]

    def log(self, start: int, rows: torch.Tensor) -> None:
        """Record the output hidden states ``rows`` from position ``start`` on, for replay after a failover."""
        if not self.logs:
            return
        end = start + len(rows)
        if self._log is None or len(self._log) < end:
            self._log = grown(self._log, rows, 0, self._capacity(end))
        self._log[start:end] = rows
        self.log_from = min(self.log_from, start)

    def _capacity(self, end: int) -> int:
        return _whole_blocks(self._wanted) if 0 < end <= self._wanted else capacity_for(max(end, self._wanted))


class PackedState(SessionState):
    """A session whose KV cache is one ``[2, heads, capacity, head_dim]`` buffer per layer.

    Sliding-window layers keep all tokens, so the session can be truncated anywhere. If all layers have the same shape
    and run together, the buffers are views of the single tensor ``whole``.
    """

    __slots__ = ("buffers", "whole")

    def __init__(self, layers: LayerRange, *, logs: bool, token_bytes: int = 0) -> None:
        super().__init__(layers, logs=logs, token_bytes=token_bytes)
        self.buffers: list[torch.Tensor | None] = [None] * len(layers)
        self.whole: torch.Tensor | None = None

    def put(self, layer: int, start: int, keys: torch.Tensor, values: torch.Tensor) -> None:
        """Store ``keys`` and ``values``, each shaped ``[heads, n, head_dim]``, from position ``start`` on.

        ``layer`` counts from the session's first layer.
        """
        end = start + keys.shape[1]
        held = self._buffer_for(layer, keys, end)
        held[0, :, start:end] = keys
        held[1, :, start:end] = values

    def buffer_for(self, end: int, heads: int, width: int, like: torch.Tensor) -> torch.Tensor:
        """Return the KV buffer of all layers, grown to hold at least ``end`` positions.

        Its shape is ``[layers, 2, heads, capacity, width]``, and ``like`` gives its dtype and device. Use this only if
        all layers have that shape and their buffers are never allocated individually.
        """
        old = self.whole
        if old is not None and old.shape[3] >= end:
            return old
        capacity = self._capacity(end)
        whole = like.new_zeros(len(self.layers), 2, heads, capacity, width) if old is None else _moved(old, capacity)
        self._adopt(whole)
        return whole

    def _adopt(self, whole: torch.Tensor) -> None:
        self.whole = whole
        self.buffers = list(whole.unbind(0))

    def copy_from(self, source: SessionState, tokens: int) -> None:
        if not isinstance(source, PackedState):
            raise TypeError("states of one stage are of one kind")
        self.reserve(tokens)
        capacity = self._capacity(tokens)
        if source.whole is not None:
            self._adopt(_copy(source.whole, 3, tokens, capacity))
        else:
            self.buffers = [held if held is None else _copy(held, 2, tokens, capacity) for held in source.buffers]
        # The base class sets the session's length, so call it last. The state then stays empty if memory runs out.
        super().copy_from(source, tokens)

    def shrink(self, tokens: int) -> None:
        """Truncate the session to ``tokens`` tokens, and shrink its buffers to fit (`worker.state.ShrinkingState`).

        Raises Busy if the GPU has no memory for the new buffers.
        """
        self.truncate(tokens)
        self._wanted = self.have
        capacity = _whole_blocks(self.have)
        if self.whole is not None and self.whole.shape[3] > capacity:
            with guarded(self.whole.device):
                self._adopt(_moved(self.whole, capacity))
        for layer, held in enumerate(self.buffers):
            if held is not None and held.shape[2] > capacity:
                self.buffers[layer] = _copy(held, 2, self.have, capacity)
        if self._log is not None and len(self._log) > capacity:
            self._log = _copy(self._log, 0, self.have, capacity)

    def layer(self, layer: int) -> torch.Tensor:
        """Return the KV buffer of the session's ``layer``-th layer. Index 0 holds the keys, and index 1 the values."""
        held = self.buffers[layer]
        if held is None:
            raise LookupError(f"layer {layer} of {self.layers} has no keys yet")
        return held

    @property
    def nbytes(self) -> int:
        return super().nbytes + sum(buffer.nbytes for buffer in self.buffers if buffer is not None)

    def _buffer_for(self, layer: int, keys: torch.Tensor, end: int) -> torch.Tensor:
        held = self.buffers[layer]
        if held is None or held.shape[2] < end:
            held = self.buffers[layer] = grown(held, keys.expand(2, -1, -1, -1), 2, self._capacity(end))
        return held


# --- Sessions that cannot be packed ---
# These run one per forward pass with transformers' own cache, because latent attention, ALiBi, convolutions and linear
# attention keep state other than plain keys and values. Appending tokens is always exact. A cache that cannot be
# truncated is dropped, and the session is replayed.


class StageCache(DynamicCache):
    """A transformers cache that tracks the sequence length itself, so that it works without any attention layer."""

    seen = 0

    def get_seq_length(self, *_args: Any) -> int:
        return self.seen

    def get_query_offset(self, *_args: Any) -> int:
        return self.seen

    def get_mask_sizes(self, query_length: int, layer_idx: int = 0) -> tuple[int, int]:
        layer = self.layers[layer_idx] if layer_idx < len(self.layers) else None
        if isinstance(layer, DynamicLayer):
            return layer.get_mask_sizes(query_length)
        return self.seen + query_length, 0

    def cut(self, length: int) -> bool:
        """Drop the positions from ``length`` on. Returns False if a layer cannot be truncated."""
        if not all(type(layer) is DynamicLayer for layer in self.layers):
            return False
        for layer in self.layers:
            if layer.is_initialized:
                layer.keys = layer.keys[..., :length, :]
                layer.values = layer.values[..., :length, :]
        self.seen = length
        return True

    @classmethod
    def of(cls, config: Any, *, typed: bool) -> StageCache:
        """Create a cache for ``config``. If ``typed`` is False, layer types are ignored and all positions are kept."""
        return cls(config=config) if typed else cls()

    @property
    def nbytes(self) -> int:
        """The total size in bytes of all cached tensors."""
        return sum(_tensor_bytes(vars(layer)) for layer in self.layers)


def _tensor_bytes(value: Any) -> int:
    if isinstance(value, torch.Tensor):
        return value.nbytes
    if isinstance(value, dict):
        return sum(_tensor_bytes(item) for item in value.values())
    if isinstance(value, list | tuple):
        return sum(_tensor_bytes(item) for item in value)
    return 0


class SingleState(SessionState):
    """An unbatched session, whose `StageCache` is created on its first run.

    ``counts_as`` is the sequence length that LongRoPE should assume, since that length affects every position.
    """

    __slots__ = ("cache", "counts_as")

    def __init__(self, layers: LayerRange, *, logs: bool, token_bytes: int = 0) -> None:
        super().__init__(layers, logs=logs, token_bytes=token_bytes)
        self.cache: StageCache | None = None
        self.counts_as = 0

    def truncate(self, n: int) -> None:
        if n >= self.have:
            return
        if self.cache is not None and n > 0 and self.cache.cut(n):
            self.have = n
        else:
            self.forget()

    def forget(self) -> None:
        """Discard the session's KV cache, and reset its length to zero."""
        self.cache = None
        self.have = 0

    @property
    def nbytes(self) -> int:
        return super().nbytes + (self.cache.nbytes if self.cache is not None else 0)
