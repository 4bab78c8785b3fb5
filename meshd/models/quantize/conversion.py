"""Plans a checkpoint's conversion to GGUF: the metadata, the tensors, and the source of each tensor.

Only small files and headers are read, so an unsupported model is rejected before its weights are downloaded. Names,
keys and row order match llama.cpp's ``convert_hf_to_gguf.py``. The result must depend only on the checkpoint's files
and the quantisation, because it determines the model's digest. Raises ModelRefused naming the architecture, key or
tensor.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

import gguf
import numpy as np

from meshd.errors import ModelRefused
from meshd.models.formats.checkpoint import TensorInfo, read_json
from meshd.models.formats.spec import refuse_unsafe
from meshd.models.gguf.convert import LAYER_NAMES, OUTER_NAMES, ROPE_FACTORS, SAMPLING_NAMES
from meshd.models.gguf.embedder import EmbedderSpec
from meshd.models.gguf.reader import Gguf, GgufTensor
from meshd.models.gguf.tokenizer import Json
from meshd.models.quantize.mixtures import ModelShape, tensor_type
from meshd.models.quantize.projector import language_config, language_tensors
from meshd.models.quantize.vocabulary import Keys, vocabulary_keys

ARCHITECTURES: Final[Mapping[str, str]] = {
    **dict.fromkeys(("llama", "mistral", "mixtral"), "llama"),
    "qwen2": "qwen2",
    "qwen3": "qwen3",
    "qwen3_moe": "qwen3moe",
}
"""Maps ``model_type`` in ``config.json`` to llama.cpp's architecture name."""

_ASSUMED: Final[Mapping[str, Any]] = {
    "hidden_act": "silu",
    "partial_rotary_factor": 1,
    "use_sliding_window": False,
    "mlp_only_layers": [],
    "decoder_sparse_step": 1,
    "norm_topk_prob": True,
}
"""The config values that llama.cpp hard-codes for these architectures. A checkpoint with other values is rejected."""

# This maps Mixtral's tensor name components to the standard ones.
_MIXTRAL: Final = {"block_sparse_moe": "mlp", "w1": "gate_proj", "w2": "down_proj", "w3": "up_proj"}
# This maps transformers' YaRN settings to their GGUF keys.
_YARN: Final = {"attention_factor": "yarn_attn_factor", "beta_fast": "yarn_beta_fast", "beta_slow": "yarn_beta_slow"}
# A config is rejected if one of the counts or sizes read from it exceeds this value.
_MAX_CONFIG_INTEGER: Final = 1 << 24

Shape = tuple[int, ...]


@dataclass(frozen=True, slots=True)
class SourcePart:
    """A checkpoint tensor that is written into the GGUF ``tensor`` at byte ``offset``.

    Only MoE experts share a GGUF tensor. ``head_rows`` is the head size if rows must be interleaved, or else 0:
    llama.cpp's RoPE rotates adjacent pairs, while transformers rotates halves. ``added`` is added to every value.
    """

    source: TensorInfo
    tensor: GgufTensor
    offset: int
    head_rows: int
    added: float = 0.0


@dataclass(frozen=True, slots=True)
class Conversion:
    """A plan for converting a checkpoint to a GGUF.

    ``model`` is the GGUF's header, without data. ``parts`` lists the checkpoint tensors that each GGUF tensor is built
    from, in order. ``embedder`` and ``tokenizer`` are set only for an embedding model, which keeps its checkpoint's
    tokenizer.
    """

    model: Gguf
    parts: tuple[SourcePart, ...]
    embedder: EmbedderSpec | None = None
    tokenizer: Json | None = None


def plan_conversion(
    folder: Path, read_headers: Callable[[], Iterable[TensorInfo]], mixture: str, scratch: Path
) -> Conversion:
    """Plan the conversion of a checkpoint whose config and tokenizer are in ``folder``.

    The tensor headers are read only after those files are accepted. The RoPE factors, which are computed from the
    config, are written to ``scratch``.
    """
    given = read_json(folder / "config.json")
    config = _Config(language_config(given))
    keys = _sampling_keys(folder) | vocabulary_keys(folder, config.given, config.count("vocab_size"))
    return plan_weights(config.given, lambda: language_tensors(given, read_headers()), mixture, scratch, keys)


