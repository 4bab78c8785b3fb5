"""Piecewise CUDA graphs for the fused layers.

A layer launches about thirty small kernels, and a GPU finishes most of them before Python has launched the next. A graph replays
recorded kernels in one launch, but only on the same shapes and addresses. Attention has neither, so each layer is two graphs with
attention between them. All graphs read and write one set of buffers, so any sub-range can run and they can share scratch memory.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

import torch

from meshd.inference.torch_engine.fused import FusedLayer, UniformStep


def supported(device: torch.device) -> bool:
    """Whether this type of device supports CUDA graphs."""
    return hasattr(torch.get_device_module(device), "CUDAGraph")


class LayerGraphs:
    """The CUDA graphs of ``layers``, captured for hidden states with the shape, dtype and device of ``x``.

    Raises RuntimeError if the driver cannot capture them.
    """

    def __init__(self, layers: Sequence[FusedLayer], x: torch.Tensor) -> None:
        shape = layers[0].shape
        self._module = torch.get_device_module(x.device)
        self._pool = self._module.graph_pool_handle()
        self._x = torch.zeros_like(x)
        self._cos, self._sin, self._turned = x.new_zeros(3, len(x), shape.heads + 2 * shape.groups, shape.width)
        self._mixed = x.new_zeros(len(x), shape.heads * shape.width)
        self._layers = [
            (
                self._record(partial(enter, self._x, self._cos, self._sin), self._turned),
                recipe,
                self._record(partial(leave, self._x, self._mixed), self._x),
            )
            for enter, recipe, leave in (layer.bound() for layer in layers)
        ]

    def _record(self, compute: Callable[[], torch.Tensor], into: torch.Tensor) -> Callable[[], None]:
        compute()  # Warm up first, because library initialisation cannot be captured.
        graph = self._module.CUDAGraph()
        with self._module.graph(graph, pool=self._pool):
            into.copy_(compute())
        return graph.replay

    def run(
        self, part: slice, x: torch.Tensor, step: UniformStep, cos: torch.Tensor, sin: torch.Tensor
    ) -> torch.Tensor:
        """Replay the layers in ``part`` and return the hidden states. The next call overwrites the result."""
        for buffer, given in ((self._x, x), (self._cos, cos), (self._sin, sin)):
            buffer.copy_(given)
        for number, (enter, recipe, leave) in enumerate(self._layers[part]):
            enter()
            self._mixed.copy_(step.mix(number, self._turned, recipe))
            leave()
        return self._x
