"""Prepares and advertises this node's spares, which are fallback layers that can run from disk.

The service follows the plan from `planning/spare_plan.py`. A spare is announced, fetched and verified. It then becomes
an engine of the served model, which routes and KV replication use like the in-memory engine. Only a node that holds
layers of the model keeps spares, because they share that engine's KV cache memory.

The background scheduler decides when a spare is fetched and verified. A large spare whose files are stored is verified
early, while the peer that it will protect is still fetching its layers. Times are monotonic seconds.
"""

from __future__ import annotations

import contextlib
import itertools
import math
from collections.abc import Awaitable, Callable, Collection, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

import trio

from meshd.background_policy import BackgroundJob
from meshd.chain.entry.replicas import spared
from meshd.chain.replication.service import HANDOVER_TIMEOUT_S, SPARE_ANNOUNCE_S
from meshd.directory import Directory, Roster
from meshd.errors import Busy, MeshdError
from meshd.eventlog import EventLog
from meshd.hosting.spares.disk_speed import disk_bytes_per_s
from meshd.hosting.spares.spare_store import DiskUse, SpareStore
from meshd.hosting.wakeup import on_route_change
from meshd.inference.engine import Engine
from meshd.inference.engines import disk_working_bytes
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import Loader
from meshd.memory_ledger import MemoryNeed, ledger
from meshd.models.storage.store import LocalModel
from meshd.planning.footprint import Sizes
from meshd.planning.layout import working
from meshd.planning.spare_plan import (
    SpareNode,
    disks_have_all,
    lacking_a_replica,
    lacks_space,
    layers_without_spare,
    plan_spares,
    slowest_bytes_per_s,
    spare_nodes,
    startup_read_bytes,
)
from meshd.status.coverage import absent, format_ranges, missing
from meshd.ticks import Rounds
from meshd.vocabulary import FIRST_SPARE_GENERATION, MAX_SPARES, MB, LayerRange, NoSpare, SpareDisk

# While the room needs fallback layers on disk (spares), the service checks the disk and the plan at this interval.
POLL_S: Final = 1.0
IDLE_POLL_S: Final = 60.0  # This interval applies while the spares match the plan and nothing changes.
# The plan must be unchanged for this long before this node prepares fallback layers, because it changes often while
# nodes are joining.
SETTLE_S: Final = 3.0
# Fallback layers that a new replica has made unnecessary are kept for this long, in case that replica leaves again.
UNNEEDED_S: Final = 30.0
# Smaller spares are verified within seconds, so they gain nothing from an early start.
MIN_EARLY_BYTES: Final = 1024 * MB
# An early spare stays hidden for at most this long while the holder of its layers awaits admission.
_ADMISSION_WAIT_S: Final = 60.0
RETRY_S: Final = (5.0, 1800.0)  # These are the initial and maximum delays of the exponential backoff after a failure.
# If the disk has space, the files of fallback layers are kept for this long after they were last needed.
FILE_RETENTION_S: Final = 600.0
# Before reloading, a node waits this long for a temporary engine that serves its layers from disk in the meantime.
# The time for that engine's reads (`startup_read_bytes`) is added.
TEMPORARY_ENGINE_TIMEOUT_S: Final = 60.0


class _Spare:
    """A range of fallback layers that this node keeps on disk or is preparing. ``engine`` is set once it is verified."""

    def __init__(self, layers: LayerRange, *, is_early: bool = False) -> None:
        self.layers = layers
        # An early spare is not advertised. Otherwise a model that is still loading would run from disk without consent.
        self.is_early = is_early
        self.engine: Engine | None = None
        self.needed_at = trio.current_time()  # This is the last time that the plan included this spare.
        self.awake_until = -math.inf
        self._taking: trio.CancelScope | None = None

    @property
    def is_being_prepared(self) -> bool:
        return self._taking is not None

    def note_needed(self) -> None:
        self.needed_at = trio.current_time()

    def stay_awake(self, seconds: float) -> None:
        self.note_needed()
        self.awake_until = self.needed_at + seconds

    def announce(self) -> None:
        self.is_early = False

    def set_engine(self, engine: Engine | None) -> None:
        self.engine = engine

    def begin(self, nursery: trio.Nursery, take: Callable[[_Spare], Awaitable[None]]) -> None:
        """Start ``take``, which fetches and verifies these layers, as a background task that `cancel` can stop."""
        scope = self._taking = trio.CancelScope()

        async def run() -> None:
            with scope:
                await take(self)
            self._taking = None

        nursery.start_soon(run)

    def cancel(self) -> None:
        if self._taking is not None:
            self._taking.cancel()


