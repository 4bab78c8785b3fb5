"""Reports this node's status to peers (its advertisement), to the HTTP API and to the event log."""

from __future__ import annotations

import math
import random
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import trio

from meshd import __version__
from meshd.api.app import App
from meshd.api.forward import RequestForwarder
from meshd.api.http.message import Response
from meshd.api.node import Forwarder
from meshd.background import BackgroundScheduler
from meshd.background_policy import activity_of
from meshd.chain.context import best_route
from meshd.chain.prefix_cache.disk_cache import DiskCache
from meshd.chain.request import Chain
from meshd.chain.routing.planner import Planner
from meshd.config import Config
from meshd.directory import Directory, Roster
from meshd.eventlog import EventLog
from meshd.gossip.messages.adverts import offers_that_fit
from meshd.hosting.engine_supply import EngineSupply
from meshd.hosting.hosted_model import Embeddings, NodeFacts
from meshd.hosting.lifecycle.host import ModelHost
from meshd.hosting.lifecycle.hosts import HostTable
from meshd.hosting.lifecycle.kv_types import KvTypeSwitcher
from meshd.hosting.lifecycle.observer import HOST_COUNTERS, Observer
from meshd.hosting.lifecycle.residency import ResidencyService
from meshd.hosting.lifecycle.situation import SlotPhase
from meshd.hosting.lifecycle.slot import Slot
from meshd.hosting.memory_watch import MemoryWatch
from meshd.hosting.prompts.board import PromptBoard
from meshd.hosting.room_list import readiness
from meshd.hosting.room_list.left_out import LeftOut
from meshd.inference.engine import Engine
from meshd.inference.images import Vision
from meshd.inference.text.text import Text
from meshd.models.gguf.embedder import EmbedderSpec
from meshd.models.storage.store import ModelStore
from meshd.node.clones import CloneWatch
from meshd.node.disk_watch import DiskWatch
from meshd.node.health import Draining, HealthSampler
from meshd.node.network import Network
from meshd.node.room_address.service import RoomAddress
from meshd.node.yielding.service import YieldService
from meshd.saver import Saver
from meshd.status.model import INSTALLING, NO_REASON, UNLOADING, HostFacts, ModelStatus, Reason, ReasonCode, judge
from meshd.vocabulary import Advert, Endpoint, Health, LayerRange, ModelSpec

if TYPE_CHECKING:
    from meshd.node.https.service import HttpsService


class ModelView:
    """Exposes one of this node's models to the HTTP API, by implementing `HostedModel`.

    ``slot`` is the node's entry for the model. If it is missing or the model's services have not started, calls go to
    ``observer``, a fallback that serves no layers.
    """

    def __init__(self, node: ThisNode, slot: Slot | None, observer: Observer, *, sticky: bool) -> None:
        self._node = node
        self._slot = slot
        self._host = slot.host if slot else None
        self._server = self._host or observer
        self.name = slot.name if slot else ""
        self.sticky = sticky
        self.rng = node.rng
        self.chain: Chain = self._server.chain
        self.embeddings: Embeddings = self._server.embeddings
        self.vision: Vision | None = self._host.vision if self._host else None

    def directory(self) -> Directory:
        return self._server.roster.directory

    def facts(self) -> NodeFacts:
        return self._node.facts_of(self._slot)

    def text(self) -> Text | None:
        if self._host is None or not self._host.entry or self._node.draining.reason:
            return None
        return self._host.served.text

    def spec(self) -> ModelSpec | None:
        return self._server.served.spec

    def embedder(self) -> EmbedderSpec | None:
        return self._server.served.embedder

    def engine(self) -> Engine | None:
        return self._server.served.engine

    def seems_partitioned(self) -> bool:
        # The `ModelHost` is looked up on each call, because a stream may have started before the host was created.
        host = self._slot.host if self._slot else None
        return host is not None and host.chain.seems_partitioned

    def using(self, keep_s: float | None, deadline_s: float | None) -> AbstractAsyncContextManager[None]:
        if self._host is None:
            return nullcontext()
        return readiness.using(self._host, self._node.residency, keep_s, deadline_s)


