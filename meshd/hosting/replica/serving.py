"""The serving service chooses a model's devices, starts its tokenizer and runs its replica.

A node can be an entry node even if it lacks the weights or cannot fit a single layer. It fetches only the weights of
its assigned layers, from peers or else from the model's source. `reason` explains why a node serves nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from typing import Final

import trio

from meshd.config import Config
from meshd.directory import Roster
from meshd.election.admission.service import AdmissionService
from meshd.election.elector import ReplicaState
from meshd.errors import EngineFailed, LocalError, MeshdError, NotReady
from meshd.eventlog import EventLog
from meshd.hosting import model
from meshd.hosting.replica.disk_budget import DiskBudget
from meshd.hosting.replica.gpu_fallback import GpuFallback, Placing
from meshd.hosting.replica.load_stage import StageLoader, Weights, log_worker_line
from meshd.hosting.replica.placement import Placement, place
from meshd.hosting.replica.replica import NodeMemory, Replica
from meshd.hosting.spares.service import SpareService
from meshd.hosting.spares.spare_store import SpareStore
from meshd.hosting.stored.integrity import IntegrityService
from meshd.hosting.wakeup import Wakeup
from meshd.inference.engine import Engine
from meshd.inference.engines import engine_of, missing_architecture
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import HandOver, Loader
from meshd.inference.text.client import GrammarCompiler, TextEngine
from meshd.inference.text.text import HashText, Text
from meshd.links.interface import Links, Message, Stream
from meshd.models.eviction.service import Evictor
from meshd.models.formats.sidecars import PROJECTOR
from meshd.models.sharing.fetch import Fetcher
from meshd.models.storage.store import LocalModel
from meshd.planning.assign import smallest_layer_mb
from meshd.planning.footprint import check_fit, unshardable_note
from meshd.planning.settings import ElectionSettings
from meshd.status.model import ENTRY_ONLY, NO_REASON, Reason, ReasonCode
from meshd.vocabulary import Capability, LayerRange, NodeId, SessionId

# A tokenizer that failed to start is retried after this delay.
RETRY_S: Final = 10.0


class ServingService:
    """Runs the tokenizer and the replica of the model ``local``, and publishes their state in ``served``.

    Run it in a nursery. `Replica` describes ``busy`` and ``longer_than``. ``long_sessions`` returns the sessions that are
    worth finishing before the layers are unloaded, if only a given number of tokens fits meanwhile.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        config: Config,
        local: LocalModel,
        epoch: int,
        served: ServedModel,
        fetcher: Fetcher,
        evictor: Evictor,
        admission: AdmissionService,
        hand_over: HandOver,
        memory: NodeMemory,
        processor: Placement,
        busy: Callable[[], bool],
        longer_than: Callable[[int], set[SessionId]],
        long_sessions: Callable[[int], frozenset[SessionId]],
    ) -> None:
        self._roster = roster
        self._log = log
        self._links = links
        self._config = config
        self._local = local.within(config.context)
        self._epoch = epoch
        self._fetcher = fetcher
        self._spare_store = SpareStore(self._local, fetcher, evictor, config)
        self._admission = admission
        self._hand_over = hand_over
        self._memory = memory
        self._busy = busy
        self._longer_than = longer_than
        self._long_sessions = long_sessions
        self.served = served
        self._placement = processor  # The placement is the CPU until `run` has chosen the devices.
        self.integrity = IntegrityService(
            log, served, fetcher=fetcher, offline=config.offline, forget_qspec=admission.forget_qspec
        )
        self._disk = DiskBudget(self._local, evictor, served.changed.emit)
        self.replica: Replica | None = None  # The replica is created once the devices are chosen.
        self._spares: SpareService | None = None
        self.pull = model.SourcePull(config, log)
        self._problem = NO_REASON  # This explains why the tokenizer is not running.
        self._projector_lock = trio.Lock()
        self._text_tried = trio.Event()  # This is set after the first attempt to start the tokenizer.
        self._engines_changed = Wakeup()
        self.unknown_architecture = ""  # If this device's llama.cpp lacks the model's architecture, this says so.
        self._order_tokenizer, self._tokenizer_orders = trio.open_memory_channel[bool](0)

    @property
    def placement(self) -> Placement:
        """The devices that compute this model, with the capacity that they have now."""
        return self.replica.placement if self.replica else self._placement.with_ram(self._memory.ram_bytes)

    @property
    def reason(self) -> Reason:
        """Why this node serves nothing, if that is known."""
        if self._problem:
            return self._problem
        if self._config.capacity_mb == 0:
            return ENTRY_ONLY
        if self.lacking:
            return Reason(ReasonCode.NO_ENGINE, self.lacking)
        election = self.replica.election if self.replica and not self.starting else None
        if election is None or not election.reason:
            return NO_REASON
        return self._disk.obstacle or election.reason

    @property
    def starting(self) -> bool:
        """Whether the model has been found, and the first attempt to start its tokenizer is still in progress."""
        return self.served.local is not None and not self._text_tried.is_set()

    @property
    def lacking(self) -> str:
        """A message that names the missing inference engine or architecture, or "". Such a node is assigned no layers."""
        local = self.served.local
        if local is None or local.folder is None:
            return ""
        kind = engine_of(local.spec.dtype)
        return self.unknown_architecture if kind.installed else kind.missing(local.spec.dtype)

    @property
    def capability(self) -> Capability:
        """This device's advertised memory, speed and disk budget. It is empty while the engine is not installed."""
        if self.lacking:
            return Capability()
        if self.replica is None:
            return replace(self.placement.capability, disk_mb=self._disk.mb)
        return replace(self.replica.capability, disk_mb=self._disk.mb)

    @property
    def obstacle(self) -> Reason:
        """The reason why this node cannot hold layers, if any: too little disk space or memory, or a failing engine."""
        stage = self.served.stage
        if stage.reason:
            return Reason(ReasonCode.ENGINE_FAILED, stage.reason)
        if self.served.local is None or stage.layers is not None:
            return NO_REASON
        if self._disk.obstacle:
            return self._disk.obstacle
        local = self._local
        needed_mb = smallest_layer_mb(local.spec, ElectionSettings.of(self._config, local.stride))
        capacity_mb = self.placement.capacity_mb
        if needed_mb <= capacity_mb:
            return NO_REASON
        what = "no layer, which takes"
        if unshardable_note(local.spec, local.stride):
            what = "too little for a model that cannot be sharded and takes"
        text = f"its {capacity_mb} MB hold {what} {needed_mb} MB: free memory there, or raise --capacity-mb"
        return Reason(ReasonCode.DEVICE_TOO_SMALL, text)

    @property
    def layers_in_use(self) -> list[LayerRange]:
        """The layers whose files are needed to serve requests.

        These are the layers in memory, and those that run from this disk because no node has them in memory.
        """
        in_memory = self.replica.in_memory if self.replica else []
        return [*in_memory, *(self._spares.needed if self._spares else ())]

    @property
    def warnings(self) -> list[str]:
        """The reasons why this node keeps no spare of layers that have only one replica, or postpones a reload."""
        election = self.replica.election if self.replica else None
        return [*(self._spares.warnings if self._spares else ()), *(election.warnings if election else ())]

    def recheck_engine(self) -> None:
        """Check again for the model's engine, which may have been installed."""
        self._engines_changed.set()

    def run_tokenizer(self, *, wanted: bool) -> None:
        """Start or stop the tokenizer process, unless a change is in progress. A prompt always starts it on demand."""
        with suppress(trio.WouldBlock):
            self._order_tokenizer.send_nowait(wanted)

    async def started(self) -> LocalModel:
        """Wait until the first attempt to start the tokenizer has finished, and return the model."""
        await self._text_tried.wait()
        return self._local

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Pass a peer's ``election.*`` request to the service that negotiates this model's layer ranges."""
        if self.replica is None or self.replica.election is None:
            raise NotReady("this node takes no part in an election")
        await self.replica.election.serve_hold(peer, message, stream)

    async def run(self) -> None:
        """Serve the model until cancelled. Raises DoesNotFit for a pinned range, and UsageError for a missing GPU."""
        async with trio.open_nursery() as nursery:
            served = self._local
            await self._memory.remeasure()
            # At this point `self.placement` is still the CPU-only placement, which `place` takes as its baseline.
            placing = partial(place, self._config, served, self.placement)
            await self._check_architecture()
            self._placement = await placing()
            await self._disk.measure()
            with suppress(MeshdError):  # The next load reports any store failure.
                self.served.take_stored(self._spare_store.offered(await self._spare_store.measure()))
            self.served.take_model(served)
            nursery.start_soon(self._disk.run, self.integrity.polled)
            nursery.start_soon(self.integrity.run)
            nursery.start_soon(self._handle_tokenizer_commands)
            nursery.start_soon(self._start_tokenizer_with_retries, nursery, served)
            replica = self.replica = Replica(
                self._roster,
                self._log,
                self._links,
                config=self._config,
                local=served,
                placement=self.placement,
                served=self.served,
                memory=self._memory,
                disk=self._disk,
                busy=self._busy,
                longer_than=self._longer_than,
                sessions_at_risk=self._sessions_at_risk,
            )
            with self._memory.shared_with(replica):
                self.served.changed.emit()
                await self._elect(nursery, served, replica, placing)

    def _sessions_at_risk(self, kv_bytes: int) -> frozenset[SessionId]:
        """Return the long sessions that would lose their KV cache if this node reloaded its layers now.

        That happens if no spare can cover the reload, or if a session exceeds the ``kv_bytes`` that the spares then
        share. It also happens while a peer drains: the reload would interrupt the migration, and the peer would be gone
        before the new engine had received the cache.
        """
        engine, spares = self.served.engine, self._spares
        if engine is None or spares is None:
            return frozenset()
        peers = self._roster.directory.peers
        may_migrate = any(peer.is_draining and peer.is_present for peer in peers)
        if may_migrate or spares.lacks_cover(engine.info.layers):
            return self._long_sessions(0)
        ranges = spares.ranges_during_reload(engine.info.layers)
        if self.replica is None or not (ranges and spares.needed):
            return frozenset()
        return self._long_sessions(self.replica.kv.tokens_from_disk(kv_bytes, ranges))

    async def _check_architecture(self) -> None:
        if self._local.architecture:
            self.unknown_architecture = await trio.to_thread.run_sync(
                missing_architecture, self._local.architecture, self._local.needs_llama, abandon_on_cancel=True
            )

    async def _start_text(self, nursery: trio.Nursery, served: LocalModel) -> bool:
        """Start the tokenizer. Return False if the attempt should be retried, and True on success or permanent failure."""
        try:
            await self.integrity.check_small_files()
        except MeshdError as error:  # Retry later, because a peer with undamaged files may join.
            self._failed(error)
            return False
        try:
            self.served.take_text(await self._tokenizer(nursery, served))
        except MeshdError as error:
            self._failed(error)
            return not isinstance(error, EngineFailed)
        self._problem = NO_REASON
        return True

    async def _tokenizer(self, nursery: trio.Nursery, served: LocalModel) -> Text:
        if served.folder is None:
            return HashText(GrammarCompiler(nursery, log_worker_line))
        return await TextEngine.start(
            nursery, served.folder, log=log_worker_line, generation_config=self._config.generation_config
        )

    async def _start_tokenizer_with_retries(self, nursery: trio.Nursery, served: LocalModel) -> None:
        """Start the tokenizer, and retry after temporary failures such as a lack of memory."""
        while True:
            final = await self._start_text(nursery, served)
            self._text_tried.set()
            self.served.changed.emit()
            if final:
                return
            await trio.sleep(RETRY_S)

    async def _handle_tokenizer_commands(self) -> None:
        async for wanted in self._tokenizer_orders:
            if isinstance(text := self.served.text, TextEngine):
                await (text.wake() if wanted else text.rest())

    def _failed(self, error: MeshdError) -> None:
        self._problem = Reason(ReasonCode.UNAVAILABLE, error.message)
        self._log.emit("failed", level="error", reason=error.message)

    async def _elect(self, nursery: trio.Nursery, served: LocalModel, replica: Replica, placing: Placing) -> None:
        """Negotiate this node's layer range with its peers and keep those layers loaded, until cancelled."""
        while self.lacking:
            await self._await_engine(nursery, served)
            await self._check_architecture()
            self._move(replica, await placing())
        if self._config.layers is not None:
            settings = ElectionSettings.of(self._config, served.stride)
            check_fit(served.spec, self._config.layers, self.placement.capacity_mb, settings)
        weights = Weights(self._fetcher, None if self._config.offline else partial(self._pull_layers, replica))

        def stage_loader(placement: Placement) -> StageLoader:
            return StageLoader(
                self._config,
                served,
                placement,
                nursery,
                weights=weights,
                integrity=self.integrity,
                roster=self._roster,
                kv_bytes=replica.kv_bytes,
                kv=replica.kv,
            )

        def loader_for(placement: Placement) -> Loader:
            async def load(layers: LayerRange, generation: int, progress: Callable[[str, float], None]) -> Engine:
                granted = replica.granted(placement.with_ram(self._memory.ram_bytes), layers)
                return await stage_loader(granted)(layers, generation, progress)

            return self._admission.proving(load)

        from_disk = replica.kv.making_space(self._admission.proving(stage_loader(self.placement).from_disk))

        async def load_spare(layers: LayerRange, generation: int, progress: Callable[[str, float], None]) -> Engine:
            if layers.start == 0:  # Text must not wait for the projector's download.
                nursery.start_soon(self._load_projector, weights, lambda _share: None)
            return await from_disk(layers, generation, progress)

        self._spares = spares = SpareService(
            self._roster,
            self._log,
            local=served,
            served=self.served,
            store=self._spare_store,
            load=load_spare,
            takes_part=lambda: replica.assigned is not None or bool(self.served.stage.reason),
        )
        nursery.start_soon(spares.run)

        async def hand_over(old: Engine, new: Engine | None) -> None:
            reloads = new is None and replica.state is ReplicaState.MOVING
            await self._hand_over(old, await spares.cover(old.info.layers) if reloads else new)

        load = GpuFallback(
            self.placement,
            loader_for=loader_for,
            place=placing,
            on_move=partial(self._move, replica),
            occupied_mb=lambda: replica.gpu_mb,
        )
        await replica.run(partial(self._load, weights, load), hand_over, self._epoch, load.lost)

    def _move(self, replica: Replica, placement: Placement) -> None:
        replica.move(placement)
        self.served.changed.emit()

    async def _await_engine(self, nursery: trio.Nursery, served: LocalModel) -> None:
        """Wait until the model's engine is installed (`engine_supply`). Until then, the node is only an entry node."""
        await self._text_tried.wait()
        self._log.emit("failed", level="warning", reason=self.lacking)
        await self._engines_changed.until(lambda: not self.lacking)
        # Try the tokenizer again, because some vocabularies can be read only by the engine that was just installed.
        if self.served.text is None:
            nursery.start_soon(self._start_tokenizer_with_retries, nursery, served)

    async def _load(
        self,
        weights: Weights,
        load: Loader,
        layers: LayerRange,
        generation: int,
        progress: Callable[[str, float], None],
    ) -> Engine:
        """Load an engine for ``layers``, and wait for the tokenizer's first start: the node needs both to be ready."""
        await self._spare_store.keep(layers)
        if replica := self.replica:
            may_pull = replica.may_pull and not self._config.offline
            async with self._disk.confining():
                await self._disk.free_space(layers, replica.in_memory, may_pull=may_pull)
        if layers.start == 0:
            await self._load_projector(weights, lambda share: progress("fetching", share))
        async with self._disk.confining(), AsyncExitStack() as on_failure:
            # Without progress reports, peers would treat the load as stalled.
            with self.pull.reporting(lambda share: progress("fetching", share)):
                engine = await load(layers, generation, progress)
            on_failure.push_async_callback(engine.aclose)
            if not self._text_tried.is_set():
                await self._text_tried.wait()
            on_failure.pop_all()
        return engine

    async def _load_projector(self, weights: Weights, progress: Callable[[float], None]) -> None:
        """Load the model's vision projector.

        Without the projector, the node still serves text and can process images that other nodes have encoded.
        """
        served = self.served
        if served.local is None or served.local.projector is None or served.projector:
            return
        try:
            async with self._projector_lock:
                await weights.ensure_sidecar(served.local, PROJECTOR, served.local.projector, progress)
        except MeshdError as error:
            served.miss_projector(f"this node lacks the model's projector, so it encodes no images: {error.message}")
            self._log.emit("failed", level="warning", reason=served.no_projector)
        else:
            served.take_projector(served.local.projector.sha256)

    async def _pull_layers(self, replica: Replica, name: str, layers: LayerRange) -> None:
        if not replica.may_pull:
            raise LocalError(f"a request starts no download; `meshd pull {name}` does")
        await self.pull.run(name, layers)
