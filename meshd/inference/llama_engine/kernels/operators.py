"""Selects the meshd kernel, if any, for a node of a ggml graph.

The kernels do not validate their tensors, and model files are untrusted. Every type, shape and stride that a kernel
relies on is therefore checked here. A node that fails a check, or has an unknown operand or parameter
(`known_nodes.py`), is left to llama.cpp.
"""

from __future__ import annotations

import ctypes
import functools
import re
import struct
from collections.abc import Callable
from typing import Final

from meshd.inference.llama_engine.ggml import F16, F32, Q8_0, VIEW_OPERATORS, GgmlTensor, function, operator
from meshd.inference.llama_engine.graph.cell_lists import I32, LIST, MASK
from meshd.inference.llama_engine.graph.known_nodes import is_known
from meshd.inference.llama_engine.kernels.rope import FACTORS, RopeParameters
from meshd.inference.llama_engine.kernels.sparse_attention import SPARSE_ATTENTION, has_selection
from meshd.models.gguf.tensor_types import BLOCKS, TYPES

PRODUCT, ATTENTION, ROPE = "multiply", "attend", "rope"
"""The names of the kernels that need extra data in addition to their graph node."""
ROPE_BACK: Final = "rope_back"  # This kernel inverts `ROPE`, and needs the same data.
INDEXER, FLOAT_PRODUCT, ARGSORT, TOP_K = "indexer_scores", "multiply_floats", "argsort", "top_k"
"""The names of the kernels that need only a scratch buffer in addition to their graph node."""
INDEXER_ROTATION: Final = "indexer_hadamard"
"""The name for an indexer's use of the ``hadamard`` kernel, which needs a two-dimensional view of the node."""
KEY_ROWS_OPERAND: Final = 4
"""The index of an operand that meshd may add to an indexer. It lists the row of the keys for each score."""

_MAX_EXPERTS: Final = 1024  # The matmul kernel supports at most this many experts. The value must match kernels.h.
# An MoE matmul may have at most this many input rows, because the kernel counts each expert's rows in 16 bits.
_MAX_MOE_ROWS: Final = 65_535
_MAX_MATMUL_ROWS: Final = 2**31 - 1  # The kernel stores row numbers in 31 bits.
_MAX_SORT_LENGTH: Final = 2**31 - 1  # The sorting kernels store indices in 31 bits.
_MAX_POOLING: Final = 0  # This value in a pooling node's first parameter selects the maximum instead of the mean.
# llama.cpp gives such a name to the Hadamard matrix that it generates for a layer's keys.
_KEY_ROTATION: Final = re.compile(rb"cache_\w*k_rot_l\d+")
# Attention head sizes must be a multiple of this, which is the length of the widest SIMD vector.
_HEAD_UNIT: Final = 16
# This is the index of the attention sinks among the operands of a flash attention node.
_SINKS_OPERAND: Final = 4
_HADAMARD: Final = 1  # This value in a matmul's second parameter marks it as a Hadamard transform.
# A row of a state in scans.c has at most this many values. The value must match operators.h.
_MAX_STATE_WIDTH: Final = 256
_MIXED_STREAMS: Final = 4  # The mixing matrix of a hyper-connection is computed only for this many residual streams.
_MAX_FLOAT_INTEGER: Final = 2**24  # float32 represents every integer up to this one.
_BLOCK_BYTES: Final = {int(kind): size for kind, (_, size) in BLOCKS.items()}
# meshd has kernels for these element-wise functions and gated activations.
_UNARY: Final = ("SIGMOID", "SILU", "GELU", "SOFTPLUS", "TANH", "EXP", "LOG", "SQR", "SQRT")
_GATED: Final = ("REGLU", "SWIGLU", "GEGLU", "SWIGLU_OAI", "SWIGLU_CLAMP")
# These ggml operators only copy or convert values.
_MOVES: Final = ("NONE", "DUP", "CPY", "CONT", "CONCAT", "REPEAT", "PAD", "FILL", "GET_ROWS", "SET_ROWS", "SET")
# These ggml operators only select a value or change its sign, so they never round.
_SELECTIONS: Final = ("CLAMP", "RELU", "NEG", "ABS", "TOP_K_MASK")
# These ggml operators return an integer that their definition determines exactly.
_TO_INTEGERS: Final = ("SGN", "STEP", "CEIL")
_EXACT_IN_LIBRARY: Final = frozenset((*VIEW_OPERATORS, *_MOVES, *_SELECTIONS, *_TO_INTEGERS))
"""The operators that only move, convert or select values, and so are exact in llama.cpp.

Even division is excluded, because on macOS llama.cpp delegates it to Accelerate, which need not follow IEEE 754
rounding.
"""


