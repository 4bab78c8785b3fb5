"""Nodes of ggml's graph over numpy arrays."""

import numpy as np

from meshd.inference.llama_engine.ggml import F32, GgmlTensor
from meshd.inference.llama_engine.graph.cell_lists import point_at


def tensor(values, kind=F32):
    made = GgmlTensor(type=kind)
    point_at(made, np.ascontiguousarray(values).reshape((1,) * (4 - values.ndim) + values.shape))
    return made
