"""Quantises float32 rows to ggml's block types.

The ``gguf`` package handles the simple types. This module implements the K-quants, as a vectorised form of Iwan
Kawrakow's scale search (llama.cpp pull request 1684). llama.cpp's own code is not called, because compilers may use
fused multiply-add on ARM, and two devices would then produce different models from one checkpoint. numpy rounds every
step, so every device gets the weights that llama.cpp produces on x86. For the same reason, the order of operations
below must not change.

A block has 256 weights in groups of 16 or 32. ``x`` holds one group per column.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any, Final

import gguf
import numpy as np

Array = Any  # numpy's type hints are not used here (see pyproject.toml).

# A K-quant block has this many weights.
_BLOCK: Final = 256
# Weights are quantised in batches of this many. A batch fits the CPU cache, yet is large enough that threads rarely
# wait for the GIL.
_BATCH_WEIGHTS: Final = 1 << 18
_TINY: Final = 1e-15  # A group whose values are all smaller than this counts as zero.
# The search for quantisation scales is computed in float32, which this alias abbreviates.
_F: Final = np.float32


def quantize(rows: Array, kind: str) -> bytes:
    """Quantise ``rows`` to the type ``kind``. The row length must be a multiple of that type's block size."""
    with np.errstate(all="ignore"):  # All-zero groups divide by zero, and are masked afterwards.
        if kind not in _K_QUANTS:
            return bytes(gguf.quants.quantize(rows, gguf.GGMLQuantizationType[kind]).tobytes())
        flat = rows.reshape(-1)
        parts = (_K_QUANTS[kind](flat[at : at + _BATCH_WEIGHTS]) for at in range(0, flat.size, _BATCH_WEIGHTS))
        return b"".join(np.hstack(fields).tobytes() for fields in parts)


# --- one quantiser per type, each returning the fields of its blocks as bytes -----------------------------------------


def _q2_k(values: Array) -> list[Array]:
    x = _groups(values, 16)
    scale, offset = _fit_line(x, np.abs(x), 3, start=-0.5, steps=16, error=np.abs)
    (d, scales), (dmin, offsets) = _unsigned(scale, 16, 15), _unsigned(offset, 16, 15)
    return [
        scales | offsets << 4,
        _pack(_levels(x + _of(dmin, offsets), _of(d, scales), 0, 3), 2, 32),
        *_bytes(d, dmin),
    ]


def _q3_k(values: Array) -> list[Array]:
    x = _groups(values, 16)
    d, scales = _signed(_descend(x, 4), 32)
    levels, stored = _levels(x, _of(d, scales), -4, 3), (scales + 32).astype(np.uint8)
    return [_pack(levels >> 2, 1, 32), _pack(levels, 2, 32), _pack(stored, 4, 8), _pack(stored >> 4, 2, 4), *_bytes(d)]


def _q4_or_q5_k(values: Array, *, top: int, start: float, steps: int) -> list[Array]:
    x = _groups(values, 32)
    importance = np.sqrt((x * x).sum(0) / _F(32)) + np.abs(x)
    scale, offset = _fit_line(x, importance, top, start=start, steps=steps, error=np.square)
    (d, scales), (dmin, offsets) = _unsigned(scale, 8, 63), _unsigned(offset, 8, 63)
    levels = _levels(x + _of(dmin, offsets), _of(d, scales), 0, top)
    six_bits = [each[:, :4] | each[:, 4:] >> 4 << 6 for each in (scales, offsets)]
    six_bits.append(scales[:, 4:] & 15 | offsets[:, 4:] << 4)
    fifth = [_pack(levels >> 4, 1, 32)] if top > 15 else []
    return [*_bytes(d, dmin), *six_bits, *fifth, _pack(levels, 4, 32)]


