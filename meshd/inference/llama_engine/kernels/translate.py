"""Replaces nodes of a ggml graph with calls to meshd's kernels."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from meshd.inference.llama_engine.ggml import COMPUTE, Array, GgmlTensor, operator
from meshd.inference.llama_engine.graph.known_nodes import has_unknown_form
from meshd.inference.llama_engine.graph.rules import NodeRule
from meshd.inference.llama_engine.kernels import operators, rope
from meshd.inference.llama_engine.kernels.attention import AttentionPlan
from meshd.inference.llama_engine.kernels.grids import grid_address
from meshd.inference.llama_engine.kernels.joined_caches import unread_copies
from meshd.inference.llama_engine.kernels.native import Kernels, Scratch, lazy_zeros
from meshd.inference.llama_engine.kernels.operators import ATTENTION, PRODUCT, ROPE, ROPE_BACK, kernel_for
from meshd.inference.llama_engine.kernels.packed import PackedMatrices
from meshd.inference.llama_engine.kernels.pooled_keys import without_gathers
from meshd.inference.llama_engine.kernels.sparse_attention import SPARSE_ATTENTION, SparsePlan
from meshd.models.gguf.tensor_types import TYPES
from meshd.models.gguf.writer import Part
from meshd.system import device


class SliceKernels:
    """meshd's kernels, together with the repacked weights and scratch buffers for one range of layers.

    ``nodes`` are the nodes of any compute graph of those layers, and ``parts`` are their stored tensors. The weights
    are repacked on ``threads`` threads.
    """

    def __init__(
        self,
        kernels: Kernels,
        parts: Iterable[Part],
        nodes: Iterable[GgmlTensor],
        threads: int = 1,
        attention_scratch: Scratch | None = None,
    ) -> None:
        self.kernels = kernels
        self.most_threads = max(threads, device.cores(efficient=True))
        used = (node.source(0) for node in nodes if kernel_for(node) == PRODUCT)
        self.weights = PackedMatrices(kernels, parts, used, threads)
        self.product_scratch = Scratch()
        self.attention_scratch = attention_scratch or Scratch()
        self.indexer_scratch = Scratch()
        self.selection_scratch = Scratch()

    def kernel_for(self, node: GgmlTensor) -> str | None:
        """Return the name of the meshd kernel that computes ``node``, or None if llama.cpp computes it."""
        kernel = kernel_for(node)
        lacks_weights = kernel == PRODUCT and self.weights.address_of(node.source(0)) is None
        return None if lacks_weights else kernel

    def inexact(self, nodes: Iterable[GgmlTensor]) -> set[str]:
        """Return the names of the operators and weight types in a graph whose results may vary by device or batch size.

        These are the operations that involve rounding and have no meshd kernel, so that llama.cpp computes them.
        """
        left = (node for node in nodes if not operators.is_exact_in_library(node) and not self.kernel_for(node))
        return {self._describe(node) for node in left}

    def _describe(self, node: GgmlTensor) -> str:
        if has_unknown_form(node):
            return f"{operators.name_of(node)} with unknown operands or parameters"
        is_plain_product = kernel_for(node) == PRODUCT and not node.source(0).op
        return TYPES(node.source(0).type).name if is_plain_product else operators.name_of(node)


class GraphCalls(NodeRule):
    """A rule that replaces graph nodes with calls to meshd's kernels. It must outlive the calls that it returns."""

    def __init__(self, own: SliceKernels) -> None:
        self._own = own
        self._kept: list[object] = []  # This keeps alive every object that the calls point to.
        self._plans: dict[object, AttentionPlan] = {}
        self._sparse_plans: dict[object, SparsePlan] = {}
        self._unread: set[int] = set()  # This holds the ``id`` of each node whose result the kernels do not need.
        self._replacements: dict[int, GgmlTensor] = {}  # This maps the ``id`` of a node to a cheaper one.
        self._angles: dict[object, Array] = {}
        # This identifies the quantised activations that the matmul scratch buffer currently holds.
        self._quantized: object = None

    def preview(self, nodes: Sequence[GgmlTensor], /) -> None:
        """Find the copies of KV caches that can be skipped, because the kernels read those caches in place."""
        attends = operator("FLASH_ATTN_EXT")
        sparse = [node for node in nodes if node.op == attends and kernel_for(node) == SPARSE_ATTENTION]
        self._unread = unread_copies(nodes, sparse)
        self._replacements = without_gathers(nodes)

    def steps(self, node: GgmlTensor) -> Sequence[GgmlTensor] | None:
        """Return the kernel calls that replace ``node``, or None if llama.cpp computes it."""
        if (replacement := self._replacements.get(id(node))) is not None:
            is_indexer = node.op == operator("LIGHTNING_INDEXER")
            return self._calls(replacement, operators.INDEXER if is_indexer else None) or [replacement]
        return self._calls(node, self._own.kernel_for(node))

    def _calls(self, node: GgmlTensor, kernel: str | None) -> Sequence[GgmlTensor] | None:
        if kernel is None or not (node.flags & COMPUTE and all(node.ne)):
            return [] if id(node) in self._unread else None
        self._kept.append(node)
        if kernel == PRODUCT:
            return self._matmul(node)
        if kernel in (ROPE, ROPE_BACK):
            return self._rope(kernel, node)
        if kernel == SPARSE_ATTENTION:
            return self._sparse_plan(node).calls(node)
        if kernel == ATTENTION:
            return [self._plan(node).work.call(node)]
        return [self._single_call(kernel, node)]

    def interrupt(self) -> None:
        """Invalidate the quantised activations, because the next step may modify a tensor or the scratch buffer."""
        self._quantized = None

    def prepare(self) -> None:
        """Update the attention plans from the masks of the next pass."""
        for plan in self._plans.values():
            plan.update()

    def _call(self, kernel: str, node: GgmlTensor, operand: int = 0, scratch: int = 0) -> GgmlTensor:
        return self._own.kernels.call(kernel, node, self._own.most_threads, operand, scratch)

    def _single_call(self, kernel: str, node: GgmlTensor) -> GgmlTensor:
        """Return the call of a kernel that needs only its node and perhaps a scratch buffer."""
        own = self._own
        if kernel == operators.INDEXER_ROTATION:
            flat = _as_matrix(node).with_sources({1: _as_matrix(node.source(1))})
            self._kept.append(flat)
            return self._call("hadamard", flat)
        if kernel in (operators.INDEXER, operators.FLOAT_PRODUCT):
            size = own.kernels.scoring_scratch(node.source(0).ne[0]) * own.most_threads
        elif kernel in (operators.ARGSORT, operators.TOP_K):
            size = own.kernels.ranking_scratch(node.source(0).ne[0]) * min(own.most_threads, math.prod(node.ne[1:]))
        else:
            return self._call(kernel, node)
        scratch = own.indexer_scratch.of(size)
        self._kept.append(scratch)
        return self._call(kernel, node, scratch=scratch.ctypes.data)

    def _matmul(self, node: GgmlTensor) -> list[GgmlTensor]:
        """Return the kernel calls for a matmul node.

        Consecutive matmuls often share their input, which is then quantised only once.
        """
        own = self._own
        weights = node.source(0)
        rows = node.ne[1] * node.ne[2] * node.ne[3]
        scratch = own.product_scratch.of(
            own.kernels.product_scratch(weights.type, weights.ne[0], rows, own.most_threads)
        )
        self._kept.append(scratch)
        address = scratch.ctypes.data
        calls = []
        inputs = (address, node.src[1], node.src[2], weights.type, weights.ne[2])
        if inputs != self._quantized:
            calls.append(self._call("quantize", node, scratch=address))
            self._quantized = inputs
        packed = own.weights.address_of(weights) or 0
        grid = grid_address(weights.type)
        calls.append(own.kernels.call(PRODUCT, node, own.most_threads, packed, address, grid=grid))
        return calls

    def _rope(self, kernel: str, node: GgmlTensor) -> list[GgmlTensor]:
        """Return the kernel calls for a RoPE node. Nodes with the same parameters reuse the first one's angles."""
        calls = []
        key = (bytes(node.op_params), node.src[1], node.src[rope.FACTORS], node.ne[2])
        if key not in self._angles:
            frequencies = rope.frequencies(node)
            self._kept.append(frequencies)
            self._angles[key] = lazy_zeros(8 * len(frequencies) * node.ne[2])
            calls.append(self._call("rope_angles", node, frequencies.ctypes.data, self._angles[key].ctypes.data))
        calls.append(self._call(kernel, node, scratch=self._angles[key].ctypes.data))
        return calls

    def _sparse_plan(self, node: GgmlTensor) -> SparsePlan:
        key = SparsePlan.key_of(node)
        if key not in self._sparse_plans:
            own = self._own
            self._sparse_plans[key] = SparsePlan(
                node, own.kernels, own.attention_scratch, own.selection_scratch, own.most_threads
            )
        return self._sparse_plans[key]

    def _plan(self, node: GgmlTensor) -> AttentionPlan:
        key = AttentionPlan.key_of(node)
        if key not in self._plans:
            own = self._own
            self._plans[key] = AttentionPlan(node, own.kernels, own.attention_scratch, own.most_threads)
        return self._plans[key]


def _as_matrix(tensor: GgmlTensor) -> GgmlTensor:
    """Return a two-dimensional view of all rows of a contiguous float32 tensor."""
    width = tensor.ne[0]
    rows = math.prod(tensor.ne[1:])
    return tensor.reshaped((width, rows, 1, 1), (4, 4 * width, 4 * width * rows, 4 * width * rows))
