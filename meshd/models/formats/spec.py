"""Builds a `ModelSpec` and groups tensors by layer, from ``config.json`` and tensor headers, without reading weights.

This module handles the many spellings of config keys. The EOS ids are the union of those in the config, generation
config and tokenizer config, because each alone has been wrong in published checkpoints. It uses only the standard
library, because the daemon imports it. Sizes are in bytes, for the checkpoint's own dtype. Errors are raised as
ModelRefused.
"""

from __future__ import annotations

import importlib.util
import re
from collections import defaultdict
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import ceil
from pathlib import Path
from statistics import median_low
from typing import Any, Final

import msgspec

from meshd.errors import ModelRefused
from meshd.models.dtypes import DTYPES, WIRE_BYTES, wire_dtype
from meshd.models.files import disk_errors
from meshd.models.formats.checkpoint import (
    JSON_CAP_BYTES,
    Checkpoint,
    TensorInfo,
    parse_json_untrusted,
    read_capped,
    read_checkpoint,
    read_json,
)
from meshd.models.gguf.architectures import (
    PLANNED_STATES,
    GgufFacts,
    Survey,
    cached_values,
    facts_of,
    row_width,
    state_bytes,
    vocab_size_of,
    window_of,
)
from meshd.models.sizes.kv_budget import RecurrentSpec, WindowedSpec
from meshd.vocabulary import LayerRange, ModelSpec

# --- tensors by layer -------------------------------------------------------------------------------------------------
# `group_tensors` finds the decoder's layer list from tensor names (``model.layers.N.``, ``transformer.h.N.``, ...).
# Embeddings go with the first layer, and the final norm and head with the last. Vision and audio parts are left out.
#
# Invariants: every layer below ``num_layers`` has tensors, and a tied head is the embedding. As in transformers, a
# stored head overrides the config, which can be wrong. An unrecognised tensor outside the layers goes with both the
# first and the last layer, because an extra tensor costs little and a missing one breaks the model.

# A tensor whose dotted name has one of these components belongs to the output head.
_HEAD_PARTS: Final = frozenset({"lm_head", "embed_out", "output"})
_EMBEDDING_NAMES: Final = (
    "embed_tokens",
    "wte",
    "word_embeddings",
    "embed_in",
    "tok_embeddings",
    "embeddings",
    "embedding",
    "token_embd",  # GGUF files use this name for the embedding matrix.
)
# This matches name components of the tensors that are used after the last layer.
_TAIL_PART: Final = re.compile(r"norm|ln_f|layernorm_f|project_out|^head$")
# This matches name components of the tensors that are used before the first layer.
_FIRST_PART: Final = re.compile(r"emb|wte|wpe|project_in")
_NON_TEXT_PATTERN: Final = re.compile(r"vision|visual|image|audio|speech|multi_modal|mm_projector|patch|^mtp$")
_VENDOR_FORMAT_PATTERN: Final = re.compile(r"\.attention\.wq\.weight\Z")
# This matches the buffers, such as attention masks, that some checkpoints store. They are ignored.
_BUFFERS: Final = re.compile(r"rotary_emb\.inv_freq\Z|\.attn\.(masked_)?bias\Z|attention\.(masked_)?bias\Z")


@dataclass(frozen=True, slots=True)
class TensorGroups:
    """A model's tensor names, grouped into the layers, the embedding before them, and the norm and head after them.

    ``table`` is the embedding matrix. It also appears in ``last`` if the output head is tied to it.
    """

    layers: tuple[tuple[str, ...], ...]
    first: tuple[str, ...]
    last: tuple[str, ...]
    table: str
    tied: bool

    def files(self) -> dict[str, tuple[str, ...]]:
        """Return the tensor names of each stored file.

        There is one file for the embedding, one for each layer, and one for the final norm and output head, so that a
        device can keep only the files that it needs.
        """
        layers = {f"layer-{layer:05}.safetensors": names for layer, names in enumerate(self.layers)}
        tail = tuple(name for name in self.last if name not in self.first)
        return {"embedding.safetensors": self.first, **layers, "tail.safetensors": tail}

    def names(self, layers: LayerRange) -> list[str]:
        """Return the names of the tensors that ``layers`` need, each once: embedding first, norm and head last."""
        if layers.end > len(self.layers):
            raise ModelRefused(f"layers {layers} of a model with {len(self.layers)}")
        wanted: dict[str, None] = {}
        if layers.start == 0:
            wanted.update(dict.fromkeys(self.first))
        for layer in self.layers[layers.start : layers.end]:
            wanted.update(dict.fromkeys(layer))
        if layers.end == len(self.layers):
            wanted.update(dict.fromkeys(self.last))
        return list(wanted)


