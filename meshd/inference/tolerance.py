"""How far an honest node's results may be from a qspec. The recorder measures that, and probes apply it. Pure.

Errors are relative, one for each row. `election/admission/qspec.py` says why medians are compared.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import combinations
from statistics import median, median_low
from typing import Final

from meshd.vocabulary import Q8, LayerRange

PROMPTS: Final = 4  # of one probe
COMPARED: Final = 4  # trailing positions: the end of the prefill and the three cached steps
STEPS: Final = 3
WORST: Final = 4.0  # how far beyond the gate one prompt or position may be
_NOISE_FACTOR: Final = 2.5  # SmolLM2: honest ranges are within 1.4 times their noise, Q4_K_M as Q8_0 beyond 3.1 times
_MEASURED_FACTOR: Final = 2.0  # Gemma 3: honest ranges are within 1.2 times their drift, a doubled row is at 2.5
_HEADROOM: Final = 1.5  # over the recorder's own worst probe, for devices that round otherwise
_LEAST_NOISE: Final = 0.002  # of a layer: where a processor is exact, a GPU may still add in 16 bits
_Q8_ERROR: Final = 0.025  # SmolLM2 in F16 is off by up to 1 % with q8, random models by 1.9 %; faults begin at 6 %
_WIDEST_DATED_GATE: Final = 0.25
_PARTS: Final = 4  # drift is measured from the start of each; each costs a pass over the layers that follow

ErrorTable = Sequence[Sequence[float]]
"""The errors of the `COMPARED` rows of each prompt."""


@dataclass(frozen=True, slots=True)
class Noise:
    """Quantisation noise: the relative error of correct rows against float32, per layer.

    ``own``: the layer runs alone. ``drift``: all layers from 0 run. It is measured on a CPU, which rounds activations to 8 bits.
    GPUs round as much or less. That of a ``dated`` qspec was measured on fewer prompts.

    ``later``: the drift from some other first layers on, if the qspec has it. The early layers of a model may be many times as
    noisy as the rest, so their drift says little about a range that begins after them.
    """

    own: tuple[float, ...]
    drift: tuple[float, ...]
    dated: bool = False
    later: Mapping[int, tuple[float, ...]] = field(default_factory=dict)

    def gate(self, layers: LayerRange) -> float:
        """Return the largest relative error that a probe of ``layers`` may show.

        Errors of layers are independent, so their squares add up. Some models also amplify them; a range gets its share of
        that. Others dilute them, and a range is not noisier than the shortest measured one that contains it and has the
        same end.
        """
        first = max((start for start in self.later if start <= layers.start), default=0)
        own = [max(noise, _LEAST_NOISE) for noise in self.own[first : layers.end]]
        drift = self.later.get(first, self.drift)[len(own) - 1]
        growth = max(0.0, drift / math.hypot(*own) - 1.0) * len(layers) / len(own)
        estimated = _NOISE_FACTOR * math.hypot(*own[-len(layers) :]) * (1.0 + growth)
        if self.dated:
            return min(estimated, _WIDEST_DATED_GATE)
        alone = own[-1] if len(layers) == 1 else 0.0
        measured = _MEASURED_FACTOR * max(drift, alone)
        return min(estimated, max(measured, _NOISE_FACTOR * _LEAST_NOISE * math.sqrt(len(layers))))


def gate_with(gate: float, kv_type: str) -> float:
    """Return the gate for a stage with ``kv_type``. Noise is recorded with f16, and q8's rounding comes on top."""
    return math.hypot(gate, _Q8_ERROR) if kv_type == Q8 else gate


def later_starts(boundaries: Sequence[int]) -> list[int]:
    """Choose evenly spaced layers from which the noise is measured afresh (`Noise.later`).

    They are among the ``boundaries`` at which the model can be cut, which include both its ends.
    """
    pieces = len(boundaries) - 1
    return sorted({boundaries[pieces * part // _PARTS] for part in range(_PARTS)} - {0})


def probe_errors(table: ErrorTable) -> tuple[float, float]:
    """Summarise a probe's errors: the median of its decode steps, and the lower median of the worst prompt or position."""
    middle = median(error for rows in table for error in rows[-STEPS:])
    worst = max(median_low(group) for group in (*table, *zip(*table, strict=True)))
    return middle, worst


def least_noise(table: ErrorTable) -> float:
    """Return the lowest noise level at which these errors pass a probe with a margin, whichever prompts it picks."""
    probes = map(probe_errors, combinations(table, PROMPTS))
    return max(max(middle, worst / WORST) for middle, worst in probes) * _HEADROOM / _MEASURED_FACTOR
