"""Checks which models support Gemma 4's draft head (its *assistant*), and whether a file matches a model."""

from __future__ import annotations

from typing import Any, Final

from meshd.errors import ModelRefused
from meshd.models.gguf.architectures import Metadata, layer_count, listed, windowed_layers
from meshd.models.gguf.reader import Gguf, GgufTensor

ASSISTANT: Final = "gemma4-assistant"
"""The GGUF architecture name of Gemma 4's draft head."""

# The draft head works only with target models of this GGUF architecture.
_MODEL: Final = "gemma4"
# These metadata keys must have the same values in the draft head and in the target model.
_SAME_KEYS: Final = tuple(
    key + ending
    for key in ("attention.key_length", "attention.value_length", "rope.dimension_count")
    for ending in ("", "_swa")
)
# Tensors with this prefix are skipped, because they serve an optimisation that llama.cpp does not use.
_UNUSED: Final = "masked_embd"


def takes_assistant(model: Metadata) -> bool:
    """Return whether a model can use Gemma 4's draft head.

    It must be a Gemma 4 without shared KV caches, whose last two layers use sliding-window and full attention, in that
    order.
    """
    if model.get("general.architecture") != _MODEL or listed(model) is None:
        return False
    last = layer_count(model) - 1
    windowed = windowed_layers(model)
    return last - 1 in windowed and last not in windowed


def assistant_keys(file: Gguf) -> dict[str, tuple[str, Any]]:
    """Return the metadata that llama.cpp needs from a Gemma 4 draft head's file, as ``key -> (type, value)``."""
    needed = (key for key in sorted(file.metadata) if key == "general.architecture" or key.startswith(f"{ASSISTANT}."))
    return {key: (file.types[key], file.metadata[key]) for key in needed}


def assistant_tensors(file: Gguf, model: Metadata, vocab_size: int) -> dict[str, GgufTensor]:
    """Return the tensors of a Gemma 4 draft head, keyed by name.

    Raises ModelRefused if the head does not match the target model, because llama.cpp would abort.
    """
    if (other := file.metadata.get("general.architecture")) != ASSISTANT:
        raise ModelRefused(f"it is of architecture {other!r}, so it belongs to another model")
    own = {key.removeprefix(f"{ASSISTANT}."): value for key, value in file.metadata.items()}
    tensors = {each.name: each for each in file.tensors if not each.name.startswith(_UNUSED)}
    table = tensors.get("token_embd.weight")
    has_vocabulary = table is not None and table.shape[0] == vocab_size
    has_width = own.get("embedding_length_out") == model[f"{_MODEL}.embedding_length"]
    has_head_widths = all(own.get(key) == model.get(f"{_MODEL}.{key}") for key in _SAME_KEYS)
    if not (has_vocabulary and has_width and has_head_widths and _reads_the_cache(own, model)):
        raise ModelRefused("it is no draft head for a model of this size")
    return tensors


def _reads_the_cache(own: Metadata, model: Metadata) -> bool:
    """Return whether each draft head layer's attention heads match the KV cache of the model layer that it reads."""
    windowed = own.get("attention.sliding_window_pattern")
    if not isinstance(windowed, list) or not len(windowed) == own.get("block_count") == own.get("nextn_predict_layers"):
        return False
    last = layer_count(model) - 1
    for layer, is_windowed in enumerate(windowed):
        cached = _of_layer(model.get(f"{_MODEL}.attention.head_count_kv"), last - bool(is_windowed))
        queries = _of_layer(own.get("attention.head_count"), layer)
        is_same = _of_layer(own.get("attention.head_count_kv"), layer) == cached
        if not (is_same and cached and queries and queries % cached == 0):
            return False
    return set(map(bool, windowed)) == {True, False}


def _of_layer(value: Any, layer: int) -> int:
    """Return one layer's value from a metadata entry that is a scalar or a per-layer list, or 0 if it is missing."""
    if isinstance(value, list):
        value = value[layer] if layer < len(value) else 0
    return value if type(value) is int else 0
