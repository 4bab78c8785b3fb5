"""Overclaim detection: compares each node's measured speed with its advertised `Capability.layer_ms_1`.

The ratio is claimed over measured milliseconds. It is the median of the last 20 unjammed hops, so one outlier has no effect, and
is unknown before that. A node below a third overclaims: it is flagged, and routing and the election use its measured speed.

This module does no I/O.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from statistics import median
from typing import Final

from meshd.directory import Member
from meshd.vocabulary import Advert, GpuMemory, LayerRange, NodeId

SAMPLE_WINDOW: Final = 20
OVERCLAIM: Final = 1 / 3
MIN_TOKENS: Final = 8  # Shorter responses are ignored, because prefill dominates their timing.
MAX_NODES: Final = 1024
Run = tuple[int, int]
_MIN_RATIO: Final = 0.01  # The ratio has a floor, since zero would imply an infinite time per layer.


def as_delivered(member: Member) -> Advert:
    """Return the member's advertisement, with the measured speed substituted if it overstates its speed."""
    ratio, capability = member.claim_ratio, member.advert.capability
    if ratio is None or ratio >= OVERCLAIM or not capability.layer_ms_1 > 0.0:
        return member.advert
    ratio = max(ratio, _MIN_RATIO)
    slower = replace(
        capability,
        layer_ms_1=capability.layer_ms_1 / ratio,
        gpus=tuple(GpuMemory(gpu.size_mb, math.ceil(gpu.mb_per_s * ratio)) for gpu in capability.gpus),
        ram_mb_per_s=math.ceil(capability.ram_mb_per_s * ratio),
    )
    return replace(member.advert, capability=slower)


class Overclaims:
    """Recent ratios of measured to advertised speed per node. ``run`` identifies an engine by epoch and generation."""

    def __init__(self) -> None:
        self._seen: dict[NodeId, tuple[Run, deque[float]]] = {}

    def add(
        self, node: NodeId, run: Run, layers: LayerRange, *, compute_ms: float, claimed_ms: float, tokens: int
    ) -> None:
        """Record a hop: mean ``compute_ms`` per token over ``layers``, ``claimed_ms`` per layer. Ignored without a claim."""
        if tokens < MIN_TOKENS or not compute_ms > 0.0 or not claimed_ms > 0.0:
            return
        known, ratios = self._seen.get(node, (run, deque[float](maxlen=SAMPLE_WINDOW)))
        if known != run:
            ratios = deque(maxlen=SAMPLE_WINDOW)
        if node not in self._seen and len(self._seen) >= MAX_NODES:
            del self._seen[next(iter(self._seen))]
        ratios.append(claimed_ms * len(layers) / compute_ms)
        self._seen[node] = run, ratios

    def ratio(self, node: NodeId, run: Run) -> float | None:
        """Return measured over claimed speed for this run; None with too few samples."""
        known, ratios = self._seen.get(node, (run, deque[float]()))
        return median(ratios) if known == run and len(ratios) == SAMPLE_WINDOW else None