def group_tensors(names: Iterable[str], num_layers: int, tie: bool | None) -> TensorGroups:
    """Group a checkpoint's tensors by layer. ``tie`` is the config's tied-head setting, or None if unset."""
    usable = [name for name in sorted(names) if not _BUFFERS.search(name)]
    if any(_VENDOR_FORMAT_PATTERN.search(name) for name in usable):
        raise ModelRefused(
            "the tensors have the names of their makers' own format (attention.wq), which transformers does not load: "
            "take the model's other files (model*.safetensors)"
        )
    prefix = _layer_list(usable, num_layers)
    root = prefix.rpartition(".")[0]
    layers: list[list[str]] = [[] for _ in range(num_layers)]
    outside: list[str] = []
    for name in usable:
        index = _index(name, prefix)
        if index is None:
            outside.append(name)
        elif index < num_layers:  # Higher indices are unused draft heads (multi-token prediction).
            layers[index].append(name)
    outer = [name for name in outside if _is_text(name, root)]
    heads = [name for name in outer if _HEAD_PARTS.intersection(name.split("."))]
    tied = not any(name.endswith(".weight") for name in heads)
    if tied and tie is False:
        raise ModelRefused("the config says that the head is not tied to the embedding, and no file holds a head")
    table = _table(outer)
    body = [name for name in outer if name not in heads]
    first = tuple(name for name in body if _is_first(name) or not _is_last(name))
    last = tuple(name for name in body if _is_last(name) or not _is_first(name))
    return TensorGroups(
        layers=tuple(tuple(layer) for layer in layers),
        first=first,
        last=(*last, *((table,) if tied else ()), *heads),
        table=table,
        tied=tied,
    )


def _layer_list(names: list[str], num_layers: int) -> str:
    """Return the tensor name prefix that contains all layers ``0 .. num_layers-1``.

    Only text model prefixes are considered, and the one with the most tensors wins.
    """
    found: defaultdict[str, set[int]] = defaultdict(set)
    sizes: defaultdict[str, int] = defaultdict(int)
    for name in names:
        parts = name.split(".")
        at = next((i for i, part in enumerate(parts[:-1]) if part.isascii() and part.isdigit() and i > 0), None)
        if at is not None and len(parts[at]) < 6:
            prefix = ".".join(parts[:at])
            found[prefix].add(int(parts[at]))
            sizes[prefix] += 1
    text = {prefix: held for prefix, held in found.items() if not _NON_TEXT_PATTERN.search(prefix)}
    whole = [prefix for prefix, held in text.items() if held.issuperset(range(num_layers))]
    if whole:
        return max(whole, key=lambda prefix: (sizes[prefix], prefix))
    if not text:
        raise ModelRefused("no tensor names a layer (such as model.layers.0.): not a checkpoint that can be sharded")
    best = max(text, key=lambda prefix: (sizes[prefix], prefix))
    lacking = min(set(range(num_layers)) - text[best])
    raise ModelRefused(
        f"the config says {num_layers} layers, and no tensor belongs to layer {lacking} ({best}.{lacking}.)"
    )


def _index(name: str, prefix: str) -> int | None:
    if not name.startswith(prefix + "."):
        return None
    part = name[len(prefix) + 1 :].partition(".")[0]
    return int(part) if part.isascii() and part.isdigit() else None


