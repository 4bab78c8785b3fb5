"""The yield service, which monitors other programs and system sleep, and signals when this node should yield.

It moves no work itself. While other programs need the device, the node reports ``yielding``, and entry nodes use its
layers only if no other node has them. Yielding therefore never fails a request, and several nodes can yield at once.
Before system sleep, the node drains.
"""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from dataclasses import replace
from typing import Final

import trio

from meshd.errors import LocalError
from meshd.eventlog import EventLog
from meshd.node.yielding.policy import DeviceUsage, OwnerNeed, YieldPolicy, is_ample
from meshd.node.yielding.power import PowerManager
from meshd.node.yielding.usage import UsageMeter, process_table
from meshd.signals import Signal
from meshd.ticks import tick

# Other programs' resource usage and this node's activity are sampled at this interval.
SAMPLE_S: Final = 0.5
# While the whole device is idle, only its totals are read that often, and its processes at this interval.
IDLE_SCAN_S: Final = 15.0
# Before the device sleeps, requests get this long to move to other nodes. logind delays sleep for only 5 s.
HAND_OVER_S: Final = 4.0
# If the node is still running this long after a sleep notification, it has missed the wake notification.
MISSED_WAKE_TIMEOUT_S: Final = 60.0
LINGER_S: Final = 30.0  # The device stays awake this long after a request, to cover the gaps in a conversation.
# After a power management call fails, it is retried after this long.
RETRY_S: Final = 60.0

_log = logging.getLogger(__name__)


def power_manager() -> PowerManager:
    """Return this system's `PowerManager`. The modules are imported here, since each loads only on its own system."""
    if sys.platform == "win32":
        from meshd.node.yielding.windows import WindowsPower as Manager  # noqa: PLC0415 - The module is platform-specific.
    elif sys.platform == "darwin":
        from meshd.node.yielding.macos import MacPower as Manager  # noqa: PLC0415 - The module is platform-specific.
    else:
        from meshd.node.yielding.logind import Logind as Manager  # noqa: PLC0415 - The module is platform-specific.
    return Manager()


class YieldService:
    """Monitors other programs' resource use and system sleep.

    ``changed`` is emitted when `needs` or ``sleeping`` changes. ``computing`` returns whether any request is using this
    node. ``evictable_bytes`` returns the size of the node's caches, which count as free because it returns them on demand.
    """

    def __init__(self, log: EventLog, computing: Callable[[], bool], evictable_bytes: Callable[[], int] = int) -> None:
        self._evictable_bytes = evictable_bytes
        self._log, self._computing = log, computing
        self.changed: Signal[[]] = Signal()
        self.needs: tuple[OwnerNeed, ...] = ()
        self.sleeping = False
        self._asleep_until = 0.0
        self._problems: dict[str, str] = {}

    @property
    def reason(self) -> str:
        """The reason why the node is yielding, or "" if it is not."""
        return f"other programs need the {' and the '.join(self.needs)}" if self.needs else ""

    @property
    def warnings(self) -> list[str]:
        return [f"this node cannot {what}: {why}" for what, why in self._problems.items() if why]

    async def run(self) -> None:
        """Monitor resource usage and system sleep until cancelled."""
        power = power_manager()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.watch_sleep, power)
            nursery.start_soon(self.stay_awake, power)
            await self.watch_programs(UsageMeter(process_table()))

    async def watch_programs(self, meter: UsageMeter) -> None:
        policy = YieldPolicy(trio.current_time())
        while True:
            now = trio.current_time()
            usage = None
            try:
                usage = await trio.to_thread.run_sync(meter.sample, now)
                cached = min(self._evictable_bytes(), usage.own_bytes)
                usage = replace(usage, free_bytes=usage.free_bytes + cached, own_bytes=usage.own_bytes - cached)
                policy.see(usage, now)
            except OSError as error:  # For example, file descriptors may have run out.
                _log.info("the use of this device cannot be read: %s", error)
            self._problems["see whether other programs need the CPU"] = meter.trouble
            if policy.needs != self.needs:
                self.needs = policy.needs
                text = f"is yielding: {self.reason}" if self.needs else "accepts requests again"
                self._log.emit("yield", text=text, needs=list(map(str, self.needs)))
                self.changed.emit()
            if self.sleeping and now >= self._asleep_until:
                self._set_sleeping(False)
            await trio.sleep(SAMPLE_S)
            if usage is not None and is_ample(usage.others_share, usage.free_bytes, usage.total_bytes):
                await self._wait_while_idle(meter, policy, usage)

    async def _wait_while_idle(self, meter: UsageMeter, policy: YieldPolicy, usage: DeviceUsage) -> None:
        """Repeat the low ``usage`` to the policy, until the node or the device gets busy or the next scan is due."""
        with trio.move_on_after(IDLE_SCAN_S):
            while not (self.needs or self.sleeping or self._computing()) and meter.is_device_idle(trio.current_time()):
                policy.see(usage, trio.current_time())
                await tick(SAMPLE_S)

    async def watch_sleep(self, power: PowerManager) -> None:
        what = "hand over before the device sleeps"

        async def on_sleep(sleeping: bool) -> None:
            self._problems[what] = ""
            self._set_sleeping(sleeping)
            with trio.move_on_after(HAND_OVER_S):
                while sleeping:
                    await trio.sleep(0.1)  # Wait at least once, so that the drain announcement is sent to peers.
                    if not self._computing():
                        break

        while True:
            try:
                await power.watch(on_sleep)
            except LocalError as error:
                self._problems[what] = error.message
            self._set_sleeping(False)
            await trio.sleep(RETRY_S)

    def _set_sleeping(self, sleeping: bool) -> None:
        if sleeping != self.sleeping:
            self.sleeping, self._asleep_until = sleeping, trio.current_time() + MISSED_WAKE_TIMEOUT_S
            self.changed.emit()

    async def stay_awake(self, power: PowerManager) -> None:
        what = "keep the device awake"
        while True:
            while not self._computing():
                await tick(SAMPLE_S)
            try:
                async with power.awake():
                    self._problems[what] = ""
                    with trio.move_on_after(LINGER_S) as lingering:
                        while True:
                            await tick(SAMPLE_S)
                            if self._computing():
                                lingering.deadline = trio.current_time() + LINGER_S
            except LocalError as error:
                self._problems[what] = error.message
                await trio.sleep(RETRY_S)
