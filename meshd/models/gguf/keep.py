"""Stores a GGUF without converting its tensors, so the model stays as small as its file.

A stored GGUF is an ordinary model folder, so hashing, verification, sharing and resuming work as for any model:

* The tensors are stored in safetensors files under their GGUF names, as raw ``U8`` bytes with one row of blocks per
  matrix row.
* ``config.json`` has the usual keys, plus the typed GGUF metadata under ``gguf`` (`architectures.GgufFacts`).
* The tokenizer files are generated from the metadata, as for a converted GGUF.

This module needs the ``gguf`` package, so only pulls import it. It raises ModelRefused, naming the tensor or key, or
OSError.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from math import isfinite, prod
from pathlib import Path
from typing import Any, Final

import msgspec

from meshd.errors import ModelRefused
from meshd.models.dtypes import GGUF
from meshd.models.formats.checkpoint import write_index
from meshd.models.formats.spec import group_tensors
from meshd.models.gguf.architectures import (
    ARCHITECTURES,
    SECTION,
    layer_count,
    listed,
    vocab_size_of,
)
from meshd.models.gguf.convert import write_small_files
from meshd.models.gguf.embedder import EMBEDDER_SECTION, EmbedderSpec, is_embedder, read_embedder
from meshd.models.gguf.reader import Gguf, GgufTensor
from meshd.models.gguf.tokenizer import Json, end_tokens, library_config, tokenizer_files
from meshd.models.gguf.word_piece import word_piece_tokenizer
from meshd.system.imports import paused_collector

# This splits a GGUF tensor name into the layer number and the name within the layer.
_LAYER: Final = re.compile(r"blk\.([0-9]{1,4})\.(.+)\Z")
_INPUT_OUTPUT_TENSORS: Final = ("token_embd.weight", "output_norm.weight", "output.weight")
# One-dimensional tensors outside the layers can be stored in the config, for all stages, if they are at most this
# large.
_SHARED_CAP_BYTES: Final = 64 << 10
# These ``general.*`` metadata keys are copied into the stored config.
_KEPT_GENERAL_KEYS: Final = ("general.architecture", "general.quantization_version")
# Other keys with these prefixes are left out of the stored config.
_DESCRIPTIVE_KEY_PREFIXES: Final = ("general.", "tokenizer.", "split.", "quantize.")
# These integer tensor types are accepted, because some architectures have integer lookup tables.
_INTEGERS: Final = frozenset({"I8", "I16", "I32", "I64"})


def lay_out(
    model: Gguf, target: Path, embedder: EmbedderSpec | None = None, tokenizer: Json | None = None
) -> dict[str, list[GgufTensor]]:
    """Write a GGUF's config, tokenizer and index into ``target``, and return the tensors for each weight file.

    The tensors are in the source's order. If ``embedder`` or ``tokenizer`` is given, it comes from a converted
    checkpoint and overrides the GGUF metadata.
    """
    layers = _stored_layers(model)
    placed = dict(stored_tensors(model))
    config = _config(model, layers, placed)
    if is_embedder(model.metadata):
        embedder = embedder or read_embedder(model.metadata, {tensor.name: tensor.shape for tensor in model.tensors})
        config |= {EMBEDDER_SECTION: msgspec.to_builtins(embedder), "max_position_embeddings": embedder.context}
        tokenizer = tokenizer or word_piece_tokenizer(model.metadata)
    files = {file: names for file, names in group_tensors(placed, layers, None).files().items() if names}
    with paused_collector():  # A vocabulary has about a million objects, which makes garbage collection slow.
        write_small_files(
            target, config, kept_tokenizer(model) if tokenizer is None else (tokenizer, {}), model.metadata
        )
    write_index(target, {name: file for file, names in files.items() for name in names})
    return {
        file: sorted((placed[name] for name in names), key=lambda tensor: (tensor.file, tensor.start))
        for file, names in files.items()
    }


def kept_tokenizer(model: Gguf) -> tuple[Json | None, Json] | None:
    """Return ``tokenizer.json`` and ``tokenizer_config.json``. The first is None if only llama.cpp can read the vocabulary."""
    try:
        return tokenizer_files(model.metadata, as_library=True)
    except ModelRefused:
        return None, library_config(model.metadata, model.types)


def stored_tensors(model: Gguf) -> Iterator[tuple[str, GgufTensor]]:
    """Yield the name and tensor of each weight to store, skipping draft heads and the tensors kept in the config."""
    layers = _stored_layers(model)
    for tensor in model.tensors:
        match = _LAYER.match(tensor.name)
        if int(match[1]) < layers if match else not is_shared(tensor):
            yield tensor.name, tensor


def needs_survey(model: Gguf) -> bool:
    """Return whether a model must be inspected in llama.cpp because the architecture table does not fully cover it.

    Embedding models are never inspected.
    """
    outer = (tensor for tensor in model.tensors if not _LAYER.match(tensor.name) and not is_shared(tensor))
    unlisted = listed(model.metadata) is None or any(tensor.name not in _INPUT_OUTPUT_TENSORS for tensor in outer)
    # Earlier meshd versions cannot run Q2_0 tensors. Inspecting such a model gives its manifest a newer format number,
    # which makes those versions reject it.
    new = any(tensor.kind == "Q2_0" for tensor in model.tensors)
    return (unlisted or new) and not is_embedder(model.metadata)


def _stored_layers(model: Gguf) -> int:
    """Return the number of layers that have weights of their own.

    A model that passes through its layers several times counts each pass in its metadata.
    """
    numbers = [int(match[1]) for tensor in model.tensors if (match := _LAYER.match(tensor.name))]
    if not numbers or not isinstance(name := model.metadata.get("general.architecture"), str):
        name = model.metadata.get("general.architecture")
        raise ModelRefused(f"GGUF architecture {name!r} cannot be run: this file is no decoder with numbered layers")
    count = layer_count(model.metadata)
    return count if name in ARCHITECTURES else min(count, max(numbers) + 1)


def _config(model: Gguf, layers: int, placed: Mapping[str, GgufTensor]) -> dict[str, Any]:
    metadata, table = model.metadata, placed.get("token_embd.weight")
    name, surveyed = metadata["general.architecture"], needs_survey(model)
    if table is None or len(table.shape) != 2:
        raise ModelRefused(f"GGUF architecture {name!r} cannot be run: 'token_embd.weight' is missing or no matrix")
    if "output_norm.weight" not in placed and not (surveyed or is_embedder(metadata)):
        raise ModelRefused("GGUF tensor 'output_norm.weight' is missing")
    sizes: dict[str, int] = {}
    for stored, tensor in placed.items():
        if stored.startswith("blk."):
            sizes[tensor.kind] = sizes.get(tensor.kind, 0) + tensor.size_bytes
    unknown = sorted({tensor.kind for tensor in placed.values()} - set(GGUF) - _INTEGERS)
    if unknown or not sizes:
        raise ModelRefused(f"GGUF tensors of type {', '.join(unknown)} cannot be run")
    heads = metadata.get(f"{name}.attention.head_count")
    ids = {"bos": metadata.get("tokenizer.ggml.bos_token_id"), "eos": end_tokens(metadata)}
    return {
        "model_type": name,
        "num_hidden_layers": layers,
        "hidden_size": table.shape[1],
        "vocab_size": vocab_size_of(metadata, table.shape[0]),
        "num_attention_heads": heads,
        "num_key_value_heads": metadata.get(f"{name}.attention.head_count_kv") or heads,
        "max_position_embeddings": metadata.get(f"{name}.context_length"),
        "tie_word_embeddings": "output.weight" not in placed,
        **{f"{key}_token_id": value for key, value in ids.items() if value is not None},
        **({"head_dim": size} if (size := metadata.get(f"{name}.attention.key_length")) else {}),
        SECTION: {
            "dtype": (dtype := max(sizes, key=lambda kind: (sizes[kind], kind))),
            "quantization": declared_quantisation(metadata) or dtype,
            "metadata": {
                key: [model.types[key], _as_json(value)]
                for key, value in metadata.items()
                if key in _KEPT_GENERAL_KEYS
                or key.startswith(f"{name}.")
                or (surveyed and not key.startswith(_DESCRIPTIVE_KEY_PREFIXES))
            },
            "types": {stored: tensor.kind for stored, tensor in placed.items()},
            "shared": dict(_shared(model)),
        },
    }


def _as_json(value: Any) -> Any:
    """Make a metadata value JSON-compatible. Infinity and NaN become strings, because JSON cannot represent them."""
    if isinstance(value, list):
        return list(map(_as_json, value))
    return str(value) if isinstance(value, float) and not isfinite(value) else value


def declared_quantisation(metadata: Mapping[str, Any]) -> str | None:
    """Return the file's declared quantisation, such as Q4_K_M, or None if it is absent or unknown."""
    import gguf  # noqa: PLC0415 - keeps numpy out of the daemon

    declared = metadata.get("general.file_type")
    if declared not in set(gguf.LlamaFileType) - {gguf.LlamaFileType.GUESSED}:
        return None
    return str(gguf.LlamaFileType(declared).name.partition("_")[2])  # The enum names look like MOSTLY_Q4_K_M.


def _shared(model: Gguf) -> Iterator[tuple[str, list[str]]]:
    """Yield the small tensors that every stage needs, such as RoPE factors.

    Without them a stage still loads, but its output is wrong.
    """
    for tensor in filter(is_shared, model.tensors):
        yield tensor.name, [tensor.kind, b"".join(tensor.pieces()).hex()]


def is_shared(tensor: GgufTensor) -> bool:
    """Return whether a tensor is a small one outside the layers, which is stored in the config for all stages."""
    other = _LAYER.match(tensor.name) is None and tensor.name not in (*_INPUT_OUTPUT_TENSORS, "output.bias")
    return other and len(tensor.shape) == 1 and tensor.size_bytes <= _SHARED_CAP_BYTES


def stored_form(tensor: GgufTensor) -> tuple[str, str, tuple[int, ...], int]:
    """Return a tensor's name, dtype, shape and size for the safetensors header."""
    rows = tensor.shape[:-1]
    return tensor.name, "U8", (*rows, tensor.size_bytes // prod(rows)), tensor.size_bytes
