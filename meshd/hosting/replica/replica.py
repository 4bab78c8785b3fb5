"""Defines a replica (this node's part of one model) and the memory that a node's replicas share.

A replica runs the model's election and the engines that it loads. Whenever an engine starts or stops, `NodeMemory`
redistributes the KV cache memory, so that all models' weights and KV caches stay within the capacity. A new
model first announces the context that it leaves, and waits for the responses that were promised a longer one.
"""

from __future__ import annotations

import contextlib
import logging
import math
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from meshd.config import Config
from meshd.directory import Roster
from meshd.election.elector import ASIDE, Elector, ReplicaState
from meshd.election.room_view import Surroundings
from meshd.election.service import ElectionService, LastRange
from meshd.eventlog import EventLog
from meshd.hosting.model import footprint_of
from meshd.hosting.replica.disk_budget import DiskBudget
from meshd.hosting.replica.last_range import read_last_range, write_last_range
from meshd.hosting.replica.load_stage import LoadingLog
from meshd.hosting.replica.placement import Placement
from meshd.inference.engine import Engine
from meshd.inference.model_kv import ModelKv
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import EngineSupervisor, HandOver, Loader
from meshd.links.interface import Links
from meshd.memory_ledger import ledger
from meshd.models.sizes.kv_budget import tokens_held
from meshd.models.storage.store import LocalModel
from meshd.planning.away import stands_aside
from meshd.planning.footprint import Sizes
from meshd.planning.layout import EMPTY, Layout, awaited_context
from meshd.planning.node_memory import GpuLedger, MemoryGrants, ModelUse, budget_bytes, divide_memory
from meshd.planning.settings import ElectionSettings
from meshd.planning.workspace import FREE_WORKSPACE_BYTES
from meshd.ticks import tick
from meshd.vocabulary import LOAD_WAITING, MB, Capability, LayerRange, SessionId

# A load waits at most this long for other models' engines to shrink their KV caches. A hung engine allocates no more
# memory, and must not block the load.
_RESIZE_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 0.25  # A load checks at this interval whether other models' responses have finished.
_MEMORY_RETURN_DELAY_S: Final = 2.0  # The engines regain a draft model's memory within this time after it is unloaded.
# KV cache memory that is reserved for a conversation's failover stays unavailable to draft models for this long,
# because another turn may follow.
KV_RESERVATION_S: Final = 3600.0
_LOG: Final = logging.getLogger(__name__)


