"""Combines the progress of each phase of loading layers into one fraction from 0 to 1. Pure."""

from __future__ import annotations

from typing import Final

from meshd.vocabulary import Loading

LOADED: Final = 0.95
# Only the torch engine and a repair need "checking". Any other load checks the bytes as it reads them.
_PHASE_RANGES: Final = {
    "fetching": (0.0, 0.4),
    "checking": (0.4, 0.45),
    "loading": (0.45, LOADED),
    "proving": (LOADED, 1.0),
}


def overall(loading: Loading) -> float:
    """Return the completed fraction of the whole load."""
    # A load reports this phase before it knows which files it must fetch.
    if loading.stage == "loading" and not loading.progress:
        return 0.0
    start, end = _PHASE_RANGES.get(loading.stage, (0.0, 0.0))
    return start + (end - start) * loading.progress
