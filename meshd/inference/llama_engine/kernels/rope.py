"""The frequencies of a rotary position embedding (RoPE), from the parameters of ggml's operator: plain, YaRN and M-RoPE.

Decimal arithmetic is used, because the powers and logarithms of C libraries differ in their last bits.
"""

from __future__ import annotations

import ctypes
import functools
import math
import struct
from decimal import Context, Decimal, localcontext
from typing import Final, NamedTuple

import numpy as np

from meshd.inference.llama_engine.ggml import Array, GgmlTensor

NEIGHBOURS, HALVES, SECTIONS, INTERLEAVED_SECTIONS = 0, 2, 8, 40
"""The ggml RoPE modes that the kernel supports.

A mode sets how dimensions are paired, and whether a token has four position coordinates.
"""
FACTORS: Final = 2  # This is the index of the RoPE operand that holds the frequency divisors.

# This dtype mirrors the C struct ``Frequency``, which describes the rotation of one pair of dimensions.
_FREQUENCY: Final[np.dtype] = np.dtype([("turns", np.float64), ("magnitude", np.float32), ("axis", np.int32)])
# This is one full rotation in radians.
_TURN: Final = Decimal(math.tau)


class RopeParameters(NamedTuple):
    """The parameters of a RoPE node, in ggml's order. It rotates ``dimensions`` values, starting at ``offset``."""

    unused: int
    dimensions: int
    mode: int
    smooth_edges: int
    trained_context: int
    base: float
    scale: float
    extrapolation: float
    magnitude: float
    fast_turns: float
    slow_turns: float
    time: int
    height: int
    width: int
    extra: int
    offset: int

    @classmethod
    def of(cls, node: GgmlTensor) -> RopeParameters:
        return cls(*struct.unpack("5i6f5i", node.op_params))

    @property
    def axes(self) -> int:
        """The number of position coordinates per token: 4 for M-RoPE, else 1."""
        return 4 if self.mode in (SECTIONS, INTERLEAVED_SECTIONS) else 1

    @property
    def is_known(self) -> bool:
        """Whether these RoPE parameters are valid, and of a mode that `frequencies` supports."""
        sections = (self.time, self.height, self.width, self.extra)
        has_axes = self.axes == 1 or (min(sections) >= 0 and sum(sections) > 0)
        yarn = (self.trained_context, self.fast_turns, self.slow_turns, self.base - 1) if self.extrapolation else ()
        is_positive = all(0 < value < math.inf for value in (self.dimensions, self.base, self.scale, *yarn))
        is_finite = math.isfinite(self.extrapolation + self.magnitude)
        is_paired = self.mode in (NEIGHBOURS, HALVES, SECTIONS, INTERLEAVED_SECTIONS) and self.dimensions % 2 == 0
        return has_axes and is_positive and is_finite and is_paired


def frequencies(node: GgmlTensor) -> Array:
    """Return the ``Frequency`` of each pair of dimensions that a RoPE node rotates, for the kernel ``rope_angles``."""
    rotation = RopeParameters.of(node)
    found = _frequencies(rotation)
    if node.src[FACTORS]:
        found = found.copy()
        factors = (ctypes.c_float * len(found)).from_address(node.source(FACTORS).data)
        # Ignore division by zero, which occurs in placeholder layers because their weights are all zeros.
        with np.errstate(all="ignore"):
            found["turns"] /= np.ctypeslib.as_array(factors)
    return found


@functools.lru_cache(16)
def _frequencies(rotation: RopeParameters) -> Array:
    with localcontext(Context(prec=25)):
        pairs = rotation.dimensions // 2
        scale = Decimal(rotation.scale)
        magnitude = Decimal(rotation.magnitude)
        if rotation.extrapolation:
            magnitude *= 1 - scale.ln() / 10
        ratio = Decimal(rotation.base) ** (Decimal(-1) / pairs)
        rows = []
        for pair, unscaled in enumerate(_unscaled_shares(rotation)):
            turns = ratio**pair * (scale * (1 - unscaled) + unscaled) / _TURN
            rows.append((float(turns), float(magnitude), _axis(rotation, pair)))
    return np.array(rows, _FREQUENCY)


def _unscaled_shares(rotation: RopeParameters) -> list[Decimal]:
    """Return the fraction of each pair's frequency that stays unscaled.

    YaRN (Peng et al., 2023) keeps the high frequencies, scales the low ones, and interpolates in between.
    """
    pairs = rotation.dimensions // 2
    if not rotation.extrapolation:
        return [Decimal(0)] * pairs

    def pair_with(turns: float) -> Decimal:
        return pairs * (rotation.trained_context / (Decimal(turns) * _TURN)).ln() / Decimal(rotation.base).ln()

    low = pair_with(rotation.fast_turns)
    high = pair_with(rotation.slow_turns)
    if not rotation.smooth_edges:
        low = Decimal(math.floor(low))
        high = Decimal(math.ceil(high))
    low = max(low, Decimal(0))
    span = max(min(high, Decimal(rotation.dimensions - 1)) - low, Decimal("0.001"))
    ramp = (min(max((pair - low) / span, Decimal(0)), Decimal(1)) for pair in range(pairs))
    return [(1 - scaled) * Decimal(rotation.extrapolation) for scaled in ramp]


def _axis(rotation: RopeParameters, pair: int) -> int:
    """Return the index of the M-RoPE coordinate (time, height, width, extra) that rotates a pair of dimensions."""
    if rotation.axes == 1:
        return 0
    sections = (rotation.time, rotation.height, rotation.width, rotation.extra)
    place = pair % sum(sections)
    if rotation.mode == INTERLEAVED_SECTIONS:
        return place % 3 if place < 3 * sections[place % 3] else 3
    return next(axis for axis in range(4) if place < sum(sections[: axis + 1]))
