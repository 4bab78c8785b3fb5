"""Chooses the nodes of a graph that Python gets to see.

The library asks its evaluation callback about every node before a GPU begins. Python takes a millisecond or more for those of one
token, so ``c/node_filter.c`` answers for all but a few.
"""

from __future__ import annotations

import ctypes
from collections.abc import Iterable
from typing import Any, Final

from meshd.inference.llama_engine.ggml import operator
from meshd.inference.llama_engine.kernels.native import Kernels

_NO_OPERATOR: Final = -1


class NodeFilter(ctypes.Structure):
    """An evaluation callback in C (node_filter.c) that passes only chosen nodes on to Python.

    Call `select` before each pass.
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
        """Let the nodes with these names through. Of ``rotations`` that share their positions, the first comes through.
        ``scalings`` come through in the first pass of each graph."""
        self.names = b"".join(name + b"\0" for name in names)
        self.rotation = operator("ROPE") if rotations else _NO_OPERATOR
        self.scaling = operator("SCALE") if scalings else _NO_OPERATOR
        self.positions = None
