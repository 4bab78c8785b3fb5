"""The serving service: finds the model, starts its tokenizer and runs its replica.

A node is a member and an entry even if it lacks the weights or cannot fit one layer. For a model that is not in the store, it
fetches the small files from neighbours, and weights only for its assigned layers. If no neighbour has the model, all of it is
pulled from its source. `reason` explains why a node serves nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Final

import trio

from meshd.config import Config
from meshd.directory import Directory, Roster
from meshd.election.admission.service import AdmissionService
from meshd.election.capacity import check_fit
from meshd.errors import EngineFailed, LocalError, MeshdError, ModelRefused, NotReady, StateError, StoreFull
from meshd.eventlog import EventLog
from meshd.hosting import model
from meshd.hosting.gpu_fallback import GpuFallback, Placing
from meshd.hosting.integrity import IntegrityService
from meshd.hosting.load_stage import StageLoader, Weights, election_settings, log_worker_line
from meshd.hosting.placement import Placement, on_processor, place
from meshd.hosting.replica import NodeMemory, Replica
from meshd.inference.engine import Engine
from meshd.inference.engines import engine_of
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import HandOver, Loader
from meshd.inference.text.client import GrammarCompiler, TextEngine
from meshd.inference.text.text import HashText
from meshd.links.interface import Links, Message, Stream
from meshd.models.names import find_model
from meshd.models.sharing.fetch import Fetcher
from meshd.models.sidecars import PROJECTOR
from meshd.models.store import LocalModel, ModelStore
from meshd.status.model import NO_REASON, Reason, ReasonCode
from meshd.vocabulary import Capability, LayerRange, NodeId, NodeStatus, stored_name

LOOK_S: Final = 0.25
NEIGHBOURS_S: Final = 3.0  # delay before pulling from the source; discovery takes a second or two
RETRY_S: Final = 10.0


class ServingService:
    """Fills ``served``. Run it in a nursery. ``busy`` says whether answers run through its layers."""

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        config: Config,
        epoch: int,
        served: ServedModel,
        fetcher: Fetcher,
        admission: AdmissionService,
        hand_over: HandOver,
        memory: NodeMemory,
        busy: Callable[[], bool],
    ) -> None:
        self._roster, self._log, self._links = roster, log, links
        self._config, self._epoch, self.served = config, epoch, served
        self._fetcher, self._admission, self._hand_over = fetcher, admission, hand_over
        self.placement = on_processor(config)  # the device that computes, and its capacity
        self._store = ModelStore(config.store)
        self.integrity = IntegrityService(
            log, served, fetcher=fetcher, offline=config.offline, forget_qspec=admission.forget_qspec
        )
        self._memory, self._busy = memory, busy
        self.replica: Replica | None = None  # once the model is found
        self._trouble = NO_REASON  # why the model is not found yet
        self._meet_from = 0.0  # earliest time to request the model from neighbours
        self.refusal = ""  # why it has stopped for good
        self.spare = False  # it has stopped, but its memory is there for the room's next model
        self.warnings: tuple[str, ...] = ()
        self.pull: tuple[str, float] | None = None  # the stage and progress of a running pull
        self._found = trio.Event()  # set once ``served`` has the model
        self._order_tokenizer, self._tokenizer_orders = trio.open_memory_channel[bool](0)

    @property
    def reason(self) -> Reason:
        """Why this node serves nothing, if that is known."""
        if self.refusal:
            return Reason(ReasonCode.GIVEN_UP, self.refusal)
        if self._trouble:
            return self._trouble
        if self.lacking:
            return Reason(ReasonCode.NO_ENGINE, self.lacking)
        election = self.replica.election if self.replica and not self.starting else None
        return election.reason if election else NO_REASON

    @property
    def starting(self) -> bool:
        """Whether the model is here, and the first start of its tokenizer is under way."""
        return self.served.local is not None and not self._found.is_set()

    @property
    def lacking(self) -> str:
        """A message naming the engine this device lacks, or "". Without the engine it stays out of the election."""
        local = self.served.local
        if local is None or local.folder is None:
            return ""
        kind = engine_of(local.spec.dtype)
        return "" if kind.installed else kind.missing(local.spec.dtype)

    @property
    def capability(self) -> Capability:
        """What the advert shows of this device."""
        if self.lacking or (self.refusal and not self.spare):
            return Capability()
        return (
            self.replica.capability if self.replica else Capability(self.placement.device, self.placement.capacity_mb)
        )

    def give_up(self, error: MeshdError) -> None:
        """Record the error that ended `run` in a daemon that goes on."""
        self.refusal, self.served.local, self.served.text = error.message, None, None
        self.replica = None
        self.served.changed.emit()

    def run_tokenizer(self, *, wanted: bool) -> None:
        """Start or end the tokenizer's process, unless that is under way. A prompt starts it in any case."""
        with suppress(trio.WouldBlock):
            self._order_tokenizer.send_nowait(wanted)

    async def found(self) -> LocalModel:
        """Wait until the model is here."""
        await self._found.wait()
        assert self.served.local is not None  # noqa: S101 - set before the event
        return self.served.local

    async def adopt(self, digest: str, name: str) -> None:
        """Make ``name`` mean the room's model in the store. This device's own copy stays. Raises MeshdError."""
        if model.by_digest(digest, self._store) is None:
            await self._fetcher.meet(digest)
        kept = await trio.to_thread.run_sync(self._store.prefer, name, digest)
        if kept is not None:
            text = (
                f"this device's copy of {name} differs from the room's: it takes the room's ({digest[:8]}) from the"
                f" neighbours, and keeps its own as {kept}"
            )
            self.warnings = (text,)
            self._log.emit("adopt", level="warning", text=text, model=name, digest=digest, kept=kept)

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Serve an ``election.*`` stream."""
        if self.replica is None or self.replica.election is None:
            raise NotReady("this node takes no part in an election")
        await self.replica.election.serve_hold(peer, message, stream)

    async def run(self) -> None:
        """Run until cancelled.

        Errors end the daemon: DoesNotFit for a pinned range, ModelRefused for an unobtainable model, UsageError for a missing
        GPU.
        """
        async with trio.open_nursery() as nursery:
            served = (await self._find()).within(self._config.context)
            placing = partial(place, self._config, served, self.placement)  # so far, that is the processor
            self.placement = await placing()
            self.served.local = served
            nursery.start_soon(self.integrity.run)
            nursery.start_soon(self._obey_tokenizer_orders)
            nursery.start_soon(self._keep_starting_text, nursery, served)
            replica = self.replica = Replica(
                self._roster,
                self._log,
                self._links,
                config=self._config,
                local=served,
                placement=self.placement,
                served=self.served,
                memory=self._memory,
                busy=self._busy,
            )
            with self._memory.shared_with(replica):
                self.served.changed.emit()
                await self._elect(nursery, served, replica, placing)

    async def _start_text(self, nursery: trio.Nursery, served: LocalModel) -> bool:
        """Start the tokenizer. Return False if its process failed and a retry may help; a refusal is final."""
        try:
            await self.integrity.check_small_files()
        except MeshdError as error:  # a neighbour may yet come
            self._failed(error)
            return False
        try:
            if served.folder is None:
                self.served.text = HashText(GrammarCompiler(nursery, log_worker_line))
            else:
                self.served.text = await TextEngine.start(
                    nursery, served.folder, log=log_worker_line, generation_config=self._config.generation_config
                )
        except MeshdError as error:
            self._failed(error)
            return not isinstance(error, EngineFailed)
        self._trouble = NO_REASON
        return True

    async def _keep_starting_text(self, nursery: trio.Nursery, served: LocalModel) -> None:
        """Start the tokenizer, and retry, as memory may free up."""
        while True:
            final = await self._start_text(nursery, served)
            self._found.set()
            self.served.changed.emit()
            if final:
                return
            await trio.sleep(RETRY_S)

    async def _obey_tokenizer_orders(self) -> None:
        async for wanted in self._tokenizer_orders:
            if isinstance(text := self.served.text, TextEngine):
                await (text.wake() if wanted else text.rest())

    async def _find(self) -> LocalModel:
        source_from = trio.current_time() + NEIGHBOURS_S
        refusals = 0
        while True:
            served = model.named(self._config, self._store) or await self._from_neighbours()
            pulls = self._config.model is not None and not self._config.offline
            if served is None and pulls and trio.current_time() >= source_from:
                try:
                    served = await self._fetch(str(self._config.model))
                except ModelRefused:
                    refusals += 1
                    if not self._may_come(refusals):
                        raise
                source_from = trio.current_time() + RETRY_S
            if served is not None:
                self._trouble = NO_REASON
                return served
            await trio.sleep(LOOK_S)

    async def _from_neighbours(self) -> LocalModel | None:
        """Get the named model, or the room's, from any node that has it."""
        digest = rooms_digest(self._roster.directory, self._config.model)
        if not digest:
            return None
        held = model.by_digest(digest, self._store)
        name = next(o.model for m in self._roster.directory.peers for o in m.advert.offers if o.digest == digest)
        if held is None or self._has_namesake(held, name):
            if trio.current_time() < self._meet_from:
                return None
            try:
                held = held or await self._fetcher.meet(digest)
                if self._has_namesake(held, name):
                    await self.adopt(digest, name)
                    held = model.by_digest(digest, self._store)
            except MeshdError as error:
                self._trouble = Reason(ReasonCode.UNAVAILABLE, error.message)
                if isinstance(error, StoreFull | StateError):  # local disk error: refetching at once is wasted
                    self._meet_from = trio.current_time() + RETRY_S
                return None
        return model.named(self._config, self._store) if self._config.model is not None else held

    def _has_namesake(self, held: LocalModel, name: str) -> bool:
        """Whether the room's name for ``held`` means another model in this store."""
        own = self._store.find(name) if held.spec.name != name else None
        return own is not None and own.spec.digest != held.spec.digest

    def _may_come(self, refusals: int) -> bool:
        """Whether a neighbour may still supply a model after ``refusals`` refusals by its source."""
        if self._roster.directory.peers:
            return refusals < 2  # a starting peer advertises its model before the next try
        return bool(self._config.join or self._config.next)  # a configured peer may start later

    async def _fetch(self, name: str) -> LocalModel | None:
        """Pull from the model's source. Raises ModelRefused for a permanent failure; others are temporary."""
        self._trouble = Reason(ReasonCode.FETCHING, f"fetching {name}")
        try:
            await self._pull(name)
        except MeshdError as error:
            self._failed(error)
            if isinstance(error, ModelRefused):
                raise
        return model.named(self._config, self._store)

    def _failed(self, error: MeshdError) -> None:
        self._trouble = Reason(ReasonCode.UNAVAILABLE, error.message)
        self._log.emit("failed", level="error", reason=error.message)

    async def _elect(self, nursery: trio.Nursery, served: LocalModel, replica: Replica, placing: Placing) -> None:
        """Take part in the election of this model's ranges, until cancelled."""
        if self.lacking:
            await self._await_engine(nursery, served)
            self._move(replica, await placing())
        if self._config.layers is not None:
            settings = election_settings(self._config, served)
            check_fit(served.spec, self._config.layers, self.placement.capacity_mb, settings)
        weights = Weights(self._fetcher, None if self._config.offline else partial(self._pull_layers, replica))

        def loader_for(placement: Placement) -> Loader:
            loader = StageLoader(
                self._config,
                served,
                placement,
                nursery,
                weights=weights,
                integrity=self.integrity,
                roster=self._roster,
                kv_bytes=replica.kv_bytes,
            )
            return self._admission.proving(loader)

        load = GpuFallback(self.placement, loader_for=loader_for, place=placing, on_move=partial(self._move, replica))
        await replica.run(partial(self._load, weights, load), self._hand_over, self._epoch, load.lost)

    def _move(self, replica: Replica, placement: Placement) -> None:
        self.placement = replica.placement = placement
        self.served.changed.emit()

    async def _await_engine(self, nursery: trio.Nursery, served: LocalModel) -> None:
        """Stay an entry until the engine is installed (`engine_supply`)."""
        await self._found.wait()
        self._log.emit("failed", level="warning", reason=self.lacking)
        while self.lacking:
            await trio.sleep(LOOK_S)
        if self.served.text is None:  # a vocabulary that only the engine reads
            nursery.start_soon(self._keep_starting_text, nursery, served)

    async def _load(
        self,
        weights: Weights,
        load: Loader,
        layers: LayerRange,
        generation: int,
        progress: Callable[[str, float], None],
    ) -> Engine:
        """Load an engine beside the tokenizer. The node is ready only with both."""
        if layers.start == 0:
            await self._load_projector(weights, lambda share: progress("fetching", share))
        async with AsyncExitStack() as on_failure:
            engine = await load(layers, generation, progress)
            on_failure.push_async_callback(engine.aclose)
            if not self._found.is_set():
                await self._found.wait()
            on_failure.pop_all()
        return engine

    async def _load_projector(self, weights: Weights, progress: Callable[[float], None]) -> None:
        """Without its projector the node still serves text, and computes the pictures that others encode."""
        served = self.served
        if served.local is None or served.local.projector is None or served.projector:
            return
        try:
            await weights.ensure_sidecar(served.local, PROJECTOR, served.local.projector, progress)
        except MeshdError as error:
            served.no_projector = f"this node lacks the model's projector, so it encodes no pictures: {error.message}"
            self._log.emit("failed", level="warning", reason=served.no_projector)
        else:
            served.projector, served.no_projector = served.local.projector.sha256, ""

    async def _pull_layers(self, replica: Replica, name: str, layers: LayerRange) -> None:
        if not replica.may_pull:
            raise LocalError(f"a request starts no download; `meshd pull {name}` does")
        await self._pull(name, layers)

    async def _pull(self, name: str, layers: LayerRange | None = None) -> None:
        def on_line(line: str) -> None:
            self.pull = model.progress_in(line) or self.pull
            self._log.emit("pull", text=line)

        self.pull = "download", 0.0
        try:
            await model.fetch(name, self._config, on_line, layers)
        finally:
            self.pull = None


def rooms_digest(directory: Directory, name: str | None = None) -> str:
    """Return the digest that most peers serve first, or under ``name`` if given; "" if none.

    Dead and departed members do not count: after a model change, their old adverts linger.
    """
    offers = [
        offer
        for member in directory.peers
        if member.state not in (NodeStatus.DEAD, NodeStatus.LEFT) and member.incompatible is None
        for offer in (member.advert.offers if name is not None else member.advert.offers[:1])
        if offer.digest and (name is not None or not offer.private)
    ]
    base = find_model(stored_name(name), [stored_name(offer.model) for offer in offers]) if name is not None else None
    if name is None:  # a chat model first, if there is one
        offers = [offer for offer in offers if not offer.task] or offers
    held = [offer.digest for offer in offers if name is None or base == stored_name(offer.model)]
    return max(sorted(set(held)), key=held.count, default="")