def _is_text(name: str, root: str) -> bool:
    parts = name.split(".")
    if any(_NON_TEXT_PATTERN.search(part) for part in parts):
        return False
    return not root or name.startswith(root + ".") or bool(_HEAD_PARTS.intersection(parts))


def _is_first(name: str) -> bool:
    return any(_FIRST_PART.search(part) for part in name.split(".")[:-1])


def _is_last(name: str) -> bool:
    """Return whether a tensor is needed after the last layer.

    Embedding norms count too, because the name is ambiguous: BLOOM applies its norm first, but LFM2's
    ``embedding_norm`` is the final norm.
    """
    return any(_TAIL_PART.search(part) for part in name.split(".")[:-1])


def _table(outer: list[str]) -> str:
    for part in _EMBEDDING_NAMES:
        found = [name for name in outer if name.split(".")[-2:] == [part, "weight"]]
        if found:
            return min(found, key=len)
    raise ModelRefused(f"no embedding matrix among {', '.join(outer[:8])}")


# --- the spec ---------------------------------------------------------------------------------------------------------

DTYPE_NAMES: Final[Mapping[str, str]] = {"BF16": "bf16", "F16": "fp16", "F32": "fp32"}
# This context length is assumed if the config has none. Such models, for example BLOOM, were trained with it.
DEFAULT_CONTEXT: Final = 2048

# This matches the suffix of a transformers class name, such as ``ForCausalLM``.
_CLASS_ENDING: Final = re.compile(r"(Config|Model|LMHeadModel|PreTrainedModel|For[A-Z]\w+)\Z")
# A multimodal model's config nests the language model's config under one of these keys.
_TEXT_PARTS: Final = ("text_config", "llm_config", "language_config", "thinker_config")
_LAYER_COUNT_KEYS: Final = ("num_hidden_layers", "n_layer", "num_layers", "n_layers")
_HIDDEN_SIZE_KEYS: Final = ("hidden_size", "n_embd", "d_model", "dim")
_HEAD_COUNT_KEYS: Final = ("num_attention_heads", "n_head", "num_heads", "n_heads")
_KV_HEAD_COUNT_KEYS: Final = ("num_key_value_heads", "num_kv_heads", "n_head_kv")
_HEAD_DIM_KEYS: Final = ("head_dim", "kv_channels", "attention_head_dim", "global_head_dim", "swa_head_dim")
_CONTEXT_KEYS: Final = (
    "max_position_embeddings",
    "n_positions",
    "n_ctx",
    "max_seq_len",
    "max_sequence_length",
    "seq_length",
)


@dataclass(frozen=True, slots=True)
class ModelFolder:
    """A model on disk: config, headers and tensor placement."""

    path: Path
    config: Mapping[str, Any]
    checkpoint: Checkpoint
    anatomy: TensorGroups

    def tensors_of(self, layers: LayerRange) -> tuple[TensorInfo, ...]:
        """Return the tensors needed to serve ``layers``.

        Raises ModelRefused, naming the file and its layers, if one is missing.
        """
        return self.checkpoint.need(self.anatomy.names(layers))

    def held(self) -> tuple[LayerRange, ...]:
        """Return the widest layer ranges that this folder has all tensors for, including the embedding and head they need."""
        count, tensors = len(self.anatomy.layers), self.checkpoint.tensors
        here = [all(n in tensors for n in self.anatomy.names(LayerRange(i, i + 1))) for i in range(count)]
        starts = [i for i in range(count) if here[i] and not (i and here[i - 1])]
        ends = [i + 1 for i in range(count) if here[i] and not (i + 1 < count and here[i + 1])]
        return tuple(LayerRange(start, end) for start, end in zip(starts, ends, strict=True))


def open_folder(path: Path) -> ModelFolder:
    """Read a model folder's config and headers. Rejects models that need remote code or cannot be sharded."""
    config = parse_json_untrusted(read_capped(path / "config.json", JSON_CAP_BYTES), "config.json")
    refuse_unsafe(config)
    text = text_config(config)
    checkpoint = read_checkpoint(path)
    anatomy = group_tensors(checkpoint.names, _number(text, _LAYER_COUNT_KEYS, cap=100_000), _tie(config, text))
    return ModelFolder(path, config, checkpoint, anatomy)