def kernel_for(node: GgmlTensor) -> str | None:
    """Return the name of the kernel that can compute ``node``, or None. A matmul also needs packed weights."""
    found = _choices().get(node.op)
    return found(node) if found and is_known(node) else None


def is_exact_in_library(node: GgmlTensor) -> bool:
    """Whether llama.cpp's result for ``node`` is bit-identical on every device and for every batch size."""
    if not is_known(node):
        return False
    if node.op == operator("ARANGE"):
        start, stop, step = struct.unpack_from("3f", node.op_params)
        return bool(start.is_integer() and step.is_integer() and 0 <= start < stop <= _MAX_FLOAT_INTEGER)
    rounds_to_bytes = node.type == Q8_0 and node.src[0] and node.source(0).type != Q8_0
    return name_of(node) in _EXACT_IN_LIBRARY and not rounds_to_bytes


def name_of(node: GgmlTensor) -> str:
    """Return ggml's name for a node's operation, such as ``ADD`` or ``SILU``."""
    return str(function("op_desc", ctypes.c_char_p, ctypes.c_void_p)(ctypes.addressof(node)).decode())


@functools.cache
def _choices() -> dict[int, Callable[[GgmlTensor], str | None]]:
    by_name: dict[str, Callable[[GgmlTensor], str | None]] = {
        "MUL_MAT": lambda node: _hadamard(node) or _indexer_rotation(node) or _float_matmul(node) or _matmul(node),
        "MUL_MAT_ID": _moe_matmul,
        "FLASH_ATTN_EXT": _attention,
        "SET_ROWS": _storing,
        "ROPE": _rope,
        "ROPE_BACK": lambda node: ROPE_BACK if _rope(node) else None,
        "RMS_NORM": lambda node: "rms_norm" if _keeps_shape(node) else None,
        "NORM": lambda node: "norm" if _keeps_shape(node) else None,
        "L2_NORM": lambda node: "l2_norm" if _keeps_shape(node) else None,
        "SOFT_MAX": lambda node: "soft_max" if _keeps_shape(node) and not any(node.src[1:3]) else None,
        "SUM_ROWS": lambda node: "sum_rows" if _keeps_rows(node, F32) else None,
        "ARGSORT": lambda node: ARGSORT if _can_rank(node) and node.ne[0] == node.source(0).ne[0] else None,
        "TOP_K": lambda node: TOP_K if _can_rank(node) else None,
        "LIGHTNING_INDEXER": lambda node: INDEXER if fits_indexer(node) else None,
        "POOL_1D": _max_pooling,
        "POOL_2D": _max_pooling,
        "ADD": lambda node: "binary_add" if _broadcasts(node) else None,
        "SUB": lambda node: "binary_sub" if _broadcasts(node) else None,
        "MUL": lambda node: "binary_mul" if _broadcasts(node) else None,
        "DIV": lambda node: "binary_div" if _broadcasts(node) else None,
        "ADD_ID": _expert_biases,
        "SCALE": _scaling,
        "MEAN": lambda node: "mean_rows" if _keeps_rows(node, F32) else None,
        "LOG": _unary,
        "SQR": _unary,
        "SQRT": _unary,
        "UNARY": _unary,
        "GLU": _gated,
        "SSM_CONV": _convolution,
        "GATED_DELTA_NET": _delta_net,
        "SSM_SCAN": _selective_scan,
        "DSV4_HC_PRE": _stream_merge,
        "DSV4_HC_COMB": _stream_mixing,
        "DSV4_HC_POST": _stream_update,
    }
    return {operator(name): choose for name, choose in by_name.items()}