class ThisNode:
    """Implements `ApiNode` and keeps the node's advertisement up to date. ``POST /admin/stop`` sets ``stopped``."""

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        *,
        config: Config,
        network: Network,
        hosts: HostTable,
        left_out: LeftOut,
        kv_types: KvTypeSwitcher,
        residency: ResidencyService,
        planner: Planner,
        metrics: Callable[[], Response],
        engines: EngineSupply,
        disk: DiskCache,
        yielding: YieldService,
        background: BackgroundScheduler,
        memory: MemoryWatch,
        room_address: RoomAddress | None,
    ) -> None:
        self._roster, self._config, self._network, self._planner = roster, config, network, planner
        self._hosts, self.residency, self._supply, self._disk = hosts, residency, engines, disk
        self.events, self.metrics = log, metrics
        self.prompts = PromptBoard()
        self.pass_on: Forwarder | None = RequestForwarder(network.links, self.directory, self.prompts)
        self.rng: random.Random = random.SystemRandom()
        self.draining = Draining(config.drain_battery)
        self._yielding = yielding
        self._background = background
        self._memory = memory
        self.room_address = room_address
        self._sampler = HealthSampler(network.gossip.set_health)
        yielding.changed.subscribe(self._on_yield)
        self.stopped = trio.Event()
        self.leaving = False  # This is true while the node is shutting down or restarting.
        self._left_out = left_out
        self._kv_types = kv_types
        self.savers: Sequence[Saver] = ()
        self._clones = CloneWatch(log)
        self._disk_watch = DiskWatch(ModelStore(config.store, config.state), config.state, hosts.folders)
        self._disk_watch.changed.subscribe(hosts.note_store_change)
        self._unadvertised: list[str] = []
        self.https: HttpsService | None = None
        self._announcer = Announcer(log, self._shown_addresses, https=network.first_advert.https)
        log.label = self._label
        roster.changed.subscribe(self._clones.check)
        roster.changed.subscribe(lambda _directory: self._report_activity())
        network.gossip.moved.subscribe(self._advertise)
        network.remote.changed.subscribe(self._advertise)
        hosts.changed.subscribe(self._advertise)
        if room_address:
            room_address.changed.subscribe(self._advertise)

    def start(self, nursery: trio.Nursery, app: App) -> None:
        """Log the node's listen addresses, and start monitoring its health, its disks and its attempt to join."""
        self._announcer.listening(alone=self._network.ring is None and not self._config.insecure_lan)
        nursery.start_soon(self._sampler.run, partial(self._on_health, app))
        nursery.start_soon(self._check_join)
        nursery.start_soon(self._disk_watch.run)
        self._advertise()

    def summary(self) -> str:
        """Return a one-line status of this node for the service manager."""
        status = self._judge(self._slots()[0])
        return self._announcer.summary or f"{status.state.of_node} {status.reason.text}"

    def models(self) -> Sequence[ModelView]:
        sticky = self._config.kv == "sticky"
        return [ModelView(self, slot, self._hosts.observer, sticky=sticky) for slot in self._slots()]

    def directory(self) -> Directory:
        """Return the member directory, showing what each member serves of this node's default model."""
        return self._hosts.directory

    def start_wait(self) -> readiness.StartWait:
        return readiness.StartWait(self, self._hosts.news)

    def routing(self, model: str | None) -> Mapping[str, Any]:
        now = trio.current_time()
        table = self._planner.table(self.directory(), {}, now=now)
        for host in self._hosts:
            if host.served.local and model in (None, host.name, host.digest):
                table["models"] |= self._planner.table(host.roster.directory, {host.digest: host.name}, now=now)[
                    "models"
                ]
        return table

    def stop(self) -> None:
        self.stopped.set()

    async def drain(self) -> None:
        self.draining.order()
        self._advertise()

    async def leave(self) -> None:
        self.leaving = True
        await self.drain()

    async def resume(self) -> None:
        self.draining.resume()
        self._advertise()

    def facts_of(self, slot: Slot | None) -> NodeFacts:
        """Collect this node's status for the model in ``slot``.

        The state refers to that model, while load, warnings and counters cover all models.
        """
        host = slot.host if slot else None
        served = (host or self._hosts.observer).served
        engine = served.engine
        local = served.local
        network = self._network
        hosts = list(self._hosts)
        counters = Counter(network.gossip.counters)
        counters.update(dict.fromkeys(HOST_COUNTERS, 0))
        for each in hosts:
            for service in (each.chain, each.admission, each.copies, each.embeddings, each.pairing, each.kv_resizes):
                counters.update(service.counters)
        damage = [reason for each in hosts for reason in each.serving.integrity.damage]
        home_unreachable = network.home_check.finding
        return NodeFacts(
            status=self._judge(slot),
            name=self._config.name,
            version=__version__,
            uptime_s=network.age_s,
            kv_sessions=sum(each.health().sessions for each in self._engines()),
            owned=sum(each.chain.in_flight + each.embeddings.in_flight for each in hosts),
            relayed=sum(each.chain.running + each.embeddings.running for each in hosts),
            reading=self.prompts.reading(),
            last_read=tuple(self.prompts.last_read),
            channels=network.channel_states,
            mesh=str(network.reached_at()[1]),
            mesh_ids=tuple(key.mesh_id() for key in network.ring.keys) if network.ring else (),
            room_url=self.room_address.url if self.room_address else None,
            stride=local.stride if local else 1,
            may_have_q8=local is not None and not local.no_q8,
            quantisation=local.quantisation if local else None,
            deterministic=engine.info.deterministic if engine else self._config.deterministic,
            draft=self._config.draft,
            offline=self._config.offline,
            cache_disk_mb=self._config.cache_disk_mb if self._config.copies else 0,
            warnings=(
                *(warning for each in self._engines() for warning in each.info.warnings),
                *(warning for each in self._engines() if (warning := each.health().gpu_warning)),
                *dict.fromkeys(warning for each in self._engines() if (warning := each.health().spill_warning)),
                *(warning for each in hosts for warning in each.copies.warnings),
                *(each.warning for each in self._hosts.shown() if each.warning),
                *(warning for each in hosts for warning in each.admission.warnings),
                *(warning for each in hosts for warning in each.pairing.warnings),
                *(reason.text for reason in damage),
                *(warning for each in hosts for warning in each.serving.integrity.warnings),
                *(warning for each in hosts for warning in each.drafts.warnings),
                *(warning for each in hosts for warning in each.forms.warnings),
                *(warning for each in hosts for warning in each.serving.warnings),
                *(warning for each in hosts for warning in _context_warnings(each)),
                *(
                    f"{node} does not serve {each.name}: {why.text}"
                    for each in hosts
                    for node, why in self._left_out.without_kv_type(each.digest).items()
                ),
                *self._memory.warnings,
                *self._kv_types.warnings,
                *self._supply.warnings,
                *self._disk.warnings,
                *self._disk_watch.warnings,
                *(warning for saver in self.savers for warning in saver.warnings),
                *(self.room_address.saver.warnings if self.room_address else ()),
                *self._yielding.warnings,
                *self._unadvertised,
                *(() if home_unreachable else network.join_check.warnings),
                *network.remote.warnings,
                *self._clones.warnings,
                *(self.https.warnings(network.reached_at()[0]) if self.https else ()),
            ),
            damage=damage,
            home_unreachable=home_unreachable,
            counters=counters,
            health=self._sampler.with_overload(self._with_copies(self._roster.health)),
            expires_s=self.residency.left_s(host) if host else math.inf,
            pull=slot.pull if slot else None,
            partner=host.pairing.partner if host else None,
            yields=bool(self._config.yield_),
            yield_reason=self._yielding.reason,
            memory=self._memory.report,
            left_out=self._left_out.reasons,
            without_architecture=self._left_out.without_architecture,
        )

    def _engines(self) -> list[Engine]:
        return [host.served.engine for host in self._hosts if host.served.engine is not None]

    def _with_copies(self, health: Health) -> Health:
        return replace(health, copies_behind=sum(host.copies.behind for host in self._hosts))

    def _slots(self) -> Sequence[Slot | None]:
        """Return one entry for each model on this node, or ``[None]`` if the node has no models."""
        return self._hosts.shown() or [None]

    def _judge(self, slot: Slot | None) -> ModelStatus:
        draining = self._why_draining(slot)
        if slot is None:
            return judge(HostFacts(draining=draining, found=False, obstacle=self._hosts.why_empty))
        host = slot.host
        named = slot.config.model is not None
        if host is None:
            return judge(HostFacts(draining=draining, named=named, found=False, obstacle=slot.reason))
        stage = host.served.stage
        obstacle = slot.reason
        if obstacle.code == ReasonCode.NO_ENGINE and self._supply.is_installing:
            obstacle = INSTALLING
        if not obstacle and not host.serving.starting:
            obstacle = self.residency.why_empty(host)
        facts = HostFacts(
            draining=draining,
            serves=stage.layers is not None,
            loading=stage.loading,
            failure=stage.reason,
            named=named,
            found=host.served.local is not None,
            expects_layers=host.serving.starting,
            pinned=host.config.layers is not None,
            planned=self.residency.shares,
            residence=host.residence,
            obstacle=obstacle,
        )
        return judge(facts)

    def _why_draining(self, slot: Slot | None) -> Reason:
        if self.draining.reason:
            return Reason(ReasonCode.DRAINED, self.draining.reason)
        if slot is not None and slot.phase is SlotPhase.STOPPING:
            return UNLOADING
        return NO_REASON

    def _label(self) -> str:
        directory = self._roster.directory
        return directory.label(directory.self_id) if directory.me else self._config.name

    def certificate_changed(self) -> None:
        """Update the node's advertisement after a certificate reload, which may have changed its HTTPS host name."""
        self._advertise()

    def _shown_addresses(self) -> tuple[Endpoint, Endpoint]:
        """Return the HTTP address for URLs, which an HTTPS certificate must cover, and the mesh address."""
        http, mesh = self._network.reached_at()
        return self.https.certified(http) if self.https else http, mesh

    def _https_host(self) -> str:
        shown = self._shown_addresses()[0]
        return "" if shown == self._network.reached_at()[0] else shown.host

    def _report_activity(self) -> None:
        loads = [host.served.stage.loading for host in self._hosts if host.served.stage.loading]
        self._background.report(self, activity_of(self._roster.health, loads, self._roster.directory.peers))

    def _advertise(self) -> None:
        self._report_activity()
        network = self._network
        first = self._hosts.first
        advert = replace(
            network.first_advert,
            addresses=network.gossip.addresses,
            outside=network.remote.outside,
            outside_reached=network.remote.last_reached if network.remote.outside else None,
            black_holes=network.gossip.black_holes,
            https_host=self._https_host(),
            room=self.room_address.claim if self.room_address else None,
            offers=self._hosts.offers(),
            free_bytes=self.residency.free_bytes,
            capability=self._hosts.capability,
            entry=first is not None and first.entry,
            draining=bool(self.draining.reason),
        )
        network.gossip.set_advert(advert)
        self._unadvertised = _advert_warnings(advert)
        self._announcer.forget_all_but(slot.name if slot else "" for slot in self._slots())
        for slot in self._slots():
            host = slot.host if slot else None
            served = (host or self._hosts.observer).served
            spec = served.spec
            layers = served.stage.layers
            expects = spec is not None or bool(self._config.join) or network.join_check.looking
            self._announcer.ready(self._judge(slot), spec, layers, self._roster.directory, expects=expects)

    async def _check_join(self) -> None:
        await self._network.join_check.run()
        self._advertise()  # A node that has still found no model is now reported as ready, although it holds no layers.

    def _with_yield(self, health: Health) -> Health:
        return replace(health, yielding=bool(self._yielding.needs), jammed=bool(self._yielding.needs))

    def _on_yield(self) -> None:
        if self.draining.sleeping != self._yielding.sleeping:
            self.draining.sleeping = self._yielding.sleeping
            self.events.emit("drain", reason=self.draining.reason)
        self._roster.health = self._with_yield(self._roster.health)
        self._network.gossip.set_health(self._sampler.with_overload(self._roster.health))
        self._advertise()

    def _on_health(self, app: App, sampled: Health) -> Health:
        sampled = replace(sampled, disk_free_mb=self._disk_watch.free_mb)
        self._roster.health = with_work(self._with_yield(self._with_copies(sampled)), self._engines(), app.in_flight)
        self._report_activity()
        if self.draining.sample(sampled):
            self.events.emit("drain", reason=self.draining.reason)
            self._advertise()
        return self._roster.health


