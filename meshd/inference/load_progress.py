"""Measures the progress of loading layers, across the phases of a load. This module does no I/O."""

from __future__ import annotations

from collections.abc import Hashable, Iterable
from typing import Final

from meshd.vocabulary import LOAD_WAITING, Loading

# The overall progress has this value when the layers are loaded but not yet verified by peers.
LOADED: Final = 0.95
# This maps each phase to the range of the overall progress that it covers. Only the torch engine and repairs have a
# separate "checking" phase. Other loads verify the weights while reading them.
_PHASE_RANGES: Final = {
    "fetching": (0.0, 0.4),
    "checking": (0.4, 0.45),
    "loading": (0.45, LOADED),
    "proving": (LOADED, 1.0),
}


def overall(loading: Loading) -> float:
    """Return the completed fraction of the whole load."""
    # A load first reports "loading" at 0, before it knows which files to fetch. That must not count as a finished
    # download.
    if loading.stage == "loading" and not loading.progress:
        return 0.0
    start, end = _PHASE_RANGES.get(loading.stage, (0.0, 0.0))
    return start + (end - start) * loading.progress


class LoadWatch:
    """Remembers how far loads have come, so that a load that keeps starting again does not count as progress."""

    def __init__(self) -> None:
        self._furthest: dict[Hashable, float] = {}

    def has_advanced(self, loads: Iterable[tuple[Hashable, Loading]]) -> bool:
        """Return whether any owner's load has come further than before, or waits for another model's responses."""
        has_advanced = False
        for owner, load in loads:
            key = owner, load.layers, load.stage
            if load.progress > self._furthest.get(key, -1.0) or load.stage == LOAD_WAITING:
                self._furthest[key] = load.progress
                has_advanced = True
        return has_advanced
