"""Converts between a device's memory capacity and its budget for weights. Budgets are bytes, never rounded up.

A capacity is in MB (2**20 bytes), for weights and KV, without the engine's runtime. One that is not positive, or beyond any
device, holds nothing: it is data from another device and must not stop an election.
"""

from __future__ import annotations

import math
from typing import Final

from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB

RUNTIME_MB: Final = 330  # an engine worker before its first layer (measured: torch and transformers, CPU)
MOST_MB: Final = 1 << 40  # an exabyte: larger claims are bogus
HEADROOM_MB: Final = 256  # what the rest of the device keeps
_UNKNOWN_LAYER_MS: Final = 5.0


def measured_capacity_mb(available_mb: float, runtime_mb: int = RUNTIME_MB) -> int:
    """Return the MB for weights and KV cache: the free memory less an engine's ``runtime_mb`` and headroom."""
    return max(0, math.floor(sane_mb(available_mb) - runtime_mb - HEADROOM_MB))


def weight_budget(capacity_mb: float, settings: ElectionSettings) -> int:
    """Bytes of weights that this capacity allows: the rest is KV."""
    return math.floor(sane_mb(capacity_mb) * MB * min(max(1.0 - settings.kv_reserve, 0.0), 1.0))


def usual_weights_mb(capacity_mb: float) -> float:
    """The `weight_budget` in MB of a node whose settings are not known, by the defaults."""
    return weight_budget(capacity_mb, ElectionSettings()) / MB


def capacity_with(weight_bytes: int, settings: ElectionSettings) -> float:
    """Return the capacity in MB for ``weight_bytes`` plus the KV reserve: the inverse of `weight_budget`."""
    return (weight_bytes + 0.5) / max(1.0 - settings.kv_reserve, 0.01) / MB


def lane_budget(capacity_mb: float, settings: ElectionSettings) -> int:
    """The bytes of the largest model that a device of this capacity takes whole."""
    return math.floor(sane_mb(capacity_mb) * MB * min(max(settings.lane_fraction, 0.0), 1.0))


def capacity_for(weight_bytes: int, settings: ElectionSettings) -> int:
    """Return the smallest capacity in whole MB whose weight budget holds ``weight_bytes``."""
    share = min(max(1.0 - settings.kv_reserve, 0.01), 1.0)
    capacity_mb = math.ceil(weight_bytes / share / MB)
    while weight_budget(capacity_mb, settings) < weight_bytes:  # float division may have come out a hair low
        capacity_mb += 1
    return capacity_mb


def sane_mb(capacity_mb: float) -> float:
    """Return a claimed capacity, or 0 if it is implausible."""
    return capacity_mb if 0 < capacity_mb <= MOST_MB else 0.0


def sane_ms(layer_ms: float) -> float:
    """Return a positive layer time; an unknown one counts as a slow laptop's."""
    return layer_ms if math.isfinite(layer_ms) and layer_ms > 0.0 else _UNKNOWN_LAYER_MS
