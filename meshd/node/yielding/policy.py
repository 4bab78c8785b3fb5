"""When a node steps back for its owner's programs, and when it returns. Pure. Times are monotonic seconds.

A need counts once it has lasted `PRESSED_S`, so that a program's start changes nothing. It is over after `FIRST_CALM_S` under a
stricter limit. If it comes back soon after, as with a build that runs every minute, the next wait is twice as long.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from enum import StrEnum
from typing import Final

from meshd.vocabulary import MB

PRESSED_S: Final = 1.4
FIRST_CALM_S: Final = 15.0
LONGEST_CALM_S: Final = 240.0
RELAPSE_S: Final = 120.0  # a need that comes back sooner than this after a return doubles the wait
LONGEST_STEP_S: Final = 1.0  # a sample stands for no more than this: nothing is known of a pause or a sleep

# Shares of the processors. A busy program gets half of them even against a node of equal priority. A chat page or a video takes
# less, and gets what it needs because the engine has a lower priority.
BUSY_SHARE: Final = 0.4
CALM_SHARE: Final = 0.3

SHORT_SHARE: Final = 0.1  # of the memory, but at most `SHORT_BYTES`
SHORT_BYTES: Final = 1024 * MB
CALM_FACTOR: Final = 1.5


class OwnerNeed(StrEnum):
    """A resource that the owner's programs need: the processor or memory."""

    PROCESSOR = "processor"
    MEMORY = "memory"


@dataclass(frozen=True, slots=True)
class DeviceUsage:
    """One sample of the use of this device's processors and memory.

    ``others_share``: what programs other than meshd took of the processors that this node may use, since the last sample.

    ``own_bytes``: what this node's processes hold, and the system cannot take back by itself.
    """

    others_share: float
    free_bytes: int
    total_bytes: int
    own_bytes: int


class _Pressure:
    """Tracks whether the owner's programs need one resource (``on``), with hysteresis in level and in time."""

    def __init__(self) -> None:
        self.on = False
        self._pressed_s = self._calm_s = 0.0
        self._wait_s, self._ended_at = FIRST_CALM_S, -math.inf

    def see(self, now: float, step_s: float, *, pressed: bool, calm: bool) -> None:
        self._pressed_s = min(PRESSED_S, max(0.0, self._pressed_s + (step_s if pressed else -step_s)))
        if pressed and self._pressed_s >= PRESSED_S:
            if not self.on:
                relapse = now - self._ended_at < RELAPSE_S
                self._wait_s = min(2 * self._wait_s, LONGEST_CALM_S) if relapse else FIRST_CALM_S
            self.on, self._calm_s = True, 0.0
        elif self.on and calm:
            self._calm_s += step_s
            if self._calm_s >= self._wait_s:
                self.on, self._ended_at = False, now


class YieldPolicy:
    """Decides when the node steps back for its owner's programs.

    Give it a sample about twice a second. The node steps back while `needs` is not empty.
    """

    def __init__(self, now: float) -> None:
        self._seen_at = now
        self._processor, self._memory = _Pressure(), _Pressure()
        self._least_others_bytes = math.inf
        self._own_bytes = 0  # what the node held when it stepped back

    @property
    def needs(self) -> tuple[OwnerNeed, ...]:
        found = (OwnerNeed.PROCESSOR, self._processor), (OwnerNeed.MEMORY, self._memory)
        return tuple(need for need, pressure in found if pressure.on)

    def see(self, usage: DeviceUsage, now: float) -> None:
        step_s, self._seen_at = min(now - self._seen_at, LONGEST_STEP_S), now
        share = usage.others_share
        self._processor.see(now, step_s, pressed=share >= BUSY_SHARE, calm=share < CALM_SHARE)

        # A model may fill the memory that was free. That is no need of other programs, unless they have grown.
        limit_bytes = min(SHORT_SHARE * usage.total_bytes, SHORT_BYTES)
        others_bytes = usage.total_bytes - usage.free_bytes - usage.own_bytes
        self._least_others_bytes = min(self._least_others_bytes, others_bytes)
        grown_bytes = others_bytes - self._least_others_bytes
        if not self._memory.on:
            self._own_bytes = usage.own_bytes
        # What the node has given back is not free: it would take that again as soon as it returns.
        left_bytes = usage.free_bytes - max(0, self._own_bytes - usage.own_bytes)
        pressed = left_bytes < limit_bytes and grown_bytes > limit_bytes / 2
        calm = left_bytes >= CALM_FACTOR * limit_bytes or grown_bytes <= limit_bytes / 4
        self._memory.see(now, step_s, pressed=pressed, calm=calm)
