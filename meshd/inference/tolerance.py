"""Computes the tolerances for comparing a node's results with a model's reference outputs (its qspec).

The rounding noise is measured when the reference outputs are recorded. A *probe*, which is a test run that verifies a
node, then applies the resulting error threshold, called the *gate*. Each token's output has one relative error.
`election/admission/qspec.py` explains why medians are compared. This module does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from statistics import median, median_low
from typing import Final

from meshd.vocabulary import Q8, LayerRange

PROMPTS: Final = 4  # Each verification of a node runs this many reference prompts.
COMPARED: Final = 4  # This many outputs per prompt are compared: the last prefill position and the three decode steps.
# This many tokens at the end of each reference prompt run as decode steps.
STEPS: Final = 3
OUTLIER_FACTOR: Final = 4.0  # A single prompt or position may exceed the error threshold by this factor.
# When a node is verified, its error may be at most this multiple of the estimated rounding noise. On SmolLM2, correct
# layers stay within 1.4 times the noise, while wrong weights (Q4_K_M instead of Q8_0) exceed 3.1 times.
_NOISE_FACTOR: Final = 2.5
# The threshold is also limited to this multiple of the measured accumulated error (drift). On Gemma 3, correct layers
# stay within 1.2 times their drift, while an output that is wrongly doubled reaches 2.5 times.
_MEASURED_FACTOR: Final = 2.0
# The threshold is at least this multiple of the worst error seen while recording, to allow for devices that round
# differently.
_HEADROOM: Final = 1.5
# Every layer is allowed at least this relative error, because a GPU may accumulate in 16 bits where a CPU is exact.
_MIN_LAYER_NOISE: Final = 0.002
# This extra relative error is allowed with a q8 KV cache. Such a cache adds up to 1 % on SmolLM2 in F16, and 1.9 % on
# random models. Real faults start at 6 %.
_Q8_ERROR: Final = 0.025
# This caps the error threshold for older reference outputs, whose noise was measured on fewer prompts.
_MAX_LEGACY_TOLERANCE: Final = 0.25
# The accumulated error is measured from this many evenly spaced starting layers. Each costs a pass over the remaining
# layers.
_DRIFT_SEGMENTS: Final = 4

ErrorTable = Sequence[Sequence[float]]
"""A table of relative errors, with one row per prompt and one column per compared position."""


@dataclass(frozen=True, slots=True)
class Noise:
    """The rounding error that correct layers are expected to have, relative to float32.

    ``own`` is each layer's error when it runs alone, and ``drift`` is the error accumulated from layer 0. They are
    measured on a CPU, which rounds activations to 8 bits. GPUs are at least as precise. ``dated`` marks older reference
    outputs, whose noise was measured on fewer prompts.

    ``later`` holds the error accumulated from other starting layers, if that was recorded. A model's early layers may
    be many times noisier than the rest, so their drift says little about a range that begins after them.
    """

    own: tuple[float, ...]
    drift: tuple[float, ...]
    dated: bool = False
    later: Mapping[int, tuple[float, ...]] = field(default_factory=dict)

    def gate(self, layers: LayerRange) -> float:
        """Return the largest relative error that is accepted when a node's ``layers`` are verified.

        The layers' errors are independent, so their squares add up. Some models also amplify errors, and a range is
        allowed a proportional part of that growth. Other models dampen errors, so a range is assumed to be no noisier
        than the shortest measured range that contains it and ends at the same layer.
        """
        first = max((start for start in self.later if start <= layers.start), default=0)
        own = [max(noise, _MIN_LAYER_NOISE) for noise in self.own[first : layers.end]]
        drift = self.later.get(first, self.drift)[len(own) - 1]
        growth = max(0.0, drift / math.hypot(*own) - 1.0) * len(layers) / len(own)
        estimated = _NOISE_FACTOR * math.hypot(*own[-len(layers) :]) * (1.0 + growth)
        if self.dated:
            return min(estimated, _MAX_LEGACY_TOLERANCE)
        alone = own[-1] if len(layers) == 1 else 0.0
        measured = _MEASURED_FACTOR * max(drift, alone)
        return min(estimated, max(measured, _NOISE_FACTOR * _MIN_LAYER_NOISE * math.sqrt(len(layers))))


def gate_with(gate: float, kv_type: str) -> float:
    """Return the error threshold adjusted for ``kv_type``. Noise is recorded with f16, and q8 adds rounding error."""
    return math.hypot(gate, _Q8_ERROR) if kv_type == Q8 else gate


def later_starts(boundaries: Sequence[int]) -> list[int]:
    """Choose evenly spaced starting layers for additional drift measurements (`Noise.later`).

    They are taken from the valid shard ``boundaries``, which include both ends of the model.
    """
    pieces = len(boundaries) - 1
    return sorted({boundaries[pieces * part // _DRIFT_SEGMENTS] for part in range(_DRIFT_SEGMENTS)} - {0})


def probe_errors(table: ErrorTable) -> tuple[float, float]:
    """Summarise the errors of a verification run as a typical value and a worst value.

    The typical value is the median over all decode steps. The worst value is the largest lower median of any single
    prompt or position.
    """
    middle = median(error for rows in table for error in rows[-STEPS:])
    worst = max(median_low(group) for group in (*table, *zip(*table, strict=True)))
    return middle, worst


def least_noise(table: ErrorTable) -> float:
    """Return the lowest noise level at which these errors pass verification with a margin, for any choice of prompts."""
    probes = map(probe_errors, combinations(table, PROMPTS))
    return max(max(middle, worst / OUTLIER_FACTOR) for middle, worst in probes) * _HEADROOM / _MEASURED_FACTOR
