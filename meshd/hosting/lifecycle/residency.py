"""Coordinates on-demand loading, which decides which models are resident in memory.

The service advertises each model's demand, passes the room's memory layout to the layer elections, and determines
whether a request should wait for a load. It does not assign layers itself. It is inactive while the room has a single,
permanently loaded model, because there is then no demand to advertise and the planner needs only the election's own
view.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final

import trio

from meshd.chain.entry.replicas import arriving, awaits_placement, spared
from meshd.chain.routing.offline_holders import gone_holders
from meshd.config import Config
from meshd.directory import Directory, Member, Roster
from meshd.election.demand import RECENT_S, EvictionProtection
from meshd.election.elector import ReplicaState
from meshd.hosting.lifecycle.host import ModelHost
from meshd.hosting.lifecycle.hosts import HostTable
from meshd.hosting.lifecycle.kv_change import switching_members
from meshd.hosting.lifecycle.slot import Slot
from meshd.hosting.lifecycle.tokenizers import tokenizers_needed
from meshd.hosting.replica.replica import NodeMemory, Replica
from meshd.planning.layout import EMPTY, is_exclusive, layout_of, working
from meshd.planning.outlook import Outlook
from meshd.planning.room import Room
from meshd.planning.verdict import Shortage, TooLarge, judge
from meshd.status.coverage import absent, missing
from meshd.status.model import NO_REASON, Reason, ReasonCode
from meshd.ticks import Rounds
from meshd.vocabulary import Demand, LayerRange, Residence

# The service replans at this interval while no request is waiting.
POLL_S: Final = 0.25
FAST_POLL_S: Final = 0.1  # This shorter replanning interval applies while a request is waiting.
RESYNC_S: Final = 5.0  # This longer one applies while nothing changes.
# The service waits this long for peers' advertisements before it may report a model as unavailable.
SETTLE_S: Final = 2.0


@dataclass(slots=True)
class _Resident:
    """The on-demand loading state of one model on this node. ``turn`` protects a newly loaded model from eviction."""

    host: ModelHost
    replica: Replica
    found_at: float
    turn: EvictionProtection = field(default_factory=EvictionProtection)


class ResidencyService:
    """Advertises the demand for each model, and passes the room's memory plan to each model's layer assignment.

    Run it in a nursery. ``free_bytes`` is advertised to peers. ``others_join`` returns whether more nodes are about to
    offer the model with a given digest.
    """

    def __init__(
        self,
        roster: Roster,
        *,
        config: Config,
        hosts: HostTable,
        memory: NodeMemory,
        others_join: Callable[[str], bool],
    ) -> None:
        self._roster, self._config, self._hosts, self._memory = roster, config, hosts, memory
        self._outlook = Outlook(roster.self_id, memory.settings)
        self._residents: dict[ModelHost, _Resident] = {}
        self._needed = trio.Event()
        self._rounds = Rounds(RESYNC_S, inputs=self._inputs, is_busy=self._is_busy)
        self._views: dict[str, Directory] = {}
        self._layout = EMPTY  # The layout is built from the advertisements in `_views`.
        self._shown: object = None
        self._too_large: set[str] = set()  # These are the digests of models that do not fit the room.
        self.free_bytes: int | None = None
        self._others_join = others_join
        roster.changed.subscribe(self._on_directory)
        hosts.changed.subscribe(lambda: self._on_directory(roster.directory))

    async def run(self) -> None:
        """Replan periodically while any node shares its memory among models, until cancelled."""
        while True:
            await self._needed.wait()
            self._tick(trio.current_time())
            await self._rounds.wait(FAST_POLL_S if self._waiting() else POLL_S)

    def _inputs(self) -> object:
        usages = [
            (host, host.roster.directory.version, host.usage.running, host.usage.ended_at) for host in self._hosts
        ]
        return self._roster.directory.announced, self.shares, usages

    def _is_busy(self) -> bool:
        is_wanted = any(host.usage.asked or host.usage.waiting for host in self._residents)
        expires_soon = any(0 < self.left_s(host) <= RESYNC_S for host in self._residents if not host.usage.running)
        return is_wanted or expires_soon or bool(self._waiting())

    @property
    def shares(self) -> bool:
        """Whether the planner may evict this node's layers.

        It may if the node has several models, a keep-alive setting, or a model whose layers may still be moved (see
        `_unsettled`).
        """
        slots = [slot for slot in self._hosts.slots if slot.is_shown and not slot.refusal]
        return len(slots) > 1 or self._config.keep_alive is not None or any(map(_unsettled, slots))

    def left_s(self, host: ModelHost) -> float:
        """Return the number of seconds until the model's keep-alive expires."""
        return host.usage.left_s(self._keep_s, trio.current_time()) if self.shares else math.inf

    def planned_context(self, host: ModelHost) -> int:
        """Return the context length that the model would have if it were loaded now, or 0 if that is unknown."""
        return self._outlook.contexts.get(host.digest, 0) if self._needed.is_set() else 0

    def too_large(self, host: ModelHost) -> bool:
        """Return whether the model would not fit in the room even if all other models were evicted.

        The result is always false while on-demand loading is inactive.
        """
        return self._listened(host) and host.digest in self._too_large

    def why_empty(self, host: ModelHost) -> Reason:
        """Return why no layers of the model are assigned to this node, or `NO_REASON` if some are or soon may be."""
        if not self.shares or not self._listened(host) or self._residents[host].replica.assigned is not None:
            return NO_REASON
        if self._outlook.goal.part(self._roster.self_id, host.digest) is not None:
            return NO_REASON
        if host.digest in self._outlook.idle:
            idle = Reason(ReasonCode.IDLE, f"{host.name} is idle; the next request loads it")
            return NO_REASON if host.digest in self._waiting() else idle
        if self.too_large(host):
            text = (
                f"the room has too little {self._lacking(host)} for {host.name}; `meshd plan` shows how much it needs"
            )
            return Reason(ReasonCode.ROOM_TOO_SMALL, text)
        if host.digest not in self._outlook.contexts:
            return NO_REASON  # Some node has not advertised its memory yet.
        return Reason(ReasonCode.HELD_ELSEWHERE, f"other nodes hold {host.name}")

    def _lacking(self, host: ModelHost) -> str:
        """Return the resource that the room lacks for a model that is too large: "disk space" or "memory"."""
        serving = [member for member in working(host.roster.directory) if member.advert.offer.digest == host.digest]
        room = Room.of_members(serving, self._memory.settings, host.digest)
        verdict = judge(room, self._residents[host].replica.footprint)
        return "disk space" if isinstance(verdict, TooLarge) and verdict.cause is Shortage.DISK else "memory"

    def _listened(self, host: ModelHost) -> bool:
        resident = self._residents.get(host)
        return resident is not None and self._needed.is_set() and trio.current_time() >= resident.found_at + SETTLE_S

    # --- requests -----------------------------------------------------------------------------------------------------

    @contextlib.contextmanager
    def demanding(self, host: ModelHost) -> Iterator[None]:
        """Advertise that a request is waiting for the model, for the duration of the block."""
        began = trio.current_time()
        host.usage.begin_wait(began)
        self._rounds.wake()
        try:
            yield
        finally:
            host.usage.end_wait(began)

    def awaited(self, host: ModelHost, deadline_s: float | None, *, may_elect: bool) -> list[LayerRange]:
        """Return the missing layers that a request should wait for, because they can still be loaded.

        The request pipeline (`chain`) reports any other missing layers, and does the waiting itself if the request has
        a deadline.
        """
        waits_for_loads = deadline_s == math.inf
        if self.too_large(host) or not (self._needed.is_set() or waits_for_loads):
            return []
        gaps = _gaps(host)
        if not gaps or self._is_planned(host):
            return gaps
        if not waits_for_loads or (spec := host.served.spec) is None:
            return []
        directory = host.roster.directory
        some_load = any(member.advert.offer.loading for member in working(directory))
        is_forming = may_elect and (some_load or awaits_placement(directory, spec))
        return gaps if is_forming or arriving(directory, spec.digest, gaps) is not None else []

    def _is_planned(self, host: ModelHost) -> bool:
        """Whether the planner loads this model on demand, or it is too early to tell."""
        model = self._layout.model(host.digest)
        on_demand = model is not None and bool(model.nodes)
        return self._needed.is_set() and (on_demand or not self._listened(host))

    # --- the loop -----------------------------------------------------------------------------------------------------

    @property
    def _keep_s(self) -> float:
        if not self.shares:
            # This node never unloads its model, so it reports only recent use and leaves the keep-alive to the nodes
            # that could unload it.
            return RECENT_S
        return math.inf if self._config.keep_alive is None else self._config.keep_alive

    def _in_use(self, directory: Directory) -> bool:
        return self.shares or any(member.advert.free_bytes is not None for member in working(directory))

    def _on_directory(self, directory: Directory) -> None:
        if self._in_use(directory):
            self._needed.set()

    def _tick(self, now: float) -> None:
        self._residents = {
            host: self._residents.get(host) or _Resident(host, replica, now)
            for host in self._hosts
            if (replica := host.serving.replica) is not None
        }
        residents = [resident for host, resident in self._residents.items() if not host.closing]
        self._note_demand(residents, now)
        for resident in residents:
            self._note_turn(resident, now)
        self._show(residents, now)
        self._plan(residents, now)
        self._show(residents, now)
        self._reconcile_tokenizers(residents, now)
        if not self._in_use(self._roster.directory):
            self._needed = trio.Event()
            # On-demand loading is now inactive. Clear the flag that allows a partial load, because a node with a single
            # model always loads as many layers as fit.
            for resident in residents:
                resident.host.served.note_memory(lost=False)
                resident.host.usage.note_layers(now, lacking=False)

    def _reconcile_tokenizers(self, residents: list[_Resident], now: float) -> None:
        """Start the tokenizers that are needed and stop the others.

        If a request is waiting for a model to load, its tokenizer starts in parallel.
        """
        hosts = [resident.host for resident in residents]
        needed = tokenizers_needed({host.digest: host.usage for host in hosts}, self._outlook.idle, now)
        for host in hosts:
            if host.usage.waiting or host.digest not in needed:
                host.serving.run_tokenizer(wanted=host.digest in needed)

    def _waiting(self) -> set[str]:
        """Return the digests of the models that requests wait for and that the room can load."""
        return {m.digest for m in self._layout.models if m.demand >= Demand.WAITING} & self._outlook.contexts.keys()

    def _note_demand(self, residents: list[_Resident], now: float) -> None:
        members = self._roster.directory.members.values()
        known = [(offer.digest, offer.residence) for m in members for offer in m.advert.offers if offer.residence]
        clock = max((residence.used for _, residence in known), default=0)
        waiting = self._waiting() | {host.digest for host in self._residents if host.usage.waiting}
        for host in sorted((resident.host for resident in residents), key=lambda host: host.usage.ended_at):
            if host.usage.asked and _has_arrived(host):
                host.usage.served(now)
            host.usage.note_layers(now, lacking=self._lacks_layers(host))
            if model := self._layout.model(host.digest):
                host.usage.note_room(model.demand, now)
            others = [each for digest, each in known if digest == host.digest]
            host.usage.update(others, clock, self._keep_s, now, rival=bool(waiting - {host.digest}))
            clock = max(clock, host.usage.used)

    def _lacks_layers(self, host: ModelHost) -> bool:
        """Return whether some layers of a model are in no node's memory, although the planner could load them.

        Layers that are being evicted count as present, or the requests that they finish would cancel the eviction.
        """
        return not self.too_large(host) and self._is_planned(host) and bool(_layers_in_no_memory(host))

    def _note_turn(self, resident: _Resident, now: float) -> None:
        host = resident.host
        state = resident.replica.state
        rival = bool(self._waiting() - {host.digest})
        loads_here = state in (ReplicaState.CLAIMED, ReplicaState.LOADING)
        if loads_here or any(member.advert.offer.loading for member in working(host.roster.directory)):
            resident.turn.incomplete(rival=rival)
        if loads_here:
            loading = host.served.stage.loading
            resident.turn.loading(now, begun=loading is not None and loading.stage != "fetching")
        elif state is ReplicaState.SERVING and resident.turn.pending and _has_arrived(host):
            resident.turn.whole(now, rival=rival)

    def _plan(self, residents: list[_Resident], now: float) -> None:
        me, views = self._roster.self_id, {each.host.digest: each.host.roster.directory for each in residents}
        if views != self._views:
            footprints = {each.host.digest: each.replica.footprint for each in residents}
            self._layout, self._views = layout_of(self._roster.directory, views, footprints), views
        self._outlook.see(self._layout, now)
        self._too_large = set(filter(self._all_memory_advertised, views.keys() - self._outlook.contexts.keys()))
        goal = self._outlook.goal.of_node(me)
        for resident in residents:
            host, replica = resident.host, resident.replica
            self._note_lost_memory(host)
            replica.see(self._outlook.layout, asked=host.usage.asked or _has_lost_shard(host))
            if self.shares and replica.election is not None and goal.get(host.digest) != replica.assigned:
                replica.election.reconsider()

    def _note_lost_memory(self, host: ModelHost) -> None:
        """Allow a model to run partly from disk after the room has lost memory that the model needs.

        The permission lasts until the model is fully loaded again.
        """
        lacks_memory = host.digest in self._too_large or (host.served.has_lost_memory and bool(_gaps(host)))
        host.served.note_memory(lost=lacks_memory and host.is_on_disks)
        planned = self._layout.model(host.digest)
        # Do not report the model as too large yet. The next plan will show whether it fits if some layers run from
        # disk.
        if host.served.has_lost_memory and not (planned and planned.overflows):
            self._too_large.discard(host.digest)

    def _all_memory_advertised(self, digest: str) -> bool:
        """Whether every node that may serve a model has advertised the memory that it has for it."""
        members = working(self._roster.directory)
        switching = switching_members(self._roster.directory.focused(digest), digest)
        kv_types = {each.advert.offer.kv_type for each in switching}
        if len(kv_types) > 1:  # Some nodes are about to change their KV type.
            return False
        return not (self._others_join(digest) or any(_is_changing(member, digest) for member in members))

    def _show(self, residents: list[_Resident], now: float) -> None:
        self.free_bytes = self._memory.free_bytes if self.shares else None
        in_use = self._in_use(self._roster.directory)
        for resident in residents:
            host = resident.host
            # Hide layers that are being unloaded, once their withdrawal is advertised and other replicas can take the
            # work.
            withdrawn = host.residence is not None and host.residence.layers is None
            hidden = resident.replica.state is ReplicaState.LEAVING and withdrawn and not _gaps(host)
            host.set_residence(self._residence(resident, now) if in_use else None, hidden=hidden)
        shown = self.free_bytes, [(host.residence, host.hidden, self.why_empty(host)) for host in self._residents]
        if shown != self._shown:
            self._shown = shown
            self._hosts.changed.emit()

    def _residence(self, resident: _Resident, now: float) -> Residence:
        host, replica, usage = resident.host, resident.replica, resident.host.usage
        movable = self.shares and replica.movable(now)
        layers, model = replica.assigned if movable else None, self._layout.model(host.digest)
        protected = resident.turn.protects(model.demand if model else usage.demand, now)
        last = replica.election.last if replica.election else None
        return Residence(
            usage.demand,
            usage.used,
            usage.keep_s,
            movable=movable,
            layers=layers,
            size_bytes=self._memory.size_bytes(replica) if layers else 0,
            young=layers is not None and (protected or replica.state in (ReplicaState.LOADING, ReplicaState.MOVING)),
            idle=host.digest in self._outlook.idle and self._listened(host),
            stored=last.layers if last else None,
            resuming=replica.interrupted and now < resident.found_at + self._memory.settings.resume_s,
        )


