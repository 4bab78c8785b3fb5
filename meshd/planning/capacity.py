"""Converts between a device's memory capacity and its budget for weights. Budgets are in bytes and rounded down.

A capacity is in MB (2**20 bytes). It covers weights and KV cache, but not the engine's runtime. A non-positive or
implausibly large capacity counts as zero, because the value comes from a peer and must not break an election.
"""

from __future__ import annotations

import math
from typing import Final

from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MAX_KV_RESERVE, MB

# An engine worker uses this much before it loads a layer (measured with torch and transformers on a CPU).
RUNTIME_MB: Final = 330
MAX_CAPACITY_MB: Final = 1 << 40  # An advertised capacity above one exabyte is invalid.
HEADROOM_MB: Final = 256  # This much memory is left for the OS and other programs.
# The planner assumes this compute time per layer for a device that has no valid measurement.
_UNKNOWN_LAYER_MS: Final = 5.0


def measured_capacity_mb(available_mb: float, runtime_mb: int = RUNTIME_MB) -> int:
    """Return the MB for weights and KV cache: the free memory less an engine's ``runtime_mb`` and headroom."""
    return max(0, math.floor(sane_mb(available_mb) - runtime_mb - HEADROOM_MB))


def weight_budget(capacity_mb: float, settings: ElectionSettings) -> int:
    """Return the bytes of weights that this capacity allows. The rest is reserved for the KV cache."""
    return math.floor(sane_mb(capacity_mb) * MB * min(max(1.0 - settings.kv_reserve, 0.0), 1.0))


def usual_weights_mb(capacity_mb: float) -> float:
    """Return the MB of a capacity that may hold weights under the default settings.

    This is used for a node whose own settings are unknown.
    """
    return weight_budget(capacity_mb, ElectionSettings()) / MB


def capacity_with(weight_bytes: int, settings: ElectionSettings) -> float:
    """Return the capacity in MB for ``weight_bytes`` plus the KV reserve: the inverse of `weight_budget`."""
    return (weight_bytes + 0.5) / max(1.0 - settings.kv_reserve, 0.01) / MB


def lane_budget(capacity_mb: float, settings: ElectionSettings) -> int:
    """Return the size in bytes of the largest model that a device with this capacity loads unsharded."""
    return math.floor(sane_mb(capacity_mb) * MB * min(max(settings.lane_fraction, 0.0), 1.0))


def capacity_for(weight_bytes: int, settings: ElectionSettings) -> int:
    """Return the smallest capacity in whole MB whose weight budget holds ``weight_bytes``."""
    share = min(max(1.0 - settings.kv_reserve, 0.01), 1.0)
    capacity_mb = math.ceil(weight_bytes / share / MB)
    while weight_budget(capacity_mb, settings) < weight_bytes:  # Floating-point division may have rounded down.
        capacity_mb += 1
    return capacity_mb


def fractions_for(weight_bytes: int, kv_bytes: int) -> tuple[float, float] | None:
    """Return the KV reserve and lane fraction that keep ``kv_bytes`` beside these weights, or None if the defaults do."""
    usual = ElectionSettings()
    reserve = min(math.ceil(100 * kv_bytes / (kv_bytes + weight_bytes)) / 100, MAX_KV_RESERVE)
    if reserve <= usual.kv_reserve:
        return None
    return reserve, round(usual.lane_fraction * (1 - reserve) / (1 - usual.kv_reserve), 3)


def sane_mb(capacity_mb: float) -> float:
    """Return a claimed capacity, or 0 if it is implausible."""
    return capacity_mb if 0 < capacity_mb <= MAX_CAPACITY_MB else 0.0


def sane_ms(layer_ms: float) -> float:
    """Return ``layer_ms`` if it is positive and finite, or else a default that is typical of a slow laptop."""
    return layer_ms if math.isfinite(layer_ms) and layer_ms > 0.0 else _UNKNOWN_LAYER_MS
