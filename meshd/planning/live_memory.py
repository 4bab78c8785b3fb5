"""Decides how a node's memory follows the machine.

A passing shortage only lowers the engines' ceilings (`ceilings`). A lasting change also changes the capacity that the
node advertises (`LastingMemory`). This module does no I/O. Sizes are in bytes, and times are monotonic seconds.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from meshd.planning.capacity import HEADROOM_MB
from meshd.vocabulary import MB

UNLIMITED: Final = 1 << 60
# Running requests and helper processes leave this much memory free.
FLOOR_BYTES: Final = HEADROOM_MB // 4 * MB
# Cached chats leave free what a program takes in a second if it fills the whole memory in this time.
_FILL_S: Final = 30
# A program that has grown within this time is expected to grow by as much again.
_GROWTH_WINDOW_S: Final = 2.0
_CEILING_STEP_BYTES: Final = 4 * MB  # A smaller change of a ceiling is noise.
# The capacity falls after a shortage of the first length, and rises after a surplus of the second. A node without
# layers has nothing to move, so for it the third is enough.
FALL_AFTER_S: Final = 60.0
RISE_AFTER_S: Final = 22.0
EMPTY_RISE_AFTER_S: Final = 3.0
# Each OOM kill withholds this share of the machine's memory, for this time multiplied by the number of kills so far.
_KILL_DIVISOR: Final = 10
KILL_RECOVERY_S: Final = 600.0
_MAX_COUNTED_KILLS: Final = 5


@dataclass(frozen=True, slots=True)
class EngineUse:
    """An engine's use of memory.

    ``resident_bytes`` are its KV, its draft head and its cached weights, less those that it has shed. It can evict
    ``evictable_bytes`` of them, and shed ``sheddable_bytes`` more. The KV of an engine that ``is_on_gpu`` may take
    hardly any RAM.
    """

    resident_bytes: int
    evictable_bytes: int = 0
    sheddable_bytes: int = 0
    is_busy: bool = False
    is_on_gpu: bool = False


@dataclass(frozen=True, slots=True)
class Ceiling:
    """The limits that the machine's free memory sets on `EngineUse.resident_bytes`. They may be negative.

    The engine evicts caches above ``cache_bytes``. Above ``session_bytes``, new sessions wait, and it sheds weights for
    the running ones.
    """

    cache_bytes: int
    session_bytes: int

    def less(self, size_bytes: int) -> Ceiling:
        """Return the limits that remain once ``size_bytes`` are taken."""
        return Ceiling(self.cache_bytes - size_bytes, self.session_bytes - size_bytes)

    def differs_from(self, other: Ceiling, resident_bytes: int) -> bool:
        """Return whether the change matters to an engine of this size. The further it is from a limit, the less it does."""
        pairs = (self.cache_bytes, other.cache_bytes), (self.session_bytes, other.session_bytes)
        return any(abs(new - old) > max(_CEILING_STEP_BYTES, abs(new - resident_bytes) // 8) for new, old in pairs)


def cache_margin_bytes(total_bytes: int) -> int:
    """Return the memory that cached chats leave free, in addition to `FLOOR_BYTES`, on a machine of this size."""
    return max(FLOOR_BYTES, total_bytes // _FILL_S - FLOOR_BYTES)


def ceilings(uses: Sequence[EngineUse], spare_bytes: int, margin_bytes: int) -> list[Ceiling]:
    """Return each engine's ceiling, if ``spare_bytes`` may still be taken and caches must leave ``margin_bytes`` of that.

    Each engine may take all spare memory, because the next measurement sees what the others have reserved.
    """
    for_caches = _changes(uses, spare_bytes - margin_bytes)
    for_sessions = _changes(uses, spare_bytes)
    return [_ceiling(*each) for each in zip(uses, for_caches, for_sessions, strict=True)]


def _ceiling(use: EngineUse, for_caches: int, for_sessions: int) -> Ceiling:
    if use.is_on_gpu:  # Only its caches give way, and only once RAM is short.
        return Ceiling(use.resident_bytes + for_caches if for_caches < 0 else UNLIMITED, UNLIMITED)
    return Ceiling(use.resident_bytes + min(for_caches, for_sessions), use.resident_bytes + for_sessions)


def _changes(uses: Sequence[EngineUse], spare_bytes: int) -> list[int]:
    """Divide a deficit among the engines: first their caches, then idle engines' weights, then the others'."""
    if spare_bytes >= 0:
        return [spare_bytes] * len(uses)
    changes = [0] * len(uses)
    missing_bytes = -spare_bytes
    for sizes in (
        [use.evictable_bytes for use in uses],
        [use.sheddable_bytes * (not use.is_busy) for use in uses],
        [use.sheddable_bytes * use.is_busy for use in uses],
    ):
        taken_bytes = min(missing_bytes, sum(sizes))
        missing_bytes -= taken_bytes
        changes = [
            change + -taken_bytes * size // max(1, sum(sizes)) for change, size in zip(changes, sizes, strict=True)
        ]
    return [change - missing_bytes for change in changes]


class Growth:
    """Tracks how fast the memory outside the engines' KV grows, so that caches can make way before it is needed."""

    def __init__(self) -> None:
        self._samples: deque[tuple[float, int]] = deque()

    def see(self, used_bytes: int, now: float) -> int:
        """Record the present use, and return the growth to expect."""
        self._samples.append((now, used_bytes))
        while len(self._samples) > 2 and self._samples[1][0] <= now - _GROWTH_WINDOW_S:
            self._samples.popleft()
        return used_bytes - min(size for _, size in self._samples)


class LastingMemory:
    """The memory that the machine has offered for long enough to plan with, in ``size_bytes``."""

    def __init__(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        # A change has lasted since this time, and has throughout been at least this large.
        self._change: tuple[float, int] | None = None

    def see(self, size_bytes: int, now: float, *, rise_after_s: float, fall_after_s: float) -> int:
        """Record a measurement, and return the size that has lasted. The caller may `adopt` it."""
        difference = size_bytes - self.size_bytes
        # The headroom absorbs a small loss, whereas even a small gain may be what a small device lacks.
        least_loss = max(2 * FLOOR_BYTES, self.size_bytes // 64)
        if -least_loss <= difference <= min(least_loss, self.size_bytes // 16):
            self._change = None
            return self.size_bytes
        is_same_change = self._change is not None and self._change[1] * difference > 0
        since, least = self._change if self._change and is_same_change else (now, difference)
        least = min(least, difference, key=abs)
        self._change = since, least
        if now < since + (rise_after_s if difference > 0 else fall_after_s):
            return self.size_bytes
        return self.size_bytes + least

    def adopt(self, size_bytes: int) -> None:
        self.size_bytes = size_bytes
        self._change = None


class KillPenalty:
    """Withholds memory for a while after the kernel has killed one of the node's processes."""

    def __init__(self) -> None:
        self.kills = 0
        self._ends: deque[float] = deque(maxlen=_MAX_COUNTED_KILLS)

    def note_kill(self, now: float) -> None:
        self.kills += 1
        self._ends.append(now + KILL_RECOVERY_S * min(self.kills, _MAX_COUNTED_KILLS))

    def withheld_bytes(self, total_bytes: int, now: float) -> int:
        return sum(now < end for end in self._ends) * total_bytes // _KILL_DIVISOR

    def left_s(self, now: float) -> float:
        """Return the seconds until no memory is withheld any more."""
        return max(0.0, max(self._ends, default=-math.inf) - now)
