"""A whole model as one stage, and its logits."""

from contextlib import closing

import numpy as np

from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.worker.stage import Item
from meshd.models.formats.manifest import read_manifest
from meshd.vocabulary import MB
from tests.inference.llama.exactness import IDS


def whole(folder, kernels, threads=1, **settings):
    layers = read_manifest(folder).spec.whole
    return closing(LlamaStage(folder, layers, threads=threads, kv_bytes=64 * MB, kernels=kernels, **settings))


def logits(stage, rows, prompt_len):
    """Of `IDS`, in steps of so many ``rows``."""
    state = stage.state(stage.layers)
    steps = [(start, IDS[start : start + rows]) for start in range(0, len(IDS), rows)]
    items = (Item(state, start, len(ids), len(ids), prompt_len, ids) for start, ids in steps)
    return np.concatenate([stage.step(stage.layers, [item], logits=True)[0] for item in items])