class NodeMemory:
    """Divides this node's memory among the replicas of its models. Models on different devices share the smallest capacity.

    ``wanted_back`` says whether the owner's programs need the memory. Once the machine's memory has changed,
    automatic capacities derive from ``ram_bytes``. ``remeasure`` brings that up to date.
    """

    def __init__(self, config: Config, wanted_back: Callable[[], bool] = bool) -> None:
        self.ram_bytes: int | None = None
        self.remeasure: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self.wanted_back = wanted_back
        self.settings = ElectionSettings.of(config)
        self._replicas: list[Replica] = []
        self._started: set[Replica] = set()  # The other models have given up the memory of these replicas.
        self._lent_bytes = 0
        self._returned_at = -math.inf  # This is when a draft model was last unloaded.
        # This maps each (replica, KV bytes) reservation to its expiry time.
        self._claims: dict[tuple[Replica, int], float] = {}
        self.gpus = GpuLedger(config.gpu_mb)

    @contextlib.contextmanager
    def shared_with(self, replica: Replica) -> Iterator[None]:
        self._replicas.append(replica)
        try:
            self.divide()
            yield
        finally:
            self._replicas.remove(replica)
            self._claims = {claim: until for claim, until in self._claims.items() if claim[0] is not replica}
            self.gpus.release(replica)
            self.divide()

    @contextlib.contextmanager
    def lent(self, size_bytes: int) -> Iterator[None]:
        """Shrink the KV caches by ``size_bytes`` for the duration of the block, to make space for a draft model.

        This never prevents layers from loading, because the draft model is unloaded as soon as the node runs short of
        memory.
        """
        self._lent_bytes += size_bytes
        try:
            self.divide()
            yield
        finally:
            self._lent_bytes -= size_bytes
            self._returned_at = trio.current_time()
            self.divide()

    def reclaim(self, replica: Replica, kv_bytes: int) -> bool:
        """Reserve ``kv_bytes`` of KV cache memory for a conversation, so that draft models cannot use it.

        Returns whether the KV cache may be about to grow, because a draft model has just been unloaded or now has to be,
        or because other programs have only recently taken its memory.
        """
        now = trio.current_time()
        self._claims[replica, kv_bytes] = now + KV_RESERVATION_S
        if ledger().awaits_memory(kv_bytes):
            return True
        return now < self._returned_at + _MEMORY_RETURN_DELAY_S or (self._lent_bytes > 0 and not self.can_lend(0))

    def can_lend(self, more_bytes: int) -> bool:
        """Whether draft models can borrow ``more_bytes`` without taking KV cache that `reclaim` has reserved."""
        now = trio.current_time()
        self._claims = {claim: until for claim, until in self._claims.items() if now < until}
        shares = self._shares(more_bytes)
        return all(kv_bytes <= shares[replica] for replica, kv_bytes in self._claims if replica in shares)

    @property
    def engines(self) -> list[Engine]:
        """The engines of all models, except the spares that sleep."""
        return [engine for replica in self._replicas for engine in replica.awake_engines]

    @property
    def has_layers(self) -> bool:
        """Whether any model has layers here, is about to, or has only just lost them."""
        return any(replica.state is not ReplicaState.EMPTY or replica.interrupted for replica in self._replicas)

    @property
    def is_overcommitted(self) -> bool:
        """Whether an automatic capacity has fallen so far that it no longer holds even the loaded weights."""
        holders = [each for each in self._replicas if each.in_memory and each.placement.offer]
        weights_bytes = sum(each.footprint.spec.weight_bytes(each.in_memory[0]) for each in holders)
        return weights_bytes > max((each.placement.capacity_mb for each in holders), default=0) * MB

    def can_lose(self, size_bytes: int) -> bool:
        """Return whether the capacity may fall by ``size_bytes`` now, because every running response could still finish.

        It never falls while a GPU has layers, since not every system shows the RAM that a driver takes for them.
        """
        return not any(
            each.placement.gpus or each.outgrowing(max(1, each.kv.total_bytes - size_bytes))
            for each in self._replicas
            if each.in_memory
        )

    def measure_with(self, remeasure: Callable[[], Awaitable[None]]) -> None:
        """Set ``remeasure``. The memory watch needs this object, and so is created after it."""
        self.remeasure = remeasure

    def set_ram(self, ram_bytes: int) -> None:
        self.ram_bytes = ram_bytes
        for replica in self._replicas:
            replica.follow_ram()
        self.divide()

    @property
    def left_bytes(self) -> int:
        """The bytes of the memory budget that no engine or draft model occupies now."""
        return self._grants().left_bytes

    @property
    def unused_bytes(self) -> int:
        """The part of `left_bytes` that remains once every engine has KV cache for its full context."""
        return self._grants().unused_bytes

    @property
    def free_bytes(self) -> int:
        """The bytes of the memory budget that are not assigned to any model."""
        return max(0, self._budget_bytes - self._assigned_bytes)

    def size_bytes(self, replica: Replica) -> int:
        """Return the bytes of the memory budget that are assigned to a replica.

        A model with a smaller worker or device may have lowered the budget below the total that is assigned. All
        replicas' sizes are then scaled down, so that they still add up to the budget and every node plans with the same
        numbers.
        """
        return replica.assigned_bytes * self._budget_bytes // max(self._budget_bytes, self._assigned_bytes, 1)

    def vacant_bytes(self, replica: Replica) -> int:
        """Return the bytes of the memory budget that the other replicas' engines do not occupy now."""
        return self._budget_bytes - sum(other.occupied_bytes for other in self._replicas if other is not replica)

    def divide(self) -> dict[Replica, int]:
        """Resize every engine's KV cache to its share of the memory, and return the shares in bytes."""
        shares = self._shares()
        self._started &= shares.keys()
        for replica, kv_bytes in shares.items():
            replica.resize(kv_bytes, may_defer=bool(shares.keys() - self._started - {replica}))
        return shares

    def _shares(self, more_bytes: int = 0) -> dict[Replica, int]:
        holders = [replica for replica in self._replicas if replica.in_memory]
        return dict(zip(holders, self._grants(more_bytes).kv_bytes, strict=True))

    def kv_bytes_with(self, replica: Replica, layers: LayerRange) -> int:
        """Return the KV budget that a replica would have if it replaced its layers with ``layers``."""
        others = [ModelUse(each.footprint, each.in_memory) for each in self._replicas if each is not replica]
        return self._divided([ModelUse(replica.footprint, [layers]), *others]).kv_bytes[0]

    def _grants(self, more_bytes: int = 0) -> MemoryGrants:
        """Return how the node's memory would be divided if draft models borrowed ``more_bytes`` more."""
        return self._divided([ModelUse(each.footprint, each.in_memory) for each in self._replicas], more_bytes)

    def _divided(self, models: Sequence[ModelUse], more_bytes: int = 0) -> MemoryGrants:
        workspace_bytes = sum(
            each.workspace_bytes for each in self._replicas if each.in_memory and each.placement.offer
        )
        more_bytes += max(0, workspace_bytes - FREE_WORKSPACE_BYTES)
        return divide_memory(self._capacity_mb, self.settings, models, self._lent_bytes + more_bytes)

    async def next_kv_bytes(self, replica: Replica, on_wait: Callable[[], None]) -> int:
        """Return the KV cache bytes for a replica's next engine, once the other engines have shrunk or timed out.

        ``on_wait`` is called while running responses of other models still need that memory.
        """
        if replica not in self._started and any(
            other is not replica and other.loses_context(size) for other, size in self.divide().items()
        ):
            # Entry nodes learn of the shorter context, and the requests that they have already accepted arrive.
            await trio.sleep(self.settings.quiet_s)
        # The second round is for responses that began before their entry nodes had learnt of the shorter context.
        for _ in range(2):
            running = self._displaced_by(replica)
            while running := running & self._displaced_by(replica):
                on_wait()
                await tick(_POLL_S)
        self._started.add(replica)
        for each, size in self.divide().items():
            if not each.outgrowing(size):  # This engine needs its memory now, even if a third model has yet to start.
                each.resize(size, may_defer=False)
        others = [other for other in self._replicas if other is not replica]
        deadline = trio.current_time() + _RESIZE_TIMEOUT_S
        for other in others:
            with trio.move_on_at(deadline) as waiting:
                await other.kv.resized()
            if waiting.cancelled_caught:
                _LOG.warning(
                    "%s loads while %s is still in a pass, so the node may exceed its capacity until that ends",
                    replica.footprint.spec.name,
                    other.footprint.spec.name,
                )
        return self.divide()[replica]

    def _displaced_by(self, replica: Replica) -> set[SessionId]:
        """Return the other models' sessions that might not fit once the first engine of ``replica`` has started.

        A model whose request waits for an eviction does not count. That eviction may in turn wait for this load.
        """
        shares = {} if replica in self._started else self.divide()
        others = [other for other in shares if other is not replica and not other.awaits_eviction]
        return {each for other in others for each in other.outgrowing(shares[other])}

    @property
    def _assigned_bytes(self) -> int:
        return sum(replica.assigned_bytes for replica in self._replicas)

    @property
    def _capacity_mb(self) -> int:
        """The smallest memory capacity in MB among the replicas' placements.

        Among the automatically sized placements, only that of the model with the smallest worker process counts,
        because the overhead of larger workers is charged to the memory budget.
        """
        on_cpu = (each for each in self._replicas if not each.placement.gpus)
        automatic = [each for each in on_cpu if each.placement.offer and each.footprint.worker_bytes]
        heavier = sorted(automatic, key=lambda each: each.footprint.worker_bytes)[1:]
        return min((each.placement.capacity_mb for each in self._replicas if each not in heavier), default=0)

    @property
    def _budget_bytes(self) -> int:
        return budget_bytes(self._capacity_mb, self.settings, [replica.footprint for replica in self._replicas])