def _has_contiguous_rows(tensor: GgmlTensor, kind: int = F32) -> bool:
    """Whether the tensor has the type ``kind`` and each row is contiguous."""
    return bool(tensor.type == kind and tensor.nb[0] == _BLOCK_BYTES[kind])


def _is_contiguous(tensor: GgmlTensor) -> bool:
    return _has_contiguous_rows(tensor) and bool(
        function("is_contiguous", ctypes.c_bool, ctypes.c_void_p)(ctypes.addressof(tensor))
    )


def _has_shape(tensor: GgmlTensor, *shape: int) -> bool:
    """Whether the tensor has contiguous float32 rows and this shape, innermost dimension first."""
    return _has_contiguous_rows(tensor) and tensor.ne[:] == [*shape, 1, 1, 1][:4]


def _keeps_rows(node: GgmlTensor, kind: int) -> bool:
    given = node.source(0)
    return _has_contiguous_rows(given) and _has_contiguous_rows(node, kind) and given.ne[1:] == node.ne[1:]


def _keeps_shape(node: GgmlTensor) -> bool:
    return _keeps_rows(node, F32) and node.ne[0] == node.source(0).ne[0]


def _can_rank(node: GgmlTensor) -> bool:
    return _keeps_rows(node, I32) and node.ne[0] <= node.source(0).ne[0] <= _MAX_SORT_LENGTH


def _broadcasts(node: GgmlTensor) -> bool:
    """Whether the node's second operand can be broadcast to the shape of its first."""
    right = node.source(1)
    sizes = zip(node.ne[:], right.ne[:], strict=True)
    repeats = all(whole % part == 0 if part else whole == 0 for whole, part in sizes)
    return repeats and right.type == F32 and right.nb[0] % 4 == 0 and _keeps_shape(node)


def _expert_biases(node: GgmlTensor) -> str | None:
    biases = node.source(1)
    ids = node.source(2)
    has_biases = _has_contiguous_rows(biases) and biases.ne[0] == node.ne[0] and all(biases.ne)
    has_ids = _has_contiguous_rows(ids, I32) and ids.ne[:] == [*node.ne[1:3], 1, 1]
    return "add_id" if has_biases and has_ids and _keeps_shape(node) else None


def _scaling(node: GgmlTensor) -> str | None:
    kernel = "scale_with_bias" if node.op_params[1] else "scale_by"
    return kernel if _keeps_shape(node) else None


def _unary(node: GgmlTensor) -> str | None:
    name = name_of(node)
    return f"unary_{name.lower()}" if name in _UNARY and _keeps_shape(node) else None


def _gated(node: GgmlTensor) -> str | None:
    if node.src[1]:
        fits = _keeps_shape(node) and _has_contiguous_rows(node.source(1)) and node.source(1).ne[:] == node.ne[:]
    else:
        fits = _keeps_rows(node, F32) and node.source(0).ne[0] == 2 * node.ne[0]
    name = name_of(node)
    return name.lower() if fits and name in _GATED else None


def _multiplies(node: GgmlTensor, max_rows: int) -> bool:
    weights = node.source(0)
    inputs = node.source(1)
    height, rows, planes, cubes = node.ne
    has_shapes = weights.ne[:2] == [inputs.ne[0], height] and rows * planes * cubes <= max_rows
    return has_shapes and _has_contiguous_rows(inputs) and _is_contiguous(node)


def _matmul(node: GgmlTensor) -> str | None:
    sizes = zip(node.ne[2:], node.source(0).ne[2:], strict=True)
    has_matrices = all(matrices > 0 and planes % matrices == 0 for planes, matrices in sizes)
    has_inputs = node.source(1).ne[1:] == node.ne[1:]
    return PRODUCT if has_matrices and has_inputs and _multiplies(node, _MAX_MATMUL_ROWS) else None


def _moe_matmul(node: GgmlTensor) -> str | None:
    ids = node.source(2)
    has_ids = _has_contiguous_rows(ids, I32) and ids.ne[:] == [*node.ne[1:3], 1, 1]
    has_inputs = node.source(1).ne[2:] == node.ne[2:] and node.source(1).ne[1] > 0 and node.ne[3] == 1
    has_experts = node.source(0).ne[2] <= _MAX_EXPERTS and node.source(0).ne[3] == 1
    return PRODUCT if has_ids and has_inputs and has_experts and _multiplies(node, _MAX_MOE_ROWS) else None


