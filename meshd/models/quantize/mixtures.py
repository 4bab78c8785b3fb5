"""Chooses each tensor's type in a quantisation scheme (a *mixture*) such as Q4_K_M.

The choices match ``llama-quantize`` without an importance matrix (llama.cpp's ``src/llama-quant.cpp``). A scheme has
one default type, and uses more bits where errors cost most: the output head, the attention values, and the down
projection of some layers.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from meshd.errors import UsageError

QUANTISATION_SCHEMES: Final[Mapping[str, str]] = {
    "Q2_K": "Q2_K",
    **dict.fromkeys(("Q3_K_S", "Q3_K_M", "Q3_K_L"), "Q3_K"),
    **dict.fromkeys(("Q4_K_S", "Q4_K_M"), "Q4_K"),
    **dict.fromkeys(("Q5_K_S", "Q5_K_M"), "Q5_K"),
    **{kind: kind for kind in ("Q6_K", "Q4_0", "Q4_1", "Q5_0", "Q5_1", "Q8_0", "F16", "BF16")},
}
"""The quantisation schemes that meshd can produce, and the default tensor type of each."""

_ALIASES: Final = {"Q3_K": "Q3_K_M", "Q4_K": "Q4_K_M", "Q5_K": "Q5_K_M", "FP16": "F16"}
_FALLBACK_TYPES: Final = {"Q2_K": "Q4_0", "Q3_K": "Q4_0", "Q4_K": "Q5_0", "Q5_K": "Q5_1", "Q6_K": "Q8_0"}
"""The replacement for each K-quant type if a tensor's row length is not a multiple of 256, as K-quants require."""


@dataclass(frozen=True, slots=True)
class ModelShape:
    """The model properties that determine its tensors' quantisation types.

    ``group`` is the number of query heads per KV head.
    """

    architecture: str
    layers: int
    group: int
    experts: int
    tied: bool


def parse_quantisation(text: str) -> str:
    """Normalise a quantisation name. Raises UsageError, listing the valid names, if it is unknown."""
    name = _ALIASES.get(text.strip().upper(), text.strip().upper())
    if name not in QUANTISATION_SCHEMES:
        raise UsageError(f"meshd cannot quantise to {text[:40]!r}: take one of {', '.join(QUANTISATION_SCHEMES)}")
    return name


def tensor_type(mixture: str, build: ModelShape, name: str, shape: tuple[int, ...]) -> str:
    """Return the quantisation type for the GGUF tensor ``name``."""
    usual = QUANTISATION_SCHEMES[mixture]
    if len(shape) == 1 or "ffn_gate_inp" in name:  # Norms, biases and the MoE router are not quantised.
        return "F32"
    if usual in ("F16", "BF16"):
        return usual
    kind = usual
    if name == ("token_embd.weight" if build.tied else "output.weight"):
        kind = "Q8_0" if usual == "Q8_0" else "Q6_K"
    elif name.startswith("blk."):
        _, layer, role, _ = name.split(".")
        kind = _in_layer(build, int(layer), role.removesuffix("_exps")).get(mixture, usual)
        if role == "attn_v" and kind in ("Q3_K", "Q4_K") and _is_70b(build):
            kind = "Q5_K"
    if shape[-1] % 256:
        kind = _FALLBACK_TYPES.get(kind, kind)
    return "F16" if shape[-1] % 32 else kind


def _in_layer(build: ModelShape, layer: int, role: str) -> Mapping[str, str]:
    """Return this matrix's type in each quantisation scheme that gives it more bits than the default."""
    eighth = build.layers // 8
    favoured = layer < eighth or layer >= 7 * build.layers // 8 or (layer - eighth) % 3 == 2
    medium = dict.fromkeys(("Q4_K_M", "Q5_K_M"), "Q6_K") if favoured else {}
    match role:
        case "attn_k" | "attn_v" if build.experts == 8:
            # In Mixtral, attention is a small fraction of the weights, so more bits cost little.
            return dict.fromkeys(QUANTISATION_SCHEMES, "Q8_0")
        case "attn_output" if build.experts == 8:
            return dict.fromkeys(("Q2_K", "Q3_K_S", "Q3_K_M", "Q4_K_S", "Q4_K_M"), "Q5_K")
        case "attn_output":
            return {"Q2_K": "Q3_K", "Q3_K_M": "Q4_K", "Q3_K_L": "Q5_K"}
        case "attn_v":
            smallest, first, early = "Q4_K" if build.group >= 4 else "Q3_K", layer < 2, layer < 4
        case "ffn_down":
            smallest, first, early = "Q3_K", layer < build.layers // 16, layer < eighth
        case _:
            return {}
    return {
        "Q2_K": smallest,
        "Q3_K_M": "Q5_K" if first else "Q4_K",
        "Q3_K_L": "Q5_K",
        "Q4_K_S": "Q5_K" if early else "Q4_K",
        **medium,
    }


def _is_70b(build: ModelShape) -> bool:
    return build.layers == 80 and (build.architecture == "qwen2" or (build.architecture == "llama" and build.group > 1))
