"""Determines whether meshd's kernels compute all of a model's arithmetic, and which self-test suites cover them.

A few graphs are inspected when the layers load (`coverage_of`). llama.cpp builds others for longer contexts and other
batch sizes, so each graph is checked again before it first runs (`FallbackWatch`).
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Final

from meshd.inference.llama_engine.ggml import COMPUTE, GgmlTensor, operator
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kernels.native import Suite
from meshd.inference.llama_engine.kernels.operators import ATTENTION, PRODUCT, ROPE
from meshd.inference.llama_engine.kernels.translate import SliceKernels

EXTENDED_SUITES: Final = tuple(suite for suite in Suite if suite > Suite.Q8_KV)
"""The self-test suites of the *extended* kernels, such as those for latent and sparse attention.

They enter the arithmetic fingerprint (``arith``) together. Otherwise two shards of one model would have different
fingerprints if, for example, only one of them had a layer with an indexer.
"""

# The other suites test these kernels. Any kernel that is not listed here is an extended one.
_BASIC_KERNELS: Final = frozenset(
    (
        *(PRODUCT, ATTENTION, ROPE, "hadamard", "store_rows", "ssm_conv", "gated_delta_net"),
        *("rms_norm", "norm", "l2_norm", "soft_max", "sum_rows", "argsort", "top_k", "add_id", "scale_by"),
        *("reglu", "swiglu", "geglu", "swiglu_oai"),
        *(f"binary_{name}" for name in ("add", "sub", "mul", "div")),
        *(f"unary_{name}" for name in ("sigmoid", "silu", "gelu", "softplus", "tanh", "exp", "sqr", "sqrt")),
    )
)


@dataclass(frozen=True, slots=True)
class KernelCoverage:
    """How meshd's kernels cover some graphs. ``|`` combines two results."""

    inexact: frozenset[str] = frozenset()  # These operators and weight types fall back to llama.cpp's rounding.
    is_extended: bool = False  # If true, the graphs use a kernel that one of the `EXTENDED_SUITES` tests.

    def __or__(self, other: KernelCoverage) -> KernelCoverage:
        return KernelCoverage(self.inexact | other.inexact, self.is_extended or other.is_extended)


def coverage_of(own: SliceKernels, nodes: Collection[GgmlTensor]) -> KernelCoverage:
    """Return how the kernels ``own`` cover the ``nodes`` of llama.cpp's current graph."""
    left = []
    is_extended = False
    for node in nodes:
        if kernel := own.kernel_for(node):
            is_extended = is_extended or _is_extended(kernel, node)
        else:
            left.append(node)
    return KernelCoverage(frozenset(own.inexact(left)), is_extended)


def _is_extended(kernel: str, node: GgmlTensor) -> bool:
    has_matrix_per_head = node.op == operator("MUL_MAT") and node.source(0).ne[2:] != [1, 1]
    has_viewed_weights = kernel == PRODUCT and bool(node.source(0).op)
    return kernel not in _BASIC_KERNELS or has_matrix_per_head or has_viewed_weights


class FallbackWatch(NodeRule):
    """A rule that calls ``report`` with the name of each operator or weight type that llama.cpp is about to round.

    It computes nothing, and must come after the rules that call meshd's kernels.
    """

    def __init__(self, own: SliceKernels, report: Callable[[str], None]) -> None:
        self._own = own
        self._report = report

    def steps(self, node: GgmlTensor) -> None:
        if node.flags & COMPUTE and all(node.ne):
            for name in self._own.inexact([node]):
                self._report(name)