# --- warnings and work ------------------------------------------------------------------------------------------------


def _advert_warnings(advert: Advert) -> list[str]:
    return [
        f"other nodes cannot use {offer.model} here, because the names of this node's models are too long to advertise"
        " together; `meshd stop MODEL` unloads one"
        for offer in advert.offers[offers_that_fit(advert) :]
    ]


def _context_warnings(host: ModelHost) -> list[str]:
    """Return a warning if memory limits the context to less than both ``--context`` and the model's maximum."""
    spec, asked = host.served.spec, host.config.context
    if spec is None or asked is None or host.served.embedder or not best_route(host.roster.directory, spec)[0]:
        return []
    if (held := host.chain.context_length(spec)) >= spec.context:
        return []
    remedy = "add a device with `meshd invite`, or raise --capacity-mb or --kv-reserve"
    return [f"the room holds only {held} tokens of context for {spec.name}, but --context asks for {asked}: {remedy}"]


def with_work(health: Health, engines: Iterable[Engine], in_flight: int) -> Health:
    """Return ``health`` with this node's request count, queue depth, throughput and KV cache usage filled in."""
    works = [engine.health() for engine in engines]
    return replace(
        health,
        in_flight=in_flight,
        queue_depth=sum(work.queue_depth for work in works),
        tokens_per_s=sum((work.tokens_per_s for work in works), 0.0),
        kv_used_mb=sum(work.kv_used_bytes for work in works) >> 20,
        kv_total_mb=sum(work.kv_total_bytes for work in works) >> 20,
    )


