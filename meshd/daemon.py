"""The daemon's composition root, which builds the services, runs them in one trio program and stops them in order.

This module makes no policy decisions. Each service receives the member list (roster), the event log and the peer
connections (links). Services observe each other through signals.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Final

import trio

from meshd import system
from meshd.api import forward
from meshd.api.admin.address_proof import proof_headers
from meshd.api.admin.devices import DeviceRoutes
from meshd.api.admin.invites import InviteApi
from meshd.api.admin.keepers import KeeperRoute
from meshd.api.admin.model_routes import ModelRoutes
from meshd.api.admin.model_search import ModelSearch
from meshd.api.admin.remote import JoinRoute, RemoteRoutes
from meshd.api.app import App
from meshd.api.attachments.pdf import PdfRoute
from meshd.api.attachments.pdf_service import PdfService
from meshd.api.http.connection import HttpLimits
from meshd.api.http.message import Response
from meshd.api.http.server import HttpServer
from meshd.api.metrics.instruments import Instruments
from meshd.background import BackgroundScheduler
from meshd.chain.prefix_cache.disk import FOLDER as CACHE_FOLDER
from meshd.chain.prefix_cache.disk_cache import DiskCache
from meshd.chain.routing.bandit import BanditPlanner
from meshd.chain.routing.memory import remember_routes
from meshd.chain.routing.service import RouteShareService
from meshd.config import Config, load
from meshd.directory import Roster
from meshd.errors import MeshdError, StoreMissing, UsageError, leaf_error
from meshd.eventlog import EventLog, LineFormatter, is_writable
from meshd.gossip.invites.service import InviteService
from meshd.gossip.room_list.service import ListService
from meshd.hosting.engine_supply import EngineSupply
from meshd.hosting.lifecycle.host import ModelHost, StreamHandler
from meshd.hosting.lifecycle.hosts import HostTable
from meshd.hosting.lifecycle.observer import Observer
from meshd.hosting.lifecycle.residency import ResidencyService
from meshd.hosting.lifecycle.service import HostingService
from meshd.hosting.lifecycle.slot import Slot
from meshd.hosting.memory_watch import MemoryWatch
from meshd.hosting.replica.placement import cpu_placement
from meshd.hosting.replica.replica import NodeMemory
from meshd.hosting.room_list.left_out import LeftOut
from meshd.hosting.room_list.list_editor import ListEditor
from meshd.hosting.room_list.list_report import ListReporter
from meshd.hosting.room_list.room_models import RoomModels
from meshd.hosting.stored.former_store import note_former_store
from meshd.inference.engines import forget_installed
from meshd.install import overlay
from meshd.install.upgrade import trial
from meshd.install.upgrade.service import UpgradeService
from meshd.install.upgrade.trial import BuildTrial
from meshd.install.wheel import own_build, own_commit_time
from meshd.links.identity import mesh_key, node_key
from meshd.links.identity.block_list import BlockList
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.identity.node_key import Identity
from meshd.links.interface import Message, Stream
from meshd.memory_ledger import LEDGER, MemoryLedger, ledger
from meshd.models.eviction.service import Eviction, Evictor
from meshd.models.sharing.fetch import Fetcher
from meshd.models.sharing.promises import ask_for_promises
from meshd.models.sharing.server import ShareServer
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.models.storage.store_thread import in_store_thread
from meshd.node.devices import DeviceControl
from meshd.node.keeper import KeeperService
from meshd.node.key_file import KeyFileWatch
from meshd.node.leaving import forget_room
from meshd.node.listen import ReadKeyWatch, Sockets, bound, held_descriptors, hold
from meshd.node.log_file import LogCopy, LogService
from meshd.node.network import BLOCKED, Network
from meshd.node.room_address.service import RoomAddress
from meshd.node.status import ThisNode
from meshd.node.systemd import Notifier
from meshd.node.watchdog import Watchdog
from meshd.node.yielding.policy import OwnerNeed
from meshd.node.yielding.service import YieldService
from meshd.planning.settings import DRAIN_S
from meshd.status.model import ModelState
from meshd.system.head_start import HEAD_START
from meshd.system.python import module_command
from meshd.system.state_folder import ADDRESS_FILE, STORE_FILE, StateFolder
from meshd.ticks import tick
from meshd.vocabulary import MB, NodeId

if TYPE_CHECKING:
    from meshd.node.https.service import HttpsService

STORE_SWEEP_TIMEOUT_S: Final = 5.0
# Freed heap memory is returned to the OS at this interval.
HEAP_TRIM_INTERVAL_S: Final = 2.0
# A shutdown waits this long for accepted connections to send a request. Downloads get no more time than this.
CONNECTION_GRACE_S: Final = 5.0

_log = logging.getLogger(__name__)

Signalled = Callable[[], Awaitable[None]]


@dataclass(frozen=True, slots=True)
class NextRun:
    """The settings and state that the daemon carries across a restart.

    ``former`` is the node id that this node abandoned because a cloned device also uses it. ``failure`` is the reason
    why a new build was rolled back. If ``anew`` is set, the next run starts the currently installed build in a new
    process. ``trial`` is an upgrade to test before that, which may switch the installed build.
    """

    config: Config
    former: NodeId | None = None
    failure: str = ""
    anew: bool = False
    trial: BuildTrial | None = None


def start(argv: Sequence[str], config: Config) -> int:
    """Run ``meshd start`` until it is stopped, and return the exit status. ``config`` was parsed from ``argv``."""
    console, copy = logging.StreamHandler(sys.stderr), LogCopy(config.state)
    # Records are dropped while stderr would block, so a paused terminal cannot stall the node.
    console.addFilter(lambda _record: is_writable(sys.stderr))
    console.setFormatter(LineFormatter(timed=config.log_time))
    logging.basicConfig(handlers=[console, copy], level=config.log_level.upper(), force=True)
    # Identify the running build now, before an installation can replace its files.
    own_build()
    own_commit_time()
    following = NextRun(config)
    while ended := _run_with_restarts(argv, following, copy):
        failure = ""
        if ended.trial is not None:
            try:
                with Notifier() as notifier:
                    alive = partial(notifier.send, WATCHDOG=1)
                    failure = trial.run(ended.trial, config.state, argv, sockets=held_descriptors(), alive=alive)
            except trial.TrialStopped:
                break
        if not failure:
            system.execute(module_command("meshd", "start", *argv, python=overlay.installed_python()))
        following = NextRun(ended.config, ended.former, failure)
    return 0


def _run_with_restarts(argv: Sequence[str], first: NextRun, copy: LogCopy) -> NextRun | None:
    """Run the daemon, and handle the restarts that can happen within this process.

    Returns the next run's settings if a restart needs a new process, or None after a stop signal.
    """
    following: NextRun | None = first
    with StateFolder(first.config.state) as folder:
        try:
            while following is not None and not following.anew:
                gc.unfreeze()
                forget_installed()
                following = trio.run(_run, folder, argv, following, copy)
        except (Exception, BaseExceptionGroup) as caught:
            error = leaf_error(caught) if isinstance(caught, BaseExceptionGroup) else None
            cause = error or caught
            copy.write(f"meshd: {cause.message}" if isinstance(cause, MeshdError) else f"meshd: ended by {cause!r}")
            if error is None:
                raise
            raise error from None
    return following


async def _run(folder: StateFolder, argv: Sequence[str], run: NextRun, copy: LogCopy) -> NextRun | None:
    """Run the daemon once. Return None after a stop signal."""
    config, former = run.config, run.former
    LEDGER.set(MemoryLedger())
    with Notifier() as notifier, Watchdog(stopping=lambda: notifier.stopping):
        identity = node_key.begin_run(folder)
        ring = mesh_key.load(config.mesh_key_path) if config.mesh_key_path.exists() else None
        # Reading the block list now makes a corrupt file fail the start. Otherwise the node would run with no peer
        # blocked.
        BlockList(config.state / BLOCKED).read()
        async with bound(config) as sockets, trio.open_nursery() as nursery:
            note_former_store(config.state)
            folder.write(STORE_FILE, os.fsencode(config.store.absolute()))
            folder.write(ADDRESS_FILE, f"{os.getpid()} {identity.epoch} {sockets.http}\n".encode())
            daemon = Daemon(config, identity, ring, sockets, nursery, former=former, argv=argv, failure=run.failure)
            daemon.log.subscribe(copy.event)
            nursery.start_soon(_trim_heap)
            nursery.start_soon(HEAD_START.expire)
            nursery.start_soon(daemon.upgrades.run)
            await daemon.run(notifier)
            nursery.cancel_scope.cancel()
        upgrades = daemon.upgrades
        if daemon.devices.removed:
            forget_room(config.state, config.mesh_key_path)
            # The old node id may still be on the block list, so create a new identity with which the device can rejoin.
            node_key.renew(folder)
            # Supervisors do not restart the daemon after the exit status of a UsageError.
            raise UsageError("an admin has removed this device from its room; `meshd join LINK` brings it back")
        if daemon.node.stopped.is_set():  # A stop command may have arrived while the node was draining for a restart.
            trial.stop_watcher(config.state)
            return None
        # If this process was started only to test an upgrade, it exits here and the supervising daemon takes over.
        if daemon.stopping or (upgrades.on_trial and daemon.anew):
            return None
        if daemon.network.cloned.is_set():
            node_key.renew(folder)
            former = identity.node_id
        return NextRun(daemon.next_config, former, anew=daemon.anew, trial=upgrades.trial)


async def _trim_heap() -> None:
    """Periodically return freed memory to the OS. Prefill and KV replication leave megabytes of freed buffers."""
    while True:
        await tick(HEAP_TRIM_INTERVAL_S)
        system.trim_heap()


class Daemon:
    """One node: holds the services and wires them together. ``nursery`` owns all tasks."""

    def __init__(
        self,
        config: Config,
        identity: Identity,
        ring: KeyRing | None,
        sockets: Sockets,
        nursery: trio.Nursery,
        *,
        former: NodeId | None = None,
        argv: Sequence[str] = (),
        failure: str = "",
    ) -> None:
        self.config, self.nursery, self._sockets = config, nursery, sockets
        self.stopping = False  # This is set once a stop signal has arrived.
        self._argv, self.next_config = argv, config

        # These services belong to the node and are shared by all its models.
        self.store = ModelStore(config.store, config.state)
        self.background = BackgroundScheduler()
        self.planner = BanditPlanner(
            explore_share=config.route_explore_share,
            weight_alpha=config.route_weight_alpha,
            half_life_s=config.route_stats_half_life,
            min_sample_tokens=config.route_min_sample_tokens,
            seed=config.route_seed,
            round_robin=config.route_share,
        )
        roster = Roster(identity.node_id)
        log = self.log = EventLog(
            identity.node_id, config.name, form=config.event_log, level=config.log_level, timed=config.log_time
        )
        self.network = Network(roster, log, config=config, identity=identity, ring=ring, sockets=sockets, former=former)
        common = roster, log, self.network.links
        self.route_share = RouteShareService(roster, self.network.links, self.planner, enabled=config.route_share)
        self._instruments = Instruments()
        log.subscribe(self._instruments.event)
        self.yielding: YieldService = YieldService(log, self._computing, lambda: self.memory_watch.evictable_bytes)
        memory = NodeMemory(config, wanted_back=lambda: OwnerNeed.MEMORY in self.yielding.needs)
        self.disk_cache = DiskCache(
            config.state / CACHE_FOLDER,
            None if config.cache_disk_mb is None else config.cache_disk_mb * MB,
            tenants=lambda: self.app.guards.access.tenants(),  # noqa: PLW0108 - a key change replaces `guards`
            mesh=lambda: self.network.ring.keys[0].mesh_id() if self.network.ring else "",
            is_deleted=lambda *model: self.hosting.is_deleted(*model),  # noqa: PLW0108 - `hosting` is created below
        )

        # These services manage the models. Each available model gets a `ModelHost` with its own services.
        self.room_list = ListService(*common, state=config.state, epoch=identity.epoch, ring=ring)
        left_out = LeftOut(roster, self.room_list)
        self.hosts = HostTable(roster, Observer(*common, config=config, planner=self.planner), cpu_placement(config))
        self.memory_watch: MemoryWatch = MemoryWatch(log, memory, self.hosts, ledger())
        roster.verdict = self.hosts.verdict
        self.residency = ResidencyService(
            roster, config=config, hosts=self.hosts, memory=memory, others_join=left_out.more_will_join
        )
        evictor = Evictor(
            self.store,
            self._log_eviction,
            neighbours=partial(ask_for_promises, fetcher=Fetcher(*common, self.store), links=self.network.links),
            in_use=self.hosts.layers_in_use,
            offline=config.offline,
        )
        build_host = partial(
            ModelHost,
            *common,
            epoch=identity.epoch,
            planner=self.planner,
            memory=memory,
            processor=self.hosts.processor,
            disk=self.disk_cache,
            background=self.background,
            evictor=evictor,
            planned_context=self.residency.planned_context,
        )
        self.hosting = HostingService(
            *common,
            nursery,
            config=config,
            hosts=self.hosts,
            model_list=self.room_list,
            evictor=evictor,
            make_host=partial(self._make_host, build_host),
            too_large=self.residency.too_large,
        )
        self.engines = EngineSupply(*common, config=config, models=lambda: (host.served.local for host in self.hosts))
        self.engines.checked.subscribe(self.hosts.recheck_engines)
        self.node = ThisNode(
            roster,
            log,
            config=config,
            network=self.network,
            hosts=self.hosts,
            left_out=left_out,
            kv_types=self.hosting.kv_types,
            residency=self.residency,
            planner=self.planner,
            metrics=self._metrics,
            engines=self.engines,
            disk=self.disk_cache,
            yielding=self.yielding,
            background=self.background,
            memory=self.memory_watch,
            room_address=self._make_room_address(roster),
        )

        # These services span the room: invites, the model list, upgrades, logs and remote commands.
        self.key_file = KeyFileWatch(config.api_key_file, log)
        self.read_key = ReadKeyWatch(config.state, log)
        self.invites = InviteService(*common, state=config.state, ring=ring)
        self.https = self._make_https() if config.speaks_https() else None
        self.invite_api = InviteApi(
            self.node,
            self.invites,
            config=config,
            http=sockets.http,
            mesh=sockets.mesh,
            reload=self._reload,
            background=self.background,
            https=self.https,
        )
        self.network.links.divert = partial(self.network.gate.divert, partial(self.invite_api.take_from_links, nursery))
        self.invite_api.redeemed.subscribe(self.room_list.welcome)
        editor = ListEditor(roster, nursery, config=config, model_list=self.room_list, hosting=self.hosting)
        ListReporter(
            roster, config=config, model_list=self.room_list, hosting=self.hosting, editor=editor, engines=self.engines
        )
        models = RoomModels(
            self.node, config=config, model_list=self.room_list, hosting=self.hosting, editor=editor, left_out=left_out
        )
        self.upgrades = UpgradeService(
            *common,
            nursery,
            config=config,
            argv=argv,
            keyed=ring is not None,
            failure=failure,
            trouble=self._problem,
            fetch_llama=self.engines.fetch_archive,
        )
        keeper = KeeperService(
            roster,
            self.network.links,
            nursery,
            config=config,
            capacity_mb=lambda: self.hosts.processor.capacity_mb,
            background=self.background,
            evictor=evictor,
            enlist=lambda name, digest: editor.add(name, ask=False, digest=digest),
            delete_downloads=self.hosting.delete_downloads,
        )
        editor.deleted.subscribe(keeper.delete_everywhere)
        logs = LogService(roster, self.network.links, config.state)
        self.devices = DeviceControl(
            roster,
            self.network.links,
            self.node,
            config=config,
            restart=partial(self.invite_api.start_over, anew=True),
            barred=self.network.barred,
        )
        self.node.savers = self.room_list.saver, self.invites.saver, self.hosting.own_models.saver, self.devices.saver

        # The HTTP server combines the routes of the services above.
        pdfs = PdfService()
        providers = (
            self.invite_api,
            RemoteRoutes(
                self.network.remote, self.network.gate, self.invite_api.restart_for_key, sockets.mesh, sockets.http
            ),
            JoinRoute(self.network.home_check.join),
            ModelRoutes(editor, models),
            DeviceRoutes(lambda: roster.directory, self.devices, logs),
            KeeperRoute(keeper.ask),
            ModelSearch(self.node.directory, self.store, config=config),
            PdfRoute(pdfs),
            self.https,
        )
        self.app = App(
            self.node,
            more_routes=[route for provider in providers if provider for route in provider.routes()],
            on_demand=models,
            pdfs=pdfs,
            https=self.https,
            proof_headers=proof_headers,
            max_sessions=config.max_sessions,
        )
        self._use_keys()
        self.server = HttpServer(
            self.app,
            sockets.web,
            HttpLimits().within(system.open_file_limit()),
            tls=self.https.acceptor if self.https else None,
        )

        # Inbound streams are dispatched on the kind of their first message, up to the first dot. Unlisted kinds go to
        # the model hosts.
        self.stream_kinds: Mapping[str, StreamHandler] = {
            "gossip": self.network.gossip.serve,
            "device": self.devices.serve,
            "routes": self.route_share.serve,
            "http": partial(forward.take_over, self.app, prompts=self.node.prompts),
            "engine": self.engines.serve,
            "invite": self.invites.serve,
            "keep": keeper.serve,
            "list": self.room_list.serve,
            "log": logs.serve,
            # The node serves file transfers itself, because a transfer may outlive the model's own services
            # (`ModelHost`).
            "models": ShareServer(self.store, self.hosts.synthetic_models).serve,
            "upgrade": self.upgrades.serve,
        }

    @property
    def anew(self) -> bool:
        """Whether the daemon is restarting in a new process, so that another build can take over."""
        return self.invite_api.anew or self.upgrades.leave.is_set()

    def _make_room_address(self, roster: Roster) -> RoomAddress | None:
        if self.network.mdns is None:
            return None
        address = RoomAddress(
            roster,
            self.log,
            self.network,
            self.network.mdns,
            state=self.config.state,
            http=self._sockets.http,
            is_certified=lambda host: self.node.https is None or self.node.https.covers(host),
        )
        address.renamed.subscribe(self._use_keys)
        return address

    def _make_https(self) -> HttpsService:
        from meshd.node.https.service import HttpsService  # noqa: PLC0415 - most nodes speak plain HTTP

        https = HttpsService(
            self.config,
            self.log,
            self._sockets.http,
            names=self.network.guards.names,
            ring=lambda: self.invites.table.ring,
            access=lambda: self.app.guards.access,
            directory=self.node.directory,
            on_names=self._on_certificate,
            room_host=lambda: self.node.room_address.host if self.node.room_address else "",
        )
        self.node.https = https if https.acceptor else None
        return https

    def _on_certificate(self) -> None:
        self._use_keys()
        self.node.certificate_changed()

    def _make_host(self, build: Callable[..., ModelHost], slot: Slot, local: LocalModel) -> ModelHost:
        host = build(config=slot.config, local=local, usage=slot.usage, prompts=self.node.prompts)
        instruments = self._instruments
        host.chain.requests.subscribe(instruments.request)
        host.chain.requests.subscribe(lambda *_: instruments.model_requests.add(host.name))
        host.embeddings.ended.subscribe(lambda done: instruments.embedding(host.name, done))
        host.chain.steps.subscribe(instruments.step)
        return host

    def _log_eviction(self, done: Eviction) -> None:
        self.log.emit("store", text=done.text, model=done.model, files=list(done.files), reason=done.reason)

    def _computing(self) -> bool:
        return any(each.in_flight or each.running for host in self.hosts for each in (host.chain, host.embeddings))

    def _passes_tokens(self) -> bool:
        return any(host.chain.passes_tokens for host in self.hosts)

    def _metrics(self) -> Response:
        from meshd.api.metrics.collector import RoomCollector, scrape  # noqa: PLC0415 - most nodes are never scraped

        return scrape(self._instruments, RoomCollector(self.node, self.app, self.network.gossip))

    def _problem(self) -> str:
        judged = (self.node.facts_of(slot).status for slot in self.hosts.shown())
        return next((status.reason.text for status in judged if status.state == ModelState.FAILED), "")

    def _use_keys(self) -> None:
        guards = self.https.with_own_names(self.network.guards) if self.https else self.network.guards
        if self.node.room_address:
            guards = replace(guards, names=guards.names | {self.node.room_address.host})
        self.app.guards = guards.accepting(lambda: (*self.key_file.keys, *self.read_key.keys, *self.invite_api.keys()))
        self.invites.table.rekey(self.network.ring)
        self.room_list.rekey(self.network.ring)
        if self.https:
            self.https.rekey()

    def _reload(self) -> Config:
        """Read the settings for the next run. Raises LocalError."""
        config = load(self._argv)
        if config.speaks_https():
            from meshd.node.https.service import check  # noqa: PLC0415 - most nodes use plain HTTP

            check(config)
        self.next_config = config
        return config

    async def run(self, notifier: Notifier) -> None:
        """Start all services and run until a stop or restart is requested. Then drain requests and leave the room."""
        nursery = self.nursery
        self.network.rekeyed.subscribe(self._use_keys)
        await self._sweep()
        await self.network.start(nursery, self._passes_tokens)
        nursery.start_soon(self.memory_watch.run)
        await nursery.start(self.hosts.observer.chain.run)
        nursery.start_soon(self._serve_streams)
        if self._sockets.inherited:
            nursery.start_soon(self._serve_waiting_clients)
        else:
            await nursery.start(self.server.run)
        self.node.start(nursery, self.app)
        await nursery.start(self.hosting.run)
        nursery.start_soon(self.room_list.run)
        for saver in self.node.savers:
            nursery.start_soon(saver.run)
        nursery.start_soon(self.residency.run)
        nursery.start_soon(remember_routes, self.planner, self.config.state)
        nursery.start_soon(self.key_file.run)
        nursery.start_soon(self.read_key.run)
        nursery.start_soon(self.route_share.run, self.node.directory)
        nursery.start_soon(self.invites.run)
        nursery.start_soon(self.engines.run)
        nursery.start_soon(self.disk_cache.run)
        if self.https:
            nursery.start_soon(self.https.run)
        if self.node.room_address:
            nursery.start_soon(self.node.room_address.run)
        if self.config.yield_:
            nursery.start_soon(self.yielding.run)
        nursery.start_soon(notifier.run, self.node.summary)
        notifier.send(READY=1)  # HTTP is up. /readyz reports separately whether layers are served.
        # Exclude the objects created at startup from garbage collection. A full collection then takes 5 ms, so it can
        # run five times as often. Otherwise reference cycles from requests and closed connections grow to a measured 2
        # MB in the minutes between collections.
        gc.collect()
        gc.freeze()
        gc.set_threshold(700, 10, 2)
        # The same receiver handles the first and the second stop signal. With two receivers, a signal that arrived
        # between them would kill the process during shutdown.
        with _stop_signals() as signalled:

            async def wait_for_stop(wait: Signalled = signalled) -> None:
                await wait()
                self.stopping = True
                notifier.send(STOPPING=1)

            stopped = partial(wait_for_stop, self.node.stopped.wait)
            restarts = self.network.cloned, self.invite_api.restart, self.upgrades.leave
            await _first_of(wait_for_stop, stopped, *(event.wait for event in restarts))
            await self._leave(wait_for_stop)

    async def _serve_waiting_clients(self) -> None:
        """Start the HTTP server after a restart, once the models accept requests.

        Clients have queued on the inherited socket in the meantime. Serving them before the models are known would
        return errors.
        """
        with trio.move_on_after(DRAIN_S):
            while not self.hosts.all_are_entries():
                await trio.sleep(0.05)
        await self.server.run()

    async def _sweep(self) -> None:
        """Clean up the store before any model lookup. Failure is not fatal, and a slow sweep continues in the background."""
        try:
            with trio.move_on_after(STORE_SWEEP_TIMEOUT_S):
                await in_store_thread(self.store.sweep)
        except StoreMissing:
            return  # The hosting service reports a missing store.
        except MeshdError as error:
            self.log.emit("store", level="warning", text=f"left as it is: {error.message}")

    async def _leave(self, signalled: Signalled) -> None:
        """Shut down gracefully: drain requests, then leave the room. A second signal aborts the drain."""
        async with trio.open_nursery() as nursery:

            async def second_signal() -> None:
                await signalled()
                nursery.cancel_scope.cancel()

            nursery.start_soon(second_signal)
            for host in self.hosts:
                host.gaps.stop()
            if self.network.cloned.is_set():
                self.network.gossip.mute()
                self.log.emit("leaving", text="to return with a new identity: another device keeps this one")
            else:
                self.log.emit("leaving")
            await self.node.leave()
            timeout_s = trial.HAND_OVER_S / 2 if self.anew else DRAIN_S
            if self.anew and any(host.entry for host in self.hosts):
                hold(self.config, self._sockets)
            if self.anew and any(peer.routable for peer in self.node.directory().peers):
                with trio.move_on_after(timeout_s):  # New requests are forwarded to peers during this wait.
                    while any(host.chain.in_flight for host in self.hosts):
                        await trio.sleep(0.05)
            # Stop accepting connections: a new client finds another entry node faster than this node could forward it.
            self.server.shutdown(timeout_s)
            with trio.move_on_after(timeout_s):
                with trio.move_on_after(CONNECTION_GRACE_S):
                    await trio.sleep(0.05)
                    while self.server.connections:
                        await trio.sleep(0.05)
                while self.app.in_flight or any(host.chain.running for host in self.hosts):
                    await trio.sleep(0.05)
            await self.network.gossip.leave()
            await self.network.links.drain("leaving", grace_s=0.5)
            nursery.cancel_scope.cancel()

    async def _serve_streams(self) -> None:
        """Dispatch each inbound stream to its handler."""
        async for peer, message, stream in self.network.links.inbound():
            self.nursery.start_soon(self._serve_stream, peer, message, stream)

    async def _serve_stream(self, peer: NodeId, message: Message, stream: Stream) -> None:
        try:
            serve = self.stream_kinds.get(message.kind.partition(".")[0], self.hosts.serve)
            await serve(peer, message, stream)
        except MeshdError as error:
            stream.fail(error)
        except Exception as error:  # noqa: BLE001 - a failed stream is logged and must not crash the node
            _log.exception("a %s stream of %s failed", message.kind, peer)
            stream.fail(error)


async def _first_of(*waits: Callable[[], Awaitable[None]]) -> None:
    """Wait until the first of ``waits`` returns."""
    async with trio.open_nursery() as nursery:

        async def end_after(wait: Callable[[], Awaitable[None]]) -> None:
            await wait()
            nursery.cancel_scope.cancel()

        for wait in waits:
            nursery.start_soon(end_after, wait)


@contextlib.contextmanager
def _stop_signals() -> Iterator[Signalled]:
    """Yield a function that waits for the next SIGTERM or SIGINT."""
    with trio.open_signal_receiver(*system.STOP_SIGNALS) as signals:

        async def signalled() -> None:
            await anext(signals)

        yield signalled
