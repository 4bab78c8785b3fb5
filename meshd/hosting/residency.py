"""The residency service: advertises demand, carries out this node's part of the arrangement, and makes requests wait for a load.

It sleeps while no node of the room shares its memory among models. A part leaves in three steps, and returns from the first two
without a load:
1. The advert withdraws its assignment. Entries hold back new requests that would need it.
2. If other replicas serve its layers, the advert hides it, and routes avoid it.
3. Once no answer has run through it for `QUIET_S`, its engine stops.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import AsyncIterator
from dataclasses import dataclass
from typing import Final

import trio

from meshd.config import Config
from meshd.directory import Directory, Roster
from meshd.errors import DeadlineExceeded, StageUnavailable
from meshd.eventlog import EventLog
from meshd.hosting.host import ModelHost
from meshd.hosting.hosts import ModelHosts
from meshd.hosting.model import footprint_of
from meshd.hosting.serving import Assignment
from meshd.residency.budget import Footprint, MemoryBudget
from meshd.residency.decider import Decider
from meshd.residency.layout import layout_of, working
from meshd.residency.usage import RECENT_S
from meshd.routing.candidates import missing
from meshd.vocabulary import Demand, LayerRange, Residence

LOOK_S: Final = 0.25
SETTLE_S: Final = 2.0  # listen this long before the first decision, as the election does
YOUNG_S: Final = 60.0
QUIET_S: Final = 1.0
FAILED_S: Final = 15.0  # after a failure, other nodes are planned in this one's place
WAIT_S: Final = 150.0  # without progress; two other models may have their turn first


@dataclass(slots=True)
class _Resident:
    """A found model. ``layers`` are assigned to this node; the engine may still hold others."""

    host: ModelHost
    footprint: Footprint
    layers: LayerRange | None = None
    quiet_since: float = 0.0
    failed_until: float = -math.inf
    decided: bool = False  # the decider's word on it counts


class ResidencyService:
    """Run it in a nursery. ``free_bytes`` goes into the advert."""

    def __init__(self, roster: Roster, log: EventLog, *, config: Config, hosts: ModelHosts) -> None:
        self._roster, self._log, self._config, self._hosts = roster, log, config, hosts
        self._decider = Decider(roster.self_id, config.target_replicas)
        self._residents: dict[ModelHost, _Resident] = {}
        self._capacity_mb: dict[str, int] = {}  # by device, as first measured
        self._settled_at = trio.current_time() + SETTLE_S
        self._needed = trio.Event()
        self._views: dict[str, Directory] = {}
        self._shown: object = None
        self.free_bytes: int | None = None
        roster.changed.subscribe(self._on_directory)

    async def run(self) -> None:
        """Run until cancelled."""
        while True:
            await self._needed.wait()
            self._tick(trio.current_time())
            await trio.sleep(LOOK_S)

    def left_s(self, host: ModelHost) -> float:
        """Seconds until the model's keep-alive is over."""
        return host.usage.left_s(self._keep_s, trio.current_time()) if self._hosts.shared else math.inf

    def why_empty(self, host: ModelHost) -> str:
        """Why no layers of the model are assigned to this node; "" if some are, or may be soon."""
        resident, decider = self._residents.get(host), self._decider
        if resident is None or host.serving.elects or not resident.decided:
            return ""
        if resident.layers is not None or host.digest in decider.goal.of_node(self._roster.self_id):
            return ""
        if host.digest in decider.idle:
            return f"{host.name} is idle; the next request loads it"
        if host.digest in decider.loadable:
            return f"other nodes hold {host.name}"
        return f"the room has too little memory for {host.name}; `meshd plan` shows how much it needs"

    # --- requests -----------------------------------------------------------------------------------------------------

    @contextlib.asynccontextmanager
    async def using(self, host: ModelHost, keep_s: float | None, deadline_s: float | None) -> AsyncIterator[None]:
        """See `ApiModel.using`."""
        with host.working():
            host.usage.running += 1
            try:
                if self._needed.is_set() and self._awaited(host):
                    await self._wait(host, math.inf if deadline_s is None else deadline_s)
                yield
            finally:
                host.usage.running -= 1
                host.usage.ended(keep_s, trio.current_time())

    async def _wait(self, host: ModelHost, deadline_s: float) -> None:
        began = progressed_at = trio.current_time()
        best: dict[tuple[str, str], float] = {}
        host.usage.waiting.append(began)
        try:
            while gaps := self._awaited(host):
                now = trio.current_time()
                for member in working(host.roster.directory):
                    offer = member.advert.offer
                    load = offer.loading if offer.digest == host.digest else None
                    if load is not None and load.progress > best.get((member.node_id, load.stage), -1.0):
                        best[member.node_id, load.stage], progressed_at = load.progress, now
                if now - began >= deadline_s:
                    raise DeadlineExceeded(f"the request's deadline came while it waited for {host.name} to load")
                if now - progressed_at >= WAIT_S:
                    why = f"{host.name} did not load in {WAIT_S:g} s; `meshd ps` shows what holds the memory"
                    raise StageUnavailable(gaps, why=why)
                await trio.sleep(LOOK_S)
        finally:
            host.usage.waiting.remove(began)

    def _awaited(self, host: ModelHost) -> list[LayerRange]:
        """The missing layers, if they can come. The chain reports those that cannot."""
        undecided = host not in self._residents or not self._residents[host].decided
        return _gaps(host) if undecided or host.digest in self._decider.loadable else []

    # --- the loop -----------------------------------------------------------------------------------------------------

    @property
    def _keep_s(self) -> float:
        if not self._hosts.shared:
            return RECENT_S  # the nodes that would unload it decide
        return math.inf if self._config.keep_alive is None else self._config.keep_alive

    def _in_use(self, directory: Directory) -> bool:
        return self._hosts.shared or any(member.advert.free_bytes is not None for member in working(directory))

    def _on_directory(self, directory: Directory) -> None:
        if self._in_use(directory):
            self._needed.set()

    def _tick(self, now: float) -> None:
        self._residents = {
            host: self._residents.get(host) or _Resident(host, footprint_of(host.served.local))
            for host in self._hosts
            if host.served.local is not None
        }
        residents = [resident for host, resident in self._residents.items() if not host.closing]
        budget = self._budget()
        for resident in residents:
            self._take_charge(resident, now)
        self._note_demand(residents, now)
        self._show(residents, budget, now)
        self._decide(residents, now)
        for resident in residents:
            if not resident.host.serving.elects:
                self._unload(resident, now)
                self._load(resident, budget)
        self._show(residents, budget, now)
        if not self._in_use(self._roster.directory):
            self._needed = trio.Event()

    def _budget(self) -> MemoryBudget:
        """Models on different devices (a GPU, the processor) share the smallest capacity."""
        places = [host.serving.placement for host in self._residents]
        capacity_mb = min((self._capacity_mb.setdefault(p.device, p.capacity_mb) for p in places), default=0)
        return MemoryBudget.of(capacity_mb, self._config.kv_reserve, [r.footprint for r in self._residents.values()])

    def _take_charge(self, resident: _Resident, now: float) -> None:
        """Take a model over from its election or hand it back, without a reload. Give up layers that failed."""
        host, serving = resident.host, resident.host.serving
        if not self._hosts.shared or host.config.layers is not None:
            host.hidden, resident.layers = False, None
            serving.elect()
        elif serving.elects:
            resident.layers = serving.freeze()
        elif serving.assignment is not None and host.served.stage.state == "failed":
            resident.layers, resident.failed_until = None, now + FAILED_S
            serving.assign(None)

    def _note_demand(self, residents: list[_Resident], now: float) -> None:
        members = self._roster.directory.members.values()
        known = [(offer.digest, offer.residence) for m in members for offer in m.advert.offers if offer.residence]
        clock = max((residence.used for _, residence in known), default=0)
        for host in sorted((resident.host for resident in residents), key=lambda host: host.usage.ended_at):
            host.usage.update([each for digest, each in known if digest == host.digest], clock, self._keep_s, now)
            clock = max(clock, host.usage.used)

    def _decide(self, residents: list[_Resident], now: float) -> None:
        views = {resident.host.digest: resident.host.roster.directory for resident in residents}
        layout = self._decider.layout
        if views != self._views:
            footprints = {resident.host.digest: resident.footprint for resident in residents}
            layout, self._views = layout_of(self._roster.directory, views, footprints), views
        step = self._decider.decide(layout, now)
        electing = self._hosts.shared and any(_electing(resident.host) for resident in residents)
        for resident in residents:
            resident.decided = now >= self._settled_at and not electing
            if step is not None and resident.decided and not resident.host.serving.elects:
                resident.layers = step.get(resident.host.digest)

    def _unload(self, resident: _Resident, now: float) -> None:
        host, held = resident.host, resident.host.serving.assignment
        leaves = held is not None and held.layers != resident.layers
        withdrawn = leaves and host.residence is not None and host.residence.layers == resident.layers
        host.hidden = withdrawn and not _gaps(host)
        if held is None or not leaves or host.chain.running:
            resident.quiet_since = now
        elif now - resident.quiet_since >= QUIET_S:
            expired = self._demand(host) is Demand.EXPIRED
            why, words = ("expired", "its keep-alive is over") if expired else ("evicted", "to make room")
            text = f"{host.name} {held.layers}: {words}"
            self._log.emit("unload", text=text, model=host.name, layers=held.layers.json(), why=why)
            host.serving.assign(None)

    def _load(self, resident: _Resident, budget: MemoryBudget) -> None:
        """Load the assigned layers, once the parts that make room for them have left."""
        host, layers = resident.host, resident.layers
        if layers is None or host.serving.in_memory is not None:
            return
        taken = sum(_taken_bytes(each, budget) for each in self._residents.values())
        if taken + resident.footprint.size_bytes(layers) <= budget.total_bytes:
            demand = self._demand(host)
            why, words = ("request", "a request waits") if demand >= Demand.WAITING else ("room", "there is room")
            self._log.emit(
                "load", text=f"{host.name} {layers}: {words}", model=host.name, layers=layers.json(), why=why
            )
            host.serving.assign(Assignment(layers, budget.kv_bytes(resident.footprint, layers), pull=why != "request"))
        elif all(_at_rest(each) for each in self._residents.values()):
            resident.layers = None  # the budget has shrunk since: another model's tokenizer runs now

    def _demand(self, host: ModelHost) -> Demand:
        return next((m.demand for m in self._decider.layout.models if m.digest == host.digest), Demand.KEPT)

    def _show(self, residents: list[_Resident], budget: MemoryBudget, now: float) -> None:
        taken = sum(_assigned_bytes(resident, budget) for resident in residents)
        self.free_bytes = max(0, budget.total_bytes - taken) if self._hosts.shared else None
        in_use = self._in_use(self._roster.directory)
        for resident in residents:
            resident.host.residence = self._residence(resident, budget, now) if in_use else None
        shown = self.free_bytes, [(host.residence, host.hidden, self.why_empty(host)) for host in self._residents]
        if shown != self._shown:
            self._shown = shown
            self._hosts.changed.emit()

    def _residence(self, resident: _Resident, budget: MemoryBudget, now: float) -> Residence:
        host, serving, usage = resident.host, resident.host.serving, resident.host.usage
        loaded = resident.layers == host.served.stage.layers and now - serving.loaded_at >= YOUNG_S
        return Residence(
            usage.demand,
            usage.used,
            usage.keep_s,
            movable=not (serving.elects or serving.lacking) and now >= resident.failed_until,
            layers=resident.layers,
            size_bytes=_assigned_bytes(resident, budget) if resident.layers else 0,
            young=resident.layers is not None and (not loaded or serving.promised),
            idle=host.digest in self._decider.idle and resident.decided,
        )