def tensors_of(path: Path, layers: LayerRange) -> tuple[TensorInfo, ...]:
    """Return the tensors in the folder at ``path`` that a stage needs to load ``layers``.

    Disk errors are raised as StateError.
    """
    with disk_errors(path):
        return open_folder(path).tensors_of(layers)


def read_spec(folder: ModelFolder, name: str, digest: str, survey: Survey | None = None) -> ModelSpec:
    """Build the spec of a model folder. A layer whose file is missing is assumed to have the median layer size."""
    text = text_config(folder.config)
    hidden = _number(text, _HIDDEN_SIZE_KEYS)
    tensors, anatomy = folder.checkpoint.tensors, folder.anatomy
    facts = facts_of(folder.config, survey)
    dtype = _dtype(folder.checkpoint) if facts is None else facts.dtype
    count = len(anatomy.layers)
    values = kv_values(text, hidden) if facts is None else cached_values(facts.values, range(count)) / count
    table = tensors.get(anatomy.table)
    if table is not None and len(table.shape) != 2:
        raise ModelRefused(f"{table.file}: {table.name!r} has shape {list(table.shape)}, a matrix is expected")
    vocab = table.shape[0] if table is not None else _number(text, ("vocab_size",))
    if facts is not None:
        vocab = vocab_size_of(facts.values, vocab)
    embed = _bytes(folder, anatomy.first)
    tail = _bytes(folder, tuple(name for name in anatomy.last if name != anatomy.table or not anatomy.tied))
    known = [_bytes(folder, layer) for layer in anatomy.layers]
    middle = median_low([size for size in known if size is not None] or [0])
    table_bytes = vocab * hidden * WIRE_BYTES[wire_dtype(dtype)]
    embed_bytes = table_bytes if embed is None else embed
    tail_bytes = table_bytes if tail is None else tail
    ends = end_ids(folder.path, folder.config)
    return ModelSpec(
        name=name,
        digest=digest,
        dtype=dtype,
        num_layers=count,
        hidden_size=row_width(survey, hidden),
        vocab_size=vocab,
        layer_bytes=tuple(
            (middle if size is None else size) + (PLANNED_STATES * survey.states[layer] if survey else 0)
            for layer, size in enumerate(known)
        ),
        embed_bytes=embed_bytes,
        # If the output head is tied to the embedding, its size includes all of `embed_bytes`, even position embeddings.
        # A node that holds both the first and the last layer subtracts `embed_bytes` to avoid counting the matrix
        # twice, so the two amounts must match.
        head_bytes=tail_bytes + (embed_bytes if anatomy.tied else 0),
        tied=anatomy.tied,
        kv_bytes_per_token_layer=ceil(values * DTYPES[dtype].kv_bytes),
        context=_number(text, _CONTEXT_KEYS, default=DEFAULT_CONTEXT),
        eos_ids=tuple(sorted(token for token in ends.eos if 0 <= token < vocab)),
        bos_id=ends.bos if ends.bos is not None and 0 <= ends.bos < vocab else None,
    )


def with_session_memory(spec: ModelSpec, facts: GgufFacts) -> ModelSpec:
    """Return the spec extended with a GGUF's sliding window or recurrent state sizes, for memory planning.

    Stored specs lack this data. Recurrent states are added only if the model is listed in the table of known
    architectures.
    """
    metadata = facts.values
    if (window := window_of(metadata)) is not None:
        return WindowedSpec.of(spec, window)
    states = [state_bytes(metadata, [layer]) for layer in range(spec.num_layers)]
    return RecurrentSpec.of(spec, states) if facts.survey is None and any(states) else spec


def text_config(config: Mapping[str, Any]) -> Mapping[str, Any]:
    """Return the language model's section of a config, which is nested in multimodal configs."""
    for key in _TEXT_PARTS:
        part = config.get(key)
        if isinstance(part, dict):
            return text_config(part) if any(inner in part for inner in _TEXT_PARTS) else part
    return config