def _hadamard(node: GgmlTensor) -> str | None:
    """Return the kernel for the Hadamard rotation that llama.cpp applies around a Q8_0 KV cache, or None."""
    if node.op_params[1] != _HADAMARD or not node.source(0).name.startswith(b"cache_"):
        return None
    given = node.source(1)
    width = node.ne[0]
    has_width = width >= _HEAD_UNIT and width.bit_count() == 1
    has_shape = given.ne[:] == node.ne[:] and node.ne[2:] == [1, 1]
    return (
        "hadamard" if has_width and has_shape and _has_contiguous_rows(given) and _has_contiguous_rows(node) else None
    )


def _indexer_rotation(node: GgmlTensor) -> str | None:
    """Return the kernel for an indexer's Hadamard rotation, which llama.cpp builds as an ordinary matmul, or None."""
    matrix = node.source(0)
    if matrix.op or not _KEY_ROTATION.fullmatch(matrix.name):
        return None
    given = node.source(1)
    has_width = node.ne[0] >= _HEAD_UNIT and node.ne[0].bit_count() == 1
    has_rows = given.ne[:] == node.ne[:] and _is_contiguous(given) and _is_contiguous(node)
    return INDEXER_ROTATION if has_width and has_rows else None


def fits_indexer(node: GgmlTensor) -> bool:
    """Whether the indexer's kernel supports a known node, to which meshd may have added `KEY_ROWS_OPERAND`."""
    queries, keys, weights, mask = (node.source(index) for index in range(4))
    width, heads, tokens, streams = queries.ne
    cells = node.ne[0]
    if node.src[KEY_ROWS_OPERAND]:
        rows = node.source(KEY_ROWS_OPERAND)
        has_cells = _has_contiguous_rows(rows, I32) and rows.ne[:] == [cells, 1, 1, 1] and keys.ne[2] > 0
    else:
        has_cells = keys.ne[2] == cells
    has_keys = has_cells and _has_key_rows(keys) and keys.ne[:2] == [width, 1] and keys.ne[3] == streams
    has_weights = heads > 0 and weights.ne[:] == [heads, tokens, 1, streams]
    has_mask = _has_contiguous_rows(mask, F16) and mask.ne[:3] == [cells, tokens, 1] and mask.ne[3] > 0
    fits = has_keys and has_weights and has_mask and node.ne[1:] == [tokens, 1, streams]
    return bool(fits) and all(map(_has_contiguous_rows, (node, queries, weights)))


def _has_key_rows(tensor: GgmlTensor) -> bool:
    """Whether the indexer's kernels can convert the tensor's rows to float32."""
    return _has_contiguous_rows(tensor) or _has_contiguous_rows(tensor, F16) or _is_cache(tensor)


def _float_matmul(node: GgmlTensor) -> str | None:
    """Return the kernel for a matmul of two computed tensors, or None.

    Transposed inputs are refused, because the sum may then run over the tokens of the batch, as in MiniMax-01's linear
    attention. Such a result depends on how the prompt is split into batches, so it must not count as exact.
    """
    keys = node.source(0)
    inputs = node.source(1)
    if not keys.whole().op or _is_transposed_copy(inputs.whole()):
        return None
    sizes = zip(node.ne[2:], keys.ne[2:], strict=True)
    repeats = all(whole % part == 0 if part else whole == 0 for whole, part in sizes)
    has_shapes = keys.ne[:2] == [inputs.ne[0], node.ne[0]] and inputs.ne[1:] == node.ne[1:]
    has_rows = _has_key_rows(keys) and _has_contiguous_rows(inputs) and _has_contiguous_rows(node)
    return FLOAT_PRODUCT if repeats and has_shapes and has_rows else None


def _is_transposed_copy(tensor: GgmlTensor) -> bool:
    return tensor.op == operator("CONT") and not _has_contiguous_rows(tensor.source(0))


