"""Infers what a computed attention mask can contain from the operators that build it, before it has any values."""

from __future__ import annotations

from typing import Final

from meshd.inference.llama_engine.ggml import INPUT, VIEW_OPERATORS, GgmlTensor, operator
from meshd.inference.llama_engine.graph.known_nodes import is_known

# These operators take their values from their first operand, or else write minus infinity.
_MOVES: Final = (*VIEW_OPERATORS, "CPY", "CONT", "GET_ROWS", "TOP_K_MASK")
# These are the operands of ``TOP_K_MASK``: each row's picks, the cells of each pick, and cells that are always kept.
_PICKS, _BLOCKS, _EXTRA = 1, 3, 4


def is_binary(mask: GgmlTensor) -> bool:
    """Whether ``mask`` is known to hold only 0 and minus infinity, so that it hides KV cells but adds no bias.

    Graph inputs are taken to be llama.cpp's own masks, which are binary unless the model uses ALiBi.
    """
    if not mask.op:
        return bool(mask.flags & INPUT)
    if not is_known(mask):
        return False
    if mask.op == operator("FILL"):
        return not mask.op_params[0]
    if mask.op == operator("CONCAT"):
        return is_binary(mask.source(0)) and is_binary(mask.source(1))
    return mask.op in map(operator, _MOVES) and is_binary(mask.source(0))


def most_visible(mask: GgmlTensor) -> int:
    """Return an upper bound on the number of visible KV cells in one row of ``mask``."""
    columns: int = mask.ne[0]
    if not is_known(mask):
        return columns
    if mask.op == operator("RESHAPE") and mask.source(0).ne[0] == columns:
        return most_visible(mask.source(0))
    if mask.op == operator("CONCAT") and mask.op_params[0] == 0:
        return most_visible(mask.source(0)) + most_visible(mask.source(1))
    if mask.op == operator("TOP_K_MASK"):
        block = mask.source(_BLOCKS).ne[0] if mask.src[_BLOCKS] else 1
        extra = mask.source(_EXTRA).ne[0] if mask.src[_EXTRA] else 0
        return min(columns, int(mask.source(_PICKS).ne[0] * block + extra))
    return columns