def refuse_unsafe(config: Mapping[str, Any]) -> None:
    """Raise ModelRefused if a config needs remote code, or describes an encoder-decoder or quantised weights."""
    for part in (config, text_config(config)):
        if _needs_remote_code(part):
            raise ModelRefused("config.json has auto_map: the model wants code from its repository, which is never run")
        if part.get("is_encoder_decoder") is True:
            raise ModelRefused("config.json describes an encoder-decoder; only causal language models can be sharded")
        # MLX checkpoints use the key "quantization".
        quantised = part.get("quantization_config") or part.get("quantization")
        if quantised:
            facts = quantised if isinstance(quantised, dict) else {"quant_method": quantised}
            method = facts.get("quant_method") or f"MLX, {facts.get('bits')} bits"
            raise ModelRefused(
                f"config.json says the weights are quantised ({method}); take the bf16 checkpoint and @int8"
            )


def _needs_remote_code(part: Mapping[str, Any]) -> bool:
    """Return whether ``auto_map`` names classes that transformers does not provide.

    Phi-3 and others shipped custom code before transformers supported them, and still refer to it. Tokenizer classes
    are ignored, because tokenizers are always loaded without remote code.
    """
    named = part.get("auto_map")
    if not named:
        return False
    kind = str(part.get("model_type"))
    places = named.items() if isinstance(named, dict) else [("AutoModel", named)]
    classes = [str(place).rpartition(".")[2] for key, place in places if key.startswith(("AutoConfig", "AutoModel"))]
    own = all(_CLASS_ENDING.sub("", name).lower() == re.sub("[_-]", "", kind).lower() for name in classes)
    library = importlib.util.find_spec("transformers")  # This locates the package without importing it.
    folders = [Path(folder) for folder in (library.submodule_search_locations or () if library is not None else ())]
    # If transformers is not installed, this device cannot run the checkpoint anyway, so the model type is not checked.
    known = not folders or any((folder / "models" / kind).is_dir() for folder in folders)
    return not (own and known)


@dataclass(frozen=True, slots=True)
class EndIds:
    """The EOS token ids and the BOS id."""

    eos: frozenset[int]
    bos: int | None


def end_ids(path: Path, config: Mapping[str, Any]) -> EndIds:
    """Collect the EOS and BOS ids from the model, generation and tokenizer configs and ``special_tokens_map.json``."""
    parts = [config, text_config(config), read_json(path / "generation_config.json")]
    eos = {token for part in parts for token in _ids(part.get("eos_token_id"))}
    begins = [token for part in parts for token in _ids(part.get("bos_token_id"))]
    tokenizer, older = (read_json(path / name) for name in ("tokenizer_config.json", "special_tokens_map.json"))

    def named(key: str) -> list[int]:
        texts = _token_texts(tokenizer.get(key)) or _token_texts(older.get(key))
        return [token for text in texts for token in _token_id(path, tokenizer, text)]

    eos.update(named("eos_token"))
    if not begins:
        begins = named("bos_token")
    return EndIds(frozenset(eos), begins[0] if begins else None)


def _token_texts(value: Any) -> list[str]:
    """Return a special token's text as a list of at most one item. ``value`` is a string or an object with ``content``."""
    text = value.get("content") if isinstance(value, dict) else value
    return [text] if isinstance(text, str) and text else []


def _token_id(path: Path, tokenizer: Mapping[str, Any], text: str) -> list[int]:
    """Look up a token's id in the tokenizer config, falling back to the much larger ``tokenizer.json``."""
    table = tokenizer.get("added_tokens_decoder")
    if isinstance(table, dict):
        for key, entry in table.items():
            if isinstance(entry, dict) and entry.get("content") == text and key.isascii() and key.isdigit():
                return [int(key)]
    for entry in added_tokens(path):
        if entry.get("content") == text:
            return _ids(entry.get("id"))
    model = read_json(path / "tokenizer.json").get("model")
    vocab = model.get("vocab") if isinstance(model, dict) else None
    return _ids(vocab.get(text)) if isinstance(vocab, dict) else []