def _max_pooling(node: GgmlTensor) -> str | None:
    """Return the kernel for the maxima of adjacent blocks within each row, or None for any other pooling."""
    kind, size = node.op_params[:2]
    # The parameters are the window's size, its stride and the padding, each for one or two dimensions.
    window = [size, size, 0] if node.op == operator("POOL_1D") else [size, 1, size, 1, 0, 0]
    has_blocks = node.op_params[1 : 1 + len(window)] == window and 0 < size * node.ne[0] <= node.source(0).ne[0]
    return "max_pool" if kind == _MAX_POOLING and has_blocks and _keeps_rows(node, F32) else None


def _storing(node: GgmlTensor) -> str | None:
    if node.type != Q8_0:
        return None
    given = node.source(0)
    cells = node.source(1)
    has_cells = (_has_contiguous_rows(cells, I32) or _has_contiguous_rows(cells, TYPES["I64"])) and cells.ne[1:] == [
        1,
        1,
        1,
    ]
    has_shape = given.ne[:] == [node.ne[0], cells.ne[0], node.ne[2], 1] and node.ne[3] == 1
    return "store_rows" if has_cells and has_shape and _has_contiguous_rows(given) and _is_cache(node) else None


def _is_cache(tensor: GgmlTensor) -> bool:
    """Whether the tensor has a KV cache type and layout that the kernels support."""
    if tensor.type not in (F16, Q8_0):
        return False
    block_values, _ = BLOCKS[TYPES(tensor.type)]
    has_width = tensor.ne[0] > 0 and tensor.ne[0] % max(block_values, _HEAD_UNIT) == 0
    return has_width and _has_contiguous_rows(tensor, tensor.type)


def _attention(node: GgmlTensor) -> str | None:
    """Return the attention kernel if it supports ``node``, or None.

    `AttentionPlan` checks the shape of an input mask and the cells, which change from pass to pass.
    """
    queries, keys, values = (node.source(index) for index in range(3))
    width, rows, heads, lists = queries.ne
    has_types = _has_contiguous_rows(queries) and _is_cache(keys) and _is_cache(values) and _is_contiguous(node)
    has_widths = width == keys.ne[0]
    has_heads = keys.ne[2:] == values.ne[2:] and keys.ne[2] > 0 and heads % keys.ne[2] == 0
    has_result = node.ne[:] == [values.ne[0], heads, rows, lists]
    has_sinks = not node.src[_SINKS_OPERAND] or (
        _has_contiguous_rows(node.source(_SINKS_OPERAND)) and node.source(_SINKS_OPERAND).ne[0] == heads
    )
    has_list = not node.src[LIST] or (node.source(LIST).type == I32 and not node.source(LIST).op)
    fits = has_types and has_widths and has_heads and has_result and has_sinks and has_list
    if fits and has_selection(node):
        return SPARSE_ATTENTION
    return ATTENTION if fits and keys.ne[3] == 1 and _has_plain_mask(node) else None


def _has_plain_mask(attention: GgmlTensor) -> bool:
    """Whether an attention node's mask is a graph input, the same for all heads, and free of a bias such as ALiBi."""
    if not attention.src[MASK] or attention.op_params[1]:
        return False
    mask = attention.source(MASK)
    return bool(mask.type == F16 and not mask.op and mask.ne[2] <= 1)


