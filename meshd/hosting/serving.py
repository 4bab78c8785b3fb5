"""The serving service: finds the model, starts its tokenizer and joins the election for layers.

A node is a member and an entry even if it lacks the weights or cannot fit one layer. For a model that is not in the store, it
fetches the small files from neighbours, and weights only for its assigned layers. If no neighbour has the model, all of it is
pulled from its source. `reason` explains why a node serves nothing.

On a node with several models, residency assigns the layers, and the election runs pinned to them.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AsyncExitStack
from dataclasses import dataclass
from functools import partial
from typing import Final

import trio

from meshd.admission.service import AdmissionService
from meshd.config import Config
from meshd.directory import Directory, Roster
from meshd.election.capacity import check_fit, kv_budget
from meshd.election.service import ElectionService, read_last_range, write_last_range
from meshd.errors import EngineFailed, MeshdError, ModelRefused, NotReady, StateError, StoreFull
from meshd.eventlog import EventLog
from meshd.hosting import model
from meshd.hosting.integrity import IntegrityService
from meshd.hosting.load_stage import LoadingLog, StageLoader, Weights, election_settings, log_worker_line
from meshd.hosting.placement import on_processor, place
from meshd.inference.engine import Engine
from meshd.inference.engines import engine_of
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import OBSERVER, EngineSupervisor, HandOver, Loader
from meshd.inference.text.client import GrammarCompiler, TextEngine
from meshd.inference.text.text import HashText
from meshd.links.interface import Links, Message, Stream
from meshd.models.names import find_model
from meshd.models.store import LocalModel, ModelStore
from meshd.sharing.fetch import Fetcher
from meshd.vocabulary import Capability, LayerRange, NodeId, NodeStatus, stored_name

LOOK_S: Final = 0.25
NEIGHBOURS_S: Final = 3.0  # delay before pulling from the source; discovery takes a second or two
RETRY_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Assignment:
    """Layers and their part of the KV reserve. ``pull``: missing weights may come from the model's source."""

    layers: LayerRange
    kv_bytes: int
    pull: bool = True