def added_tokens(folder: Path) -> list[dict[str, Any]]:
    """Return the added tokens of the folder's ``tokenizer.json``, without parsing its vocabulary. Raises ModelRefused."""
    path = folder / "tokenizer.json"
    try:
        fields = msgspec.json.decode(read_capped(path, JSON_CAP_BYTES), type=dict[str, msgspec.Raw])
        added = msgspec.json.decode(fields.get("added_tokens", b"[]"))
    # The slower `read_json` handles other text encodings and gives better errors.
    except (
        ModelRefused,
        OSError,
        ValueError,
        RecursionError,
    ):
        added = read_json(path).get("added_tokens")
    return [entry for entry in added if isinstance(entry, dict)] if isinstance(added, list) else []


def _ids(value: Any) -> list[int]:
    values = value if isinstance(value, list) else [value]
    return [item for item in values if type(item) is int and item >= 0]


def _number(config: Mapping[str, Any], keys: tuple[str, ...], *, default: int | None = None, cap: int = 1 << 40) -> int:
    for key in keys:
        value = config.get(key)
        value = max(value) if isinstance(value, list) and value and all(type(v) is int for v in value) else value
        if type(value) is int and 0 < value <= cap:
            return value
    if default is None:
        raise ModelRefused(f"config.json has no usable {keys[0]}: {config.get(keys[0])!r}")
    return default


def kv_values(text: Mapping[str, Any], hidden: int) -> int:
    """Return the number of KV cache values per token and layer.

    This is an upper bound if layers differ or keys are compressed. MLA is counted in its expanded form.
    """
    heads = _number(text, _HEAD_COUNT_KEYS, default=1)
    if type(text.get("kv_lora_rank")) is int:
        keys = _number(text, ("qk_nope_head_dim",), default=0) + _number(text, ("qk_rope_head_dim",), default=0)
        return heads * (keys + _number(text, ("v_head_dim",), default=keys))
    return 2 * _number(text, _KV_HEAD_COUNT_KEYS, default=heads) * head_size(text, hidden)


def head_size(text: Mapping[str, Any], hidden: int) -> int:
    """Return the attention head size, or the largest one if they differ."""
    return max(_number(text, (key,), default=0) for key in _HEAD_DIM_KEYS) or -(
        -hidden // _number(text, _HEAD_COUNT_KEYS, default=1)
    )


def _tie(config: Mapping[str, Any], text: Mapping[str, Any]) -> bool | None:
    declared = [part.get("tie_word_embeddings") for part in (config, text)]
    if True in declared:
        return True
    return False if False in declared else None


def _dtype(checkpoint: Checkpoint) -> str:
    """Return the dtype that makes up most of the checkpoint's bytes. Only plain float matrices can be run."""
    sizes: dict[str, int] = {}
    for tensor in checkpoint.tensors.values():
        if (
            tensor.dtype not in DTYPE_NAMES
            and len(tensor.shape) >= 2
            and tensor.dtype.startswith(("F", "U8", "I8", "U32", "I32"))
        ):
            raise ModelRefused(
                f"{tensor.file}: {tensor.name!r} is {tensor.dtype}; only {', '.join(DTYPE_NAMES)} are run"
            )
        if tensor.dtype in DTYPE_NAMES:
            sizes[tensor.dtype] = sizes.get(tensor.dtype, 0) + tensor.size_bytes
    if not sizes:
        raise ModelRefused(f"{checkpoint.folder} holds no tensor of {', '.join(DTYPE_NAMES)}")
    return DTYPE_NAMES[max(sizes, key=lambda dtype: (sizes[dtype], dtype))]


def _bytes(folder: ModelFolder, names: tuple[str, ...]) -> int | None:
    """Return the total size of the named tensors, or None if one is in a missing file."""
    tensors = folder.checkpoint.tensors
    return sum(tensors[name].size_bytes for name in names) if all(name in tensors for name in names) else None