def _rope(node: GgmlTensor) -> str | None:
    rotation = RopeParameters.of(node)
    positions = node.source(1)
    is_within = 0 <= rotation.offset <= node.ne[0] - rotation.dimensions
    has_positions = _has_contiguous_rows(positions, I32) and positions.ne[0] >= rotation.axes * node.ne[2]
    has_factors = not node.src[FACTORS] or _is_weight(node.source(FACTORS), rotation.dimensions // 2)
    return ROPE if _keeps_shape(node) and rotation.is_known and is_within and has_positions and has_factors else None


def _is_weight(tensor: GgmlTensor, width: int) -> bool:
    return _has_contiguous_rows(tensor) and not tensor.op and tensor.ne[0] >= width


def _convolution(node: GgmlTensor) -> str | None:
    inputs = node.source(0)
    weights = node.source(1)
    channels, tokens, sequences, _ = node.ne
    has_shapes = inputs.ne[:] == [weights.ne[0] - 1 + tokens, channels, sequences, 1] and weights.ne[1] == channels
    return "ssm_conv" if has_shapes and all(map(_has_contiguous_rows, (node, inputs, weights))) else None


def _delta_net(node: GgmlTensor) -> str | None:
    sources = [node.source(index) for index in range(6)]
    queries, keys, values, gates, betas, states = sources
    width, heads, tokens, sequences = values.ne
    has_keys = all(
        (each.ne[0], each.ne[2]) == (width, tokens) and all(each.ne) and sequences % each.ne[3] == 0
        for each in (queries, keys)
    )
    has_head_gates = gates.ne[:] == betas.ne[:]
    has_channel_gates = gates.ne[:] == values.ne[:] and width <= _MAX_STATE_WIDTH
    has_gates = (has_head_gates or has_channel_gates) and betas.ne[:] == [1, heads, tokens, sequences]
    has_states = _is_contiguous(states) and states.ne[:] == [width, width, heads, sequences]
    keeps_one_state = node.op_params[0] == 1
    has_result = _is_contiguous(node) and node.ne[:] == [width * heads, (tokens + width) * sequences, 1, 1]
    fits = has_keys and has_gates and has_states and keeps_one_state and has_result
    kernel = "gated_delta_net" if has_head_gates else "channel_delta_net"
    return kernel if fits and all(map(_has_contiguous_rows, sources)) else None


def _selective_scan(node: GgmlTensor) -> str | None:
    """Return the kernel for Mamba's scan if it supports ``node``, or None. The operands have the paper's names."""
    states, x, dt, a, b, c, cells = (node.source(index) for index in range(7))
    height, heads, tokens, sequences = x.ne
    width, groups = b.ne[:2]
    has_states = _is_contiguous(states) and states.ne[:3] == [width, height, heads] and all(states.ne)
    has_cells = _has_contiguous_rows(cells, I32) and cells.ne[:] == [sequences, 1, 1, 1]
    has_inputs = _has_contiguous_rows(x) and _has_shape(dt, heads, tokens, sequences)
    has_decays = width <= _MAX_STATE_WIDTH and (_has_shape(a, 1, heads) or _has_shape(a, width, heads))
    has_groups = groups > 0 and heads % groups == 0
    has_projections = has_groups and all(_has_shape(each, width, groups, tokens, sequences) for each in (b, c))
    keeps_one_state = node.op_params[0] == 1
    has_result = keeps_one_state and _has_shape(node, height * heads * (tokens + width) * sequences)
    fits = has_states and has_cells and has_inputs and has_decays and has_projections and has_result
    return "ssm_scan" if fits else None


def _stream_merge(node: GgmlTensor) -> str | None:
    width, streams, tokens, _ = node.source(0).ne
    is_gated = node.op_params[1] != 0
    weight_shape = (width, streams, tokens) if is_gated else (streams, tokens)
    has_streams = streams > 0 and _has_shape(node.source(0), width, streams, tokens)
    fits = has_streams and _has_shape(node.source(1), *weight_shape) and _has_shape(node, width, tokens)
    return "merge_streams" if fits else None


def _stream_mixing(node: GgmlTensor) -> str | None:
    logits, scales, biases = (node.source(index) for index in range(3))
    tokens = node.ne[2]
    # The operands have three parts: the weights for merging the streams, those for updating them, and the matrix.
    width = (2 + _MIXED_STREAMS) * _MIXED_STREAMS
    has_operands = _has_shape(logits, width, tokens) and _has_shape(scales, 3) and _has_shape(biases, width)
    has_result = _is_contiguous(node) and _has_shape(node, _MIXED_STREAMS, _MIXED_STREAMS, tokens)
    has_iterations = node.op_params[1] > 0
    return "stream_mixing" if has_operands and has_result and has_iterations else None


def _stream_update(node: GgmlTensor) -> str | None:
    width, streams, tokens, _ = node.ne
    has_streams = all(_has_shape(each, width, streams, tokens) for each in (node, node.source(1)))
    has_outputs = _has_shape(node.source(0), width, tokens) and _has_shape(node.source(2), streams, tokens)
    has_mixing = not node.src[3] or _has_shape(node.source(3), streams, streams, tokens)
    return "update_streams" if has_streams and has_outputs and has_mixing else None
