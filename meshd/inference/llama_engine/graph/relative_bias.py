"""Adds MPNet's relative attention bias, which llama.cpp lacks, while llama.cpp runs the model as BERT.

Each head has a learned bias for each distance between two tokens. Distances share 32 buckets, as in T5 (Raffel et al.,
2020): half for each direction, exact up to 8, and logarithmic up to 128.

The same callback switches the model to exact GELU. llama.cpp's approximation is accurate enough for BERT, but not for
MPNet.
"""

from __future__ import annotations

import ctypes
import math
from typing import Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import NO_OPERATOR, Array, GgmlTensor, function, operator

_ADDRESS, _SIZE = ctypes.c_void_p, ctypes.c_size_t
# Each direction has `_HALF` distance buckets, of which the first `_EXACT_BUCKETS` hold one distance each.
_EXACT_BUCKETS, _HALF = 8, 16
_SCORES: Final = b"kq-"  # llama.cpp names a layer's attention scores with this prefix.
# llama.cpp names a layer's GELU output with this prefix.
_ACTIVATION: Final = b"ffn_gelu-"


class RelativeBias:
    """Adds a relative position bias to attention scores.

    ``table`` has the shape ``[32, heads]``. Install `see` as the evaluation callback of a context that has flash
    attention disabled.
    """

    def __init__(self, table: Array, head_size: int, layers: int) -> None:
        # The bias is pre-scaled, because the softmax divides the scores by the square root of the head size.
        self._table = np.ascontiguousarray(table.T) * np.float32(math.sqrt(head_size))
        self._layers, self._added = layers, 0
        self._bias: Array = np.empty(0, np.float32)
        self._name, self._size = function("get_name", ctypes.c_char_p, _ADDRESS), function("nbytes", _SIZE, _ADDRESS)
        self._get = function("backend_tensor_get", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
        self._set = function("backend_tensor_set", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
        self._exact_gelu = operator("GELU_ERF", "unary_op")
        if self._exact_gelu == NO_OPERATOR:
            raise EngineFailed("this llama.cpp lacks the exact GELU, which MPNet needs")

    def begin(self, tokens: int) -> None:
        """Compute the bias for a text of ``tokens`` tokens."""
        offset = np.arange(tokens)[None, :] - np.arange(tokens)[:, None]  # This is key position minus query position.
        distance = np.abs(offset)
        # The bucket thresholds are powers of sqrt(2), so comparing squares avoids rounding errors.
        far = _EXACT_BUCKETS + np.searchsorted(
            _EXACT_BUCKETS**2 << np.arange(1, _HALF - _EXACT_BUCKETS), distance**2, side="right"
        )
        buckets = np.where(distance < _EXACT_BUCKETS, distance, far) + _HALF * (offset > 0)
        self._bias, self._added = self._table.take(buckets, axis=1), 0

    def see(self, node: int, ask: bool, _data: int) -> bool:
        """Handle the evaluation callback by adding the bias to a layer's attention scores.

        llama.cpp first calls with ``ask`` set to select nodes, and calls again after computing each selected node.
        """
        if ask:
            name = self._name(node)
            if name.startswith(_ACTIVATION):
                GgmlTensor.from_address(node).op_params[0] = self._exact_gelu
            return bool(name.startswith(_SCORES))
        heads, tokens, _ = self._bias.shape
        keys, rest = divmod(self._size(node), 4 * heads * tokens)  # llama.cpp pads the number of keys.
        if keys >= tokens and not rest:
            scores = np.empty((heads, tokens, keys), np.float32)
            self._get(node, scores.ctypes.data, 0, scores.nbytes)
            scores[:, :, :tokens] += self._bias
            self._set(node, scores.ctypes.data, 0, scores.nbytes)
            self._added += 1
        return True

    def finish(self) -> None:
        """Check that every layer got the bias. Raises EngineFailed."""
        if self._added != self._layers:
            raise EngineFailed(f"this llama.cpp showed the attention of {self._added} of {self._layers} layers")
