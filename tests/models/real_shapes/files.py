"""Writes the files for a name in `FAMILIES`. All have a byte-level tokenizer and a ChatML template."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import gguf

from meshd.models.gguf.writer import Part, write_gguf
from tests.inference.text.tokenizers_on_disk import CHATML
from tests.models.real_shapes.families import FAMILIES, WITH_HEADS, Config
from tests.models.real_shapes.layouts import layout_of
from tests.models.real_shapes.weights import kind_of, random_tensor
from tests.models.tiny_gguf import CONTROL, TOKENS

# A narrow model's dimensions are at most these.
_NARROW = {
    "hidden": 64,
    "heads": 2,
    "kv_heads": 1,
    "key_width": 64,
    "value_width": 64,
    "rope_width": 32,
    "query_rank": 32,
    "kv_rank": 64,
    "output_groups": 2,
    "output_rank": 32,
    "index_heads": 2,
    "state_heads": 2,
    "state_groups": 1,
    "state_width": 32,
    "dense_width": 64,
    "experts": 4,
    "used_experts": 2,
    "expert_width": 32,
    "table_width": 4,
}
_CACHE_DIMENSIONS = {"kv_heads", "key_width", "value_width", "rope_width", "kv_rank"}
# In files with weights, each head of an n-gram table has this many rows.
_TABLE_ROWS = 251
# llama.cpp requires these keys to have a type that does not follow from their Python values.
_KEY_TYPES = {
    "attention.indexer.candidate_source_layer": "INT32",
    "ple.layer_multipliers": "UINT64",
    "ple.head_offsets": "UINT64",
    "ple.head_vocab_sizes": "UINT64",
}


def write_header(name: str, path: Path) -> Path:
    """Write the model at full size in Q4_K, as a sparse file without weights, for surveys and plans."""
    return _write(FAMILIES[name], path, "Q4_K", has_weights=False)


def write_narrow(
    name: str,
    path: Path,
    layers: int | None = None,
    *,
    kind: str = "Q8_0",
    top_k: int | None = None,
    head: bool = False,
) -> Path:
    """Write a model that is cheap enough for long conversations, with the real layer pattern, windows and compression.

    A smaller ``top_k``, which must be a multiple of 16, lets short prompts reach sparse attention. ``head`` keeps the
    draft head, if the configuration has one.
    """
    config = _narrowed(_shortened(name, layers, head=head), _NARROW)
    if config.kv_rank and config.rope_width:
        # Other models keep the wider indexer, since llama.cpp takes any cache of the indexer's width for the indexer's.
        config = replace(config, index_width=64)
    if top_k and config.top_k:
        config = replace(config, top_k=top_k)
    return _write(config, path, kind)


def write_wide(
    name: str,
    path: Path,
    layers: int,
    experts: int = 16,
    *,
    head: bool = False,
    skipped_layers: int = 0,
    cache_only: bool = False,
) -> Path:
    """Write a few layers at full width in Q4_K, for measuring speed. Fewer experts change no token's arithmetic cost.

    With ``cache_only``, only the KV cache has its full width. Such a model cheaply fills a cache for the wide one.
    """
    config = replace(_shortened(name, layers, head=head), experts=experts, skipped_layers=skipped_layers)
    if cache_only:
        config = _narrowed(config, _NARROW.keys() - _CACHE_DIMENSIONS)
    return _write(config, path, "Q4_K")


def write_scaled(name: str, path: Path, layers: int, experts: int = 16) -> Path:
    """Write a few MoE layers at full width and the draft head, with an output matrix in proportion to the layers.

    The context is short enough that every layer of GLM-5.2 selects its own tokens, so a shard may begin anywhere.
    """
    whole = FAMILIES[name]
    vocabulary = whole.vocabulary * layers // whole.layers
    config = replace(_shortened(name, layers, head=True), experts=experts, dense_layers=0, vocabulary=vocabulary)
    return _write(replace(config, context=min(config.context, 1 << 17)), path, "Q4_K")


def write_resized(name: str, path: Path, layers: int, *, head: bool = False, **fields: Any) -> Path:
    """Write a model in Q4_K that is narrow except for these ``fields`` of its `Config`."""
    config = _narrowed(_shortened(name, layers, head=head), _NARROW)
    return _write(replace(config, **fields), path, "Q4_K")


def _narrowed(config: Config, fields: Iterable[str]) -> Config:
    return replace(config, **{field: min(getattr(config, field), _NARROW[field]) for field in fields})


def _shortened(name: str, layers: int | None, *, head: bool) -> Config:
    config = (FAMILIES | WITH_HEADS)[name]
    return replace(
        config,
        layers=layers or config.layers,
        draft_layers=config.draft_layers if head else 0,
        vocabulary=len(TOKENS),
        table_rows=min(config.table_rows, _TABLE_ROWS),
    )


def _write(config: Config, path: Path, wanted: str, *, has_weights: bool = True) -> Path:
    layout = layout_of(config)
    metadata = {"general.architecture": ("STRING", config.architecture)}
    metadata |= {f"{config.architecture}.{key}": (_type_of(key, value), value) for key, value in layout.keys.items()}
    parts = []
    for name, shape in layout.tensors.items():
        kind = kind_of(name, shape, gguf.GGMLQuantizationType[wanted])
        pieces = partial(random_tensor, config, name, shape, kind) if has_weights else None
        parts.append(
            Part(name if name.endswith((".bias", ".ssm_a", ".ssm_d")) else f"{name}.weight", kind, shape, pieces)
        )
    write_gguf(path, metadata | _tokenizer(config.vocabulary), parts, lambda _fraction: None)
    return path


def _type_of(key: str, value: Any) -> str:
    if key in _KEY_TYPES:
        return _KEY_TYPES[key]
    if type(value) is int:
        return "UINT32"
    return gguf.GGUFValueType.get_type(value[0] if isinstance(value, list) else value).name


def _tokenizer(size: int) -> dict[str, tuple[str, Any]]:
    tokens = [*TOKENS, *(f"[{number}]" for number in range(len(TOKENS), size))]
    types = [gguf.TokenType.CONTROL if token in CONTROL else gguf.TokenType.NORMAL for token in tokens]
    return {
        "tokenizer.ggml.model": ("STRING", "gpt2"),
        "tokenizer.ggml.pre": ("STRING", "smollm"),
        "tokenizer.ggml.tokens": ("STRING", tokens),
        "tokenizer.ggml.token_type": ("INT32", types),
        "tokenizer.ggml.merges": ("STRING", ["Ġ t", "h e"]),
        "tokenizer.ggml.eos_token_id": ("UINT32", CONTROL.index("<|im_end|>")),
        "tokenizer.chat_template": ("STRING", CHATML),
    }
