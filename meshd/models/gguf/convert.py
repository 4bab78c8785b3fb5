"""Converts a GGUF to a checkpoint folder: bf16 safetensors, ``config.json``, tokenizer and chat template.

Tensors are dequantised one at a time with the ``gguf`` package, which is imported lazily. All checks run before the
first tensor is written. transformers' GGUF loader is not used, because it needs accelerate and refuses to save what it
loaded.

The output must depend only on the input's bytes, because it determines the model's digest. The conversion therefore
dequantises to float32, rounds to nearest even, sorts JSON keys, and writes tensors in layer order. It raises
ModelRefused, naming the architecture, tensor or key, or OSError.
"""

from __future__ import annotations

import json
import math
import os
import re
import struct
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from math import prod
from pathlib import Path
from typing import Any, Final

import msgspec

from meshd.errors import ModelRefused
from meshd.models.files import Progress
from meshd.models.formats.checkpoint import TensorPlan, write_safetensors
from meshd.models.gguf import architectures
from meshd.models.gguf.reader import Gguf, GgufTensor, open_gguf
from meshd.models.gguf.tokenizer import generation_config_extras, tokenizer_files

# --- names and layouts ------------------------------------------------------------------------------------------------
# llama.cpp's RoPE rotates adjacent pairs of values, while transformers' rotates the two halves of a head. llama.cpp's
# converter therefore permutes the rows of ``attn_q`` and ``attn_k``. Of the architectures below, this affects only
# ``llama`` (see `GgufLayout.permuted_heads`).

Json = dict[str, Any]

# This maps each convertible GGUF architecture to its transformers class.
ARCHITECTURES: Final = {
    "llama": "LlamaForCausalLM",
    "qwen2": "Qwen2ForCausalLM",
    "qwen3": "Qwen3ForCausalLM",
}

# This maps the GGUF names of the tensors outside the layers to their transformers names.
OUTER_NAMES: Final = {
    "token_embd.weight": "model.embed_tokens.weight",
    "output_norm.weight": "model.norm.weight",
    "output.weight": "lm_head.weight",
}

# This maps the GGUF names of a layer's tensors to their transformers names.
LAYER_NAMES: Final = {
    "attn_norm.weight": "input_layernorm.weight",
    "attn_q.weight": "self_attn.q_proj.weight",
    "attn_q.bias": "self_attn.q_proj.bias",
    "attn_k.weight": "self_attn.k_proj.weight",
    "attn_k.bias": "self_attn.k_proj.bias",
    "attn_v.weight": "self_attn.v_proj.weight",
    "attn_v.bias": "self_attn.v_proj.bias",
    "attn_q_norm.weight": "self_attn.q_norm.weight",
    "attn_k_norm.weight": "self_attn.k_norm.weight",
    "attn_output.weight": "self_attn.o_proj.weight",
    "attn_output.bias": "self_attn.o_proj.bias",
    "ffn_norm.weight": "post_attention_layernorm.weight",
    "ffn_gate.weight": "mlp.gate_proj.weight",
    "ffn_up.weight": "mlp.up_proj.weight",
    "ffn_down.weight": "mlp.down_proj.weight",
}

# This maps GGUF's ``general.sampling`` keys to their names in ``generation_config.json``.
SAMPLING_NAMES: Final = {
    "temp": "temperature",
    "top_k": "top_k",
    "top_p": "top_p",
    "min_p": "min_p",
    "penalty_repeat": "repetition_penalty",
}
ROPE_FACTORS: Final = "rope_freqs.weight"
"""The name of the GGUF tensor with the RoPE scaling factors. A Hugging Face checkpoint has the scaling in its config."""

# These original context lengths are tried when recovering Llama 3's RoPE scaling from its factors. Meta's value, 8192,
# comes first.
_ORIGINAL_CONTEXTS: Final = (8192, *(1 << power for power in range(8, 21) if power != 13))

# This splits a GGUF tensor name into the layer number and the name within the layer.
_LAYER = re.compile(r"blk\.([0-9]{1,4})\.(.+)\Z")


