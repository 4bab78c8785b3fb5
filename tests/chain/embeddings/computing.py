"""An embedder pulled and computed in the test's own process."""

import numpy as np

from meshd.inference.llama_engine.embedder import LlamaEmbedder
from meshd.inference.text.messages import EncodeInputs
from meshd.inference.text.worker.inputs import EmbedderText
from meshd.models.download.pull import PullHooks, PullOptions, pull
from meshd.models.storage.store import ModelStore


def pulled(source, tmp_path, *, quantised=True, endpoint=None, record=None, **options):
    return pull(
        str(source),
        ModelStore(tmp_path / "store"),
        PullOptions(**options),
        hooks=PullHooks(record=record),
        quantised=quantised,
        endpoint=endpoint,
    )


def inputs_of(model, texts, query=None, limit=None, *, truncate=True):
    ask = EncodeInputs(texts, query, limit or model.spec.context, truncate, "input", 0)
    return EmbedderText(model.path, model.embedder).inputs(ask)


def computed(model, texts, query=None):
    embedder = LlamaEmbedder(model.path, model.embedder, threads=1)
    try:
        inputs, results = inputs_of(model, texts, query), []
        while len(results) < len(inputs):
            results += embedder.pool(inputs[len(results) :], probing=False)
        return np.array([np.frombuffer(result, "<f4") for result in results])
    finally:
        embedder.close()


def distance(ours, theirs):
    """The largest relative error of a row."""
    return (np.linalg.norm(ours - theirs, axis=1) / np.linalg.norm(theirs, axis=1)).max()
