"""Filters which graph nodes reach the Python evaluation callback.

llama.cpp invokes the callback for every node before the GPU starts. In Python that costs a millisecond or more per
token, so ``c/node_filter.c`` handles all but a few nodes.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from typing import Any

from meshd.inference.llama_engine.ggml import NO_OPERATOR, operator
from meshd.inference.llama_engine.kernels.native import Kernels


class NodeFilter(ctypes.Structure):
    """An evaluation callback in C (node_filter.c) that forwards only selected graph nodes to Python.

    Call `select` before each forward pass.
    """

    _fields_ = [
        ("see", ctypes.c_void_p),
        ("names", ctypes.c_char_p),
        ("rotation", ctypes.c_int32),
        ("scaling", ctypes.c_int32),
        ("positions", ctypes.c_void_p),
    ]

    def install(self, options: Any, kernels: Kernels) -> None:
        """Install the filter in front of the evaluation callback in a context's ``options``. The caller keeps both alive."""
        self.select(())
        self.see = ctypes.cast(options.cb_eval, ctypes.c_void_p).value
        options.cb_eval = type(options.cb_eval)(kernels.address_of("filter_node"))
        options.cb_eval_user_data = ctypes.addressof(self)

    def select(self, names: Iterable[bytes], *, rotations: bool = False, scalings: bool = False) -> None:
        """Forward the nodes with these ``names`` to Python.

        ``rotations`` also forwards the first of the RoPE nodes that share a position tensor. ``scalings`` also forwards
        ``SCALE`` nodes during the first pass of each graph.
        """
        self.names = b"".join(name + b"\0" for name in names)
        self.rotation = operator("ROPE") if rotations else NO_OPERATOR
        self.scaling = operator("SCALE") if scalings else NO_OPERATOR
        self.positions = None

    def select_views(self) -> None:
        """Forward the ``VIEW`` nodes of a new graph instead of its ``SCALE`` nodes, until the next `select`."""
        self.scaling = operator("VIEW")