def _q6_k(values: Array) -> list[Array]:
    x = _groups(values, 16)
    d, scales = _signed(_fit_scale(x, 32), 128)
    levels = _levels(x, _of(d, scales), -32, 31)
    return [_pack(levels, 4, 64), _pack(levels >> 4, 2, 32), *_bytes(scales, d)]


_K_QUANTS: Final[Mapping[str, Callable[[Array], list[Array]]]] = {
    "Q2_K": _q2_k,
    "Q3_K": _q3_k,
    "Q4_K": partial(_q4_or_q5_k, top=15, start=-1.0, steps=21),
    "Q5_K": partial(_q4_or_q5_k, top=31, start=-0.5, steps=16),
    "Q6_K": _q6_k,
}


# --- the search for each group's scale --------------------------------------------------------------------------------


def _fit_line(
    x: Array, weight: Array, top: int, *, start: float, steps: int, error: Callable[..., Array]
) -> tuple[Array, Array]:
    """Find the scale and offset for which ``scale * level - offset`` best fits ``x``, with levels from 0 to ``top``.

    Each step rounds to a slightly different grid, and fits a line to those levels by weighted least squares.
    """
    low, high = np.minimum(x.min(0), _F(0)), x.max(0)
    constant = high == low
    sum_w, sum_x = weight.sum(0), (weight * x).sum(0)
    levels, weighted, scratch = (np.empty_like(x) for _ in range(3))

    def round_to(inverse: Array) -> None:
        _nearest(np.multiply(np.subtract(x, low, out=levels), inverse, out=levels), 0, top)

    def error_of(slope: Array, base: Array) -> Array:
        miss = np.multiply(levels, slope, out=scratch)
        miss += base
        miss -= x
        return np.multiply(error(miss, out=miss), weight, out=miss).sum(0)

    inverse = _F(top) / (high - low)
    round_to(inverse)
    scale = _F(1) / inverse
    least = error_of(scale, low)
    for step in range(steps):
        round_to((_F(start) + _F(0.1) * _F(step) + _F(top)) / (high - low))
        sum_l = np.multiply(weight, levels, out=weighted).sum(0)
        sum_ll, sum_lx = (np.multiply(weighted, other, out=scratch).sum(0) for other in (levels, x))
        determinant = sum_w * sum_ll - sum_l * sum_l
        base = (sum_ll * sum_x - sum_l * sum_lx) / determinant
        slope = np.where(base > 0, sum_lx / sum_ll, (sum_w * sum_lx - sum_x * sum_l) / determinant)
        base = np.minimum(base, _F(0))
        found = error_of(slope, base)
        better = (determinant > 0) & (found < least) & ~constant
        least, scale, low = np.where(better, found, least), np.where(better, slope, scale), np.where(better, base, low)
    return np.where(constant, _F(0), scale), -low


def _fit_scale(x: Array, half: int) -> Array:
    """Find the scale for which ``scale * level`` best fits ``x``, with levels from ``-half`` to ``half - 1``."""
    extreme, weight = _extreme(x), x * x
    cubes = weight * x

    def sums(step: int) -> tuple[Array, Array]:
        levels = _nearest(x * (-(_F(half) + _F(0.1) * _F(step)) / extreme), -half, half - 1)
        return (cubes * levels).sum(0), (weight * levels * levels).sum(0)

    sum_lx, sum_ll = sums(0)
    scale = _ratio(sum_lx, sum_ll)
    best = scale * sum_lx
    for step in (*range(-9, 0), *range(1, 10)):
        sum_lx, sum_ll = sums(step)
        better = (sum_ll > 0) & (sum_lx * sum_lx > best * sum_ll)
        scale = np.where(better, sum_lx / sum_ll, scale)
        best = np.where(better, scale * sum_lx, best)
    return np.where(np.abs(extreme) < _TINY, _F(0), scale)


