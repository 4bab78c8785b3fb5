"""MPNet's attention bias, which llama.cpp lacks. The library computes the model as BERT, and this adds the bias on the way.

Each head has a learned value for each distance between two tokens. Distances share 32 buckets, as in T5 (Raffel et al., 2020):
half for each direction, exact up to 8, and logarithmic up to 128.

The same callback gives the model its exact GELU. The library's approximation is close enough for BERT, but not for this model.
"""

from __future__ import annotations

import ctypes
import math
from typing import Final

import numpy as np

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.ggml import Array, GgmlTensor, function, tensors_are_known

_ADDRESS, _SIZE = ctypes.c_void_p, ctypes.c_size_t
_EXACT, _HALF = 8, 16
_SCORES: Final = b"kq-"  # the library's name for a layer's products of queries and keys
_ACTIVATION: Final = b"ffn_gelu-"
_UNARY_OPERATORS: Final = 20  # the library has at least so many


class RelativeBias:
    """Adds a bias by distance to the scores of attention.

    ``table`` is ``[32, heads]``. Pass `see` as a context's callback; it must compute without flash attention.
    """

    def __init__(self, table: Array, head_size: int, layers: int) -> None:
        self._table = np.ascontiguousarray(table.T) * np.float32(math.sqrt(head_size))  # the softmax divides by it
        self._layers, self._added = layers, 0
        self._bias: Array = np.empty(0, np.float32)
        self._name, self._size = function("get_name", ctypes.c_char_p, _ADDRESS), function("nbytes", _SIZE, _ADDRESS)
        self._get = function("backend_tensor_get", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
        self._set = function("backend_tensor_set", None, _ADDRESS, _ADDRESS, _SIZE, _SIZE)
        name_of = function("unary_op_name", ctypes.c_char_p, ctypes.c_int)
        self._exact_gelu = next(number for number in range(_UNARY_OPERATORS) if name_of(number) == b"GELU_ERF")

    def begin(self, tokens: int) -> None:
        """Get ready for a text of this length."""
        offset = np.arange(tokens)[None, :] - np.arange(tokens)[:, None]  # of the key from the query
        distance = np.abs(offset)
        # The thresholds are powers of the root of 2, so squares decide them without rounding.
        far = _EXACT + np.searchsorted(_EXACT**2 << np.arange(1, _HALF - _EXACT), distance**2, side="right")
        buckets = np.where(distance < _EXACT, distance, far) + _HALF * (offset > 0)
        self._bias, self._added = self._table.take(buckets, axis=1), 0

    def see(self, node: int, ask: bool, _data: int) -> bool:
        """Add the bias to a layer's scores, as the evaluation callback.

        The library asks whether a node is wanted, and shows it once it is computed.
        """
        if ask:
            name = self._name(node)
            if name.startswith(_ACTIVATION) and tensors_are_known():
                GgmlTensor.from_address(node).op_params[0] = self._exact_gelu
            return bool(name.startswith(_SCORES))
        heads, tokens, _ = self._bias.shape
        keys, rest = divmod(self._size(node), 4 * heads * tokens)  # the library pads them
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
