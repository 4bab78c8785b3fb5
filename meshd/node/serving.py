"""From "no model yet" to layers that run: finds the model, starts its text side, and says which layers to hold.

Owns which model this node serves (`served`), its tokenizer (`text`), its part in the election (`electing`) and why it serves
nothing (`reason`). A node whose model is not here yet, or too large for a single layer, is a member and an entry all the same:
of a model that is not in the store it takes the small files from the neighbours, and weights only for layers that it gets. A
model that no neighbour has comes from its own source, whole.
"""

from __future__ import annotations

from functools import partial
from typing import Final

import trio

from meshd.admission.service import AdmissionService
from meshd.config import Config
from meshd.directory import Directory, Roster
from meshd.election.capacity import check_fit
from meshd.election.service import ElectionService, read_last_range, write_last_range
from meshd.errors import EngineFailed, MeshdError, ModelRefused, NotReady, StateError, StoreFull
from meshd.eventlog import EventLog
from meshd.inference.engines import engine_of
from meshd.inference.served import ServedModel
from meshd.inference.supervisor import EngineSupervisor
from meshd.inference.text.client import TextEngine
from meshd.inference.text.text import HashText
from meshd.links.interface import Links, Message, Stream
from meshd.models.names import find_model
from meshd.models.store import LocalModel, ModelStore
from meshd.node import model
from meshd.node.load_stage import StageLoader, Weights, election_settings, log_worker_line
from meshd.node.placement import on_processor, place
from meshd.sharing.fetch import Fetcher
from meshd.vocabulary import Capability, LayerRange, NodeId, NodeStatus, stored_name

LOOK_S: Final = 0.25
NEIGHBOURS_S: Final = 3.0  # a room is heard of within a second or two; only then a model's own source is asked
RETRY_S: Final = 10.0