class Replica:
    """Manages this node's layers of one model: it negotiates the layer range with peers and runs the engines.

    The current engine, and any range that the node is about to load, are published in ``served``. ``busy`` returns
    whether requests are using the layers, and ``longer_than`` returns the sessions that may exceed a number of tokens.
    ``sessions_at_risk`` returns `Surroundings.at_risk`, given the KV budget of the next layers.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        config: Config,
        local: LocalModel,
        placement: Placement,
        served: ServedModel,
        memory: NodeMemory,
        disk: DiskBudget,
        busy: Callable[[], bool],
        longer_than: Callable[[int], set[SessionId]],
        sessions_at_risk: Callable[[int], frozenset[SessionId]],
    ) -> None:
        self._longer_than = longer_than
        self._sessions_at_risk = sessions_at_risk
        self._roster, self._log, self._links = roster, log, links
        self._config, self._local, self._served, self._memory, self._busy = config, local, served, memory, busy
        self.footprint = footprint_of(local)
        self.placement = placement.with_ram(memory.ram_bytes)
        # This maps each GPU to the MB that the most recently started engine occupies on it.
        self.gpu_mb: Mapping[str, int] = {}
        self.election: ElectionService | None = None  # `run` sets `election` and `supervisor`.
        self.supervisor: EngineSupervisor | None = None
        self._last = read_last_range(config.state, local.spec.digest)
        # This records which models occupy each node's memory. It is needed only in a room with several models.
        self._layout = EMPTY
        self._disk = disk
        self._asked = False
        # The last engine's milliseconds per layer, for 1 and for 64 tokens, are kept so that the next plan can balance
        # the layers.
        self._speeds = 0.0, 0.0
        # These are the layers and the context of the last engine before any takeover.
        self._usual: tuple[LayerRange | None, int] = (self._last and self._last.before_takeover) or (None, 0)
        self._resumed_tokens = self._usual[1]  # The node kept this context until its restart.
        self._promised_tokens = 0  # The room held on to this context at some time during the current change of layers.
        self.kv = ModelKv(local.spec, served, local.surveyed_states)
        self._progress = LoadingLog(log)

    @property
    def state(self) -> ReplicaState:
        return self._elector.state if self._elector else ReplicaState.EMPTY

    @property
    def is_aside(self) -> bool:
        """Whether the replica takes no layers because this device is remote from the room."""
        return self._elector is not None and self._elector.decision.why == ASIDE

    @property
    def is_local_only(self) -> bool:
        """Whether the layers serve only this node's requests because this device is remote from the room."""
        return self._elector is not None and self._elector.is_local_only

    @property
    def capability(self) -> Capability:
        """The device, memory and speed that this node advertises for the model.

        While the device is remote and takes no layers, it advertises no memory, so that peers do not plan any layers
        for it.
        """
        if self.is_aside:
            return Capability(self.placement.device)
        row_ms, block_ms = self._speeds
        return replace(self.placement.capability, layer_ms_1=row_ms, layer_ms_64=block_ms)

    @property
    def assigned(self) -> LayerRange | None:
        """The layers that this replica is keeping or is about to load."""
        return self._elector.assigned if self._elector else None

    @property
    def in_memory(self) -> list[LayerRange]:
        """The layer range of each engine that is running or starting. Layers pinned by ``--layers`` are always included."""
        if (pinned := self._config.layers) is not None:
            return [pinned] if self.footprint.spec.whole.covers(pinned) else []
        return self._elector.in_memory if self._elector else []

    @property
    def awake_engines(self) -> list[Engine]:
        """The in-memory engine, and the spares that serve."""
        engines = ((each, each.info, each.health()) for each in self._served.engines)
        return [each for each, info, health in engines if not info.from_disk or info.needed or health.wants_memory]

    @property
    def workspace_bytes(self) -> int:
        return self._served.engine.info.workspace_bytes if self._served.engine else 0

    @property
    def occupied_bytes(self) -> int:
        return ModelUse(self.footprint, self.in_memory).occupied_bytes

    @property
    def assigned_bytes(self) -> int:
        """The bytes of memory that this replica will occupy once its current load or unload is done."""
        if self.state is ReplicaState.LEAVING:
            return 0
        return self.occupied_bytes or (self.footprint.size_bytes(self.assigned) if self.assigned else 0)

    @property
    def is_short_of_kv(self) -> bool:
        """Whether the part of the model that this node was assigned leaves too little KV cache for the full context."""
        spec, held = self.footprint.spec, self._elector.held if self._elector else None
        if held is None or held == spec.whole or self._config.layers is not None:
            return False
        return Sizes(spec).tokens(held, self.placement.capacity_mb) < spec.context

    @property
    def awaits_eviction(self) -> bool:
        """Whether a request for this model waits until another model has been evicted."""
        return awaited_context(self._roster.directory.members.values(), self._local.spec.digest) > 0

    @property
    def interrupted(self) -> bool:
        """Whether the node was serving this model's layers when it last exited, and has not released them since."""
        lasts = self._last, self.election.last if self.election else self._last
        return all(last is not None and last.loaded for last in lasts)

    @property
    def may_pull(self) -> bool:
        """Whether missing weights may be downloaded from the model's source.

        They may not if the load was triggered only by an inference request rather than by an operator.
        """
        return self._asked or not (self.election is not None and self.election.requested)

    def movable(self, now: float) -> bool:
        """Whether the planner may change this replica's layers now."""
        if self._elector is None or self._config.layers is not None or self.is_aside:
            return False
        return self._elector.held is not None or now >= self._elector.retry_at

    def see(self, layout: Layout, *, asked: bool) -> None:
        """Store which models occupy each node's memory, as input for choosing this node's layers.

        ``asked`` means that an operator has just requested this model, or that it has lost a device.
        """
        self._layout, self._asked = layout, asked

    def move(self, placement: Placement) -> None:
        """Set the devices that the next engine will use."""
        self.placement = placement.with_ram(self._memory.ram_bytes)

    def follow_ram(self) -> None:
        """Take the node's new capacity, and advertise it."""
        self.move(self.placement)
        self._served.changed.emit()

    def granted(self, placement: Placement, layers: LayerRange) -> Placement:
        """Reserve GPU memory for the next engine, and return ``placement`` limited to what other models leave free."""
        spec = self._local.spec
        gpu_ledger = self._memory.gpus
        gpus = gpu_ledger.grant(self, placement.gpus, spec, layers)
        self.gpu_mb = gpu_ledger.occupied_mb(self)
        if placement.gpus and not gpus:
            warning = f"{spec.name} runs on the CPU, because other models fill {gpu_ledger.divided}"
            return replace(placement, gpus=(), warning=warning)
        return replace(placement, gpus=gpus)

    async def kv_bytes(self, progress: Callable[[str, float], None]) -> int:
        """Return the KV cache size in bytes for the next engine, after the running engines have shrunk their caches."""
        return await self._memory.next_kv_bytes(self, partial(progress, LOAD_WAITING, 0.0))

    def resize(self, kv_bytes: int, *, may_defer: bool) -> None:
        """Set the KV budget. With ``may_defer``, a budget that shortens the context is only advertised for now."""
        self.kv.keep_context(0 if may_defer else self._context_to_keep())
        is_deferred = may_defer and self.loses_context(kv_bytes)
        if not is_deferred:
            self.kv.resize(kv_bytes)
        tokens = max(self._context_with(kv_bytes), self.kv.kept_tokens)
        self._served.take_lasting_tokens(tokens if len(self.in_memory) == 1 else 0)
        if is_deferred or self._served.context_limit:
            self._served.limit_context(tokens)

    def _context_to_keep(self) -> int:
        """Return the context that the room had before this node took over a lost peer's layers, or 0.

        It is kept until the node has layers that need no more memory than before, or another model needs the memory.
        A restart does not end that. Fewer layers can need more, because the first and the last come with other weights.
        """
        layers, tokens = self._usual
        is_changing = self.state is not ReplicaState.SERVING
        self._promised_tokens = max(self._served.held_context, self._promised_tokens * is_changing)
        kept = self.kv.kept_tokens or self._resumed_tokens or min(tokens, self._promised_tokens)
        if self._served.engine is not None:
            self._resumed_tokens = 0
        if kept and layers and any(self._is_heavier(each, layers) for each in self.in_memory):
            return kept
        if (engine := self._served.engine) is not None and len(self.in_memory) == 1:
            self._usual = engine.info.layers, self._context_with(self.kv.total_bytes)
        return 0

    def _is_heavier(self, layers: LayerRange, other: LayerRange) -> bool:
        """Return whether ``layers`` need more memory than ``other``, for each token or for their weights."""
        return len(layers) > len(other) or self.footprint.size_bytes(layers) > self.footprint.size_bytes(other)

    def loses_context(self, kv_bytes: int) -> bool:
        """Return whether the running engine would hold a shorter context if the KV budget fell to ``kv_bytes``."""
        is_shorter = self._context_with(kv_bytes) < self._context_with(self.kv.total_bytes)
        return is_shorter and self._served.engine is not None

    def outgrowing(self, kv_bytes: int) -> set[SessionId]:
        """Return the running sessions that might not finish if the KV budget fell to ``kv_bytes``."""
        return self._longer_than(self._context_with(kv_bytes)) if self.loses_context(kv_bytes) else set()

    def _context_with(self, kv_bytes: int) -> int:
        spec = self._local.spec
        return min(spec.context, tokens_held(spec, self.in_memory[0], kv_bytes))

    def reclaim(self, tokens: int) -> bool:
        """Reserve enough KV cache for the failover of a conversation that is ``tokens`` long.

        Draft models cannot borrow the reserved memory. See `NodeMemory.reclaim` for the result.
        """
        return self._memory.reclaim(self, self.kv.failover_bytes(tokens))

    async def run(self, load: Loader, hand_over: HandOver, epoch: int, on_lost: Callable[[str], None]) -> None:
        """Run the election and the engines until cancelled. ``on_lost`` is called with the reason when an engine dies."""
        config, spec = self._config, self._local.spec
        settings = ElectionSettings.of(config, self._local.stride)

        def changed() -> None:
            held = supervisor.held
            if self._served.engine is not None and held.reason:
                on_lost(held.reason)
            self._show()

        supervisor = self.supervisor = EngineSupervisor(load, changed, hand_over)
        self.election = ElectionService(
            self._roster,
            self._log,
            self._links,
            spec=spec,
            settings=settings,
            epoch=epoch,
            pinned=config.layers,
            last=self._last,
            supervisor=self.supervisor,
            remember=self._remember,
            worker_bytes=self.footprint.worker_bytes,
            surroundings=partial(self._surroundings, settings),
        )
        self.election.changed.subscribe(self._show)
        try:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self.supervisor.run)
                await self.election.run()
        finally:
            # The supervisor has closed the engine, and its memory goes to the other models now.
            self._served.take_stage(None, self._served.stage, self._served.claim)

    def _remember(self, last: LastRange) -> None:
        layers, _ = self._usual
        before = (layers, self.kv.kept_tokens) if layers and self.kv.kept_tokens else None
        write_last_range(self._config.state, self._local.spec.digest, replace(last, before_takeover=before))

    @property
    def _elector(self) -> Elector | None:
        return self.election.elector if self.election else None

    def _surroundings(self, settings: ElectionSettings) -> Surroundings:
        is_unneeded = self._config.layers is None and stands_aside(self._roster.directory, self.footprint, settings)
        # Use the layer range that was saved to disk, because it is still known after a restart or an engine crash.
        last = self.election.last if self.election else self._last
        has_whole_model = last is not None and last.loaded and last.layers == self.footprint.spec.whole
        return Surroundings(
            self._layout,
            self._memory.vacant_bytes(self),
            self._busy(),
            self._memory.wanted_back() or (self._memory.is_overcommitted and self._config.layers is None),
            self._disk.confined_to,
            aside=is_unneeded and not has_whole_model,
            standalone=is_unneeded and has_whole_model,
            at_risk=self._at_risk(),
        )

    def _at_risk(self) -> frozenset[SessionId]:
        taking = self._elector.taking if self._elector else None
        if taking is None or self.state is not ReplicaState.MOVING:
            return frozenset()
        return self._sessions_at_risk(self._memory.kv_bytes_with(self, taking[0]))

    def _show(self) -> None:
        served = self._served
        if self.supervisor is not None and self.election is not None:
            served.take_stage(self.supervisor.engine, self.supervisor.held, self.election.claim)
        if served.engine is not None:
            self._speeds = served.engine.info.layer_ms_1, served.engine.info.layer_ms_64
        if not self.in_memory:
            self._memory.gpus.release(self)
        self._memory.divide()
        self._progress.note(served.stage.loading, trio.current_time())
        served.changed.emit()
