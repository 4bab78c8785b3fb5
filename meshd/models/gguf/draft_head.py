"""Selects the tensors and metadata of a model's multi-token prediction (MTP) head.

The head is the block after the model's last layer. If a model has several such blocks, only the first is used, for
every draft token. A stored head has one of two forms:

* For the `LISTED_HEADS`, the file has only the block's tensors, without their layer prefix. Every release reads it.
* Any other head is surveyed in llama.cpp when it is pulled. Its file also has the source's metadata and an embedding
  table, because the model's own table may share its file with tens of GB of n-gram embeddings.

All functions are pure.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from meshd.errors import ModelRefused
from meshd.models.gguf.architectures import NOT_BY_LAYER, Metadata, attention_layers, layer_count
from meshd.models.gguf.division import TABLE_LAYERS
from meshd.models.gguf.reader import Gguf, GgufTensor

TypedMetadata = Mapping[str, tuple[str, Any]]

LISTED_HEADS: Final = ("qwen35", "qwen35moe", "qwen3next", "glm4moe")
"""The architectures whose heads earlier releases run. Do not add any, because those releases would load them too."""

HEAD_COUNT_KEY: Final = "nextn_predict_layers"
EMBEDDING: Final = "token_embd.weight"
# A head's block may have these tensors, which replace the model's own while it drafts.
_OVERRIDES: Final = {"nextn.embed_tokens.weight": EMBEDDING, "nextn.shared_head_head.weight": "output.weight"}


def head_tensors(file: Gguf, model: Metadata, width: int, vocab_size: int) -> dict[str, GgufTensor]:
    """Return the tensors to store for the head in ``file``, keyed by their stored names. A file may have none.

    Raises ModelRefused for mismatches that would make llama.cpp abort. llama.cpp rejects other wrong shapes itself.
    """
    architecture = model["general.architecture"]
    if (other := file.metadata.get("general.architecture")) != architecture:
        raise ModelRefused(f"it is of architecture {other!r}, so it belongs to another model")
    prefix = _prefix(model)
    block = {each.name.removeprefix(prefix): each for each in file.tensors if each.name.startswith(prefix)}
    if not block and any(each.name.startswith("blk.0.") for each in file.tensors):
        return {}  # This is a model file whose draft head was stripped.
    if (joining := block.get("nextn.eh_proj.weight")) is None or joining.shape != (width, 2 * width):
        raise ModelRefused("it has no draft head for a model of this size")
    if architecture in LISTED_HEADS:
        return block
    if type(count := file.metadata.get(key := f"{architecture}.{HEAD_COUNT_KEY}")) is not int or count < 1:
        raise ModelRefused(f"its key {key!r} is {count!r}")
    tensors = {each.name: each for each in file.tensors if each.name == EMBEDDING}
    tensors |= {_OVERRIDES.get(name, prefix + name): each for name, each in block.items()}
    if EMBEDDING not in tensors or tensors[EMBEDDING].shape[0] < vocab_size:
        raise ModelRefused("it has no embedding table for this model's vocabulary")
    return tensors


def head_keys(file: Gguf) -> dict[str, tuple[str, Any]]:
    """Return the metadata to store with the head in ``file``, as ``key -> (type, value)``."""
    architecture = file.metadata["general.architecture"]
    if architecture in LISTED_HEADS:
        return {}
    needed = (key for key in file.metadata if key == "general.architecture" or key.startswith(f"{architecture}."))
    return {key: (file.types[key], file.metadata[key]) for key in sorted(needed)}


def loaded_name(model: Metadata, stored: str) -> str:
    """Return the name by which llama.cpp knows a tensor of a stored head."""
    return _prefix(model) + stored if model["general.architecture"] in LISTED_HEADS else stored


def head_metadata(keys: TypedMetadata, model: Metadata) -> dict[str, tuple[str, Any]]:
    """Return the metadata with which llama.cpp loads the ``model``'s first head alone.

    ``keys`` are the head's metadata, or the model's if the head has none. If they declare no head, its block is like
    the last attention layer.
    """
    architecture = model["general.architecture"]
    layers = layer_count(model)
    _, declared = keys.get(f"{architecture}.{HEAD_COUNT_KEY}", ("", 0))
    found = {key: typed for key, typed in keys.items() if key != f"{architecture}.{TABLE_LAYERS}"}
    for key, (kind, value) in keys.items():
        if isinstance(value, list) and len(value) == layers + declared and not NOT_BY_LAYER.search(key):
            found[key] = kind, [*value[:layers], value[layers if declared else attention_layers(model)[-1]]]
    counts = {"block_count": layers + 1, HEAD_COUNT_KEY: 1}
    return found | {f"{architecture}.{key}": ("UINT32", count) for key, count in counts.items()}


def _prefix(model: Metadata) -> str:
    return f"blk.{layer_count(model)}."