def _descend(x: Array, half: int) -> Array:
    """Find each weight group's quantisation scale by coordinate descent, changing one quantised value at a time.

    This gives better results than `_fit_scale` for types with few quantisation levels.
    """
    extreme, weight = _extreme(x), x * x
    cubes, levels = weight * x, _nearest(x * (_F(-half) / extreme), -half, half - 1)
    sum_lx, sum_ll = (cubes * levels).sum(0), (weight * levels * levels).sum(0)
    for i in 5 * list(range(len(x))):
        rest_lx, rest_ll = sum_lx - cubes[i] * levels[i], sum_ll - weight[i] * levels[i] * levels[i]
        level = _nearest(x[i] * rest_ll / rest_lx, -half, half - 1)
        lx, ll = rest_lx + cubes[i] * level, rest_ll + weight[i] * level * level
        better = (rest_lx > 0) & (level != levels[i]) & (ll > 0) & (lx * lx * sum_ll > sum_lx * sum_lx * ll)
        levels[i] = np.where(better, level, levels[i])
        sum_lx, sum_ll = np.where(better, lx, sum_lx), np.where(better, ll, sum_ll)
    return np.where(np.abs(extreme) < _TINY, _F(0), _ratio(sum_lx, sum_ll))


# --- scales and levels as they are stored -----------------------------------------------------------------------------


def _unsigned(scale: Array, groups: int, top: int) -> tuple[Array, Array]:
    """Quantise the scales of weight groups. Returns a float16 scale per block, and integers from 0 to ``top`` per group."""
    scale = scale.reshape(-1, groups)
    largest = np.abs(np.maximum(scale.max(1, keepdims=True), _F(0)))
    return (largest / _F(top)).astype("<f2"), _nearest(_ratio(_F(top), largest) * scale, 0, top).astype(np.uint8)


def _signed(scale: Array, half: int) -> tuple[Array, Array]:
    """Quantise the signed scales of weight groups.

    Returns a float16 scale per block, and an integer from ``-half`` to ``half - 1`` for each of the block's 16 groups.
    """
    scale = scale.reshape(-1, 16)
    inverse = _ratio(_F(-half), _extreme(scale.T)[:, None])
    return _ratio(_F(1), inverse).astype("<f2"), _nearest(inverse * scale, -half, half - 1).astype(np.int8)


def _of(unit: Array, multiples: Array) -> Array:
    """Dequantise the group scales, by multiplying each block's scale (``unit``) by its groups' stored integers."""
    return (unit.astype(_F) * multiples).reshape(-1)


def _levels(x: Array, scale: Array, low: int, high: int) -> Array:
    """Return each weight's quantisation level relative to ``low``, with one block per row."""
    return (_nearest(_ratio(x, scale), low, high) - low).astype(np.uint8).T.reshape(-1, _BLOCK)


def _pack(values: Array, bits: int, apart: int) -> Array:
    """Pack the lowest ``bits`` bits of ``values`` into bytes. Values that share a byte are ``apart`` positions apart."""
    fields = (values & (1 << bits) - 1).reshape(len(values), -1, 8 // bits, apart)
    shifts: Array = np.arange(0, 8, bits, dtype=np.uint8)[:, None]
    return np.bitwise_or.reduce(fields << shifts, axis=2).reshape(len(values), -1)


def _groups(values: Array, size: int) -> Array:
    # With one group per column, numpy adds up each group's values sequentially, so rounding is the same on all devices.
    return np.ascontiguousarray(values.reshape(-1, size).T)


def _extreme(x: Array) -> Array:
    """Return the value with the largest magnitude in each column, taking the first in a tie."""
    return np.take_along_axis(x, np.abs(x).argmax(0)[None], 0)[0]


def _nearest(values: Array, low: int, high: int) -> Array:
    """Round and clamp in place."""
    return np.rint(values, out=values).clip(_F(low), _F(high), out=values)


def _ratio(above: Array, below: Array) -> Array:
    return np.where(below != 0, above / below, _F(0))


def _bytes(*fields: Array) -> list[Array]:
    return [field.view(np.uint8) for field in fields]