def _unsettled(slot: Slot) -> bool:
    """Whether the planner may still move this model's layers.

    It may if the model is unused so far, was just requested, has a keep-alive, or is too short of memory for its context.
    """
    if slot.usage.dormant or slot.usage.asked or slot.usage.expires:
        return True
    host = slot.host
    if host is None or host.serving.replica is None:
        return False
    return not host.gaps.was_whole and host.serving.replica.is_short_of_kv


def _is_changing(member: Member, digest: str) -> bool:
    """Return whether a node that serves this model has memory that the planner cannot account for yet.

    This happens, for example, while the node unloads another model.
    """
    advert = member.advert
    if is_exclusive(advert) or all(offer.digest != digest for offer in advert.offers):
        return False
    if advert.free_bytes is None or member.is_unresponsive:
        return True
    for offer in advert.offers:
        # The node has only just found this offer's model, and has not advertised its memory use yet.
        if offer.residence is None:
            return True
        can_hold = advert.focused(offer.digest).capability.capacity_mb > 0
        if offer.digest != digest and can_hold and offer.assigned is None and not offer.residence.movable:
            return True  # That model is being unloaded.
    return False


def _layers_in_no_memory(host: ModelHost) -> list[LayerRange]:
    if host.served.spec is None:
        return []
    held = (member.advert.offer.layers for member in host.roster.directory.holders(host.digest))
    return missing(filter(None, held), host.served.spec.whole)


def _has_lost_shard(host: ModelHost) -> bool:
    """Return whether a device that is now offline held layers that no other node has in memory."""
    gaps = _layers_in_no_memory(host)
    return bool(gaps and gone_holders(host.roster.directory, host.digest, gaps))


def _has_arrived(host: ModelHost) -> bool:
    """Return whether every layer is available, either in memory or, if the model may overflow, from a disk."""
    on_disks = spared(host.roster.directory, host.digest) if host.served.overflows else []
    return not absent(_gaps(host), on_disks)


def _gaps(host: ModelHost) -> list[LayerRange]:
    """Return the layer ranges that no verified node holds and intends to keep."""
    offers = [member.advert.offer for member in host.roster.directory.holders(host.digest)]
    staying = [offer.layers for offer in offers if offer.layers is not None and offer.layers == offer.assigned]
    return missing(staying, host.served.spec.whole) if host.served.spec else []
