"""The operands and parameters that meshd knows for each ggml operator.

A newer llama.cpp may extend an operator and keep its name. meshd therefore computes, rewrites or skips a graph node only
if it has nothing beyond what is listed here. Nodes are checked when a program is built, not for every token.
"""

from __future__ import annotations

import functools
from collections.abc import Container
from typing import Final, NamedTuple

from meshd.errors import EngineFailed
from meshd.inference.llama_engine.conformance.assumptions import REMEDY
from meshd.inference.llama_engine.ggml import GgmlTensor, operator

# These are the values that a parameter may have, read as an int32.
_ANY: Final = range(-(2**31), 2**31)
_ZERO: Final = (0,)
_FLAG: Final = (0, 1)
_PRECISION: Final = (0, 10, 15, 20, 30, 40)  # These are the values of ``ggml_prec``.


class _Form(NamedTuple):
    """The number of required ``operands``, the ``optional`` ones after them, and the values of the leading parameters."""

    operands: int
    parameters: tuple[Container[int], ...] = ()
    optional: int = 0


_OPERATORS: Final = {
    "NONE": _Form(0),
    "ARANGE": _Form(0, (_ANY,) * 3),
    **dict.fromkeys(("RESHAPE", "TRANSPOSE", "DUP", "CONT", "REPEAT"), _Form(1)),
    **dict.fromkeys(("SUM_ROWS", "MEAN", "LOG", "SQR", "SQRT", "TOP_K"), _Form(1)),
    **dict.fromkeys(("NORM", "RMS_NORM", "L2_NORM", "FILL"), _Form(1, (_ANY,))),
    **dict.fromkeys(("VIEW", "SCALE", "CLAMP"), _Form(1, (_ANY,) * 2)),
    **dict.fromkeys(("PERMUTE", "POOL_1D"), _Form(1, (_ANY,) * 4)),
    **dict.fromkeys(("ADD", "SUB", "MUL", "DIV", "CPY", "GET_ROWS", "SSM_CONV"), _Form(2)),
    **dict.fromkeys(("ROPE", "ROPE_BACK"), _Form(2, (_ZERO, _ANY, _ANY, _FLAG, *(_ANY,) * 12), optional=1)),
    "POOL_2D": _Form(1, (_ANY,) * 7),
    "PAD": _Form(1, (*(_ANY,) * 8, _FLAG)),
    "ARGSORT": _Form(1, (_FLAG,)),
    "SOFT_MAX": _Form(1, (_ANY,) * 2, optional=2),
    "CONCAT": _Form(2, (range(4),)),
    "SET": _Form(2, (*(_ANY,) * 4, _FLAG)),
    "SET_ROWS": _Form(2, optional=1),
    "ADD_ID": _Form(3),
    "TOP_K_MASK": _Form(2, optional=3),
    "MUL_MAT": _Form(2, (_PRECISION, _FLAG, _ZERO, _PRECISION)),
    "MUL_MAT_ID": _Form(3, (_PRECISION, _ZERO, _ZERO, _PRECISION)),
    "FLASH_ATTN_EXT": _Form(3, (_ANY, _ANY, _ANY, _PRECISION, _ANY), optional=3),
    "LIGHTNING_INDEXER": _Form(4),
    "GATED_DELTA_NET": _Form(6, (_ANY,)),
    "SSM_SCAN": _Form(7, (_ANY,)),
    "DSV4_HC_PRE": _Form(2, (_ANY, _FLAG)),
    "DSV4_HC_COMB": _Form(3, (_ANY,) * 2),
    "DSV4_HC_POST": _Form(3, optional=1),
}
# The first parameter of these operators selects a function, and each function has its own form.
_FAMILIES: Final = {
    "UNARY": dict.fromkeys(
        ("SIGMOID", "SILU", "GELU", "SOFTPLUS", "TANH", "EXP", "RELU", "NEG", "ABS", "SGN", "STEP", "CEIL"),
        _Form(1, (_ANY,)),
    ),
    "GLU": {
        **dict.fromkeys(("REGLU", "SWIGLU", "GEGLU"), _Form(1, (_ANY, _FLAG), optional=1)),
        "SWIGLU_OAI": _Form(1, (_ANY, _FLAG, _ANY, _ANY), optional=1),
        "SWIGLU_CLAMP": _Form(1, (_ANY, _FLAG, _ZERO, _ANY), optional=1),
    },
}


def is_known(node: GgmlTensor) -> bool:
    """Whether meshd knows the node's operator, and all of its operands and parameters."""
    form = _form_of(node)
    if form is None:
        return False
    operands, values = node.src[:], node.op_params[:]
    has_operands = all(operands[: form.operands]) and not any(operands[form.operands + form.optional :])
    has_parameters = all(value in known for known, value in zip(form.parameters, values, strict=False))
    return has_operands and has_parameters and not any(values[len(form.parameters) :])


def is_known_as(node: GgmlTensor, name: str) -> bool:
    """Whether the node has the operator ``name``, and no unknown operand or parameter."""
    return node.op == operator(name) and is_known(node)


def has_unknown_form(node: GgmlTensor) -> bool:
    """Whether meshd knows the node's operator, but not with these operands or parameters."""
    return _form_of(node) is not None and not is_known(node)


def require_known(node: GgmlTensor) -> None:
    """Raise EngineFailed for an unknown node that accesses a KV cache whose layout meshd has already changed."""
    if not is_known(node):
        raise EngineFailed(
            f"llama.cpp accesses its KV cache with unknown operands or parameters in this pass; {REMEDY}"
        )


def _form_of(node: GgmlTensor) -> _Form | None:
    forms = _forms()
    return forms.get(node.op) or forms.get((node.op, node.op_params[0]))


@functools.cache
def _forms() -> dict[int | tuple[int, int], _Form]:
    """Return the forms, keyed by this library's number for the operator, or by its numbers for family and function."""
    forms: dict[int | tuple[int, int], _Form] = {operator(name): form for name, form in _OPERATORS.items()}
    for family, functions in _FAMILIES.items():
        for name, form in functions.items():
            forms[operator(family), operator(name, f"{family.lower()}_op")] = form
    return forms
