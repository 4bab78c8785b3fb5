"""The serving service: finds the model, starts its tokenizer and joins the election for layers.

A node is a member and an entry even if it lacks the weights or cannot fit one layer. For a model that is not in the store, it
fetches the small files from neighbours, and weights only for its assigned layers. If no neighbour has the model, all of it is
pulled from its source. `reason` explains why a node serves nothing.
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
from meshd.inference.supervisor import EngineSupervisor, HandOver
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
NEIGHBOURS_S: Final = 3.0  # delay before pulling from the source; discovery takes a second or two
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
        hand_over: HandOver,
    ) -> None:
        self._roster, self._log, self._links = roster, log, links
        self._config, self._epoch, self.served = config, epoch, served
        self._fetcher, self._admission, self._hand_over = fetcher, admission, hand_over
        self._placement = on_processor(config)
        self._store = ModelStore.under(config.state)
        self.supervisor: EngineSupervisor | None = None
        self._election: ElectionService | None = None
        self._trouble = ""
        self._meet_from = 0.0  # earliest time to request the model from neighbours

    @property
    def reason(self) -> str:
        """Why this node serves nothing; "" if no reason is known."""
        return self._trouble or self.lacking or (self._election.reason if self._election is not None else "")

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
        """Run until cancelled.

        Errors end the daemon: DoesNotFit for a pinned range, ModelRefused for an unobtainable model, UsageError for a missing
        GPU.
        """
        async with trio.open_nursery() as nursery:
            served = (await self._find()).within(self._config.context)
            self._placement, self.served.local = await place(self._config, served, self._placement), served
            if not await self._start_text(nursery, served):
                nursery.start_soon(self._start_text_later, nursery, served)
            self._show()
            await self._elect(nursery, served)

    async def _start_text(self, nursery: trio.Nursery, served: LocalModel) -> bool:
        """Start the tokenizer. Return False if its process failed and a retry may help; a refusal is final."""
        try:
            if served.folder is None:
                self.served.text = HashText()
            else:
                self.served.text = await TextEngine.start(
                    nursery, served.folder, log=log_worker_line, generation_config=self._config.generation_config
                )
        except MeshdError as error:
            self._failed(error)
            return not isinstance(error, EngineFailed)
        self._trouble = ""
        return True

    async def _start_text_later(self, nursery: trio.Nursery, served: LocalModel) -> None:
        """Retry the tokenizer, as memory may free up. Otherwise the node could not be an entry until restarted."""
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
        """Get the named model, or the room's, from any node that has it."""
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
                if isinstance(error, StoreFull | StateError):  # local disk error: refetching at once is wasted
                    self._meet_from = trio.current_time() + RETRY_S
                return None
        return model.named(self._config, self._store) if self._config.model is not None else held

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
            self._log.emit("failed", level="warning", reason=self.lacking)
            return
        spec, settings = served.spec, election_settings(self._config, served)
        if self._config.layers is not None:
            check_fit(spec, self._config.layers, self._placement.capacity_mb, settings)
        weights = Weights(self._fetcher, None if self._config.offline else self._pull)
        loader = StageLoader(self._config, served, self._placement, nursery, weights=weights, roster=self._roster)
        self.supervisor = EngineSupervisor(self._admission.proving(loader), self._show, self._hand_over)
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
    """Return the digest that most peers serve, among models called ``name`` if given; "" if none.

    Dead and departed members do not count: after a model change, their old adverts linger.
    """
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
