"""Random weights with which a model is numerically stable, yet depends on tokens far back in its context."""

from __future__ import annotations

import zlib
from collections.abc import Iterator
from math import prod

import gguf
import numpy as np
from gguf import GGMLQuantizationType as Kind

from tests.models.real_shapes.families import Config
from tests.models.tiny_gguf import CONTROL

_PRINTABLE_ASCII = 94
# Larger tensors are generated directly as quantised blocks, this many values at a time.
_PIECE_VALUES = 1 << 22
# Attention scores have about this standard deviation. With 1, a long context would average out to nothing.
_SHARPNESS = 3.0
_UNQUANTISED = ("ffn_gate_inp", "_fn", "_ape", "_inject", "indexer.proj", "engram_gate", "ssm_norm")
_ATTENTION_OUTPUTS = ("attn_output", "attn_output_b", "ssm_out")
_FEED_FORWARD_OUTPUTS = ("ffn_down", "ffn_down_shexp")
_EXPERT_OUTPUTS = ("ffn_down_exps", "ffn_routed_up")
# These vectors are constant. The first two make recurrent states decay over about a thousand tokens.
_CONSTANTS = {"ssm_a": -1.0, "ssm_dt.bias": -8.0, "attn_q_norm": _SHARPNESS, "attn_ssmax": 0.15}


def kind_of(name: str, shape: tuple[int, ...], wanted: Kind) -> Kind:
    """Return the type in which a tensor is stored: ``wanted``, if its role and its width allow that."""
    if name.endswith("tid2eid"):
        return Kind.I32
    if len(shape) == 1 or name.endswith(_UNQUANTISED):
        return Kind.F32
    # The gguf package cannot quantise to Q4_K, and the output matrix needs chosen values.
    allowed = (Kind.Q8_0,) if (name, wanted) == ("output", Kind.Q4_K) else (wanted, Kind.Q8_0)
    return next((kind for kind in allowed if shape[-1] % gguf.GGML_QUANT_SIZES[kind][0] == 0), Kind.F32)


def random_tensor(config: Config, name: str, shape: tuple[int, ...], kind: Kind) -> Iterator[np.ndarray]:
    """Yield a tensor's data in pieces. The same arguments always give the same bytes."""
    rng = np.random.default_rng(zlib.crc32(name.encode()))
    role = name.split(".", 2)[2] if name.startswith("blk.") else name
    count = prod(shape)
    if kind == Kind.I32:
        yield rng.random((shape[0], config.experts)).argsort()[:, : shape[1]].astype(np.int32)
    elif kind == Kind.Q4_K or (kind == Kind.Q8_0 and count > _PIECE_VALUES):
        for start in range(0, count, _PIECE_VALUES):
            yield _random_blocks(rng, kind, min(_PIECE_VALUES, count - start), _deviation(config, role, shape))
    else:
        yield gguf.quants.quantize(_values(rng, config, role, shape), kind)


def _deviation(config: Config, role: str, shape: tuple[int, ...]) -> float:
    """Return a matrix's standard deviation. All layers together add about as much as the embedding contributes."""
    if role.endswith("token_embd"):
        return 1.0
    depth = config.layers**-0.5
    gains = dict.fromkeys(("attn_q", "attn_q_b"), _SHARPNESS)
    gains |= dict.fromkeys(_ATTENTION_OUTPUTS, depth)
    gains |= dict.fromkeys(_FEED_FORWARD_OUTPUTS, depth / 2)
    # Rounding errors can change which experts are chosen, so the experts contribute little.
    gains |= dict.fromkeys(_EXPERT_OUTPUTS, depth / 8)
    return gains.get(role, 1.0) * shape[-1] ** -0.5


def _values(rng: np.random.Generator, config: Config, role: str, shape: tuple[int, ...]) -> np.ndarray:
    if role in _CONSTANTS:
        return np.full(shape, _CONSTANTS[role], np.float32)
    values = rng.standard_normal(shape, np.float32)
    if len(shape) == 1 and not role.endswith(("_score", "_shexp")):
        return values / 100 if role.endswith(".bias") else 1 + values / 10
    values *= _deviation(config, role, shape)
    if role == "output":
        # Greedy decoding yields only printable ASCII, so no response ends early.
        values[: len(CONTROL)] = 0
        values[len(CONTROL) + _PRINTABLE_ASCII :] = 0
    if role in ("indexer.attn_q_b", "indexer.q_proj") and config.index_heads:
        # Heads come in opposite pairs. Otherwise the ReLU of so few heads would give many tokens a tied score of zero.
        first, second = np.split(values, 2)
        second[:] = -first
    return values


def _random_blocks(rng: np.random.Generator, kind: Kind, count: int, deviation: float) -> np.ndarray:
    """Return ``count`` values with a mean of zero, as random bytes behind constant block scales."""
    values, size = gguf.GGML_QUANT_SIZES[kind]
    length = count // values * size
    data = rng.bit_generator.random_raw(length // 8 + 1).view(np.uint8)[:length].reshape(-1, size)
    if kind == Kind.Q8_0:
        data |= 1  # Odd bytes are symmetric around zero, and have a standard deviation of 74.
        scales = np.float16(deviation / 74).tobytes()
    else:
        # Four random bits have a mean of 7.5 and a deviation of 4.6. All sub-block scales and minimums are 32.
        scale = deviation / (4.6 * 32)
        scales = np.float16([scale, 7.5 * scale]).tobytes() + b"\xa0" * 8 + bytes(4)
    data[:, : len(scales)] = np.frombuffer(scales, np.uint8)
    return data
