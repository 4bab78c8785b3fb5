"""Lightweight counters and histograms that do not import the Prometheus library.

`collector` converts them at scrape time. The library loads an HTTP client and server, which take 3 MB of memory.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Sequence

Labels = tuple[str, ...]


class CounterSeries:
    """A Prometheus counter. ``values`` has one count for each combination of the labels' values."""

    def __init__(self, name: str, text: str, *labels: str) -> None:
        self.name, self.text, self.labels = name, text, labels
        self.values: Counter[Labels] = Counter({} if labels else {(): 0})

    def add(self, *labels: str, amount: int = 1) -> None:
        self.values[labels] += amount


class HistogramSeries:
    """A Prometheus histogram.

    ``counts[labels][i]`` is the number of observations above ``bounds[i - 1]`` and at most ``bounds[i]``. The last
    bucket has no upper bound.
    """

    def __init__(self, name: str, text: str, *labels: str, bounds: Sequence[float]) -> None:
        self.name, self.text, self.labels, self.bounds = name, text, labels, bounds
        self.counts: defaultdict[Labels, list[int]] = defaultdict(lambda: [0] * (len(bounds) + 1))
        self.sums: defaultdict[Labels, float] = defaultdict(float)
        if not labels:
            self.counts[()] = [0] * (len(bounds) + 1)

    def observe(self, value: float, *labels: str) -> None:
        self.counts[labels][bisect_left(self.bounds, value)] += 1
        self.sums[labels] += value
