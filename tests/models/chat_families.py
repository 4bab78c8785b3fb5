"""A narrow model with random weights for every chat family in the catalog."""

from __future__ import annotations

from pathlib import Path

from tests.models.library_ggufs import library_ggufs
from tests.models.real_shapes import write_narrow
from tests.models.tiny_gguf import tiny_gguf

# Each family maps to a pattern for the catalog names that it stands for. These families have published layer patterns.
REAL_SHAPES = {
    "qwen3.5-397b": r"qwen3\.[56]:.*-a\d+b",
    **{
        name: name
        for name in (
            *("deepseek-v4-flash", "deepseek-v4.1-flash", "glm-4.7-flash", "glm-5.2", "glm-5.3-flash", "kimi-k3"),
            *("mimo-v2.5", "minimax-m2.7", "mistral-large4", "qwen3.8-flash-next"),
        )
    },
}
# `tiny_gguf` writes these architectures.
TINY = {
    "llama": r"(smollm2-|smolvlm:|llama3\.\d:|mistral(-nemo|-small3.2)?:|devstral:).*",
    "qwen2": r"qwen2\.5[-:].*|deepseek-r1:(1.5|7|32)b",
    "qwen3": r"qwen3-[\d.]+b|deepseek-r1:8b",
    "qwen3moe": r"qwen3-(coder:)?30b-a3b",
    "qwen35": r"qwen3\.[568]:[\d.]+b",
    "qwen3next": r"qwen3-coder-next:.*",
    "gemma3": r"gemma3:.*",
    "gemma3n": r"gemma3n:.*",
    "gpt-oss": r"gpt-oss:.*",
    "phi3": r"phi[34].*",
    "granite": r"granite[34][\d.]*:\db",
}
# llama.cpp's own test writes these architectures, which takes a C++ compiler.
FROM_LIBRARY = {
    "gemma4": r"gemma4:.*",
    "mistral3": r"ministral-3:.*",
    "qwen2vl": r"qwen2\.5vl:.*",
    "muse-glimmer": r"muse-glimmer:.*",
    "granitehybrid": r"granite4:.*-h",
    "lfm2": r"lfm2[\d.]*:1.2b",
    "lfm2moe": r"lfm2\.5:8b-a1b",
    "nemotron_h_moe": r"nemotron-3.*",
    "ernie4_5": r"ernie4\.5:0.3b",
    "ernie4_5-moe": r"ernie4\.5:21b-a3b",
}
CHAT_FAMILIES = REAL_SHAPES | TINY | FROM_LIBRARY

# These families need more than four layers to have one of each kind.
_ALL_KINDS_LAYERS = {"deepseek-v4.1-flash": 25, "kimi-k3": 13, "mistral-large4": 40, "mimo-v2.5": 6}
_TINY_LAYERS = {"gemma3": 6, "gemma3n": 21}


def write_family(name: str, folder: Path, *, kind: str = "Q8_0", short: bool = False) -> Path:
    """Write a family's model into ``folder``, with weights of type ``kind`` unless llama.cpp writes it.

    A ``short`` model has few layers, and its sparse attention begins to drop tokens within a short prompt.
    """
    path = folder / "model.gguf"
    if name in FROM_LIBRARY:
        return library_ggufs(folder, f"^{name}$", layers=4, changed={"context_length": 8192})[name][-1]
    if name in TINY:
        return tiny_gguf(path, name, kind=kind, layers=_TINY_LAYERS.get(name, 4), tied=False)
    if short:
        return write_narrow(name, path, 4, kind=kind, top_k=32)
    return write_narrow(name, path, _ALL_KINDS_LAYERS.get(name, 4), kind=kind)
