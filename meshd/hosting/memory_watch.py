"""Measures the machine's memory, and makes the node follow it as `planning/live_memory.py` decides.

Each measurement updates the ledger's free memory, the engines' ceilings and, once a change has lasted, the capacity.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Iterable
from typing import Final

import trio

from meshd.eventlog import EventLog
from meshd.hosting.lifecycle.hosts import HostTable
from meshd.hosting.replica.replica import NodeMemory
from meshd.inference.engine import Engine, EngineHealth
from meshd.memory_ledger import MemoryLedger
from meshd.models.sizes.offload import PROCESSOR
from meshd.planning.live_memory import (
    EMPTY_RISE_AFTER_S,
    FALL_AFTER_S,
    FLOOR_BYTES,
    RISE_AFTER_S,
    Ceiling,
    EngineUse,
    Growth,
    KillPenalty,
    LastingMemory,
    cache_margin_bytes,
    ceilings,
)
from meshd.status.documents import MemoryReport
from meshd.status.prompts import format_duration
from meshd.system import device, process_tree
from meshd.system.memory_offer import ram_offer
from meshd.system.process_tree import ProcessKind, ProcessTree
from meshd.ticks import TICK_S, next_tick
from meshd.vocabulary import MB

# Memory is measured at the first interval while it is running out, and at the second while there is plenty.
FAST_POLL_S: Final = 0.1
SLOW_POLL_S: Final = 2.0
_IDLE_POLL_S: Final = 8.0  # This interval applies to an idle node, if the memory would last twice as long.
# Listing the processes is expensive. That waits until free memory has changed by this much, or for this long.
_RESCAN_BYTES: Final = 16 * MB
_RESCAN_S: Final = 30.0
_RESCAN_SLACK_DIVISOR: Final = 8  # If memory is ample, the change must also exceed the slack divided by this number.

_log = logging.getLogger(__name__)


class MemoryWatch:
    """Keeps the node within the memory that the machine has free. Run it in a nursery."""

    def __init__(self, log: EventLog, memory: NodeMemory, hosts: HostTable, ledger: MemoryLedger) -> None:
        memory.measure_with(self._measure_for_model)
        self._hosts = hosts
        self._log = log
        self._memory = memory
        self._ledger = ledger
        # A capacity that the owner has set has no offer, and stays as it is.
        self._lasting = LastingMemory(offer.ram) if (offer := hosts.processor.offer) else None
        self._growth = Growth()
        self._penalty = KillPenalty()
        self._machine = device.Memory(0, 0)
        self._tree = ProcessTree()
        self._scanned = -math.inf, 0  # `_tree` was measured at this time, when so many bytes were free.
        self._slack_bytes = 0  # This much was free beyond all margins at the last measurement.
        self._busy_at = trio.current_time()  # A request or a helper was last seen at this time.
        self._sent: dict[Engine, Ceiling] = {}
        self._missing_bytes = 0  # The engines lack this much even without their caches.

    async def run(self) -> None:
        """Measure until cancelled."""
        while True:
            period_s = SLOW_POLL_S
            try:
                period_s = await self._measure()
            except OSError as error:  # File descriptors may have run out, for example.
                _log.info("the memory of this device cannot be read: %s", error)
                self._ledger.measured(math.inf)
            earliest = trio.current_time() + FAST_POLL_S
            with trio.move_on_at(next_tick(period_s)):
                await self._ledger.wanted.wait()
                await trio.sleep_until(earliest)

    async def _measure_for_model(self) -> None:
        """Update the capacity at once for a new model. It falls only if no other model has layers here."""
        if self._lasting is None:
            return
        try:
            await self._scan()
        except OSError:  # `run` reports the error.
            return
        self._follow(rise_after_s=0.0, fall_after_s=FALL_AFTER_S if self._memory.has_layers else 0.0)

    @property
    def evictable_bytes(self) -> int:
        """The memory of the caches, which other programs get when they need it."""
        return _evictable_bytes(engine.health() for engine in self._memory.engines)

    @property
    def warnings(self) -> list[str]:
        found = []
        if left_s := self._penalty.left_s(trio.current_time()):
            found.append(
                f"the system ran out of memory and killed one of this node's processes, so the node leaves"
                f" {self._withheld_bytes // MB} MB more free for another {format_duration(left_s)}"
            )
        if self._missing_bytes:
            found.append(
                f"other programs have left {math.ceil(self._missing_bytes / MB)} MB too little memory for this node's"
                " models, so requests are slower or wait: close some programs"
            )
        return found

    def report(self) -> MemoryReport:
        """Return where the node's memory is, for ``/status``."""
        engines = self._memory.engines
        healths = [engine.health() for engine in engines]
        private_bytes = self._tree.private_bytes
        return MemoryReport(
            daemon_mb=private_bytes[ProcessKind.DAEMON] // MB,
            engines_mb=private_bytes[ProcessKind.ENGINES] // MB,
            tokenizers_mb=private_bytes[ProcessKind.TOKENIZERS] // MB,
            projectors_mb=private_bytes[ProcessKind.PROJECTORS] // MB,
            helpers_mb=private_bytes[ProcessKind.HELPERS] // MB,
            mapped_mb=self._tree.mapped_bytes // MB,
            sessions_mb=sum(health.kv_used_bytes for health in healths) // MB,
            caches_mb=_evictable_bytes(healths) // MB,
            shed_mb=sum(health.shed_bytes for health in healths) // MB,
            workspace_mb=sum(engine.info.workspace_bytes for engine in engines) // MB,
            reserved_mb=sum(each.size_bytes for each in self._ledger.granted) // MB,
            waiting=[each.what for each in self._ledger.waiting],
            withheld_mb=self._withheld_bytes // MB,
            oom_kills=self._penalty.kills,
        )

    @property
    def _withheld_bytes(self) -> int:
        return self._penalty.withheld_bytes(self._machine.total, trio.current_time())

    async def _measure(self) -> float:
        """Apply a new measurement, and return the interval until the next."""
        self._machine = device.memory()
        scanned_at, scanned_bytes = self._scanned
        noise_bytes = max(_RESCAN_BYTES, self._slack_bytes // _RESCAN_SLACK_DIVISOR)
        is_stale = abs(self._machine.free - scanned_bytes) >= noise_bytes or self._sent.keys() - self._memory.engines
        if is_stale or trio.current_time() >= scanned_at + _RESCAN_S:
            await self._scan()
        rise_after_s = RISE_AFTER_S if self._memory.has_layers else EMPTY_RISE_AFTER_S
        self._follow(rise_after_s=rise_after_s, fall_after_s=FALL_AFTER_S)
        return self._hand_out(self._machine, self._memory.engines)

    def _hand_out(self, machine: device.Memory, engines: list[Engine]) -> float:
        """Give the free memory to the ledger and the engines, and return how long that may go unchecked."""
        healths = [engine.health() for engine in engines]
        uses = list(map(_use_of, engines, healths))
        evictable_bytes = _evictable_bytes(healths)
        offered_bytes = ram_offer(machine)
        spare_bytes = offered_bytes - FLOOR_BYTES - self._withheld_bytes
        self._ledger.measured(
            spare_bytes,
            evictable_bytes=evictable_bytes - sum(health.shed_bytes for health in healths),
            helper_bytes=self._tree.private_bytes[ProcessKind.HELPERS],
        )
        spare_bytes -= self._ledger.owed_bytes
        others_bytes = (
            machine.total - machine.free - sum(each.resident_bytes - each.overcharged_bytes for each in healths)
        )
        growth_bytes = self._growth.see(others_bytes, trio.current_time())
        # macOS offers more than is free, by compressing other programs' memory. Cached chats get none of that.
        margin_bytes = self._margin_bytes(engines) + growth_bytes + offered_bytes - machine.free
        self._limit(engines, uses, spare_bytes, margin_bytes)
        shed_bytes = sum(health.forced_shed_bytes for health in healths)
        self._missing_bytes = max(0, shed_bytes - spare_bytes - evictable_bytes) if engines else 0
        self._slack_bytes = spare_bytes - margin_bytes
        # Until the next measurement, a program may take a margin's worth of memory in every second.
        ample_s = self._slack_bytes / cache_margin_bytes(machine.total)
        if any(use.is_busy for use in uses) or self._ledger.granted:
            self._busy_at = trio.current_time()
        if min(ample_s, trio.current_time() - self._busy_at) > 2 * _IDLE_POLL_S:
            return _IDLE_POLL_S
        if not engines or ample_s > 2 * SLOW_POLL_S:
            return SLOW_POLL_S
        return FAST_POLL_S if ample_s < 1 and growth_bytes >= _RESCAN_BYTES else TICK_S

    def _margin_bytes(self, engines: list[Engine]) -> int:
        """Return the memory that the caches leave free for other programs, for forward passes and for reservations."""
        # The OS would evict mapped weights for a cached chat. Whoever sets a capacity may want them to exceed the memory.
        mapped_bytes = self._tree.mapped_bytes if self._lasting else 0
        workspace_bytes = sum(engine.info.workspace_bytes for engine in engines)
        return cache_margin_bytes(self._machine.total) + mapped_bytes + workspace_bytes + self._ledger.wanted_bytes

    async def _scan(self) -> None:
        """Measure the node's processes, and learn from an OOM kill of one of them."""
        before = self._tree
        self._tree = await trio.to_thread.run_sync(process_tree.measure)
        self._machine = device.memory()
        self._scanned = trio.current_time(), self._machine.free
        if self._tree.oom_kills > before.oom_kills and before.children - self._tree.children:
            self._penalty.note_kill(trio.current_time())
            self._log.emit("memory", level="warning", text=self.warnings[0], oom_kills=self._penalty.kills)

    def _follow(self, *, rise_after_s: float, fall_after_s: float) -> None:
        """Change an automatic capacity, if the memory that the machine offers has changed for long enough."""
        if self._lasting is None:
            return
        # The node's processes and the free memory must be from one moment, or a load would count as another program.
        machine = device.Memory(self._scanned[1] + self._tree.children_bytes, self._machine.total)
        offered_bytes = max(0, ram_offer(machine) - self._withheld_bytes)
        before_bytes = self._lasting.size_bytes
        size_bytes = self._lasting.see(
            offered_bytes, trio.current_time(), rise_after_s=rise_after_s, fall_after_s=fall_after_s
        )
        if size_bytes > before_bytes or (size_bytes < before_bytes and self._may_fall(before_bytes - size_bytes)):
            self._lasting.adopt(size_bytes)
            text = f"the memory for this node has changed from {before_bytes // MB} to {size_bytes // MB} MB"
            self._log.emit("memory", text=text, from_mb=before_bytes // MB, to_mb=size_bytes // MB)
            self._memory.set_ram(size_bytes)
            self._hosts.note_ram(size_bytes)

    def _may_fall(self, size_bytes: int) -> bool:
        # Some kernels do not list a process's children, whose memory would then count as other programs'.
        sees_own_memory = bool(self._tree.children) or not self._memory.has_layers
        return sees_own_memory and self._memory.can_lose(size_bytes)

    def _limit(self, engines: list[Engine], uses: list[EngineUse], spare_bytes: int, margin_bytes: int) -> None:
        self._sent = {engine: ceiling for engine, ceiling in self._sent.items() if engine in engines}
        for engine, use, ceiling in zip(engines, uses, ceilings(uses, spare_bytes, margin_bytes), strict=True):
            if engine not in self._sent or ceiling.differs_from(self._sent[engine], use.resident_bytes):
                self._sent[engine] = ceiling
                engine.set_ceiling(ceiling)


def _evictable_bytes(healths: Iterable[EngineHealth]) -> int:
    return sum(max(0, health.evictable_bytes - health.overcharged_bytes) for health in healths)


def _use_of(engine: Engine, health: EngineHealth) -> EngineUse:
    sheddable_bytes = max(0, engine.info.sheddable_bytes - health.shed_bytes)
    is_on_gpu = any(share.device != PROCESSOR for share in engine.info.placement)
    return EngineUse(health.resident_bytes, health.evictable_bytes, sheddable_bytes, health.sessions > 0, is_on_gpu)
