"""Estimates the seconds until a model can serve its first response, summed over all phases of pulling and loading.

The current phase uses its measured rate. Later phases assume a typical PC on a wired network. The module does no I/O.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Hashable, Sequence
from typing import Final, NamedTuple

from meshd.vocabulary import MB

TRIAL_RUN: Final = "trial run"
WINDOW_S: Final = 60.0  # Progress rates are measured over a sliding window of this length.
# A measured progress rate is used only once it spans at least this long.
_MIN_MEASUREMENT_S: Final = 2.0
# A phase often starts slowly. A rate this many times slower than usual is reported only after it has been measured
# for `_CONFIRM_S` seconds, or over `_CONFIRM_FRACTION` of the phase.
_SUSPECT_SLOWDOWN: Final = 3
_CONFIRM_S: Final = 30.0
_CONFIRM_FRACTION: Final = 0.05
_TYPICAL_MB_PER_S: Final = {
    "download": 30,
    "check": 10_000,
    TRIAL_RUN: 80,
    "fetching": 100,
    "loading": 500,
    "proving": 3000,
}
_OTHER_MB_PER_S: Final = 400  # This rate applies to all other phases, such as copying a file.
# This fixed overhead is added to every estimate, for assigning the layers and processing the first prompt.
_START_S: Final = 2.0


class WaitPhase(NamedTuple):
    """One phase of work on a model's weights. ``share`` is the completed fraction."""

    name: str
    size_bytes: int
    share: float = 0.0

    @property
    def usual_s(self) -> float:
        """The seconds that the rest of this phase typically takes."""
        return (1 - self.share) * self.size_bytes / MB / _TYPICAL_MB_PER_S.get(self.name, _OTHER_MB_PER_S)


def of_pull(stage: WaitPhase, capacity_mb: float) -> list[WaitPhase]:
    """Return the remaining phases of a pull, starting with ``stage``, on a device that offers ``capacity_mb``."""
    size_bytes = stage.size_bytes
    needs_others = size_bytes > capacity_mb * MB
    if not needs_others:
        return [stage, WaitPhase("loading", size_bytes)]
    if stage.name == TRIAL_RUN:
        return [stage, *of_load(WaitPhase("fetching", size_bytes - int(capacity_mb * MB)))]
    # No time is added for the other nodes to fetch and load their layers, because they do that during these phases.
    return [stage, WaitPhase(TRIAL_RUN, size_bytes), WaitPhase("proving", size_bytes)]


def of_load(stage: WaitPhase) -> list[WaitPhase]:
    """Return the remaining phases of loading a node's layers, starting with ``stage``."""
    later = {"fetching": ("loading", "proving"), "proving": ()}.get(stage.name, ("proving",))
    return [stage, *(WaitPhase(name, stage.size_bytes) for name in later)]


class _Sample(NamedTuple):
    at: float
    phase: WaitPhase


class Estimator:
    """Measures the progress rate of each worker and estimates its remaining time."""

    def __init__(self) -> None:
        self._samples: dict[Hashable, deque[_Sample]] = {}

    def left_s(self, worker: Hashable, phases: Sequence[WaitPhase], now: float) -> float | None:
        """Return the estimated seconds until all ``phases`` are complete. The first phase is in progress.

        Return None if that phase has stalled, or if it seems unusually slow but has been measured only briefly.
        """
        current, *later = phases
        oldest = self._note(worker, _Sample(now, current))
        span_s = now - oldest.at
        gained = current.share - oldest.phase.share
        if gained > 0 and span_s >= _MIN_MEASUREMENT_S:
            current_s = (1 - current.share) / gained * span_s
            is_confirmed = span_s >= _CONFIRM_S or gained >= _CONFIRM_FRACTION
            if not is_confirmed and current_s > max(_SUSPECT_SLOWDOWN * current.usual_s, WINDOW_S):
                return None
        elif span_s < WINDOW_S:
            current_s = current.usual_s
        else:
            return None
        return current_s + sum(phase.usual_s for phase in later) + _START_S

    def _note(self, worker: Hashable, sample: _Sample) -> _Sample:
        """Record a sample, and return the oldest sample in the worker's measurement window."""
        self._samples = {each: kept for each, kept in self._samples.items() if sample.at - kept[-1].at < WINDOW_S}
        samples = self._samples.setdefault(worker, deque([sample]))
        last = samples[-1]
        is_new_phase = last.phase.name != sample.phase.name or last.phase.share > sample.phase.share
        # Samples from before the first progress are discarded, because that time may have gone to process start-up and
        # would understate the rate.
        has_just_begun = last.phase.share == 0 < sample.phase.share
        if is_new_phase or has_just_begun:
            samples.clear()
        if not samples or sample.at - last.at >= 1.0:
            samples.append(sample)
        while len(samples) > 1 and sample.at - samples[1].at >= WINDOW_S:
            samples.popleft()
        return samples[0]
