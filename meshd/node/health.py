"""Device health: sampling, overload ("jammed") detection and the drain state.

Memory, load, battery, AC power, temperature and event loop lag are sampled every 1.5 s. `meshd.system.device` reads the
sensors. ``fill`` adds the daemon's own measurements (requests in flight, tokens/s, KV cache usage).
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

import trio

from meshd.system import device
from meshd.vocabulary import MB, Health

# --- overload detection -----------------------------------------------------------------------------------------------
# For hysteresis, each cause has separate thresholds for entering and leaving the jammed (overloaded) state. Entering
# takes two consecutive samples over a threshold, and leaving takes four with none. The load threshold is far above full
# use of all cores.

_ENTER_SAMPLES: Final = 2
_LEAVE_SAMPLES: Final = 4


@dataclass(frozen=True, slots=True)
class JamLimits:
    """The ``(enter, leave)`` thresholds for each cause of overload."""

    ram_free_share: tuple[float, float] = (0.03, 0.06)
    load_per_core: tuple[float, float] = (8.0, 5.0)
    temp_c: tuple[float, float] = (98.0, 92.0)
    battery_pct: tuple[float, float] = (5.0, 8.0)  # These thresholds apply only on battery power.
    loop_lag_s: tuple[float, float] = (1.0, 0.3)


class JamDetector:
    """Overload detection: decides whether the device is too busy, hot, or low on memory or battery for work."""

    def __init__(self, cores: int, limits: JamLimits | None = None) -> None:
        self._cores = max(1, cores)
        self._limits = limits or JamLimits()
        self._run = 0  # This counts the consecutive samples that contradict the current state.
        self.jammed = False

    def judge(self, health: Health, loop_lag_s: float) -> bool:
        against = bool(self.causes(health, loop_lag_s)) != self.jammed
        self._run = self._run + 1 if against else 0
        if self._run >= (_LEAVE_SAMPLES if self.jammed else _ENTER_SAMPLES):
            self.jammed, self._run = not self.jammed, 0
        return self.jammed

    def causes(self, health: Health, loop_lag_s: float) -> list[str]:
        """Return the names of the overload causes, such as memory or heat, that are past their threshold.

        While the device is already overloaded (jammed), the stricter thresholds for leaving that state apply.
        """
        i = 1 if self.jammed else 0
        limits = self._limits
        causes = {
            "memory": health.ram_total_mb > 0 and health.ram_free_mb < limits.ram_free_share[i] * health.ram_total_mb,
            "load": health.load1 > limits.load_per_core[i] * self._cores,
            "heat": health.temp_c is not None and health.temp_c > limits.temp_c[i],
            "battery": health.battery_pct is not None
            and health.on_ac is False
            and health.battery_pct < limits.battery_pct[i],
            "lag": loop_lag_s > limits.loop_lag_s[i],
        }
        return [name for name, beyond in causes.items() if beyond]


# --- sampling ---------------------------------------------------------------------------------------------------------

# The device's health is sampled at this interval.
PERIOD_S: Final = 1.5

_log = logging.getLogger(__name__)


class HealthSampler:
    """Samples the device's health, detects overload, and passes each sample to ``publish``."""

    def __init__(self, publish: Callable[[Health], None]) -> None:
        self._publish = publish
        self._detector = JamDetector(os.cpu_count() or 1)  # The load average is system-wide, so all cores count.

    def with_overload(self, health: Health) -> Health:
        """Return ``health``, marked as jammed if the device is overloaded or yields to other programs."""
        return replace(health, jammed=self._detector.jammed or health.yielding)

    async def run(self, fill: Callable[[Health], Health] = lambda health: health) -> None:
        """Take samples until cancelled. ``fill`` adds data to each of them."""
        lag_s = 0.0
        while True:
            try:
                health = await trio.to_thread.run_sync(sample)
            except OSError as error:
                # File descriptors may have run out, for example. The previous sample is gossiped until it expires.
                _log.info("the health of this device cannot be read: %s", error)
            else:
                self._take(fill(health), lag_s)
            due = trio.current_time() + PERIOD_S
            await trio.sleep_until(due)
            lag_s = trio.current_time() - due

    def _take(self, health: Health, lag_s: float) -> None:
        self._detector.judge(health, lag_s)
        self._publish(self.with_overload(health))


def sample() -> Health:
    """Read the device's memory, load, battery and temperature. Raises OSError if the memory usage cannot be read.

    This runs in a thread, because some sensors take milliseconds to read.
    """
    memory = device.memory()
    battery_pct, on_ac = device.battery()
    return Health(
        ram_free_mb=memory.free // MB,
        ram_total_mb=memory.total // MB,
        load1=device.load1(),
        battery_pct=battery_pct,
        on_ac=on_ac,
        temp_c=device.temperature(),
    )


# --- draining ---------------------------------------------------------------------------------------------------------
# 1. A node drains after two consecutive samples on battery power and below ``below_pct``.
# 2. It resumes on AC power, or `BATTERY_HYSTERESIS_PCT` points above the threshold (hysteresis).
# 3. Only threshold crossings count, so a node that is resumed manually on a low battery serves until the next crossing.
# 4. A recharged battery does not end a drain that an operator requested.
# 5. An unknown battery or AC state never causes a drain.

BATTERY_HYSTERESIS_PCT: Final = 5
_BATTERY_DEBOUNCE_SAMPLES: Final = 2


class Draining:
    """Tracks whether the node is draining, because of an operator, a low battery or system sleep.

    A ``below_pct`` of 0 disables the battery rule.
    """

    def __init__(self, below_pct: int) -> None:
        self._below_pct = below_pct
        self._ordered = self.sleeping = False
        self._battery = ""
        self._low = False
        self._against = 0  # This counts the consecutive battery samples that contradict the current low-battery state.

    @property
    def reason(self) -> str:
        """The reason why the node is draining, or "" if it is not."""
        return "told to" if self._ordered else "the device is going to sleep" if self.sleeping else self._battery

    def order(self) -> None:
        """Drain at an operator's request."""
        self._ordered = True

    def resume(self) -> None:
        """Resume at an operator's request, regardless of the battery."""
        self._ordered, self._battery = False, ""

    def sample(self, health: Health) -> bool:
        """Update the drain state from a sample's battery level, and return whether `reason` changed."""
        before = self.reason
        self._against = self._against + 1 if self._is_low(health) != self._low else 0
        if self._against >= _BATTERY_DEBOUNCE_SAMPLES:
            self._low, self._against = not self._low, 0
            self._battery = f"battery at {health.battery_pct} %, not on mains" if self._low else ""
        return self.reason != before

    def _is_low(self, health: Health) -> bool:
        if health.battery_pct is None or health.on_ac is not False:
            return False
        return health.battery_pct < self._below_pct + (BATTERY_HYSTERESIS_PCT if self._low and self._below_pct else 0)