def plan_weights(
    given: Mapping[str, Any], read_headers: Callable[[], Iterable[TensorInfo]], mixture: str, scratch: Path, more: Keys
) -> Conversion:
    """Plan a GGUF's tensors and architecture metadata from a checkpoint's config and tensor headers.

    ``more`` holds additional metadata to include, such as the tokenizer's.
    """
    config = _Config(given)
    keys = general_keys(config.architecture, mixture) | more
    keys |= {f"{config.architecture}.{key}": value for key, value in _model_keys(config).items()}
    sources = {each.name: each for tensor in read_headers() for each in _standard_tensors(tensor)}
    tied = "lm_head.weight" not in sources and bool(config.given.get("tie_word_embeddings", True))
    build = ModelShape(config.architecture, config.layers, config.heads // config.kv_heads, config.experts, tied)
    made: list[GgufTensor] = []
    parts: list[SourcePart] = []
    for name, names, shape in _expected(config, tied=tied):
        if name.endswith(".bias") and names[0] not in sources:
            continue
        whole = (config.experts, *shape) if "_exps." in name else shape
        kind, start = tensor_type(mixture, build, name, whole), made[-1].end if made else 0
        size = size_of(math.prod(shape), kind)
        made.append(GgufTensor(name, kind, whole, scratch, start, start + size * len(names)))
        rotated = config.architecture == "llama" and name.split(".")[-2] in ("attn_q", "attn_k")
        for number, source in enumerate(names):
            parts.append(
                SourcePart(take_tensor(sources, source, shape), made[-1], number * size, config.head * rotated)
            )
    if left := [name for name in sources if not name.endswith("rotary_emb.inv_freq")]:
        raise ModelRefused(f"tensor {left[0]!r} has no place in llama.cpp's architecture {config.architecture!r}")
    if config.rope_type == "llama3":
        file = scratch / ROPE_FACTORS
        size = file.write_bytes(np.array(_rope_factors(config), "<f4").tobytes())
        made.append(GgufTensor(ROPE_FACTORS, "F32", (config.head // 2,), file, 0, size))
    return Conversion(gguf_of(keys, made), tuple(parts))


def gguf_of(keys: Keys, tensors: Iterable[GgufTensor]) -> Gguf:
    """Build the in-memory header of a GGUF whose data has not been written yet."""
    metadata, types = ({key: entry[at] for key, entry in keys.items()} for at in (1, 0))
    return Gguf(metadata, types, tuple(tensors), 0)


def size_of(weights: int, kind: str) -> int:
    """Return the size in bytes of ``weights`` values in the GGUF type ``kind``."""
    block, size = gguf.GGML_QUANT_SIZES[gguf.GGMLQuantizationType[kind]]
    return int(weights // block * size)


class _Config:
    """A ``config.json``, validated so that llama.cpp computes the same results as transformers."""

    def __init__(self, given: Mapping[str, Any]) -> None:
        refuse_unsafe(given)
        self.given, kind = given, str(given.get("model_type"))
        if kind not in ARCHITECTURES:
            raise ModelRefused(
                f"meshd cannot quantise a model of type {kind[:40]!r} (only {', '.join(ARCHITECTURES)}): "
                "pull a GGUF of it from the hub, or the checkpoint as it is"
            )
        for key, assumed in _ASSUMED.items():
            if given.get(key) not in (None, assumed):
                raise ModelRefused(f"config.json has {key} = {given[key]!r}, which llama.cpp would ignore")
        self.architecture = ARCHITECTURES[kind]
        self.layers, self.width = self.count("num_hidden_layers"), self.count("hidden_size")
        self.heads = self.count("num_attention_heads")
        self.kv_heads = self.count("num_key_value_heads", self.heads)
        self.head = self.count("head_dim", self.width // self.heads)
        if self.head % 2 or self.heads % self.kv_heads:
            raise ModelRefused(f"config.json: {self.heads} heads of {self.head} do not fit {self.kv_heads} for keys")
        self.experts = 0
        if kind in ("mixtral", "qwen3_moe"):
            self.experts = self.count("num_local_experts" if "num_local_experts" in given else "num_experts")
        self.feed = self.count("moe_intermediate_size" if kind == "qwen3_moe" else "intermediate_size")
        # transformers 5 renamed rope_scaling to rope_parameters.
        rope = given.get("rope_parameters") or given.get("rope_scaling")
        self.rope = {"rope_theta": given.get("rope_theta"), **(rope if isinstance(rope, dict) else {})}
        self.rope_type = self.rope.get("rope_type") or self.rope.get("type") or "default"
        if self.rope_type not in ("default", "linear", "yarn", *(("llama3",) if self.architecture == "llama" else ())):
            raise ModelRefused(f"config.json scales positions by {self.rope_type!r}, which cannot be converted")
        self.theta = number_in(self.rope, "rope_theta", 1e6 if kind == "mixtral" else 1e4)

    def count(self, key: str, default: int | None = None) -> int:
        return count_in(self.given, key, default)


def count_in(given: Mapping[str, Any], key: str, default: int | None = None) -> int:
    """Read a positive integer from a config."""
    value = default if given.get(key) is None else given[key]
    if type(value) is not int or not 0 < value <= _MAX_CONFIG_INTEGER:
        raise ModelRefused(f"config.json: {key} is {value!r}, and must be a count")
    return value


def number_in(given: Mapping[str, Any], key: str, default: float | None = None) -> float:
    """Read a positive number from a config, rounded to float32 as in a GGUF."""
    value = default if given.get(key) is None else given[key]
    if not isinstance(value, int | float) or not 1e-30 < value < 1e30:
        raise ModelRefused(f"config.json: {key} is {value!r}, and must be a positive number")
    return float(np.float32(value))


# --- tensors ----------------------------------------------------------------------------------------------------------


def _expected(config: _Config, *, tied: bool) -> Iterator[tuple[str, list[str], Shape]]:
    """Yield each GGUF tensor's name, its source tensors in the checkpoint, and their shape. Biases may be absent."""
    width, feed, table = config.width, config.feed, (config.count("vocab_size"), config.width)
    queries, keys = config.heads * config.head, config.kv_heads * config.head
    attention = {"q": (queries, width), "k": (keys, width), "v": (keys, width), "output": (width, queries)}
    network = {"gate": (feed, width), "up": (feed, width), "down": (width, feed)}
    shapes: dict[str, Shape] = {"attn_norm.weight": (width,), "ffn_norm.weight": (width,)}
    for role, shape in attention.items():
        shapes |= {f"attn_{role}.weight": shape, f"attn_{role}.bias": shape[:1]}
    if config.architecture.startswith("qwen3"):
        shapes |= dict.fromkeys(("attn_q_norm.weight", "attn_k_norm.weight"), (config.head,))
    if not config.experts:
        shapes |= {f"ffn_{role}.weight": shape for role, shape in network.items()}
    outer = {"token_embd.weight": table, "output_norm.weight": (width,), **({} if tied else {"output.weight": table})}
    yield from ((name, [OUTER_NAMES[name]], shape) for name, shape in outer.items())
    for layer in range(config.layers):
        ours, theirs = f"blk.{layer}", f"model.layers.{layer}"
        yield from ((f"{ours}.{name}", [f"{theirs}.{LAYER_NAMES[name]}"], shape) for name, shape in shapes.items())
        if config.experts:
            yield f"{ours}.ffn_gate_inp.weight", [f"{theirs}.mlp.gate.weight"], (config.experts, width)
            for role, shape in network.items():
                experts = [f"{theirs}.mlp.experts.{number}.{role}_proj.weight" for number in range(config.experts)]
                yield f"{ours}.ffn_{role}_exps.weight", experts, shape


def _standard_tensors(tensor: TensorInfo) -> Iterator[TensorInfo]:
    """Yield a checkpoint tensor under its standard name.

    A fused tensor of all experts, as transformers 5 can save, is split into the individual experts' tensors.
    """
    name = ".".join(_MIXTRAL.get(word, word) for word in tensor.name.split("."))
    stem, _, fused = name.removesuffix(".weight").rpartition(".")
    if not stem.endswith(".experts") or len(tensor.shape) != 3 or not tensor.size_bytes:
        yield replace(tensor, name=name)
        return
    roles = ("gate_proj", "up_proj") if fused == "gate_up_proj" else (fused,)
    experts, rows, columns = tensor.shape
    size = tensor.size_bytes // (experts * len(roles))
    for number, start in enumerate(range(tensor.start, tensor.end, size)):
        name = f"{stem}.{number // len(roles)}.{roles[number % len(roles)]}.weight"
        yield replace(tensor, name=name, shape=(rows // len(roles), columns), start=start, end=start + size)


def take_tensor(sources: dict[str, TensorInfo], name: str, shape: Shape) -> TensorInfo:
    """Remove and return a float tensor from ``sources``, checking that it has the given shape."""
    tensor = sources.pop(name, None)
    if tensor is None:
        raise ModelRefused(f"tensor {name!r} is in no file of the checkpoint")
    if tensor.shape != shape:
        raise ModelRefused(f"tensor {name!r} has shape {list(tensor.shape)}, and config.json says {list(shape)}")
    if tensor.dtype not in ("BF16", "F16", "F32"):
        raise ModelRefused(f"tensor {name!r} is {tensor.dtype}: only BF16, F16 and F32 can be quantised")
    return tensor


def _rope_factors(config: _Config) -> list[float]:
    """Return Llama 3's RoPE factors: ``factor`` for long wavelengths, 1 for short ones, and a blend in between."""
    factor, context = (
        number_in(config.rope, "factor", 8),
        number_in(config.rope, "original_max_position_embeddings", 8192),
    )
    low, high = number_in(config.rope, "low_freq_factor", 1), number_in(config.rope, "high_freq_factor", 4)
    factors = []
    for pair in range(0, config.head, 2):
        turns = context / (2 * math.pi * config.theta ** (pair / config.head))
        kept = 1.0 if turns >= high else 0.0 if turns <= low else (turns - low) / (high - low)
        factors.append(1 / ((1 - kept) / factor + kept))
    return factors


# --- metadata ---------------------------------------------------------------------------------------------------------


def general_keys(architecture: str, mixture: str) -> Keys:
    """Return the metadata keys that every GGUF has."""
    return {
        "general.architecture": ("STRING", architecture),
        "general.quantization_version": ("UINT32", gguf.GGML_QUANT_VERSION),
        "general.file_type": ("UINT32", int(gguf.LlamaFileType[f"MOSTLY_{mixture}"])),
    }


def _sampling_keys(folder: Path) -> Keys:
    sampling = read_json(folder / "generation_config.json")
    return {
        f"general.sampling.{key}": ("INT32" if key == "top_k" else "FLOAT32", sampling[name])
        for key, name in SAMPLING_NAMES.items()
        if type(sampling.get(name)) in (int, float)
    }


def _model_keys(config: _Config) -> Keys:
    context = config.count("max_position_embeddings")
    counts = {
        "block_count": config.layers,
        "context_length": context,
        "embedding_length": config.width,
        "feed_forward_length": config.count("intermediate_size"),
        "attention.head_count": config.heads,
        "attention.head_count_kv": config.kv_heads,
        "attention.key_length": config.head,
        "attention.value_length": config.head,
    }
    numbers = {
        "attention.layer_norm_rms_epsilon": number_in(config.given, "rms_norm_eps", 1e-6),
        "rope.freq_base": config.theta,
    }
    keys: Keys = {}
    if config.architecture == "llama":
        counts |= {"vocab_size": config.count("vocab_size"), "rope.dimension_count": config.head}
    if config.experts:
        counts |= {"expert_count": config.experts, "expert_used_count": config.count("num_experts_per_tok")}
    if config.architecture == "qwen3moe":
        counts["expert_feed_forward_length"] = config.feed
    if config.rope_type in ("linear", "yarn"):
        keys["rope.scaling.type"] = "STRING", config.rope_type
        numbers["rope.scaling.factor"] = number_in(config.rope, "factor")
    if config.rope_type == "yarn":
        counts["rope.scaling.original_context_length"] = count_in(
            config.rope, "original_max_position_embeddings", context
        )
        numbers |= {f"rope.scaling.{_YARN[key]}": number_in(config.rope, key) for key in _YARN if config.rope.get(key)}
    keys |= {key: ("UINT32", value) for key, value in counts.items()}
    return keys | {key: ("FLOAT32", value) for key, value in numbers.items()}
