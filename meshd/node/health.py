"""Health samples of this device, every 1.5 s: memory, load, battery, mains, temperature, lag.

`meshd.device` reads the sensors. ``fill`` adds what the daemon alone knows (requests in flight, tokens/s, KV).
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Final

import trio

from meshd import device
from meshd.vocabulary import MB, Health

# --- jam detection ----------------------------------------------------------------------------------------------------
# Is this device too busy, hot, full or empty to be given work? Pure, with hysteresis, so that it does not flicker.
#
# Each cause has a limit to become jammed and a milder one to stop; a cause must hold for two samples in a row to count and all
# must be gone for four. A device that computes all day on all cores is not jammed: the load limit is far above that.

_ENTER_SAMPLES: Final = 2
_LEAVE_SAMPLES: Final = 4


@dataclass(frozen=True, slots=True)
class JamLimits:
    """``(jammed beyond, free again within)`` of each cause."""

    ram_free_share: tuple[float, float] = (0.03, 0.06)
    load_per_core: tuple[float, float] = (8.0, 5.0)
    temp_c: tuple[float, float] = (98.0, 92.0)
    battery_pct: tuple[float, float] = (5.0, 8.0)  # only without mains
    loop_lag_s: tuple[float, float] = (1.0, 0.3)


class JamDetector:
    """Fed each sample, says whether the device is jammed."""

    def __init__(self, cores: int, limits: JamLimits | None = None) -> None:
        self._cores = max(1, cores)
        self._limits = limits or JamLimits()
        self._run = 0  # samples in a row that speak against the present state
        self.jammed = False

    def judge(self, health: Health, loop_lag_s: float) -> bool:
        against = bool(self.causes(health, loop_lag_s)) != self.jammed
        self._run = self._run + 1 if against else 0
        if self._run >= (_LEAVE_SAMPLES if self.jammed else _ENTER_SAMPLES):
            self.jammed, self._run = not self.jammed, 0
        return self.jammed

    def causes(self, health: Health, loop_lag_s: float) -> list[str]:
        """What is beyond its limit: the strict one while jammed, else the wide one."""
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

PERIOD_S: Final = 1.5

_log = logging.getLogger(__name__)


class HealthSampler:
    """Samples until cancelled; ``fill`` completes a sample, ``told`` gets it."""

    def __init__(self, told: Callable[[Health], None], fill: Callable[[Health], Health] | None = None) -> None:
        self._told = told
        self._fill = fill
        self._judge = JamDetector(os.cpu_count() or 1)  # the load is the machine's, so all its cores count

    async def run(self) -> None:
        lag_s = 0.0
        while True:
            try:
                health = await trio.to_thread.run_sync(sample)
            except OSError as error:  # out of descriptors, for one: what was told last is told on until it is too old
                _log.info("the health of this device cannot be read: %s", error)
            else:
                self._take(health, lag_s)
            due = trio.current_time() + PERIOD_S
            await trio.sleep_until(due)
            lag_s = trio.current_time() - due

    def _take(self, health: Health, lag_s: float) -> None:
        if self._fill is not None:
            health = self._fill(health)
        self._told(replace(health, jammed=self._judge.judge(health, lag_s)))


def sample() -> Health:
    """This device as its sensors show it. Runs in a thread: some of them take milliseconds. Raises OSError without its memory."""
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
# Whether this node hands its work over, and why: it was told to, or its battery runs out. Pure.
#
# Off mains and below ``below_pct`` in two samples in a row a node drains; back on mains, or `BACK_PCT` points above, it takes
# work again, so that a charge at the edge does not flicker. Only the crossing counts: a node that was told to resume on a low
# battery serves until it crosses again, and a recovered battery does not end a drain that somebody ordered. A device that knows
# nothing of a battery or of mains never drains for it.

BACK_PCT: Final = 5
_SAMPLES: Final = 2


class Draining:
    """``below_pct`` 0: never for the battery."""

    def __init__(self, below_pct: int) -> None:
        self._below_pct = below_pct
        self._ordered = False
        self._battery = ""
        self._low = False
        self._against = 0  # samples in a row that speak against `_low`

    @property
    def reason(self) -> str:
        """Why it drains; "" while it does not."""
        return "told to" if self._ordered else self._battery

    def order(self) -> None:
        """Somebody wants it to."""
        self._ordered = True

    def resume(self) -> None:
        """Somebody wants it to take work, whatever the battery says."""
        self._ordered, self._battery = False, ""

    def sample(self, health: Health) -> bool:
        """Look at the battery; True when `reason` changed."""
        before = self.reason
        self._against = self._against + 1 if self._is_low(health) != self._low else 0
        if self._against >= _SAMPLES:
            self._low, self._against = not self._low, 0
            self._battery = f"battery at {health.battery_pct} %, not on mains" if self._low else ""
        return self.reason != before

    def _is_low(self, health: Health) -> bool:
        if health.battery_pct is None or health.on_ac is not False:
            return False
        return health.battery_pct < self._below_pct + (BACK_PCT if self._low and self._below_pct else 0)