@dataclass(slots=True)
class _Backoff:
    """The exponential backoff after a failure. No fallback layers are prepared before the time ``until``."""

    until: float = -math.inf
    next_s: float = RETRY_S[0]

    def begin(self, now: float) -> None:
        self.until = now + self.next_s
        self.next_s = min(2 * self.next_s, RETRY_S[1])


class SpareService:
    """Fetches, verifies and advertises this node's spares: fallback layers of one model that can run from disk.

    Run it in a nursery. ``load`` starts and verifies a disk-backed engine. ``takes_part`` returns whether this node has
    layers of the model in memory, or is about to reload them.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        *,
        local: LocalModel,
        served: ServedModel,
        store: SpareStore,
        load: Loader,
        takes_part: Callable[[], bool],
    ) -> None:
        self._roster = roster
        self._log = log
        self._local = local
        self._served = served
        self._store = store
        self._load = load
        self._takes_part = takes_part
        self._sizes = Sizes(local.spec, local.stride)
        self._generations = itertools.count(FIRST_SPARE_GENERATION)
        self._spares: dict[LayerRange, _Spare] = {}
        self._disk: SpareDisk | None = None
        self._bytes_per_s: float | None = None  # This is the disk's read speed, once measured.
        self._pause = _Backoff()  # This backoff applies after any failure.
        self._broken_until = -math.inf  # After an engine failure, stored layers are not offered until this time.
        # These layers need an on-disk fallback, but the plan assigns them to no node.
        self._unspared: list[LayerRange] = []
        self._stored = list(served.stored)
        self._no_spare = ""
        self.warnings: list[str] = []
        self._evicted_at = -math.inf  # This is when the last eviction finished, or infinity while one is running.
        self._planned: list[LayerRange] = []  # The plan assigns these layer ranges to this node as on-disk fallbacks.
        # These are the inputs that produced `_planned`.
        self._planned_for: tuple[Sequence[SpareNode], bool] = (), False
        self._planned_at = trio.current_time()  # This is when `_planned` last changed.
        self._changed_at = trio.current_time()  # This is when a spare was last added or dropped.
        self._rounds = Rounds(
            IDLE_POLL_S, inputs=lambda: (roster.directory.announced, takes_part()), is_busy=self._is_busy
        )
        on_route_change(roster, self._rounds.wake)
        served.store_changed.subscribe(self._rounds.wake)

    @property
    def needed(self) -> list[LayerRange]:
        """The layer ranges that must run from this node's disk, because some of their layers are in no node's memory."""
        return [layers for layers, spare in self._spares.items() if self._is_awaited(spare)]

    async def run(self) -> None:
        """Keep this node's on-disk fallback layers (spares) in line with the plan, until cancelled."""
        self._roster.changed.subscribe(self._stand_by)
        try:
            async with trio.open_nursery() as nursery:
                while True:
                    # Store errors are ignored here, because other services report them.
                    with contextlib.suppress(MeshdError):
                        await self._turn(nursery)
                    await self._rounds.wait(POLL_S)
        finally:
            engines = _engines(self._spares.values())
            self._spares.clear()
            self._served.take_spares((), (), None)
            self._served.take_stored(())
            with trio.CancelScope(shield=True):
                for engine in engines:
                    await engine.aclose()

    async def cover(self, layers: LayerRange) -> Engine | None:
        """Start a temporary engine that serves this node's ``layers`` from disk during a reload.

        Return None if the room does not need one, or if it cannot be started.
        """
        if not (self._needs_cover(layers) and self._has_place(layers) and self._store.enabled):
            return None
        spare = _Spare(layers)
        await self._start_cover(spare)
        if spare.engine is None:
            return None
        # Give up if, while the engine was starting, the same layers were added as an on-disk fallback or the limit on
        # fallbacks was reached.
        if not self._has_place(layers):
            await spare.engine.aclose()
            return None
        spare.stay_awake(SPARE_ANNOUNCE_S + HANDOVER_TIMEOUT_S)
        self._spares[layers] = spare
        self._stand_by(self._roster.directory)
        self._show()
        return spare.engine

    def lacks_cover(self, layers: LayerRange) -> bool:
        """Return whether a reload would need a temporary engine for ``layers``, and `cover` could not start one."""
        can_start = self._has_place(layers) and not self._obstacle(layers) and self._has_memory_for_cover(layers)
        return not can_start and self._needs_cover(layers)

    def ranges_during_reload(self, layers: LayerRange) -> list[LayerRange]:
        """Return the ranges that may have to run from this disk while the node reloads its ``layers``."""
        return [*self._spares, *([layers] if self._needs_cover(layers) and self._has_place(layers) else ())]

    def _needs_cover(self, layers: LayerRange) -> bool:
        """Return whether the room can serve requests now, but could not without this node's ``layers`` in memory."""
        directory, spec = self._roster.directory, self._local.spec
        others = [member for member in directory.holders(spec.digest) if member.node_id != directory.self_id]
        ranges = [*filter(None, (member.advert.offer.layers for member in others)), *spared(directory, spec.digest)]
        return bool(missing(ranges, layers)) and not missing([*ranges, layers], spec.whole)

    def _has_place(self, layers: LayerRange) -> bool:
        return layers not in self._spares and len(self._spares) < MAX_SPARES

    def _has_memory_for_cover(self, layers: LayerRange) -> bool:
        # The reload itself may be what frees memory, so it waits only for the eviction of caches.
        return self._memory_need(layers).size_bytes <= ledger().obtainable_bytes

    # --- decisions ----------------------------------------------------------------------------------------------------

    async def _turn(self, nursery: trio.Nursery) -> None:
        await self._close_dead_engines()
        use = await self._store.measure()
        # Replicated KV caches may use the space that spares leave free, and must not displace them.
        spill_bytes = sum(engine.health().spill_bytes for engine in self._served.engines)
        use = replace(use, left_bytes=use.left_bytes + spill_bytes)
        whole = self._local.spec.whole
        if self._served.stage.layers != whole and not self._is_last(whole):
            await self._store.note_pooled()
        self._offer_stored(use)
        await self._offer_disk(use)
        # The previous plan has been in force until now, however long ago the last round was.
        for layers in self._spares.keys() & self._planned:
            self._spares[layers].note_needed()
        planned = self._plan()
        if not planned:
            self._begin_early(use, nursery)
        for spare in list(self._spares.values()):
            if why := self._why_drop(spare, planned, use):
                await self._drop(spare, why)
        self._begin(planned, use, nursery)
        if self._is_eviction_due(use):
            self._evicted_at = math.inf
            nursery.start_soon(self._evict, list(self._spares))
        self._explain(use)
        self._show()

    def _is_busy(self) -> bool:
        """Return whether a spare has yet to be started, replaced or dropped, or a backoff is about to end."""
        all_run = all(spare.engine and spare.engine.health().alive for spare in self._spares.values())
        is_retry_due = any(abs(at - trio.current_time()) <= POLL_S for at in (self._pause.until, self._broken_until))
        return not all_run or is_retry_due or self._spares.keys() != set(self._planned)

    def _is_eviction_due(self, use: DiskUse) -> bool:
        """Return whether it is time to try deleting the files of fallback layers that are no longer needed."""
        now = trio.current_time()
        if self._store.exceeds_disk_limit(use):
            return self._evicted_at < self._changed_at or now >= self._evicted_at + IDLE_POLL_S
        return use.spare_bytes > 0 and now >= max(self._changed_at, self._evicted_at) + FILE_RETENTION_S

    def _is_needed(self) -> bool:
        """Return whether some layer has no second replica, and this node could keep a fallback for it on disk."""
        if not self._store.enabled or self._served.engine is None or not self._takes_part():
            return False
        nodes = spare_nodes(self._roster.directory, self._local.spec.digest)
        return bool(lacking_a_replica(nodes, self._local.spec.num_layers, self._roster.self_id))

    async def _offer_disk(self, use: DiskUse) -> None:
        """Measure the disk's speed and free space for the advertisement, if the room needs fallback layers on disk."""
        if not self._is_needed() or trio.current_time() < self._pause.until:
            self._disk = None
        elif not self._is_taking():
            # Measure only while no download is running. Partial files count as neither free space nor stored layers, so
            # the result would be too low.
            self._bytes_per_s = await disk_bytes_per_s(self._local)
            mb_per_s = int(self._bytes_per_s / MB)
            self._disk = SpareDisk(self._store.space_mb(use), mb_per_s, maps_tables=True) if mb_per_s else None

    def _offer_stored(self, use: DiskUse) -> None:
        """Advertise the stored layers that could run from this disk.

        Layers that could not are left out, because requests would wait for them in vain.
        """
        now = trio.current_time()
        stored = self._store.offered(use) if now >= self._broken_until else []
        lost = absent(stored, [*self._held(), *self._spares, *spared(self._roster.directory, self._local.spec.digest)])
        has_place = len(self._spares) < MAX_SPARES
        unrecoverable = [part for part in lost if self._obstacle(part) or not has_place]
        self._stored = absent(stored, unrecoverable) if self._served.engine else stored
        self._show()

    def _obstacle(self, layers: LayerRange) -> NoSpare | None:
        """Return the reason why ``layers`` cannot run from this disk, or None."""
        if not self._store.enabled:
            return NoSpare.OFF
        if not self._store.can_run:
            return NoSpare.FORMAT
        if self._bytes_per_s is not None and self._bytes_per_s < slowest_bytes_per_s(self._local.spec, layers):
            return NoSpare.SLOW
        return None

    def _explain(self, use: DiskUse) -> None:
        """Record and log why this node keeps no on-disk fallback for layers that only one other node holds."""
        wanted = [layers for layers in self._unspared if not self._is_last(layers)]
        reason = None
        words = ""
        if wanted and self._served.engine is not None:
            may_add = self._disk is not None and len(self._spares) < MAX_SPARES
            reason = NoSpare.FAILED if trio.current_time() < self._pause.until else self._obstacle(wanted[0])
            if (
                reason is None
                and may_add
                and lacks_space(self._sizes, self._planned_for[0], self._roster.self_id, wanted)
            ):
                reason, words = self._store.shortage(use)
        what = f"layers {format_ranges(wanted)} of {self._local.spec.name}"
        self.warnings = [f"{what} have no spare here: {words}"] if words else []
        if words and reason != self._no_spare:
            self._emit(wanted[0], "failed", f"have no spare here: {words}", "warning")
        self._no_spare = reason or ""

    def _plan(self) -> list[LayerRange]:
        directory = self._roster.directory
        nodes = spare_nodes(directory, self._local.spec.digest)
        may_fill = self._served.overflows or disks_have_all(nodes, self._local.spec.whole)
        fill_gaps = may_fill and not any(member.advert.offer.loading for member in working(directory))
        if (nodes, fill_gaps) == self._planned_for:
            return self._planned
        plan = plan_spares(self._sizes, nodes, fill_gaps=fill_gaps)
        planned = plan.get(self._roster.self_id, [])
        self._unspared = layers_without_spare(self._sizes, nodes, plan, self._roster.self_id)
        if set(planned) != set(self._planned):
            self._planned_at = trio.current_time()
        self._planned = planned
        self._planned_for = nodes, fill_gaps
        return planned

    def _why_drop(self, spare: _Spare, planned: Collection[LayerRange], use: DiskUse) -> str:
        now = trio.current_time()
        if spare.layers in planned or self._has_brief_outage():
            spare.note_needed()
        if spare.engine is not None and not use.has(spare.layers):
            return "its files were deleted to free disk space"
        if spare.engine is not None and spare.engine.health().sessions:
            return ""
        if not self._takes_part():
            # The requests that still finish on this node's own layers may need the spare for a failover.
            is_needed = (own := self._served.engine) is not None and own.health().sessions > 0
            return "" if is_needed and spare.engine is not None else "this node has left the model"
        if self._store.exceeds_disk_limit(use) and not self._is_awaited(spare):
            return "the disk is needed"
        is_unneeded = now >= spare.needed_at + (UNNEEDED_S if spare.engine else SETTLE_S)
        return "it is no longer needed" if is_unneeded else ""

    def _begin(self, planned: Sequence[LayerRange], use: DiskUse, nursery: trio.Nursery) -> None:
        """Announce newly planned on-disk fallback layers (spares), then fetch and verify them one range at a time.

        A range starts immediately if its files are already stored and some of its layers are in no node's memory.
        """
        now = trio.current_time()
        is_settled = self._disk is not None and now >= self._planned_at + SETTLE_S and not self._has_brief_outage()
        may_hurry = self._takes_part() and now >= self._broken_until
        held = [node.held for node in self._planned_for[0] if node.held]
        for layers in planned:
            is_urgent = may_hurry and bool(missing(held, layers)) and use.has(layers) and not self._obstacle(layers)
            if (is_urgent or is_settled) and layers not in self._spares and len(self._spares) < MAX_SPARES:
                self._spares[layers] = _Spare(layers)
                self._changed_at = now
            spare = self._spares.get(layers)
            is_admitting = self._is_last(layers) and not missing(held, layers)
            if spare is not None and not (is_admitting and now < self._planned_at + _ADMISSION_WAIT_S):
                spare.announce()
            has_its_turn = is_urgent or (not self._is_taking() and now >= self._pause.until)
            if spare is not None and spare.engine is None and not spare.is_being_prepared and has_its_turn:
                spare.begin(nursery, self._take)

    def _begin_early(self, use: DiskUse, nursery: trio.Nursery) -> None:
        """Verify the stored spares that the plan will assign to this node once its peers have loaded their layers.

        That takes a minute for 7 GB, which would otherwise slow the first responses and leave them unprotected.
        """
        loads = [load for peer in self._roster.directory.peers if (load := peer.advert.offer.loading)]
        if not loads or self._disk is None:
            return
        is_fetching = any(load.stage == "fetching" for load in loads)
        loaded = [replace(node, held=node.held or node.loading) for node in self._planned_for[0]]
        for layers in plan_spares(self._sizes, loaded).get(self._roster.self_id, []):
            is_worthwhile = is_fetching and use.has(layers) and self._local.spec.stored_bytes(layers) >= MIN_EARLY_BYTES
            if layers in self._spares:
                self._spares[layers].note_needed()
            elif is_worthwhile and not self._is_taking() and len(self._spares) < MAX_SPARES:
                self._spares[layers] = _Spare(layers, is_early=True)
                self._spares[layers].begin(nursery, self._take)

    def _is_awaited(self, spare: _Spare) -> bool:
        """Return whether requests depend on this spare."""
        return not spare.is_early and self._is_last(spare.layers)

    def _has_brief_outage(self) -> bool:
        """Return whether a peer may be missing from the plan only because of a brief network outage."""
        return any(member.awaited for member in self._roster.directory.peers)

    def _is_taking(self) -> bool:
        return any(spare.is_being_prepared for spare in self._spares.values())

    def _is_last(self, layers: LayerRange) -> bool:
        """Return whether any of these layers is missing from the memory of all nodes."""
        return bool(missing(self._held(), layers))

    def _held(self) -> list[LayerRange]:
        holders = self._roster.directory.holders(self._local.spec.digest)
        return [held for member in holders if (held := member.advert.offer.layers)]

    # --- actions ------------------------------------------------------------------------------------------------------

    async def _take(self, spare: _Spare) -> None:
        is_awaited = partial(self._is_awaited, spare)
        turn = partial(self._served.background.turn, is_awaited=is_awaited)
        try:
            await self._store.fetch(spare.layers, partial(turn, BackgroundJob.SPARE_FETCH))
        except MeshdError as error:
            self._failed(spare, error.message)
        else:
            async with turn(BackgroundJob.SPARE_START):
                await self._start(spare, is_urgent=is_awaited)
        self._show()

    def _memory_need(self, layers: LayerRange) -> MemoryNeed:
        spec = self._local.spec
        return MemoryNeed(f"starting the spare of layers {layers} of {spec.name}", disk_working_bytes(spec))

    async def _start(self, spare: _Spare, *, is_urgent: Callable[[], bool] = lambda: False) -> None:
        """Start and verify a spare's engine, once the machine has memory for it or the start ``is_urgent``."""
        try:
            await ledger().wait_for(self._memory_need(spare.layers), is_urgent=is_urgent)
        except Busy as error:
            self._failed(spare, error.message)
            return
        try:
            spare.set_engine(await self._load(spare.layers, next(self._generations), lambda _stage, _share: None))
        except MeshdError as error:
            self._on_engine_failure(spare, error.message)
        else:
            self._emit(spare.layers, "ready", "are a spare on this node's disk")

    async def _start_cover(self, spare: _Spare) -> None:
        if not self._has_memory_for_cover(spare.layers):
            self._emit_uncovered(spare, "the device has too little free memory")
            return
        bytes_per_s = 0.0
        with trio.move_on_after(TEMPORARY_ENGINE_TIMEOUT_S) as timing:
            bytes_per_s = await disk_bytes_per_s(self._local)
        least_bytes_per_s = slowest_bytes_per_s(self._local.spec, spare.layers)
        if bytes_per_s >= least_bytes_per_s:
            limit_s = TEMPORARY_ENGINE_TIMEOUT_S + startup_read_bytes(self._local.spec, spare.layers) / bytes_per_s
            with trio.move_on_after(limit_s) as waiting:
                await self._start(spare)
            if waiting.cancelled_caught:
                self._emit_uncovered(spare, f"they were not ready in {limit_s:.0f} s")
        elif timing.cancelled_caught:
            self._emit_uncovered(spare, f"the disk's speed was not measured in {TEMPORARY_ENGINE_TIMEOUT_S:.0f} s")
        elif not bytes_per_s:
            self._emit_uncovered(spare, "they cannot run from this disk")
        else:
            speeds = f"{bytes_per_s / MB:.0f} MB/s, and they need {math.ceil(least_bytes_per_s / MB)}"
            self._emit_uncovered(spare, f"the disk is too slow: it reads {speeds}")

    def _emit_uncovered(self, spare: _Spare, why: str) -> None:
        self._emit(spare.layers, "failed", f"have no spare while this node reloads: {why}", "warning")

    def _failed(self, spare: _Spare, why: str) -> None:
        """Log that a range of fallback layers could not be prepared, and back off.

        The range is given up so that another node can prepare it, unless no in-memory replica is left from which that
        node could fetch it.
        """
        self._pause.begin(trio.current_time())
        self._disk = None
        if not self._is_awaited(spare):
            self._spares.pop(spare.layers, None)
        self._emit(spare.layers, "failed", f"cannot be a spare here: {why}", "warning")

    def _on_engine_failure(self, spare: _Spare, why: str) -> None:
        """Handle a failed disk-backed engine: stop advertising the stored layers, so that no request waits for them."""
        self._failed(spare, why)
        self._broken_until = self._pause.until
        self._stored = []

    async def _evict(self, but: Sequence[LayerRange]) -> None:
        with contextlib.suppress(MeshdError):  # Store errors are ignored here, because other services report them.
            await self._store.evict(but)
        self._evicted_at = trio.current_time()

    async def _close_dead_engines(self) -> None:
        for spare in list(self._spares.values()):
            if (engine := spare.engine) is not None and not (health := engine.health()).alive:
                spare.set_engine(None)
                self._on_engine_failure(spare, health.reason or "the engine worker died")
                self._show()
                await engine.aclose()

    async def _drop(self, spare: _Spare, why: str) -> None:
        self._spares.pop(spare.layers, None)
        self._changed_at = trio.current_time()
        # The plan may still include these layers, so restart its settling delay to avoid adding them back at once.
        self._planned_at = self._changed_at
        self._show()
        spare.cancel()
        if spare.engine is not None:
            self._emit(spare.layers, "dropped", f"are no longer a spare here: {why}")
            await spare.engine.aclose()

    def _stand_by(self, directory: Directory) -> None:
        """Allow the disk-backed engines to sleep while idle, except those that the room needs to serve requests."""
        # A spare that wakes takes KV memory from the responses that a draining node is still finishing.
        has_sessions = self._served.engine is not None and self._served.engine.health().sessions > 0
        draining = (peer for peer in directory.peers if peer.is_draining and peer.is_present and has_sessions)
        finishing = [layers for peer in draining if (layers := peer.advert.offer.layers)]
        # A peer may be too full for this node's probe, with a chat that needs this node's memory to finish.
        unprobed = (peer.advert.offer for peer in directory.peers if peer.admitted is None and peer.is_available)
        pending = [offer.layers for offer in unprobed if offer.layers and offer.digest == self._local.spec.digest]
        for spare in self._spares.values():
            if spare.engine is not None:
                is_lost = bool(missing([*self._held(), *finishing, *pending], spare.layers))
                is_awaited = self._is_awaited(spare) and is_lost
                is_needed = is_awaited or trio.current_time() < spare.awake_until
                spare.engine.stand_by(not is_needed)

    def _show(self) -> None:
        before = self._served.offers()
        announced = [spare for spare in self._spares.values() if not spare.is_early]
        coming = [spare.layers for spare in announced if spare.engine is None]
        self._served.take_spares(_engines(announced), coming, self._disk)
        self._served.take_stored(self._stored, self._no_spare)
        self._served.allow_spares(allowed=self._store.enabled and self._store.can_run)
        if self._served.offers() != before:
            self._served.changed.emit()

    def _emit(self, layers: LayerRange, state: str, words: str, level: str = "info") -> None:
        name = self._local.spec.name
        text = f"layers {layers} of {name} {words}"
        self._log.emit("spare", level=level, text=text, model=name, layers=layers.json(), state=state)


def _engines(spares: Collection[_Spare]) -> list[Engine]:
    return [spare.engine for spare in spares if spare.engine is not None]