# --- the listening and ready lines ------------------------------------------------------------------------------------

# This hint explains how to let other devices join a node that has no mesh key.
_OPENING: Final = (
    "for others to join, run `meshd key new` here and the line that it prints there, then start each again"
)


class Announcer:
    """Logs the `listening` event once, and a `ready` event for each new model or layer range."""

    def __init__(self, log: EventLog, where: Callable[[], tuple[Endpoint, Endpoint]], *, https: bool = False) -> None:
        """Create an announcer. ``where`` returns the node's current HTTP and mesh addresses."""
        self._announced: dict[str, str] = {}  # This dict holds the last announcement for each model.
        self._log = log
        self._where = where
        self._https = https

    @property
    def summary(self) -> str:
        """The most recently announced layer range of each model, as one line of text."""
        return ", ".join(self._announced.values())

    def forget_all_but(self, models: Iterable[str]) -> None:
        self._announced = {name: self._announced[name] for name in models if name in self._announced}

    def listening(self, *, alone: bool) -> None:
        """Log the `listening` event. If the node is local-only (``alone``), explain how to let other devices join."""
        hint = f"this device only, as it has no mesh key; {_OPENING}" if alone else None
        url, mesh = self._addresses()
        text = f"{url} mesh {mesh}" + (f" ({hint})" if hint else "")
        self._log.emit("listening", text=text, http=url, mesh=mesh, hint=hint)

    def _addresses(self) -> tuple[str, str]:
        http, mesh = self._where()
        return http.url(https=self._https), str(mesh)

    def ready(
        self,
        status: ModelStatus,
        spec: ModelSpec | None,
        layers: LayerRange | None,
        directory: Directory,
        *,
        expects: bool,
    ) -> None:
        """Log the `ready` event if ``status`` is stable and the model or layer range has changed.

        ``expects`` is true if the node has a model to load or a room to join. Otherwise it has nothing to wait for.
        """
        is_settled = status.is_settled or (status.is_undecided and not expects)
        name = spec.name if spec else ""
        what = f"{name or 'no model'} {layers or 'no layers'}"
        if what == self._announced.get(name) or not is_settled:
            return
        self._announced[name] = what
        healthy = sum(member.is_alive for member in directory.peers)
        url, mesh = self._addresses()
        text = f"{what} {url} mesh {mesh} {healthy} healthy peer{'' if healthy == 1 else 's'}"
        # If the node serves no layers, the log line explains why.
        reason = status.reason.text if layers is None else ""
        if reason:
            text += f"; {reason}"
        self._log.emit(
            "ready",
            text=text,
            http=url,
            mesh=mesh,
            model=name or None,
            layers=layers.json() if layers else None,
            reason=reason or None,
        )
