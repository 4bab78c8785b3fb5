"""The daemon: what is connected to what. Composition, no decisions.

Everything that decides lives in a package of its own; here one trio program binds addresses, builds the parts, hands each the
callables it needs, and takes them down in order. If you look for why something happens, it is not in this file.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import signal
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import trio

from meshd import __version__
from meshd.admission import service
from meshd.admission.service import AdmissionService
from meshd.api import forward, server
from meshd.api.answer import answer_fields
from meshd.api.app import App
from meshd.api.node import ApiNode, NodeFacts
from meshd.chain.request import Finished, Started
from meshd.chain.service import ChainService
from meshd.config import Config, load
from meshd.directory import Directory, Member, Roster
from meshd.election.service import HOLD
from meshd.errors import MeshdError, WrongPeer
from meshd.eventlog import EventLog, takes
from meshd.gossip.addresses import advertised, advertised_http, interfaces
from meshd.gossip.mdns import survey
from meshd.gossip.service import STREAM_KINDS, GossipOptions, GossipService
from meshd.gossip.settings import PRESETS
from meshd.identity import mesh_key, node_key
from meshd.identity.block_list import BlockList
from meshd.identity.mesh_key import KeyRing
from meshd.identity.node_key import Identity, Signer, verify_untrusted
from meshd.identity.sealed import Opener, Sealer
from meshd.identity.state_folder import StateFolder
from meshd.inference.engine import Engine
from meshd.inference.supervisor import EngineSupervisor
from meshd.links.handshake import LinkTls
from meshd.links.interface import Message, Stream
from meshd.links.pool import LinkPool
from meshd.metrics.collector import RoomCollector, Sources
from meshd.metrics.instruments import Instruments
from meshd.metrics.measured import MeasuredChain, MeasuredEngine
from meshd.models.store import ModelStore
from meshd.node import model
from meshd.node.advert import Announcer, Self, advert_of, state_of, with_work
from meshd.node.alarms import GapWatch, OverclaimWatch
from meshd.node.clones import CloneWatch, keeps_identity_untrusted
from meshd.node.health import Draining, HealthSampler
from meshd.node.join_check import JoinCheck
from meshd.node.links import addresses_untrusted, hello_of, keep_links, watch_bars, watch_key
from meshd.node.listen import Sockets, bound, guards_of
from meshd.node.load_stage import StageLoader, Weights
from meshd.node.placement import Placement, on_processor
from meshd.node.serving import ServedModel
from meshd.node.spot_checked import SpotChecked
from meshd.node.systemd import Notifier
from meshd.node.watchdog import Watchdog
from meshd.routing.bandit import BanditPlanner
from meshd.routing.memory import remember_routes
from meshd.sharing import messages
from meshd.sharing.fetch import Fetcher
from meshd.sharing.server import ShareServer
from meshd.vocabulary import WIRE, Advert, Endpoint, Health, LayerRange, NodeId

DRAIN_S: Final = 10.0
BLOCKED: Final = "blocked"

_log = logging.getLogger(__name__)

Signalled = Callable[[], Awaitable[None]]


def start(argv: Sequence[str]) -> int:
    """``meshd start``: run until told to stop; the exit status."""
    config = load(argv)
    told = logging.StreamHandler(sys.stderr)
    told.addFilter(lambda _record: takes(sys.stderr))  # a terminal that was stopped must not stop the node
    logging.basicConfig(
        handlers=[told], level=config.log_level.upper(), format="%(levelname)s %(name)s: %(message)s", force=True
    )
    former: NodeId | None = None
    try:
        while (former := trio.run(_run, config, former)) is not None:
            gc.unfreeze()
    except BaseExceptionGroup as group:
        error = _only_error(group)
        if error is None:
            raise
        raise error from None
    return 0


def _only_error(group: BaseExceptionGroup[BaseException]) -> MeshdError | None:
    """The error of ours that ended the daemon, if nothing else did."""
    ours, rest = group.split(MeshdError)
    if ours is None or rest is not None:
        return None
    leaf: BaseException = ours
    while isinstance(leaf, BaseExceptionGroup):
        leaf = leaf.exceptions[0]
    return leaf if isinstance(leaf, MeshdError) else None


async def _run(config: Config, former: NodeId | None) -> NodeId | None:
    """One run. Returns the identity that it gave up to another device, None when it was told to stop."""
    with StateFolder(config.state) as folder, Notifier() as notifier, Watchdog(stopping=lambda: notifier.stopping):
        identity = node_key.begin_run(folder)
        ring = mesh_key.load(config.mesh_key_path) if config.mesh_key_path.exists() else None
        BlockList(config.state / BLOCKED).read()  # raises for a damaged one: at a start nobody would be barred
        async with bound(config) as sockets, trio.open_nursery() as nursery:
            daemon = Daemon(config, identity, ring, sockets, nursery, former=former)
            await daemon.run(notifier)
            nursery.cancel_scope.cancel()
        if daemon.stopping:
            return None
        node_key.renew(folder)
        return identity.node_id


class Daemon:
    """One node. Every attribute is a part; every method connects parts. ``nursery`` holds all tasks."""

    def __init__(
        self,
        config: Config,
        identity: Identity,
        ring: KeyRing | None,
        sockets: Sockets,
        nursery: trio.Nursery,
        *,
        former: NodeId | None = None,
    ) -> None:
        self.config, self.identity, self.ring, self.sockets, self.nursery = config, identity, ring, sockets, nursery
        self.began = trio.current_time()
        self.draining = Draining(config.drain_battery)
        self.health = Health()
        self.addresses = advertised(sockets.mesh, config.advertise, ())
        with contextlib.suppress(OSError):  # gossip logs it and looks again
            self.addresses = advertised(sockets.mesh, config.advertise, interfaces())
        self.me = Self(
            node_id=identity.node_id,
            name=config.name,
            epoch=identity.epoch,
            http=advertised_http(sockets.http, config.advertise_http),
            wire=WIRE,
            former=former,
        )
        self.stopping = False  # it was told to
        self.cloned = trio.Event()  # another device keeps this identity
        self.log = EventLog(identity.node_id, config.name, form=config.event_log, level=config.log_level)
        self.announcer = Announcer(self.log, self._reached)
        self.instruments = Instruments()
        self.log.subscribe(self.instruments.event)
        self.planner = BanditPlanner(
            explore_share=config.route_explore_share,
            weight_alpha=config.route_weight_alpha,
            half_life_s=config.route_stats_half_life,
            min_sample_tokens=config.route_min_sample_tokens,
            seed=config.route_seed,
        )
        self.barred = BlockList(config.state / BLOCKED)
        self.links = self._make_links()
        self.store = ModelStore.under(config.state)
        self.share = ShareServer(self.store, lambda: self.serving.served)
        self.fetcher = Fetcher(
            self.store,
            self.links,
            directory=self.directory,
            on_event=lambda name, fields: self.log.emit(name, **fields),
        )
        self.admitting = AdmissionService(
            identity.node_id,
            self.store,
            self.links,
            self.fetcher,
            enabled=config.admit,
            served=lambda: self.serving.served,
            engine=self.engine,
            directory=self.directory,
            log=self.log,
            on_verdict=self._rebuild,
        )
        self.roster = Roster(identity.node_id, self.admitting.verdict, self.barred.current)
        self.log.label = lambda: self.directory().label(identity.node_id) if self.directory().me else config.name
        self.claims = OverclaimWatch(self.roster, self.log)
        self.gaps = GapWatch(self.log)
        self.clones = CloneWatch(self.log)
        self.join_check = JoinCheck(
            config.join,
            lambda: bool(self.directory().peers),
            lambda text: self.log.emit("alone", level="warning", text=text),
            self.links.dial,
            partial(survey, sockets.mesh) if self._by_mdns else None,
        )
        loader = StageLoader(
            config,
            lambda: self.serving.served,
            lambda: self.serving.placement,
            nursery,
            log=_worker_said,
            weights=Weights(self.fetcher, None if config.offline else self._pull),
            directory=self.directory,
        )
        self.keeper = EngineSupervisor(self.admitting.proving(loader), self.changed)
        self.serving = ServedModel(
            config,
            identity,
            on_processor(config),
            keeper=self.keeper,
            links=self.links,
            fetcher=self.fetcher,
            directory=self.directory,
            log=self.log,
            on_change=self.changed,
            worker_said=_worker_said,
        )
        self.sealer = Sealer(ring, identity.node_id, identity.boot)
        self.opener = Opener(ring)
        self.gossip = self._make_gossip()
        self.chain = ChainService(
            identity.node_id,
            self.links,
            engine=self._measured_engine,
            planner=self.planner,
            directory=self.directory,
            model=lambda: self.serving.spec,
            notice=self._on_chain_notice,
            max_requests=config.max_sessions,
            max_relayed=config.max_sessions,
            max_computing=config.batch + config.max_queue,
        )
        self.app = App(self._node(), guards_of(config, ring))
        self.instruments.registry.register(RoomCollector(self._sources()))
        self.server = server.HttpServer(self.app, sockets.web)

    # --- parts that need more than a line -----------------------------------------------------------------------------

    def _make_links(self) -> LinkPool:
        return LinkPool(
            self.identity.node_id,
            security=LinkTls(self.identity.key, self.ring) if self.ring else None,
            say_hello=lambda: hello_of(self.identity, self.config.name, self.addresses, self._age_s()),
            on_hello=self._on_hello,
            addresses=lambda node: self.gossip.addresses_of(node) or self.roster.addresses(node),
            on_lost=lambda node, _reason: self.gossip.lost(node),
            barred=self.barred,
        )

    def _make_gossip(self) -> GossipService:
        key, config = self.identity.key, self.config
        return GossipService(
            self._advert(),
            replace(PRESETS[config.preset], detector="window" if config.detector == "window" else "swim"),
            sockets=self.sockets.udp,
            bound=self.sockets.mesh,
            sealer=self.sealer,
            opener=self.opener,
            boot=self.identity.boot,
            sign=Signer(key),
            verify=verify_untrusted,
            links=self.links,
            options=GossipOptions(
                join=(*config.join, *config.next),
                advertise=config.advertise,
                mdns=self._by_mdns,
                remembered=config.state / "peers",
            ),
            on_change=self._on_members,
            on_event=self._on_membership,
            on_addresses=self._on_addresses,
            sampler=lambda: HealthSampler(self.gossip.set_health, self._on_health).run(),
            on_packet=self.links.heard,
            keeps_to_another=self.links.keeps_to_another,
        )

    def _node(self) -> ApiNode:
        return ApiNode(
            chain=MeasuredChain(SpotChecked(self.chain, self.admitting.consider), self.instruments, self._on_answer),
            directory=self.directory,
            facts=self._facts,
            text=lambda: None if self.draining.reason else self.serving.text,
            spec=lambda: self.serving.spec,
            engine=self.engine,
            routing=self._routing,
            events=self.log,
            registry=self.instruments.registry,
            drain=self._drain,
            resume=self._resume,
            pass_on=forward.RequestForwarder(self.links, self.directory),
            deaf=lambda: self.chain.deaf,
            sticky=self.config.kv == "sticky",
        )

    def _sources(self) -> Sources:
        return Sources(
            view=lambda: (self.directory(), self._facts(), self.serving.spec),
            engine=self.engine,
            in_flight=lambda: self.app.in_flight,
            tasks=lambda: trio.lowlevel.current_statistics().tasks_living,
            traffic=lambda: self.gossip.traffic,
            rejected=lambda: self.gossip.rejected,
            send_errors=lambda: self.gossip.send_errors,
            chain=lambda: self.chain.counters,
        )

    # --- running ------------------------------------------------------------------------------------------------------

    async def run(self, notifier: Notifier) -> None:
        """Until a signal; then drain and leave."""
        nursery = self.nursery
        await self._sweep()
        await nursery.start(self.links.run, self.sockets.links)
        await nursery.start(self.gossip.run)
        nursery.start_soon(self.chain.run)
        nursery.start_soon(self._serve_streams)
        await nursery.start(self.server.run)
        self.announcer.listening(alone=self.ring is None and not self.config.insecure_lan)
        nursery.start_soon(self.admitting.run)
        nursery.start_soon(self.keeper.run)
        nursery.start_soon(self.serving.run)
        if self.ring is not None:
            nursery.start_soon(watch_key, self.config.mesh_key_path, self.ring, self._on_key, self.log)
        nursery.start_soon(
            watch_bars, self.links, self.barred, lambda node: self.log.emit("barred", level="warning", peer=node)
        )
        nursery.start_soon(remember_routes, self.planner, self.config.state)
        nursery.start_soon(self._look_for_others)
        nursery.start_soon(keep_links, self.links, self.config.next, lambda line: self.log.emit("next", text=line))
        self.changed()
        nursery.start_soon(notifier.run, lambda: self.announcer.told or " ".join(self._state()))
        notifier.send(READY=1)  # it answers; that layers are served is told by /readyz
        # Code and tables are for good. Set aside, they are walked no more, so a full collection takes 5 ms and may come five
        # times as often: else the cycles that requests and lost links leave grow to 2 MB in the minutes between two (measured).
        gc.collect()
        gc.freeze()
        gc.set_threshold(700, 10, 2)
        # One receiver for both: between two the second signal would find nobody and end the process in mid-goodbye.
        with _stop_signals() as signalled:

            async def told() -> None:
                await signalled()
                self.stopping = True
                notifier.send(STOPPING=1)

            await _first_of(told, self.cloned.wait)
            await self._leave(told)

    async def _sweep(self) -> None:
        """Tidy the store before anybody looks for a model there. A node serves without that, too."""
        try:
            await trio.to_thread.run_sync(self.store.sweep)
        except MeshdError as error:
            self.log.emit("store", level="warning", text=f"left as it is: {error.message}")

    async def _leave(self, signalled: Signalled) -> None:
        """Drain and say goodbye; a second signal cuts it short."""
        async with trio.open_nursery() as nursery:

            async def second_signal() -> None:
                await signalled()
                nursery.cancel_scope.cancel()

            nursery.start_soon(second_signal)
            self.gaps.stop()
            if self.cloned.is_set():
                self.gossip.mute()
                self.log.emit("leaving", text="to return with a new identity: another device keeps this one")
            else:
                self.log.emit("leaving")
            await self._drain()
            # Whoever comes now finds another entry sooner than this one would pass him on.
            self.server.shutdown(DRAIN_S)
            with trio.move_on_after(DRAIN_S):
                while self.app.in_flight or self.chain.running:
                    await trio.sleep(0.05)
            await self.gossip.leave()
            await self.links.drain("leaving", grace_s=0.5)
            nursery.cancel_scope.cancel()

    async def _look_for_others(self) -> None:
        await self.join_check.run()
        self.changed()  # a node that found no model by now is an entry

    async def _serve_streams(self) -> None:
        """Hand each stream that a peer opens to its owner."""
        async for peer, message, stream in self.links.inbound():
            self.nursery.start_soon(self._serve_stream, peer, message, stream)

    async def _serve_stream(self, peer: NodeId, message: Message, stream: Stream) -> None:
        try:
            if message.kind in STREAM_KINDS:
                await self.gossip.serve(peer, message, stream)
            elif message.kind == HOLD and self.serving.electing is not None:
                await self.serving.electing.serve_hold(peer, message, stream)
            elif message.kind.startswith(service.PREFIX):
                await self.admitting.serve(peer, message, stream)
            elif message.kind.startswith(messages.PREFIX):
                await self.share.serve(peer, message, stream)
            elif message.kind == forward.ForwardedRequest.KIND:
                await forward.take_over(self.app, peer, message, stream)
            else:
                await self.chain.handle(peer, message, stream)
        except MeshdError as error:
            stream.fail(error)
        except Exception as error:  # noqa: BLE001 - one peer's stream must not end the node; logged whole
            _log.exception("a %s stream of %s failed", message.kind, peer)
            stream.fail(error)

    # --- what this node is and says of itself -------------------------------------------------------------------------

    def directory(self) -> Directory:
        return self.roster.directory

    def engine(self) -> Engine | None:
        """The stage, while it can be run."""
        return self.keeper.engine if self.keeper.held.state == "ready" else None

    def _measured_engine(self) -> Engine | None:
        engine = self.engine()
        return MeasuredEngine(engine, self.instruments) if engine is not None else None

    def changed(self) -> None:
        """Something that peers should know of this node changed."""
        self.gossip.set_advert(self._advert())
        self._on_members(self.gossip.members())
        spec = self.serving.spec
        expects = spec is not None or bool(self.config.join) or self.join_check.looking
        self.announcer.ready(self._state(), spec, self.keeper.held.layers, self.directory(), expects=expects)

    def _advert(self) -> Advert:
        engine = self.engine()
        return advert_of(
            self.me,
            Placement(0) if self.serving.lacking else self.serving.placement,
            addresses=self.addresses,
            served=self.serving.served,
            held=self.keeper.held,
            claim=self.serving.electing.claim if self.serving.electing is not None else None,
            info=engine.info if engine is not None else None,
            entry=self.serving.text is not None,
            draining=bool(self.draining.reason),
        )

    @property
    def _by_mdns(self) -> bool:
        """Whether the network is searched for other nodes."""
        return self.config.mdns and not self.sockets.mesh.is_loopback

    def _reached(self) -> tuple[Endpoint, Endpoint]:
        """The HTTP and mesh address to show; without any network those of this device itself."""
        own = [Endpoint("::1" if ":" in self.sockets.mesh.host else "127.0.0.1", self.sockets.mesh.port)]
        return self.me.http.reached_at(self.addresses or own) or self.me.http, next(iter(self.addresses or own))

    def _state(self) -> tuple[str, str]:
        return state_of(
            self.keeper.held,
            draining=self.draining.reason,
            named=self.config.model is not None,
            found=self.serving.served is not None,
            pinned=self.config.layers is not None,
            why=self.serving.reason,
        )

    def _facts(self) -> NodeFacts:
        state, reason = self._state()
        engine = self.engine()
        return NodeFacts(
            state=state,
            reason=reason,
            name=self.config.name,
            version=__version__,
            uptime_s=trio.current_time() - self.began,
            kv_sessions=engine.health().sessions if engine is not None else 0,
            owned=self.chain.in_flight,
            relayed=self.chain.running,
            mdns=self.gossip.mdns,
            mesh=str(self._reached()[1]),
            mesh_ids=tuple(key.mesh_id() for key in self.ring.keys) if self.ring else (),
            stride=self.serving.served.stride if self.serving.served is not None else 1,
            quantisation=self.serving.served.quantisation if self.serving.served is not None else None,
            deterministic=engine.info.deterministic if engine is not None else self.config.deterministic,
            warnings=(
                *(engine.info.warnings if engine is not None else ()),
                *self.join_check.warnings,
                *self.clones.warnings,
            ),
            counters={
                **self.chain.counters,
                **self.admitting.counters,
                "rejected_datagrams": sum(self.gossip.rejected.values()),
            },
            health=self.health,
        )

    def _routing(self, model: str | None) -> Mapping[str, Any]:
        spec = self.serving.spec
        names = {spec.digest: spec.name} if spec is not None and model in (None, spec.name, spec.digest) else {}
        return self.planner.table(self.directory(), names, now=trio.current_time())

    # --- what is told -------------------------------------------------------------------------------------------------

    def _on_members(self, members: list[Member]) -> None:
        mine = next(member for member in members if member.node_id == self.identity.node_id)
        self.roster.set_self(mine.advert, self.health, proven=mine.advert.offer.layers is not None)
        self.roster.set_peers(members)
        self._rebuild()
        self.admitting.look()

    def _on_membership(self, event: str, fields: Mapping[str, Any]) -> None:
        """Told by what the room calls the node from now on: its coming may be what makes two of one name."""
        self.roster.set_peers(self.gossip.members())
        self.log.emit(event, **{**fields, "name": self.roster.build().label(fields["node"])})

    def _rebuild(self) -> None:
        """What gossip or admission says has changed."""
        directory = self.roster.build()
        self.gaps.look(directory, self.serving.spec)
        self.clones.look(directory)

    def _on_addresses(self, addresses: tuple[Endpoint, ...]) -> None:
        self.addresses = addresses
        self.changed()

    def _on_health(self, sampled: Health) -> Health:
        self.health = with_work(sampled, self.engine(), self.app.in_flight)
        if self.draining.sample(sampled):
            self.log.emit("drain", reason=self.draining.reason)
            self.changed()
        return self.health

    def _on_chain_notice(self, kind: str, fields: dict[str, Any]) -> None:
        self.log.emit(kind, **fields)
        if kind == "bad_rows":
            self.admitting.quarantine(fields["peer"], fields["reason"])

    def _on_answer(self, started: Started, finished: Finished, tokens: int) -> None:
        self.log.emit("answer", **answer_fields(started, finished, tokens, self.directory()))
        self.claims.answered(finished.route, tokens)

    def _on_hello(self, node: NodeId, hello: Mapping[str, Any], source: Endpoint) -> None:
        theirs = [source] if source.port else addresses_untrusted(hello)
        if node != self.identity.node_id:
            if self.links.keeps_to_another(node, hello.get("boot")):
                where = " or ".join(map(str, self.gossip.addresses_of(node)[:1]))
                raise WrongPeer(f"another device answers with this identity{where and ' at '}{where}: a cloned disk")
            self.gossip.heard(node)
            self.gossip.join(theirs, via="hello")
        elif hello.get("boot") != self.identity.boot:
            self.gossip.cloned(theirs[0] if theirs else source)
            if self.me.former is None and keeps_identity_untrusted(hello, self.identity, self._age_s()):
                self.cloned.set()

    def _age_s(self) -> float:
        return trio.current_time() - self.began

    def _on_key(self, ring: KeyRing) -> None:
        """Use a changed ring, all of it or, with a MeshdError, nothing: datagrams under one ring and links under another find no
        room."""
        security, guards = LinkTls(self.identity.key, ring), guards_of(self.config, ring)
        self.ring = ring
        self.sealer.rekey(ring)
        self.opener.rekey(ring)
        self.links.security = security
        self.app.guards = guards

    async def _pull(self, name: str, layers: LayerRange) -> None:
        await model.fetch(name, self.config.state, lambda line: self.log.emit("pull", level="debug", text=line), layers)

    async def _drain(self) -> None:
        self.draining.order()
        self.changed()

    async def _resume(self) -> None:
        self.draining.resume()
        self.changed()


async def _first_of(*waits: Callable[[], Awaitable[None]]) -> None:
    """Wait until one of them has ended."""
    async with trio.open_nursery() as nursery:

        async def end_after(wait: Callable[[], Awaitable[None]]) -> None:
            await wait()
            nursery.cancel_scope.cancel()

        for wait in waits:
            nursery.start_soon(end_after, wait)


@contextlib.contextmanager
def _stop_signals() -> Iterator[Signalled]:
    """Gives what waits for the next signal that tells the process to stop."""
    with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:

        async def signalled() -> None:
            await anext(signals)

        yield signalled


def _worker_said(line: str) -> None:
    _log.info("worker: %s", line)