@dataclass(frozen=True, slots=True)
class GgufLayout:
    """One GGUF's architecture, read from its metadata."""

    architecture: str
    config: Mapping[str, Any]

    def checkpoint_name(self, gguf_name: str) -> str:
        """Return the tensor's name in a Hugging Face checkpoint. Raises ModelRefused for an unknown tensor."""
        outer = OUTER_NAMES.get(gguf_name)
        if outer is not None:
            return outer
        match = _LAYER.match(gguf_name)
        inner = LAYER_NAMES.get(match[2]) if match else None
        if match is None or inner is None:
            raise ModelRefused(f"GGUF tensor {gguf_name!r} has no known place in architecture {self.architecture!r}")
        return f"model.layers.{int(match[1])}.{inner}"

    def permuted_heads(self, gguf_name: str) -> int | None:
        """Return the number of heads whose rows llama.cpp permuted in this tensor, or None if it is not permuted."""
        if self.architecture != "llama":
            return None
        match = _LAYER.match(gguf_name)
        part = match[2].partition(".")[0] if match else ""
        if part == "attn_q":
            return int(self.config["num_attention_heads"])
        if part == "attn_k":
            return int(self.config["num_key_value_heads"])
        return None


def read_layout(
    metadata: Mapping[str, Any], shapes: Mapping[str, tuple[int, ...]], rope_factors: Sequence[float] | None = None
) -> GgufLayout:
    """Derive a GGUF's architecture and transformers config from its metadata and row-major tensor shapes.

    ``rope_factors`` holds the values of the `ROPE_FACTORS` tensor, if there is one.
    """
    architecture = str(metadata.get("general.architecture", ""))
    if architecture not in ARCHITECTURES:
        known, remedy = ", ".join(sorted(ARCHITECTURES)), "pull the model's safetensors checkpoint instead"
        if architecture in architectures.ARCHITECTURES:
            remedy = f"llama.cpp runs it as it is (meshd install gguf, or the extra [gguf]); or {remedy}"
        raise ModelRefused(f"GGUF architecture {architecture!r} cannot be converted (only {known}); {remedy}")
    keys = _Keys(architecture, metadata)
    _refuse_variants(keys)
    embedding = shapes.get("token_embd.weight")
    if embedding is None or len(embedding) != 2:
        raise ModelRefused("GGUF tensor 'token_embd.weight' is missing or not a matrix")
    hidden, heads = keys.count("embedding_length"), keys.count("attention.head_count")
    tied = "output.weight" not in shapes
    config: dict[str, Any] = {
        "architectures": [ARCHITECTURES[architecture]],
        "model_type": architecture,
        "hidden_act": "silu",
        "hidden_size": hidden,
        "intermediate_size": keys.count("feed_forward_length"),
        "num_hidden_layers": keys.count("block_count"),
        "num_attention_heads": heads,
        "num_key_value_heads": keys.count("attention.head_count_kv", heads),
        "head_dim": keys.count("attention.key_length", hidden // heads),
        "max_position_embeddings": keys.count("context_length"),
        "rms_norm_eps": keys.real("attention.layer_norm_rms_epsilon", 1e-6),
        "rope_theta": keys.real("rope.freq_base", 10000.0),
        "tie_word_embeddings": tied,
        "vocab_size": embedding[0],
        "torch_dtype": "bfloat16",
        "use_cache": True,
    }
    if architecture == "llama":
        config["attention_bias"] = "blk.0.attn_q.bias" in shapes
        config["mlp_bias"] = False
    if any(factor != 1.0 for factor in rope_factors or ()):
        config["rope_scaling"] = _llama3_scaling(rope_factors or (), config["rope_theta"])
    for key, source in (("bos_token_id", "bos"), ("eos_token_id", "eos"), ("pad_token_id", "padding")):
        value = metadata.get(f"tokenizer.ggml.{source}_token_id")
        if value is not None:
            config[key] = int(value)
    return GgufLayout(architecture, config)


class _Keys:
    """Reads and validates the metadata keys under an architecture's prefix."""

    def __init__(self, architecture: str, metadata: Mapping[str, Any]) -> None:
        self._prefix = architecture
        self._metadata = metadata

    def get(self, key: str) -> Any:
        return self._metadata.get(f"{self._prefix}.{key}")

    def count(self, key: str, default: int | None = None) -> int:
        value = self.get(key)
        value = default if value is None else value
        if isinstance(value, bool) or not isinstance(value, int) or value <= 0:
            raise ModelRefused(f"GGUF key '{self._prefix}.{key}' is {value!r}, a positive integer is expected")
        return value

    def real(self, key: str, default: float) -> float:
        value = self.get(key)
        return default if value is None else _shortest_float32(float(value))


def _refuse_variants(keys: _Keys) -> None:
    """Reject variants of a known architecture that would load but produce wrong output."""
    if keys.get("expert_count"):
        raise ModelRefused(
            "GGUF with experts (MoE) cannot be converted; pull the model's safetensors checkpoint instead"
        )
    scaling = keys.get("rope.scaling.type")
    if scaling not in (None, "none"):
        raise ModelRefused(
            f"GGUF rope scaling {scaling!r} cannot be converted; pull the model's safetensors checkpoint instead"
        )


def _llama3_scaling(factors: Sequence[float], theta: float) -> Json:
    """Return the Llama 3.1-style ``rope_scaling`` config that reproduces these RoPE factors.

    A GGUF stores only each rotary frequency's divisor. The divisor is ``factor`` for wavelengths above the original
    context length, 1 for wavelengths below a quarter of that length, and interpolated in between.
    """
    waves = [2 * math.pi * theta ** (place / len(factors)) for place in range(len(factors))]
    for context in _ORIGINAL_CONTEXTS if min(factors) > 0 else ():
        kept = _unscaled_fraction(waves[-1], context)
        factor = (1 - kept) / (1 / factors[-1] - kept) if factors[-1] * kept < 1 else 0.0
        factor = float(f"{factor:.4g}")
        if factor > 1 and all(
            math.isclose(1 / (kept + (1 - kept) / factor), found, rel_tol=1e-3)
            for kept, found in (
                (_unscaled_fraction(wave, context), found) for wave, found in zip(waves, factors, strict=True)
            )
        ):
            return {
                "rope_type": "llama3",
                "factor": factor,
                "low_freq_factor": 1.0,
                "high_freq_factor": 4.0,
                "original_max_position_embeddings": context,
            }
    raise ModelRefused(
        f"GGUF tensor {ROPE_FACTORS!r} is not a scaling of Llama 3; pull the model's safetensors checkpoint instead"
    )


def _unscaled_fraction(wave: float, context: int) -> float:
    """Return the fraction of a RoPE frequency that Llama 3's scaling leaves unscaled, from 0 to 1."""
    return min(max((context / wave - 1) / 3, 0.0), 1.0)


def _shortest_float32(value: float) -> float:
    """Return the shortest decimal that rounds to the same float32. GGUF stores 1e-05 as 9.999999747378752e-06."""
    packed = struct.pack("<f", value)
    for digits in range(1, 10):
        short = float(f"{value:.{digits}g}")
        if struct.pack("<f", short) == packed:
            return short
    return value


# --- conversion -------------------------------------------------------------------------------------------------------


def convert_gguf(
    source: Path | Gguf,
    target: Path,
    progress: Progress | None = None,
    reserve: Callable[[int, int], bool] = lambda _total, _largest: False,
    begin: Callable[[], None] = lambda: None,
) -> dict[str, str]:
    """Convert the GGUF ``source`` into the existing, empty folder ``target``, and return each tensor's SHA-256.

    ``source`` may be any part of a split GGUF. ``reserve`` is called first, with the output size in bytes. ``begin`` is
    called after the config and tokenizer are written, and before the weights.
    """
    model = source if isinstance(source, Gguf) else open_gguf(source)
    factors = [tensor.values().tolist() for tensor in model.tensors if tensor.name == ROPE_FACTORS]
    layout = read_layout(
        model.metadata, {tensor.name: tensor.shape for tensor in model.tensors}, factors[0] if factors else None
    )
    _refuse_unknown_types(model)
    plans = sorted(_plans(model, layout), key=lambda plan: _reading_order(plan.name))
    total = sum(plan.size_bytes for plan in plans)
    reserve(total, total)
    # The JSON indentation must not change, because the model's digest covers the tokenizer file's bytes.
    write_small_files(target, layout.config, tokenizer_files(model.metadata), model.metadata, indent=2)
    begin()
    return write_safetensors(
        target / "model.safetensors",
        plans,
        None if progress is None else lambda done: progress("convert", done, total),
    )


def write_small_files(
    target: Path,
    config: Mapping[str, Any],
    tokenizer: tuple[Mapping[str, Any] | None, Mapping[str, Any]] | None,
    metadata: Mapping[str, Any],
    *,
    indent: int | None = None,
) -> None:
    """Write the config and tokenizer files.

    ``tokenizer`` is the result of `tokenizer_files`. Writing a large tokenizer with ``indent`` takes seconds.
    """
    _write_json(target / "config.json", config)
    if tokenizer is not None:
        if tokenizer[0] is not None:
            _write_tokenizer(target / "tokenizer.json", tokenizer[0], indent)
        _write_json(target / "tokenizer_config.json", tokenizer[1])
    generation = {key: value for key, value in config.items() if key.endswith("_token_id")}
    for key, name in SAMPLING_NAMES.items():
        value = metadata.get(f"general.sampling.{key}")
        if isinstance(value, int | float) and abs(value) < 1e9:
            generation[name] = round(value, 6)  # Rounding removes the noise of float32 storage.
    _write_json(target / "generation_config.json", generation | generation_config_extras(metadata))


def _refuse_unknown_types(model: Gguf) -> None:
    """Reject tensor types that the ``gguf`` package names but cannot dequantise, by trying one block of each."""
    import gguf  # noqa: PLC0415 - keeps numpy out of the daemon
    import numpy as np  # noqa: PLC0415 - too large for the daemon

    for kind, tensor in {tensor.kind: tensor for tensor in model.tensors}.items():
        try:
            known = gguf.GGMLQuantizationType[kind]
            gguf.quants.dequantize(np.zeros(gguf.GGML_QUANT_SIZES[known][1], np.uint8), known)
        except (KeyError, NotImplementedError) as error:
            raise ModelRefused(f"GGUF tensor {tensor.name!r} has type {kind}, which cannot be converted") from error


def _plans(model: Gguf, layout: GgufLayout) -> Iterator[TensorPlan]:
    for tensor in model.tensors:
        if tensor.name == ROPE_FACTORS:  # The RoPE scaling is stored in the config instead.
            continue
        shape, heads = tensor.shape, layout.permuted_heads(tensor.name)
        if heads is not None and shape[0] % (2 * heads):
            raise ModelRefused(f"GGUF tensor {tensor.name!r} of shape {shape} cannot be cut into {heads} heads")
        yield TensorPlan(
            name=layout.checkpoint_name(tensor.name),
            dtype="BF16",
            shape=shape,
            size_bytes=2 * prod(shape),
            load=partial(_bf16_bytes, tensor, heads),
        )


def _bf16_bytes(tensor: GgufTensor, heads: int | None) -> tuple[bytes]:
    """Dequantise a tensor to bf16, rounding to nearest even and restoring transformers' RoPE row order."""
    import numpy as np  # noqa: PLC0415 - too large for the daemon

    try:
        values = tensor.values()
    except (NotImplementedError, ValueError) as error:
        raise ModelRefused(f"GGUF tensor {tensor.name!r} of type {tensor.kind} cannot be read") from error
    if not np.isfinite(values).all():
        raise ModelRefused(f"GGUF tensor {tensor.name!r} has values that are not finite")
    if heads is not None:
        pairs, rest = tensor.shape[0] // heads // 2, tensor.shape[1:]
        values = values.reshape(heads, pairs, 2, *rest).swapaxes(1, 2).reshape(tensor.shape)
    bits = np.ascontiguousarray(values).view(np.uint32)
    rounded = (bits + np.uint32(0x7FFF) + ((bits >> np.uint32(16)) & np.uint32(1))) >> np.uint32(16)
    return (rounded.astype("<u2").tobytes(),)


def _reading_order(name: str) -> tuple[int, int, str]:
    """Return a sort key that orders tensors as embedding, layers, norm and head, so each shard is contiguous on disk."""
    parts = name.split(".")
    if parts[1:2] == ["layers"]:
        return (1, int(parts[2]), name)
    return (0 if parts[1:2] == ["embed_tokens"] else 2, 0, name)


def _write_tokenizer(path: Path, tokenizer: Mapping[str, Any], indent: int | None) -> None:
    """Write a tokenizer with exactly the bytes that `_write_json` produces, since the digest covers them.

    msgspec is several times faster but formats floats differently, so it is used only when there are none.
    """
    model = tokenizer.get("model", {})
    may_have_floats = model.get("type") != "BPE" or model.get("dropout") is not None
    if may_have_floats or indent is not None:
        _write_json(path, tokenizer, indent)
    else:
        line = msgspec.json.format(msgspec.json.encode(tokenizer, order="sorted"), indent=0)
        path.write_bytes(line + os.linesep.encode())


def _write_json(path: Path, value: Any, indent: int | None = 2) -> None:
    text = json.dumps(value, indent=indent, ensure_ascii=False, sort_keys=True, check_circular=False)
    path.write_text(text + "\n", encoding="utf-8")