class ServingService:
    """Fills ``served``. Run it in a nursery."""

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
    ) -> None:
        self._roster, self._log, self._links = roster, log, links
        self._config, self._epoch, self.served = config, epoch, served
        self._fetcher, self._admission = fetcher, admission
        self._placement = on_processor(config)
        self._store = ModelStore.under(config.state)
        self.supervisor: EngineSupervisor | None = None
        self._election: ElectionService | None = None
        self._trouble = ""
        self._meet_from = 0.0  # neighbours are asked for the model from then on

    @property
    def reason(self) -> str:
        """Why this node serves nothing, "" if there is nothing to say."""
        return self._trouble or self.lacking or (self._election.reason if self._election is not None else "")

    @property
    def lacking(self) -> str:
        """Which engine this device would need to hold layers, "" if it has it. Without one it takes no part in the election."""
        local = self.served.local
        if local is None or local.folder is None:
            return ""
        kind = engine_of(local.spec.dtype)
        return "" if kind.installed else kind.missing(local.spec.dtype)

    @property
    def capability(self) -> Capability:
        """What the advert shows of this device."""
        if self.lacking:
            return Capability()
        info = self.served.engine.info if self.served.engine else None
        speeds = (info.layer_ms_1, info.layer_ms_64) if info else (0.0, 0.0)
        return Capability(self._placement.device, self._placement.capacity_mb, *speeds)

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Serve an ``election.*`` stream."""
        if self._election is None:
            raise NotReady("this node takes no part in an election")
        await self._election.serve_hold(peer, message, stream)

    async def run(self) -> None:
        """Until cancelled. The daemon ends with what this raises: DoesNotFit for a pinned range that cannot be, ModelRefused for
        a model that cannot come, UsageError for a GPU that is not there."""
        async with trio.open_nursery() as nursery:
            served = (await self._find()).within(self._config.context)
            self._placement, self.served.local = await place(self._config, served, self._placement), served
            if not await self._start_text(nursery, served):
                nursery.start_soon(self._start_text_later, nursery, served)
            self._show()
            await self._elect(nursery, served)

    async def _start_text(self, nursery: trio.Nursery, served: LocalModel) -> bool:
        """False: not now, as its process came to nothing. A tokenizer that is refused will be refused again."""
        try:
            if served.folder is None:
                self.served.text = HashText()
            else:
                self.served.text = await TextEngine.start(nursery, served.folder, log=log_worker_line)
        except MeshdError as error:
            self._failed(error)
            return not isinstance(error, EngineFailed)
        self._trouble = ""
        return True

    async def _start_text_later(self, nursery: trio.Nursery, served: LocalModel) -> None:
        """A device short of memory may have some in a while; else it would be no entry before its next start."""
        await trio.sleep(RETRY_S)
        while not await self._start_text(nursery, served):
            await trio.sleep(RETRY_S)
        self._show()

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
        """The model that was named, or that the room serves, from whoever has it."""
        digest = rooms_digest(self._roster.directory, self._config.model)
        if not digest:
            return None
        held = model.by_digest(digest, self._store)
        if held is None:
            if trio.current_time() < self._meet_from:
                return None
            try:
                held = await self._fetcher.meet(digest)
            except MeshdError as error:
                self._trouble = error.message
                if isinstance(error, StoreFull | StateError):  # this disk's: the same megabytes would come for nothing
                    self._meet_from = trio.current_time() + RETRY_S
                return None
        return model.named(self._config, self._store) if self._config.model is not None else held

    def _may_come(self, refusals: int) -> bool:
        """Whether a neighbour may still bring a model that its source refused so often."""
        if self._roster.directory.peers:
            return refusals < 2  # one that starts now shows its model before the next try
        return bool(self._config.join or self._config.next)  # one that was named may start later

    async def _fetch(self, name: str) -> LocalModel | None:
        """From the model's source. Raises ModelRefused when that will never give it; other failures are for now."""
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
            self._log.emit("failed", level="warning", reason=self.lacking)
            return
        spec, settings = served.spec, election_settings(self._config, served)
        if self._config.layers is not None:
            check_fit(spec, self._config.layers, self._placement.capacity_mb, settings)
        weights = Weights(self._fetcher, None if self._config.offline else self._pull)
        loader = StageLoader(self._config, served, self._placement, nursery, weights=weights, roster=self._roster)
        self.supervisor = EngineSupervisor(self._admission.proving(loader), self._show)
        self._election = ElectionService(
            self._roster,
            self._log,
            self._links,
            spec=spec,
            settings=settings,
            epoch=self._epoch,
            pinned=self._config.layers,
            resume=read_last_range(self._config.state, spec.digest),
            supervisor=self.supervisor,
            remember=partial(write_last_range, self._config.state, spec.digest),
        )
        self._election.changed.subscribe(self._show)
        nursery.start_soon(self.supervisor.run)
        await self._election.run()

    def _show(self) -> None:
        if self.supervisor is not None and self._election is not None:
            self.served.engine, self.served.stage = self.supervisor.engine, self.supervisor.held
            self.served.claim = self._election.claim
        self.served.changed.emit()

    async def _pull(self, name: str, layers: LayerRange | None = None) -> None:
        await model.fetch(
            name, self._config.state, lambda line: self._log.emit("pull", level="debug", text=line), layers
        )


def rooms_digest(directory: Directory, name: str | None = None) -> str:
    """The model that most peers serve, of those called ``name`` if one is given; "" while none does. Whoever is gone serves
    nothing: a room that changed its model remembers for a while who served the one before."""
    serving = [
        member.advert
        for member in directory.peers
        if member.state not in (NodeStatus.DEAD, NodeStatus.LEFT) and member.incompatible is None
        if member.advert.offer.digest
    ]
    names = [stored_name(advert.offer.model) for advert in serving]
    base = find_model(stored_name(name), names) if name is not None else None
    held = [advert.offer.digest for advert in serving if name is None or base == stored_name(advert.offer.model)]
    return max(sorted(set(held)), key=held.count, default="")