def _gaps(host: ModelHost) -> list[LayerRange]:
    """The layers without a proven replica that stays."""
    offers = [member.advert.offer for member in host.roster.directory.holders(host.digest)]
    staying = [offer.layers for offer in offers if offer.layers is not None and offer.layers == offer.assigned]
    return missing(staying, host.served.spec.whole) if host.served.spec else []


def _electing(host: ModelHost) -> bool:
    return host.serving.elects and host.config.layers is None


def _at_rest(resident: _Resident) -> bool:
    """Whether the model is about to free no memory."""
    serving = resident.host.serving
    stays = serving.elects or (serving.assignment is not None and serving.assignment.layers == resident.layers)
    return serving.in_memory is None or (stays and not resident.host.closing)


def _taken_bytes(resident: _Resident, budget: MemoryBudget) -> int:
    """What the model takes now. An election that is still under way may take everything."""
    serving = resident.host.serving
    if _electing(resident.host):
        return budget.total_bytes
    held = serving.in_memory
    return budget.taken_bytes(resident.footprint, held.layers, held.kv_bytes) if held else 0


def _assigned_bytes(resident: _Resident, budget: MemoryBudget) -> int:
    """What the model will take once the assignment is carried out."""
    serving = resident.host.serving
    if serving.elects or (serving.assignment is not None and serving.assignment.layers == resident.layers):
        return _taken_bytes(resident, budget)
    return resident.footprint.size_bytes(resident.layers) if resident.layers else 0
