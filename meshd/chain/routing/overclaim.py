"""Detects nodes that are much slower than they advertise in `Capability.layer_ms_1`.

A node's speed ratio is its advertised time per layer divided by the measured time. The median of the last 20
measurements is used, so one outlier has no effect, and the ratio is unknown until there are 20. Measurements taken
while the node is overloaded are left out. A node with a ratio below one third is flagged, and routing and layer
assignment then use its measured speed. This module does no I/O.
"""

from __future__ import annotations

import math
from collections import deque
from dataclasses import replace
from statistics import median
from typing import Final

from meshd.directory import Member
from meshd.vocabulary import Advert, GpuMemory, LayerRange, NodeId

# A node's speed is judged by the median of this many recent measurements.
SAMPLE_WINDOW: Final = 20
# A node is flagged if its measured speed is below this fraction of its advertised speed.
OVERCLAIM: Final = 1 / 3
MIN_TOKENS: Final = 8  # Responses with fewer tokens than this are not measured, because prefill dominates their timing.
# Measurements are kept for at most this many nodes.
MAX_NODES: Final = 1024
Run = tuple[int, int]
# This is the lower limit on the ratio of measured to advertised speed, since zero would imply an infinite time per
# layer.
_MIN_RATIO: Final = 0.01


def delivered_share(member: Member) -> float:
    """Return the fraction of its advertised speed that a flagged member delivers, and 1 for any other member."""
    ratio = member.claim_ratio
    return 1.0 if ratio is None or ratio >= OVERCLAIM else max(ratio, _MIN_RATIO)


def as_delivered(member: Member) -> Advert:
    """Return the member's advertisement, with the measured speed substituted if it overstates its speed."""
    ratio = delivered_share(member)
    capability = member.advert.capability
    if ratio >= OVERCLAIM or not capability.layer_ms_1 > 0.0:
        return member.advert
    slower = replace(
        capability,
        layer_ms_1=capability.layer_ms_1 / ratio,
        gpus=tuple(GpuMemory(gpu.size_mb, math.ceil(gpu.mb_per_s * ratio)) for gpu in capability.gpus),
        ram_mb_per_s=math.ceil(capability.ram_mb_per_s * ratio),
    )
    return replace(member.advert, capability=slower)


class Overclaims:
    """Tracks each node's recent ratios of measured to advertised speed.

    In the methods, ``run`` is a pair of numbers that changes when the node or its engine restarts. A change discards
    the node's samples.
    """

    def __init__(self) -> None:
        self._seen: dict[NodeId, tuple[Run, deque[float]]] = {}

    def add(
        self, node: NodeId, run: Run, layers: LayerRange, *, compute_ms: float, claimed_ms: float, tokens: int
    ) -> None:
        """Record the measured speed of one stage of a request.

        ``compute_ms`` is the mean time per token for all of ``layers``, and ``claimed_ms`` is the advertised time per
        layer. The sample is ignored if the node advertises no speed.
        """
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
        """Return the ratio of measured to advertised speed for the engine instance ``run``, or None if samples are too few."""
        known, ratios = self._seen.get(node, (run, deque[float]()))
        return median(ratios) if known == run and len(ratios) == SAMPLE_WINDOW else None
