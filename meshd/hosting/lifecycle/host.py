"""Defines the model host, which groups all services of one model on this node.

Each service sees only that model. It gets a roster whose advertisements are filtered to the model, and links that tag
their streams with the model's digest.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Iterator, Mapping
from dataclasses import replace
from typing import Final

import trio

from meshd.background import BackgroundScheduler
from meshd.chain.context import best_route
from meshd.chain.embeddings.service import EmbeddingService
from meshd.chain.prefix_cache.disk_cache import DiskCache
from meshd.chain.prefix_cache.service import ReuseService
from meshd.chain.relay.hop import HopSession
from meshd.chain.replication.sender import PROTECTED_LAG_TOKENS
from meshd.chain.replication.service import CopyService
from meshd.chain.replication.settings import CopySettings
from meshd.chain.request import Finished, GenerationRequest, Observation, Observed, Started, Tokens
from meshd.chain.routing.planner import Planner
from meshd.chain.service import ChainService
from meshd.chain.steps import RESERVE_TOKENS
from meshd.chain.vision.service import VisionService
from meshd.config import Config
from meshd.directory import Directory, Roster
from meshd.election.admission.service import AdmissionService
from meshd.election.demand import ModelUsage
from meshd.errors import BadFrame, NotReady
from meshd.eventlog import EventLog
from meshd.hosting.lifecycle.alarms import GapWatch, OverclaimWatch
from meshd.hosting.lifecycle.forms import FormService
from meshd.hosting.lifecycle.kv_change import Retirement, retirement, switching_members
from meshd.hosting.prompts.board import PromptBoard
from meshd.hosting.prompts.watch import PromptWatch
from meshd.hosting.replica.draft_sources import DraftService
from meshd.hosting.replica.kv_resizes import KvResizes
from meshd.hosting.replica.load_stage import log_worker_line
from meshd.hosting.replica.pairing import PairingService
from meshd.hosting.replica.placement import Placement
from meshd.hosting.replica.replica import NodeMemory
from meshd.hosting.replica.serving import ServingService
from meshd.hosting.wakeup import Wakeup
from meshd.inference.served import ServedModel
from meshd.links.interface import Links, Message, Stream
from meshd.links.scoped import ScopedLinks
from meshd.models.eviction.service import Evictor
from meshd.models.sharing.fetch import Fetcher
from meshd.models.sizes.kv_budget import kv_type_of
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.planning.settings import DRAIN_S
from meshd.planning.spare_plan import disks_have_all, spare_nodes
from meshd.vocabulary import NodeId, Offer, Residence, SessionId

StreamHandler = Callable[[NodeId, Message, Stream], Awaitable[None]]


class ModelHost:
    """All services of one model on this node.

    A host's model digest never changes. ``config`` is the node's configuration, restricted to this model.
    ``room_roster`` is the roster that gossip maintains. ``usage`` tracks the model's requests, which determine its
    demand. ``planned_context`` returns the context length of the model's next placement, or 0.
    """

    def __init__(
        self,
        room_roster: Roster,
        log: EventLog,
        links: Links,
        *,
        config: Config,
        local: LocalModel,
        usage: ModelUsage,
        epoch: int,
        planner: Planner,
        memory: NodeMemory,
        processor: Placement,
        disk: DiskCache,
        background: BackgroundScheduler,
        evictor: Evictor,
        prompts: PromptBoard,
        planned_context: Callable[[ModelHost], int],
    ) -> None:
        self._room_roster = room_roster
        self._log = log
        self.config = config
        self.name: Final = local.spec.name  # The name excludes the options of a synthetic test model.
        self.digest: Final = local.spec.digest
        self._divided = local.divided
        self.kv_type: Final = kv_type_of(local.spec)
        self.retirement = Retirement.NONE
        self._outdated_at = 0.0
        self.usage = usage
        # The node advertises this record of the model's demand and memory use, so that the room can load models on
        # demand.
        self.residence: Residence | None = None
        self.hidden = False  # Layers that are about to be unloaded are not advertised, so they get no new work.
        self.closing = False  # A closing host accepts no new work.
        self._began = trio.current_time()
        # If two different models have the same name, the node advertises how long it has served this one. That age
        # helps to decide which model keeps the name.
        self._age_s: float | None = None
        # These scopes cancel the running requests and streams when the host stops.
        self._requests: list[trio.CancelScope] = []

        # This roster lists the room's members, with their advertisements filtered to this model.
        self.roster = Roster(room_roster.self_id)
        self.routes_changed = Wakeup()
        self.routes_changed.follow_routes(self.roster)
        served = self.served = ServedModel(
            background=background, copies=config.copies, splits=not config.tensor_parallel
        )
        scoped_links = ScopedLinks(links, self._scope_for)
        common = self.roster, log, scoped_links
        store = ModelStore(config.store, config.state)
        fetcher = Fetcher(*common, store, evictor=evictor)
        self.forms = FormService(self.roster, scoped_links, config, local, served.changed.emit)
        qspecs = Fetcher(*common, store, self.forms.suits)
        self.admission = AdmissionService(*common, served=served, store=store, fetcher=qspecs, enabled=config.admit)
        # The draft model has its own fetcher, so that downloads of layers do not queue behind it.
        aside = Fetcher(*common, store)
        self.drafts = DraftService(config, self.roster, scoped_links, served=served, memory=memory, fetcher=aside)
        self.chain = ChainService(
            *common,
            served=served,
            planner=planner,
            max_requests=config.max_sessions,
            max_relayed=config.sessions,
            drafts=self.drafts.sources,
            draft_estimate=self.drafts.draft_estimate,
            reclaim=self._reclaim,
            max_computing=config.batch + config.queued_steps,
            defers_sessions=config.max_sessions is None and config.max_queue is None,
            planned_context=lambda: planned_context(self),
        )
        copying = CopySettings(config.copy_mbit, keep_s=0.0 if config.prefix_cache_mb == 0 else config.prefix_cache_ttl)
        self.copies = CopyService(*common, served=served, chain=self.chain, settings=copying, reclaim=self._reclaim)
        reuse = ReuseService(*common, served=served, chain=self.chain, copies=self.copies, disk=disk)
        self.embeddings = EmbeddingService(*common, served=served)
        self.pairing = PairingService(*common, served=served, config=config)
        self.vision = VisionService(
            *common, served=served, threads=config.threads or 0, keep_s=copying.keep_s, log_line=log_worker_line
        )
        self.serving = ServingService(
            *common,
            config=config,
            local=local,
            epoch=epoch,
            served=served,
            fetcher=fetcher,
            evictor=evictor,
            admission=self.admission,
            hand_over=self.copies.hand_over,
            memory=memory,
            processor=processor,
            busy=self._busy,
            longer_than=self._longer_than,
            long_sessions=self._long_sessions,
        )
        self.kv_resizes = KvResizes(served, log)
        self.roster.changed.subscribe(lambda _directory: self.kv_resizes.look())
        self.gaps = GapWatch(log)
        self._overclaims = OverclaimWatch(self.roster, log)
        self.roster.changed.subscribe(self._check_gaps)
        self.chain.requests.subscribe(PromptWatch(local.spec, self.roster, log, prompts, keep_s=copying.keep_s).request)
        self.chain.requests.subscribe(self._on_request)
        self.stream_kinds: Mapping[str, StreamHandler] = {
            "chain": self.chain.handle,
            "copy": reuse.serve,
            "draft": self.drafts.serve,
            "election": self.serving.serve,
            "embed": self.embeddings.serve,
            "pair": self.pairing.serve,
            "probe": self.admission.serve,
            "vision": self.vision.serve,
        }

    def _check_gaps(self, directory: Directory) -> None:
        # Do not report missing layers while the KV cache type is changing, because peers then unload theirs on purpose.
        if self.retirement is Retirement.NONE:
            self.gaps.check(directory, self.served.spec)

    def _reclaim(self, tokens: int) -> bool:
        return self.serving.replica is not None and self.serving.replica.reclaim(tokens)

    def offers(self, *, alone: bool) -> Iterator[Offer]:
        """Yield this model's entry in the node's advertisement, or nothing until a compute device is chosen.

        ``alone`` means that this is the node's only model.
        """
        for offer in self.served.offers():
            shown = replace(offer, residence=self.residence, age_s=self._age_s, concealed=self.forms.conceals)
            if self.serving.replica is not None and self.serving.replica.is_local_only:
                shown = replace(shown, local_only=True)
            if self.hidden or self.closing or self.retirement >= Retirement.WITHDRAWN:
                shown = replace(shown, layers=None, loading=None)
            yield shown if alone else replace(shown, own_capability=self.serving.capability, own_entry=self.entry)

    @property
    def entry(self) -> bool:
        """Whether this host can act as an entry node: it has a tokenizer and is not closing."""
        return self.served.text is not None and not self.closing and self.retirement < Retirement.RELAYING

    @property
    def is_on_disks(self) -> bool:
        """Whether the model has been loaded before, and every layer is still stored on some node's disk."""
        spec = self.served.spec
        return spec is not None and disks_have_all(spare_nodes(self.roster.directory, self.digest), spec.whole)

    def update_view(self) -> None:
        """Refresh this model's roster from the node-wide roster that gossip maintains."""
        self.roster.follow(self._room_roster, self.digest, divided=self._divided, kv_type=self.kv_type)

    def follow_kv_type(self, kv_type: str, now: float) -> None:
        """Advance this host's gradual shutdown if the room has switched to a different KV cache type.

        The host keeps serving if it already uses ``kv_type``.
        """
        before = self.retirement
        if before is Retirement.DONE:
            return
        if before is Retirement.NONE:
            self._outdated_at = now
        self.retirement = Retirement.NONE if kv_type == self.kv_type else self._next_retirement(now)
        if self.retirement is before:
            return
        if before is Retirement.NONE:
            text = f"{self.name} switches its KV cache to {kv_type}, once the running requests have finished"
            self._log.emit("list", text=text, model=self.name)
        self.served.changed.emit()

    def _next_retirement(self, now: float) -> Retirement:
        members = switching_members(self.roster.directory, self.digest)
        peers = (member.advert for member in members if member.node_id != self.roster.self_id)
        return retirement(
            owned=self.usage.running,
            relayed=self.chain.running,
            other_entries=any(peer.entry and peer.offer.kv_type == self.kv_type for peer in peers),
            waited_s=now - self._outdated_at,
        )

    def set_residence(self, residence: Residence | None, *, hidden: bool) -> None:
        """Set the model's advertised state for on-demand loading, and whether its layers are hidden from peers."""
        self.residence = residence
        self.hidden = hidden

    def set_name_conflict(self, *, contested: bool) -> None:
        """Record whether another model in the room has the same name.

        During such a conflict, the node advertises how long it had served the model when the conflict began.
        """
        if contested == (self._age_s is not None):
            return
        self._age_s = trio.current_time() - self._began if contested else None
        self.served.changed.emit()

    async def run(self) -> None:
        """Run the model's services until cancelled. See `ServingService.run` for its errors."""
        try:
            async with trio.open_nursery() as nursery:
                await nursery.start(self.chain.run)
                nursery.start_soon(self.admission.run)
                nursery.start_soon(self.copies.run)
                nursery.start_soon(self.forms.run)
                nursery.start_soon(self.pairing.run)
                nursery.start_soon(self.drafts.run, self.serving)
                nursery.start_soon(self.vision.run)
                nursery.start_soon(self.serving.run)
        finally:
            self._end_requests()

    async def drain(self) -> None:
        """Stop accepting work, wait up to `DRAIN_S` for running requests, and cancel the rest."""
        self.closing = True
        self.residence = self.residence and Residence()
        self.gaps.stop()
        self.served.changed.emit()
        with trio.move_on_after(DRAIN_S):
            while self.chain.in_flight or self.chain.running or self.embeddings.in_flight:
                await trio.sleep(0.05)
        self._end_requests()

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Dispatch an incoming stream to the service that handles its message kind."""
        handler = self.stream_kinds.get(message.kind.partition(".")[0])
        if handler is None:
            raise BadFrame(f"unknown stream kind {message.kind[:40]!r}")
        if message.kind.startswith("probe") and not self.forms.suits(peer):
            raise NotReady(f"one of the two nodes has {self.name} sharded, and the other is not known to")
        with self.working():
            await handler(peer, message, stream)

    @contextlib.contextmanager
    def working(self) -> Iterator[None]:
        """Run the block as a request or stream that is cancelled if this host stops. It then raises NotReady."""
        with trio.CancelScope() as scope:
            self._requests.append(scope)
            try:
                yield
            finally:
                self._requests.remove(scope)
        if scope.cancelled_caught:
            raise NotReady(f"{self.name} was unloaded from this node; try again")

    def _end_requests(self) -> None:
        for scope in self._requests:
            scope.cancel()

    def _busy(self) -> bool:
        """Return whether this host's layers are computing, or accepted requests still need them."""
        if self._repartition_is_awaited():
            return False
        computing = self.chain.running + self.embeddings.running
        return computing > 0 or not (self.hidden or self.usage.all_wait)

    def _repartition_is_awaited(self) -> bool:
        """Return whether a session fits no route until this node has loaded its next range, and so cannot finish first."""
        election = self.serving.replica.election if self.serving.replica else None
        if election is None or not election.elector.is_repartitioning:
            return False
        return self._has_session_beyond(self._route_tokens())

    def _longer_than(self, tokens: int) -> set[SessionId]:
        """Return the sessions that may need more than ``tokens`` on this node, now or after a failover."""
        return self.chain.hops.longer_than(tokens) | self.copies.standby.longer_than(tokens)

    def _long_sessions(self, fitting_tokens: int) -> frozenset[SessionId]:
        """Return the running sessions whose KV cache here, their own or a replicated one, outgrows ``fitting_tokens``.

        Short sessions do not count. The result is empty if the room has no route, or if some session needs a longer one.
        """
        route_tokens = self._route_tokens()
        if not route_tokens or self._has_session_beyond(route_tokens):
            return frozenset()
        replicated = (each for each in self.copies.standby.catalog.values() if each.writers)
        lengths = [(each.session, each.transcript.end) for each in replicated]
        lengths += [(hop.session, hop.final) for hop in self._running_hops() if not hop.stage.from_disk]
        longest = max(PROTECTED_LAG_TOKENS, fitting_tokens - RESERVE_TOKENS)
        return frozenset(session for session, tokens in lengths if tokens > longest)

    def _has_session_beyond(self, tokens: int) -> bool:
        return any(hop.reserved > tokens for hop in self._running_hops())

    def _route_tokens(self) -> int:
        """Return the longest context of any route that the room has now."""
        return best_route(self.roster.directory, self.served.spec)[0] if self.served.spec else 0

    def _running_hops(self) -> list[HopSession]:
        return [hop for hop in self.chain.hops if not self.chain.hops.orphaned(hop.session)]

    def _scope_for(self, peer: NodeId) -> str:
        """Return the model digest with which to tag streams to ``peer``, or "" if the peer serves only this model."""
        member = self._room_roster.directory.get(peer)
        offers = member.advert.offers if member else ()
        return "" if len(offers) == 1 and offers[0].digest == self.digest else self.digest

    def _on_request(self, request: GenerationRequest, events: Observed) -> None:
        """Observe a request, in order to verify the nodes on its route.

        When the request starts, it may be sampled for a spot check. When it finishes, each node's measured speed is
        compared with its advertised speed.
        """
        tokens = 0

        def take(event: Observation) -> None:
            nonlocal tokens
            match event:
                case Tokens():
                    tokens += len(event.choices)
                case Started() if not request.pictures:
                    # Requests with images cannot be recomputed on another node as a spot check, because a spot check
                    # sends only token ids.
                    self.admission.consider(request.prompt, event.route)
                case Finished():
                    self._overclaims.answered(event.route, tokens)

        events.subscribe(take)
