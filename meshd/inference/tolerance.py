"""Tolerances for comparing a node's results with a qspec (the reference outputs). Pure.

The recorder measures the noise, and verification probes apply the resulting threshold, called the gate. Each row has
one relative error. `election/admission/qspec.py` explains why medians are compared.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from statistics import median, median_low
from typing import Final

from meshd.vocabulary import Q8, LayerRange

PROMPTS: Final = 4  # Each probe runs this many prompts.
COMPARED: Final = 4  # A probe compares the last prefill position and the three decode steps.
STEPS: Final = 3
OUTLIER_FACTOR: Final = 4.0  # A single prompt or position may exceed the error threshold by this factor.
# On SmolLM2, correct layers stay within 1.4 times their noise, while Q4_K_M weights checked as Q8_0 exceed 3.1 times.
_NOISE_FACTOR: Final = 2.5
# On Gemma 3, correct layers stay within 1.2 times their drift, while a doubled row reaches 2.5 times.
_MEASURED_FACTOR: Final = 2.0
_HEADROOM: Final = 1.5  # This margin over the recorder's own worst probe allows for devices that round differently.
# Each layer is allowed some noise, because a GPU may accumulate in 16 bits where a CPU is exact.
_MIN_LAYER_NOISE: Final = 0.002
# A q8 KV cache adds up to 1 % error on SmolLM2 in F16, and 1.9 % on random models. Real faults start at 6 %.
_Q8_ERROR: Final = 0.025
_MAX_LEGACY_TOLERANCE: Final = 0.25
# Drift is measured from the start of each of this many model segments. Each one costs a pass over the remaining layers.
_DRIFT_SEGMENTS: Final = 4

ErrorTable = Sequence[Sequence[float]]
"""The errors of the `COMPARED` rows of each prompt."""


@dataclass(frozen=True, slots=True)
class Noise:
    """Quantisation noise: the relative error of correct outputs against float32, per layer.

    ``own`` is the error when a layer runs alone, and ``drift`` is the error accumulated from layer 0. They are measured
    on a CPU, which rounds activations to 8 bits. GPUs are at least as precise. ``dated`` marks an older qspec, whose
    noise was measured on fewer prompts.

    ``later`` holds the drift accumulated from other starting layers, if the qspec has it. A model's early layers may be
    many times noisier than the rest, so their drift says little about a range that begins after them.
    """

    own: tuple[float, ...]
    drift: tuple[float, ...]
    dated: bool = False
    later: Mapping[int, tuple[float, ...]] = field(default_factory=dict)

    def gate(self, layers: LayerRange) -> float:
        """Return the largest relative error that a probe of ``layers`` may show.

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
    """Summarise a probe's errors: the median of its decode steps, and the lower median of the worst prompt or position."""
    middle = median(error for rows in table for error in rows[-STEPS:])
    worst = max(median_low(group) for group in (*table, *zip(*table, strict=True)))
    return middle, worst


def least_noise(table: ErrorTable) -> float:
    """Return the lowest noise level at which these errors pass a probe with a margin, whichever prompts it picks."""
    probes = map(probe_errors, combinations(table, PROMPTS))
    return max(max(middle, worst / OUTLIER_FACTOR) for middle, worst in probes) * _HEADROOM / _MEASURED_FACTOR
