"""The election service feeds the elector, performs its effects, and persists the last layer range.

It owns the timer, sends hold requests over links, and converts between advertisements and claims. A claim is part of
its owner's advertisement (`loading`, stage ``claimed``), which is signed and gossiped, so claims need no separate
message.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import trio

from meshd.chain.routing.overclaim import as_delivered
from meshd.directory import Directory, Member, Roster, allowance_s
from meshd.election.claims import Claim
from meshd.election.effects import AnswerHold, AskHold, Drop, Effect, Load, SendClaim
from meshd.election.elector import ASIDE, YIELD, Elector, ReplicaState
from meshd.election.messages import HoldAnswer, HoldRequest
from meshd.election.room_view import NO_OTHER_MODELS, RoomView, Surroundings
from meshd.errors import MeshdError
from meshd.eventlog import EventLog
from meshd.inference.supervisor import EngineSupervisor
from meshd.links.interface import Links, Message, Stream
from meshd.links.rpc import ask_peer
from meshd.planning.assign import REASON_LABELS, smallest_layer_mb
from meshd.planning.footprint import unshardable_note
from meshd.planning.settings import ElectionSettings
from meshd.signals import Signal
from meshd.status.model import AWAY, NO_REASON, Reason, ReasonCode
from meshd.vocabulary import Advert, Demand, LayerRange, Loading, ModelSpec, NodeId

# A request that asks a peer to keep some layers loaded times out after this long.
HOLD_REQUEST_TIMEOUT_S: Final = 5.0
# This maps each reason for loading or unloading a model to the text that is logged.
_RESIDENCY_REASONS: Final = {
    "request": "a request waits",
    "room": "there is room",
    "expired": "its keep-alive is over",
    "evicted": "to make room",
    YIELD: "other programs need the memory",
    ASIDE: "this device is away",
}
_YIELDED: Final = Reason(
    ReasonCode.YIELDED, "it has unloaded its layers, because other programs need the memory and other nodes have them"
)


@dataclass(frozen=True, slots=True)
class LastRange:
    """The layer range that a node last held.

    ``loaded`` means that the node had not released the layers. At startup, it shows that the node was stopped while
    serving them.
    """

    layers: LayerRange
    loaded: bool = True
    # If the node took these layers over from a lost peer, these were its own layers and the context that it keeps.
    before_takeover: tuple[LayerRange, int] | None = None


class ElectionService:
    """Negotiates with peers which layers of one model this node holds.

    Run it in a nursery. ``changed`` is emitted when the node's claim, reason or state changes.
    """

    def __init__(
        self,
        roster: Roster,
        log: EventLog,
        links: Links,
        *,
        spec: ModelSpec,
        settings: ElectionSettings,
        epoch: int,
        pinned: LayerRange | None,
        last: LastRange | None,
        supervisor: EngineSupervisor,
        remember: Callable[[LastRange], None],
        worker_bytes: int = 0,
        surroundings: Callable[[], Surroundings] = lambda: NO_OTHER_MODELS,
    ) -> None:
        self._me, self._spec, self._settings = roster.self_id, spec, settings
        self._supervisor, self._links, self._roster, self._log = supervisor, links, roster, log
        self._remember, self._surroundings = remember, surroundings
        self.changed: Signal[[]] = Signal()
        self.elector = Elector(
            self._me,
            spec,
            settings.for_weights(spec.stored_bytes(spec.whole)),
            rng=random.Random(),  # noqa: S311 - This is used for timing jitter, not for security.
            now=trio.current_time(),
            epoch=epoch,
            pinned=pinned,
            resume=last.layers if last else None,
            worker_bytes=worker_bytes,
        )
        self._sleep = trio.CancelScope()
        self._nursery: trio.Nursery | None = None
        self._answers: dict[int, HoldAnswer] = {}
        self.last = last
        self._changed_range = trio.Event()
        self._shown = NO_REASON, self.elector.state, False
        self.claim: Loading | None = None
        self.warnings: tuple[str, ...] = ()
        supervisor.report_to(self)

    @property
    def reason(self) -> Reason:
        """The reason why this node holds no layers, or `NO_REASON` if it holds some or has not decided yet."""
        decision = self.elector.decision
        if decision.why == ASIDE:
            return AWAY
        if decision.why == YIELD:
            return _YIELDED
        if decision.why == "small":
            need_mb = smallest_layer_mb(self._spec, self._settings)
            name = self._spec.name
            what = (
                f"{name}, which cannot be sharded"
                if unshardable_note(self._spec, self._settings.stride)
                else f"one layer of {name}"
            )
            text = f"too small for {what}: {decision.short_mb} MB short ({need_mb} MB needed)"
            return Reason(ReasonCode.DEVICE_TOO_SMALL, text)
        return NO_REASON

    @property
    def requested(self) -> bool:
        """Whether a load on this node would be on demand, because a request waits for the model."""
        return self.elector.shares and self.elector.demand >= Demand.WAITING

    async def run(self) -> None:
        """Drive the election state machine and perform the actions that it returns, until cancelled.

        It runs at its own deadlines and whenever the member list is published, which is at least once a second.
        """
        self._roster.changed.subscribe(lambda _directory: self._sleep.cancel())
        async with trio.open_nursery() as nursery:
            self._nursery = nursery
            nursery.start_soon(self._write_ranges)
            while True:
                self._show_room()
                self._carry(self.elector.tick(trio.current_time()))
                with trio.CancelScope(deadline=self.elector.deadline()) as self._sleep:
                    await trio.sleep_forever()

    def reconsider(self) -> None:
        """Reconsider this node's layers immediately, because the plan has changed for it."""
        self.elector.reconsider(trio.current_time())
        self._carry([])

    def _show_state(self) -> None:
        if (shown := (self.reason, self.elector.state, self.elector.is_local_only)) != self._shown:
            self._shown = shown
            self.changed.emit()

    def _show_postponement(self) -> None:
        layers = self.elector.postponed
        cause = "long responses finish first, because the reload would discard their KV cache"
        warnings = (f"loading layers {layers} of {self._spec.name} is postponed: {cause}",) if layers else ()
        if warnings and warnings != self.warnings:
            self._log.emit("reload_postponed", level="warning", text=warnings[0], model=self._spec.name)
        self.warnings = warnings

    async def serve_hold(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Respond to a peer's request to keep some layers loaded. Raises BadFrame if the request is malformed."""
        request = HoldRequest.read_untrusted(message)
        self._carry(self.elector.receive(request, peer, trio.current_time()))
        answer = self._answers.pop(request.ask_id, HoldAnswer(request.ask_id, granted=False))
        await stream.send(answer.message())
        await stream.end()

    # --- Engine supervisor callbacks ---

    def progressed(self, progress: float) -> None:
        self._carry(self.elector.progressed(progress, trio.current_time()))

    def loaded(self, layers: LayerRange) -> None:
        self._show_room()
        self._carry(self.elector.loaded(layers, trio.current_time()))

    def failed(self, layers: LayerRange, reason: str) -> None:
        self._log.emit("failed", level="error", reason=reason)
        self._carry(self.elector.failed(layers, trio.current_time()))

    def dropped(self, layers: LayerRange) -> None:
        self._show_room()
        self._carry(self.elector.dropped(layers, trio.current_time()))

    def lost(self, layers: LayerRange, reason: str) -> None:
        self._log.emit("failed", level="error", reason=reason)
        self._carry(self.elector.lost(layers, trio.current_time()))

    # --- Elector inputs and effects ---

    def _show_room(self) -> None:
        """Pass the current members and their claims to the elector, and carry out its effects."""
        now, present = trio.current_time(), taking_part(self._roster.directory)
        view = RoomView(
            adverts=tuple(as_delivered(member) for member in present),
            admitted=frozenset(member.node_id for member in present if member.admitted),
            suspects=frozenset(member.node_id for member in present if member.is_unresponsive),
            leaving=leaving(self._roster.directory),
            surroundings=self._surroundings(),
            allowance_s=allowance_s(max((member.far_ms for member in present), default=0.0)),
            has_draining_peer=any(peer.is_draining and peer.is_present for peer in self._roster.directory.peers),
        )
        effects = self.elector.room(view, now)
        for member in present:
            if member.node_id != self._me:
                effects += self.elector.receive(claim_of(member.advert), member.node_id, now)
        self._carry(effects)

    def _carry(self, effects: list[Effect]) -> None:
        for effect in effects:
            match effect:
                case SendClaim(claim):
                    self._set_claim(claim)
                case Load(layers, beside, why):
                    if self.elector.shares and not beside:
                        self._log_residency("load", layers, "request" if self.requested else "room")
                    text = f"takes layers {layers} ({REASON_LABELS.get(why, why)})"
                    self._log.emit(
                        "stage", text=text, model=self._spec.name, layers=layers.json(), beside=beside, why=why
                    )
                    self._supervisor.load(layers)
                case Drop(layers, for_good):
                    if for_good:
                        self._log_residency("unload", layers, self._why_unloaded())
                    self._log.emit(
                        "stage", text=f"drops layers {layers}", model=self._spec.name, layers=layers.json(), why="drop"
                    )
                    self._supervisor.drop(layers)
                case AskHold(peer, request):
                    if self._nursery is not None:
                        self._nursery.start_soon(self._ask, peer, request.message())
                case AnswerHold(_, answer):
                    self._answers[answer.ask_id] = answer
        if self.elector.taking is None:
            self._show_claim(None)  # The claimed range is now either loaded or abandoned.
        self._show_postponement()
        self._show_state()
        self._remember_held()
        self._sleep.deadline = min(self._sleep.deadline, self.elector.deadline())

    def _why_unloaded(self) -> str:
        around = self._surroundings()
        if around.wanted_back or around.aside:
            return YIELD if around.wanted_back else ASIDE
        return "expired" if self.elector.demand is Demand.EXPIRED else "evicted"

    def _log_residency(self, event: str, layers: LayerRange, why: str) -> None:
        text = f"{self._spec.name} {layers}: {_RESIDENCY_REASONS[why]}"
        self._log.emit(event, text=text, model=self._spec.name, layers=layers.json(), why=why)

    def _remember_held(self) -> None:
        """Save this node's layer range when it changes or is released.

        An engine crash does not clear the saved range, so the node reloads the same layers.
        """
        held = self.elector.held
        if held is not None and (last := LastRange(held, self.elector.state is not ReplicaState.LEAVING)) != self.last:
            self.last = last
            self._changed_range.set()

    async def _write_ranges(self) -> None:
        """Write layer range changes to disk from a worker thread.

        An fsync may have to wait for a whole model to be written, and blocking the event loop that long would make
        peers suspect a failure.
        """
        while True:
            await self._changed_range.wait()
            self._changed_range = trio.Event()
            if self.last is not None:
                await trio.to_thread.run_sync(self._remember, self.last)

    async def _ask(self, peer: NodeId, request: Message) -> None:
        try:
            with trio.move_on_after(HOLD_REQUEST_TIMEOUT_S):
                if (answer := await ask_peer(self._links, peer, request)) is not None:
                    given = HoldAnswer.read_untrusted(answer)
                    # Refresh the view of the room first, because another node may have loaded the missing layers since
                    # the request was sent.
                    self._show_room()
                    self._carry(self.elector.receive(given, peer, trio.current_time()))
        except MeshdError:
            pass  # The elector's timeout handles a missing response.

    def _set_claim(self, claim: Claim) -> None:
        self._show_claim(Loading(claim.layers, "claimed", claim.progress) if claim.layers is not None else None)

    def _show_claim(self, loading: Loading | None) -> None:
        if loading != self.claim:
            if loading is not None and (self.claim is None or loading.layers != self.claim.layers):
                self._log.emit(
                    "claim", text=f"claims layers {loading.layers}", model=self._spec.name, layers=loading.layers.json()
                )
            self.claim = loading
            self.changed.emit()


def leaving(directory: Directory) -> frozenset[NodeId]:
    """Return the nodes that are draining or have left gracefully."""
    return frozenset(key for key, member in directory.members.items() if member.is_draining or member.has_left)


def taking_part(directory: Directory) -> list[Member]:
    """Return the members that take part in assigning layers.

    Nodes that are draining, have failed verification or use an incompatible protocol are excluded. They get no new
    requests, so counting them as replicas would leave their layers unserved.
    """
    return [member for member in directory.members.values() if member.counts_in_plans and member.admitted is not False]


def claim_of(advert: Advert) -> Claim:
    """Return the layers that a node advertises as about to load, as a `Claim`.

    If the node is not loading anything, the claim has no layers, which withdraws any earlier claim.
    """
    loading = advert.offer.loading
    return Claim(
        advert.node_id,
        advert.epoch,
        advert.offer.generation,
        advert.offer.digest,
        loading.layers if loading is not None else None,
        moving=advert.offer.layers is not None,
        progress=0.0 if loading is None or loading.stage == "claimed" else max(loading.progress, 0.001),
    )
