"""Makes a stage keep its KV cache in llama.cpp's cells, as it does on a GPU or for a model with an indexer."""

from unittest import mock

from meshd.inference.llama_engine.kv.plain import PlainKv


def in_cells():
    """Return a context manager, within which stages are loaded without a paged cache."""
    return mock.patch.object(PlainKv, "_paged_pool", return_value=None)