class ServingService:
    """Fills ``served``. Run it in a nursery. ``elects``: the election chooses the layers; else ``assignment`` has them."""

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
    ) -> None:
        self._roster, self._log, self._links = roster, log, links
        self._config, self._epoch, self.served = config, epoch, served
        self._fetcher, self._admission, self._hand_over = fetcher, admission, hand_over
        self.placement = on_processor(config)
        self._store = ModelStore(config.store)
        self.integrity = IntegrityService(
            log, served, fetcher=fetcher, offline=config.offline, forget_qspec=admission.forget_qspec
        )
        self.supervisor: EngineSupervisor | None = None
        self._election: ElectionService | None = None
        self._progress = LoadingLog(log)
        self._trouble = ""
        self._meet_from = 0.0  # earliest time to request the model from neighbours
        self.elects = True
        self.assignment: Assignment | None = None
        self.loaded_at = 0.0
        self.refusal = ""  # why it has stopped for good
        self.warnings: tuple[str, ...] = ()
        self.pull: tuple[str, float] | None = None  # the stage and progress of a running pull
        self._in_memory: Assignment | None = None
        self._loader: StageLoader | None = None
        self._holding = trio.CancelScope()
        self._found = trio.Event()

    @property
    def reason(self) -> str:
        """Why this node serves nothing; "" if no reason is known."""
        return (
            self.refusal
            or self._trouble
            or self.lacking
            or (self._election.reason if self._election is not None else "")
        )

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
        if self.lacking or self.refusal:
            return Capability()
        info = self.served.engine.info if self.served.engine else None
        speeds = (info.layer_ms_1, info.layer_ms_64) if info else (0.0, 0.0)
        return Capability(self.placement.device, self.placement.capacity_mb, *speeds)

    @property
    def in_memory(self) -> Assignment | None:
        """What is loaded or being loaded, until its engine has ended."""
        if not self.elects or self.served.local is None:
            return self._in_memory
        reserve = kv_budget(self.placement.capacity_mb, election_settings(self._config, self.served.local))
        if (engine := self.served.engine) is not None:
            return Assignment(engine.info.layers, min(engine.health().kv_total_bytes or reserve, reserve))
        return Assignment(self._config.layers, reserve) if self._config.layers else None

    @property
    def promised(self) -> bool:
        """True while a peer relies on this node to keep its layers."""
        return self._election is not None and self._election.elector.promised(trio.current_time())

    def assign(self, assignment: Assignment | None) -> None:
        """Stop the engine, and load ``assignment`` if there is one."""
        self.elects, self.assignment = False, assignment
        self._in_memory = assignment or self._in_memory
        self._holding.cancel()

    def freeze(self) -> LayerRange | None:
        """Make the elected layers the assignment, and return them. Does nothing while the election takes a range."""
        elector, loaded = self._election.elector if self._election else None, self.in_memory
        if elector is not None and elector.taking is not None:
            return None
        if elector is None or elector.held is None or loaded is None:
            self.assign(None)
            return None
        elector.pin(elector.held)
        self.elects, self.assignment, self._in_memory = False, Assignment(elector.held, loaded.kv_bytes), loaded
        return elector.held

    def elect(self) -> None:
        """Let the election choose the layers, beginning with those that are held."""
        if self.elects:
            return
        self.elects, self.assignment, self._in_memory = True, None, None
        if self._election is None or self._loader is None:
            self._holding.cancel()
        else:
            self._election.elector.pin(None)
            self._loader.kv_bytes = None

    def give_up(self, error: MeshdError) -> None:
        """Record the error that ended `run` in a daemon that goes on."""
        self.refusal, self.served.local, self.served.text = error.message, None, None
        self.served.changed.emit()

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
        if self._election is None:
            raise NotReady("this node takes no part in an election")
        await self._election.serve_hold(peer, message, stream)

    async def run(self) -> None:
        """Run until cancelled.

        Errors end the daemon: DoesNotFit for a pinned range, ModelRefused for an unobtainable model, UsageError for a missing
        GPU.
        """
        async with trio.open_nursery() as nursery:
            served = (await self._find()).within(self._config.context)
            self.placement, self.served.local = await place(self._config, served, self.placement), served
            nursery.start_soon(self.integrity.run)
            nursery.start_soon(self._keep_starting_text, nursery, served)
            if self._config.layers is None:  # the election may make this node a mere entry, which is ready at once
                await self._found.wait()
            self._show()
            await self._elect(nursery, served)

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
        self._trouble = ""
        return True

    async def _keep_starting_text(self, nursery: trio.Nursery, served: LocalModel) -> None:
        """Start the tokenizer, and retry, as memory may free up."""
        while True:
            final = await self._start_text(nursery, served)
            self._found.set()
            self._show()
            if final:
                return
            await trio.sleep(RETRY_S)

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
                self._trouble = ""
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
                self._trouble = error.message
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
        self._trouble = f"fetching {name}"
        try:
            await self._pull(name)
        except MeshdError as error:
            self._failed(error)
            if isinstance(error, ModelRefused):
                raise
        return model.named(self._config, self._store)

    def _failed(self, error: MeshdError) -> None:
        self._trouble = error.message
        self._log.emit("failed", level="error", reason=error.message)

    async def _elect(self, nursery: trio.Nursery, served: LocalModel) -> None:
        """Take part in the election of this model's ranges, until cancelled."""
        if self.lacking:
            await self._await_engine(nursery, served)
        if self._config.layers is not None:
            settings = election_settings(self._config, served)
            check_fit(served.spec, self._config.layers, self.placement.capacity_mb, settings)
        while True:
            with trio.CancelScope() as self._holding:
                await (self._hold(nursery, served) if self.elects or self.assignment else trio.sleep_forever())
            self._election, self._in_memory = None, self.assignment
            self.served.engine = self.served.claim = None
            if self.served.stage.state != "failed" or self.assignment:
                self.served.stage = OBSERVER
            self._show()

    async def _await_engine(self, nursery: trio.Nursery, served: LocalModel) -> None:
        """Stay an entry until the engine is installed (`engine_supply`)."""
        self._log.emit("failed", level="warning", reason=self.lacking)
        while self.lacking:
            await trio.sleep(LOOK_S)
        self.placement = await place(self._config, served, self.placement)
        if self.served.text is None:  # a vocabulary that only the engine reads
            nursery.start_soon(self._keep_starting_text, nursery, served)
        self._show()

    async def _hold(self, workers: trio.Nursery, served: LocalModel) -> None:
        """Run the election and its engines, until cancelled."""
        spec, settings, assignment = served.spec, election_settings(self._config, served), self.assignment
        pulls = not self._config.offline and (assignment is None or assignment.pull)
        weights = Weights(self._fetcher, self._pull if pulls else None)
        self._loader = StageLoader(
            self._config,
            served,
            self.placement,
            workers,
            weights=weights,
            integrity=self.integrity,
            roster=self._roster,
        )
        self._loader.kv_bytes = assignment.kv_bytes if assignment else None
        generation = self.supervisor.generation if self.supervisor else 0
        load = partial(self._load, self._admission.proving(self._loader))
        self.supervisor = EngineSupervisor(load, self._show, self._hand_over)
        self.supervisor.generation = generation
        self._election = ElectionService(
            self._roster,
            self._log,
            self._links,
            spec=spec,
            settings=settings,
            epoch=self._epoch,
            pinned=assignment.layers if assignment else self._config.layers,
            resume=read_last_range(self._config.state, spec.digest),
            supervisor=self.supervisor,
            remember=partial(write_last_range, self._config.state, spec.digest),
        )
        self._election.changed.subscribe(self._show)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.supervisor.run)
            await self._election.run()

    async def _load(
        self, load: Loader, layers: LayerRange, generation: int, progress: Callable[[str, float], None]
    ) -> Engine:
        """Load an engine beside the tokenizer. The node is ready only with both."""
        async with AsyncExitStack() as on_failure:
            engine = await load(layers, generation, progress)
            on_failure.push_async_callback(engine.aclose)
            if not self._found.is_set():
                await self._found.wait()
            on_failure.pop_all()
        return engine

    def _show(self) -> None:
        if self.supervisor is not None and self._election is not None:
            if self.supervisor.engine is not self.served.engine:
                self.loaded_at = trio.current_time()
            self.served.engine, self.served.stage = self.supervisor.engine, self.supervisor.held
            self.served.claim = self._election.claim
            self._progress.look(self.served.stage.loading, trio.current_time())
        self.served.changed.emit()

    async def _pull(self, name: str, layers: LayerRange | None = None) -> None:
        def on_line(line: str) -> None:
            self.pull = model.progress_in(line) or self.pull
            self._log.emit("pull", text=line)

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
    held = [offer.digest for offer in offers if name is None or base == stored_name(offer.model)]
    return max(sorted(set(held)), key=held.count, default="")
