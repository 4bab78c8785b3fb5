"""Combines the progress of each phase of loading layers into one fraction from 0 to 1. This module does no I/O."""

from __future__ import annotations

from typing import Final

from meshd.vocabulary import Loading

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
