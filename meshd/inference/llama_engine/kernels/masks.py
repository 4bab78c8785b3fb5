"""Infers what a computed attention mask can contain from the operators that build it, before it has any values."""

from __future__ import annotations

import functools
import math
import struct
from typing import Final

from meshd.inference.llama_engine.ggml import F16, INPUT, VIEW_OPERATORS, GgmlTensor, operator

# Numbers of at least this magnitude become infinite in float16.
_HALF_OVERFLOW: Final = 65520
# These are the operands of ``TOP_K_MASK``: each row's picks, the cells of each pick, and cells that are always kept.
_PICKS, _BLOCKS, _EXTRA = 1, 3, 4


def is_binary(mask: GgmlTensor) -> bool:
    """Whether every value of ``mask`` is 0 or minus infinity, so that it hides KV cells but adds no bias.

    Graph inputs are taken to be llama.cpp's own masks, which are binary unless the model uses ALiBi.
    """
    if not mask.op:
        return bool(mask.flags & INPUT)
    if (value := _constant(mask)) is not None:
        return value in (0, -math.inf)
    operands = _value_operands().get(mask.op, ())
    return bool(operands) and all(is_binary(mask.source(index)) for index in operands)


def most_visible(mask: GgmlTensor) -> int:
    """Return an upper bound on the number of visible KV cells in one row of ``mask``."""
    columns: int = mask.ne[0]
    if mask.op == operator("RESHAPE") and mask.source(0).ne[0] == columns:
        return most_visible(mask.source(0))
    if mask.op == operator("CONCAT") and mask.op_params[0] == 0:
        return most_visible(mask.source(0)) + most_visible(mask.source(1))
    if mask.op == operator("TOP_K_MASK"):
        block = mask.source(_BLOCKS).ne[0] if mask.src[_BLOCKS] else 1
        extra = mask.source(_EXTRA).ne[0] if mask.src[_EXTRA] else 0
        return min(columns, int(mask.source(_PICKS).ne[0] * block + extra))
    return columns


@functools.cache
def _value_operands() -> dict[int, tuple[int, ...]]:
    """Map each operator that keeps binary masks binary to the operands that supply its values."""
    moves = (*VIEW_OPERATORS, "CPY", "CONT", "REPEAT", "GET_ROWS", "TOP_K_MASK")
    by_name: dict[str, tuple[int, ...]] = {"CONCAT": (0, 1), "ADD": (0, 1), "SET_ROWS": (0, 2)}
    return {operator(name): by_name.get(name, (0,)) for name in (*moves, *by_name)}


def _constant(node: GgmlTensor) -> float | None:
    """Return the value with which ``node`` fills its result, or None if it is no such node."""
    first, second = map(float, struct.unpack_from("2f", node.op_params))
    if node.op == operator("FILL"):
        return first
    if node.op == operator("SCALE") and first == 0:
        return second
    if node.op == operator("CPY") and node.type == F16 and (_constant(node.source(0)) or 0) <= -_HALF_OVERFLOW:
        return -math.inf
    return None
