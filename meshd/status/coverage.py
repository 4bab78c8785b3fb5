"""Computes layer coverage: which layers a set of ranges holds, how many times, and which are missing or loading.

The caller decides which nodes' ranges count. Elections, routing, status reports and rolling restarts each have their
own rule.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

from msgspec import Struct

from meshd.status.gaps import gaps_between
from meshd.vocabulary import LayerRange


def counts(ranges: Iterable[LayerRange], num_layers: int) -> list[int]:
    """Return the number of replicas of each layer. Parts of ranges past the model's end do not count."""
    steps = [0] * (num_layers + 1)
    for layers in ranges:
        steps[min(layers.start, num_layers)] += 1
        steps[min(layers.end, num_layers)] -= 1
    return list(accumulate(steps[:num_layers]))


def runs_at_most(replicas: Sequence[int], level: int) -> list[LayerRange]:
    """Return the maximal ranges in which every layer has at most ``level`` replicas. A level of 0 gives the gaps."""
    runs: list[LayerRange] = []
    start: int | None = None
    for layer, count in enumerate((*replicas, level + 1)):
        if count <= level and start is None:
            start = layer
        elif count > level and start is not None:
            runs.append(LayerRange(start, layer))
            start = None
    return runs


def missing(ranges: Iterable[LayerRange], layers: LayerRange) -> list[LayerRange]:
    """The parts of ``layers`` that no range covers, in order."""
    pairs = [(held.start, held.end) for held in ranges]
    return [LayerRange(start, end) for start, end in gaps_between(pairs, layers.start, layers.end)]


def covered(ranges: Iterable[LayerRange]) -> list[LayerRange]:
    """Merge overlapping and adjacent layer ranges, and return them in order."""
    found: list[LayerRange] = []
    for layers in sorted(ranges):
        if found and layers.start <= found[-1].end:
            found[-1] = LayerRange(found[-1].start, max(found[-1].end, layers.end))
        else:
            found.append(layers)
    return found


def boundaries(ranges: Iterable[LayerRange]) -> list[int]:
    """Return the sorted start and end points of the ranges. A new range aligned to them can replace a hop exactly."""
    return sorted({edge for layers in ranges for edge in (layers.start, layers.end)})


@dataclass(frozen=True, slots=True)
class CoverageSegment:
    """The layers between two adjacent shard boundaries. ``holders`` lists the indexes of the ranges that contain them."""

    layers: LayerRange
    holders: tuple[int, ...]

    @property
    def replicas(self) -> int:
        return len(self.holders)


def segments(ranges: Sequence[LayerRange]) -> list[CoverageSegment]:
    """Split layer ranges at every boundary, and return the held segments in order, each with its holders.

    ``0..22, 0..40, 22..40`` gives ``0..22`` and ``22..40``, with two holders each.
    """
    found = []
    for start, end in pairwise(boundaries(ranges)):
        layers = LayerRange(start, end)
        holders = tuple(index for index, each in enumerate(ranges) if each.covers(layers))
        if holders:
            found.append(CoverageSegment(layers, holders))
    return found


# --- layers that are loading ------------------------------------------------------------------------------------------


class Arrival(Struct, frozen=True):
    """Layers that are being loaded. ``progress`` goes from 0 to 1."""

    layers: LayerRange
    progress: float

    def words(self) -> str:
        """Return the progress as text: ``loading, 40 %``."""
        return f"loading, {round(self.progress * 100)} %"


def arriving(gaps: Iterable[LayerRange], loads: Sequence[Arrival]) -> list[Arrival]:
    """Return the parts of the missing layer ranges (``gaps``) that are being loaded, each with its mean progress."""
    found = []
    for gap in gaps:
        unloaded = missing((load.layers for load in loads), gap)
        found += [Arrival(part, round(mean_progress([part], loads), 3)) for part in missing(unloaded, gap)]
    return found


def mean_progress(parts: Sequence[LayerRange], loads: Sequence[Arrival]) -> float:
    """Return the mean loading progress of the layers in ``parts``, all of which must be loading.

    Each layer counts with its most advanced load.
    """
    done = sum(_progress_of(layer, loads) for part in parts for layer in range(part.start, part.end))
    return done / sum(map(len, parts))


def _progress_of(layer: int, loads: Iterable[Arrival]) -> float:
    return max(load.progress for load in loads if layer in load.layers)


def absent(gaps: Iterable[LayerRange], coming: Sequence[LayerRange]) -> list[LayerRange]:
    """Return the parts of the layer ranges in ``gaps`` that no range in ``coming`` covers."""
    return [part for gap in gaps for part in missing(coming, gap)]


def loaded_share(num_layers: int, gaps: Iterable[LayerRange], arrivals: Iterable[Arrival]) -> float:
    """Return the loaded fraction of a model, from 0 to 1. The ``arrivals`` must be within the ``gaps``."""
    if not num_layers:
        return 0.0
    lacking = sum(map(len, gaps)) - sum(arrival.progress * len(arrival.layers) for arrival in arrivals)
    return 1 - lacking / num_layers


def format_ranges(ranges: Iterable[LayerRange]) -> str:
    """Format ranges as text: ``0..4, 8..12``."""
    return ", ".join(map(str, ranges))
