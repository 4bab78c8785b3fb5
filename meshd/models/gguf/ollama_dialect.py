"""Recognises the non-standard GGUF files that Ollama's own converter writes.

Ollama patches them at load time (see ``llama/compat`` in its source, where these markers come from). Plain llama.cpp
rejects most of them, and runs some with wrong defaults, such as Gemma 3 with a hundredth of its RoPE base.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, Final

# Only Ollama's converter uses these architecture names.
_ARCHITECTURES: Final = frozenset({"gptoss", "glm4moelite", "qwen25vl", "deepseekocr", "glmocr", "nemotron_h_omni"})
# These metadata keys identify an Ollama-specific file. In the file, each is prefixed with the architecture name.
_KEYS: Final = (
    *("rope.global.freq_base", "rope.local.freq_base", "rope.swa.freq_base", "rope.swa.dimension_count"),
    *("rope.scaling.beta_fast", "rope.scaling.mscale_all_dim", "rope.scaling_beta", "rope.mrope_interleaved"),
    *("mm.tokens_per_image", "vision.block_count", "ssm.v_head_reordered"),
)
# These keys also identify an Ollama-specific file, but only for Gemma 3.
_GEMMA_KEYS: Final = ("tokenizer.ggml.add_padding_token", "tokenizer.ggml.add_unknown_token")
# Tensor names with these prefixes identify an Ollama-specific file. Standard GGUFs keep such tensors in separate files.
_TENSORS: Final = ("v.", "mm.", "a.", "mtp.", "model.vision_tower.", "dense.0.")


def ollama_mark(metadata: Mapping[str, Any], tensors: Iterable[str] = ()) -> str:
    """Return the architecture, key or tensor that marks a GGUF as Ollama-specific, or "" if there is none."""
    architecture = str(metadata.get("general.architecture"))
    if architecture == "clip":
        return ""
    if architecture in _ARCHITECTURES:
        return f"the architecture {architecture}"
    keys = [f"{architecture}.{key}" for key in _KEYS]
    if architecture == "gemma3":
        keys += _GEMMA_KEYS
    marks = [f"the key {key}" for key in keys if key in metadata]
    marks += [f"the tensor {name}" for name in tensors if name.startswith(_TENSORS)]
    return marks[0] if marks else ""


def patched_by_ollama(metadata: Mapping[str, Any]) -> str:
    """Name the tokenizer setting that Ollama corrects in this otherwise standard GGUF; "" if there is none."""
    architecture = metadata.get("general.architecture")
    if architecture == "gemma4" and metadata.get("tokenizer.ggml.model") == "llama":
        return "the kind of its tokenizer"
    tokens = metadata.get("tokenizer.ggml.tokens")
    is_llama_3 = isinstance(tokens, list) and tokens[128009:128010] == ["<|eot_id|>"]
    if architecture == "llama" and is_llama_3 and metadata.get("tokenizer.ggml.pre") in (None, "", "default"):
        return "the way in which it splits text"
    return ""
