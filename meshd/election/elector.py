"""The sans-I/O election state machine of one node, which decides when to claim, load and drop layers.

The planner decides which layers this node should have, and the elector makes the transition safely. Its inputs are
`room`, `receive` (claims and holds), the daemon's reports (`progressed`, `loaded`, `failed`, `dropped`) and `tick`,
which is due at `deadline`. All return effects. Times are monotonic seconds.

A range goes from claimed (gossiped for ``claim_s``) to loading to held; `task.py` lists the phases. A *hold* is another
replica's promise to keep serving some layers. A move to another range also starts with a claim, and then:

1. If both ranges fit in memory: load the new one, get a hold, and drop the old one.
2. If they do not: get the hold, drop, and load. If the load fails, reload the old range. Long responses that would
   lose their KV cache finish first, if spares let them. So does the drain of a peer that is stopping.
3. If the new range is inside the old one: get the hold, then "load", which only narrows the advertised range.

The planner may repartition a model while it is incomplete. A node follows the new plan only if it must (`_must_leave`),
and prefers to fill the gap with a move that keeps its old range serving during the load.

Layers that are evicted for another model need a hold, unless their whole model is evicted. They then drain: the node
stops advertising them, so that no new requests arrive, and drops them when the running requests finish. Until then, the
eviction can be cancelled at no cost.

Layers drain in the same way when the device's owner needs the memory, and stay unloaded while other nodes serve the
model. The same applies while the device is remote from its room, unless it holds the whole model.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from enum import Enum, auto
from itertools import combinations
from random import Random
from typing import Final

from meshd.election.claims import Claim, ClaimBook, Grants, replicas_for_holds
from meshd.election.effects import AnswerHold, AskHold, Drop, Effect, Load, SendClaim
from meshd.election.messages import HoldAnswer, HoldRequest
from meshd.election.room_view import NO_OTHER_MODELS, RoomView, ViewHistory
from meshd.election.task import ReplicaTask, TaskPhase
from meshd.planning.assign import Decision, fits, too_small
from meshd.planning.capacity import capacity_with
from meshd.planning.footprint import Footprint, Sizes
from meshd.planning.layout import EMPTY, Layout
from meshd.planning.planner import plan
from meshd.planning.rebalance import Move, best_move, still_worth
from meshd.planning.room import RoomDevice
from meshd.planning.settings import DRAIN_S, ElectionSettings
from meshd.status.coverage import counts, missing
from meshd.vocabulary import Demand, LayerRange, ModelSpec, NodeId

NEVER: Final = float("inf")
# A node retries this many times to get other replicas' promise to keep the layers that it wants to unload.
_MAX_HOLD_RETRIES: Final = 3
_POLL_S: Final = 0.1  # This is the polling interval while waiting for memory or for requests to finish.
# This reason code means that the layers were unloaded because other programs on the device need the memory.
YIELD: Final = "yield"
# This reason code means that the device loads no layers because it is remote from the rest of the room.
ASIDE: Final = "aside"
# The node reconsiders its layers at this interval while it is remote or other programs need its memory.
_YIELD_POLL_S: Final = 1.0
# When a node frees memory for other programs, its requests get this long to migrate. After that they are forced to fail
# over, provided that their output stays identical.
_YIELD_DRAIN_S: Final = 10.0


class ReplicaState(Enum):
    """The state of a node's layers of one model, such as claimed, loading or serving."""

    EMPTY = auto()
    CLAIMED = auto()
    LOADING = auto()
    SERVING = auto()
    MOVING = auto()  # The node is serving while it moves to another layer range.
    LEAVING = auto()  # The node finishes its running requests and then frees the memory.


class Elector:
    """The state machine that decides when one node claims, loads and drops the layers of one model.

    ``pinned`` is a fixed range that never moves. ``resume`` is the range that this node held before it restarted.
    """

    def __init__(
        self,
        me: NodeId,
        spec: ModelSpec,
        settings: ElectionSettings,
        *,
        rng: Random,
        now: float,
        epoch: int = 0,
        pinned: LayerRange | None = None,
        resume: LayerRange | None = None,
        worker_bytes: int = 0,
    ) -> None:
        self.me = me
        self.held: LayerRange | None = None  # This node currently serves these layers.
        self.decision = Decision(None, "settling")  # This is the latest placement decision, with its reason.
        self._spec, self._sizes, self._settings = spec, Sizes(spec, settings.stride, worker_bytes), settings
        self.retry_at = now  # After a failed load, the room should plan without this node until this time.
        self._footprint = Footprint(spec, settings.stride, worker_bytes)
        # ``_planned`` caches the last layout and the plan computed from it.
        self._around, self._planned = NO_OTHER_MODELS, (EMPTY, EMPTY)
        self._rng, self._epoch = rng, epoch
        self._pinned, self._resume = pinned, resume
        # These track the layers that peers are about to load, and this node's promises to keep its own layers loaded.
        self._claims, self._grants = ClaimBook(settings), Grants(settings.hold_s)
        self._watch = ViewHistory(me, spec.digest, settings)
        # The first decision waits until this time, so that gossip can discover the room.
        self._settled_at = now if pinned else now + settings.settle_s
        self._consider_at = self._settled_at  # The next decision is due at this time.
        self._cool_at = now  # Until this time, the node does not change its layer range just to improve speed.
        self._drain_ends_at = now  # A peer that is stopping has left by this time.
        self._stands_by_until = now  # Until this time, that peer's requests may fail over to this node.
        # This is true if the node gave up its previous layers to cover layers that had no replica (see `best_move`).
        self._stands_in = False
        self._task: ReplicaTask | None = None  # This is None while no change is in progress.
        # The current move dropped this range, which is restored if the new one fails to load.
        self._left: LayerRange | None = None
        # The serving engine has this range in memory, which may be wider than the advertised range.
        self._loaded: LayerRange | None = None
        self._was_whole = False  # The room has served all layers at some point since this node took its range.
        # While the layers drain, this says whether the node will load another range to complete the same model.
        self.is_repartitioning = False
        self._next_ask = 0  # This counter numbers the requests that ask peers to keep layers loaded.

    @property
    def taking(self) -> tuple[LayerRange, TaskPhase, float] | None:
        """The layer range, phase and progress of the current task, or None if there is no task."""
        return (self._task.layers, self._task.phase, self._task.progress) if self._task else None

    @property
    def postponed(self) -> LayerRange | None:
        """The layers that this node loads only once some long responses have finished, or None."""
        task = self._task
        return task.layers if task and task.phase is TaskPhase.CLAIMED and task.awaited else None

    @property
    def state(self) -> ReplicaState:
        task = self._task
        if self.held is None:
            if task is None:
                return ReplicaState.EMPTY
            return ReplicaState.CLAIMED if task.phase is TaskPhase.CLAIMED else ReplicaState.LOADING
        if task is None or (task.release and task.phase in {TaskPhase.CLAIMED, TaskPhase.ASKING}):
            return ReplicaState.SERVING
        return ReplicaState.LEAVING if task.release else ReplicaState.MOVING

    @property
    def assigned(self) -> LayerRange | None:
        """The layers that this node keeps, or is about to hold."""
        if self.state is ReplicaState.LEAVING:
            return None
        return self.held or (self._task.layers if self._task else None)

    @property
    def in_memory(self) -> list[LayerRange]:
        """The layer range of each engine that is running or starting. The serving engine comes first."""
        task, ranges = self._task, [self._loaded] if self._loaded else []
        if task is None or task.phase is TaskPhase.CLAIMED or self._is_loaded(task.layers):
            return ranges
        return [*ranges, task.layers] if self.held is None or self._loads_first(task) else ranges

    @property
    def demand(self) -> Demand:
        """How urgently the room needs this model in memory, from expired keep-alive to an overdue request."""
        model = self._around.layout.model(self._spec.digest)
        return model.demand if model else Demand.KEPT

    @property
    def shares(self) -> bool:
        """Whether the planner sets this model's share of the node's memory, instead of the model having all of it."""
        return self._watch.shares and self._pinned is None

    @property
    def is_local_only(self) -> bool:
        """Whether this node's layers serve only local requests, because it is remote and its peers cover the model."""
        return self._around.standalone and not missing(self._watch.served(), self._spec.whole)

    # --- Inputs ---

    def room(self, view: RoomView, now: float) -> list[Effect]:
        """Update the elector's view of the room.

        If a node has joined, left or changed its layers, the next placement decision is scheduled early.
        """
        # A peer that leaves gracefully is probably restarting and will reload the same layers, so postpone rebalancing.
        if view.leaving & self._watch.present:
            self._cool_at = max(self._cool_at, now + self._settings.restart_s)
            self._stands_in = False
            self._drain_ends_at = now + DRAIN_S
        if view.has_draining_peer and now < self._drain_ends_at:
            self._stands_by_until = now + self._settings.claim_s
        if (view.surroundings.wanted_back, view.surroundings.aside) != (self._around.wanted_back, self._around.aside):
            self.reconsider(now)
        self._around = view.surroundings
        if self._watch.see(view, now):
            soon = now + self._rng.uniform(0.1, 0.5)
            self._consider_at = min(self._consider_at, max(soon, self._settled_at))
            if now < self._settled_at and self._watch.mine is not None and self._always_loads_whole_model():
                self._consider_at = self._settled_at = now
        if self._grants.any_active(now):
            self._grants.end_used(self._watch.replicas())
        self._was_whole = self.held is not None and (self._was_whole or self._answers())
        return []

    def reconsider(self, now: float) -> None:
        """Schedule a new placement decision soon, because the plan has changed for this node."""
        self._consider_at = min(self._consider_at, max(now, self._settled_at))

    def receive(self, message: Claim | HoldRequest | HoldAnswer, source: NodeId, now: float) -> list[Effect]:
        """Handle a peer's claim on a layer range, or a request or response about keeping layers loaded (a hold)."""
        if isinstance(message, Claim):
            if message.node_id != self.me:
                self._claims.receive(message, now)
            return []
        if isinstance(message, HoldRequest):
            return self._answer(message, source, now)
        task = self._task
        if task is None or task.phase is not TaskPhase.ASKING or message.ask_id not in task.open_asks:
            return []
        if not message.granted:
            return self._on_hold_refused(task, now)
        task.open_asks.discard(message.ask_id)
        return [] if task.open_asks else self._promised(task, now)

    def progressed(self, progress: float, now: float) -> list[Effect]:
        """Handle the progress of a load (0..1)."""
        task = self._task
        if task is None or progress <= task.progress:
            return []
        task.progress = min(progress, 1.0)
        return self._announce(task, now)

    def loaded(self, layers: LayerRange, now: float) -> list[Effect]:
        """Handle a layer range that has been loaded and verified. If it is no longer wanted, unload it to free its memory."""
        task = self._task
        if task is None or not task.loads(layers):
            return [] if layers == self.held else [Drop(layers)]
        if self._in_place(task):
            return self._hold(task, now)
        if self.held is not None and task.move is not None and task.move.leaves:
            return self._ask(task, task.move.leaves, now)
        effects: list[Effect] = [Drop(self.held)] if self.held is not None else []
        return effects + self._hold(task, now)

    def failed(self, layers: LayerRange, now: float) -> list[Effect]:
        """Handle a failed load."""
        task = self._task
        if task is None or not task.loads(layers):
            return []
        if task.phase is TaskPhase.LOADING and self._left is not None:
            task.enter(TaskPhase.RESTORING, due=NEVER)
            task.layers = self._left
            task.progress = 0.001
            return [*self._announce(task, now), Load(self._left, beside=False, why="restore")]
        self.retry_at = now + self._settings.retry_s
        return self._give_up(now, self._settings.retry_s)

    def dropped(self, layers: LayerRange, now: float) -> list[Effect]:
        """Handle a range that has been unloaded.

        Handing its sessions over takes a while. If a peer has meanwhile closed the gap that this move was for, the old
        range is loaded again, because the new one would cost context for nothing.
        """
        task = self._task
        if task is None or task.phase is not TaskPhase.DROPPING or layers != self.held:
            return []
        if task.why == "gap" and self._answers():
            task.layers, task.why, task.move, self._left = layers, "resume", None, None
        self.held = self._loaded = None
        if task.why == YIELD:
            self._resume = layers
        return self._give_up(now, 0.0) if task.release else self._load(task, beside=False, now=now)

    def lost(self, layers: LayerRange, now: float) -> list[Effect]:
        """Handle a crash of the serving engine.

        If a new range is already loaded, it takes over. A load in progress is abandoned, because the lost range reloads
        sooner.
        """
        if layers != self.held:
            return []  # The range has already been dropped.
        task, effects = self._task, list[Effect]()
        if task is not None and task.phase in {TaskPhase.ASKING, TaskPhase.WAITING} and self._loads_first(task):
            effects = self._hold(task, now)
        else:
            if task is not None:
                effects = [Drop(task.layers)] if task.phase is TaskPhase.LOADING else []
                effects += self._give_up(now, 0.0)
            self._resume, self.held, self._loaded = layers, None, None
        self._consider_at = now
        return effects

    # --- time ---------------------------------------------------------------------------------------------------------

    def deadline(self) -> float:
        """Return when `tick` is next due."""
        if self._task is None:
            return self._consider_at
        return min(self._task.due, self._task.renew_at)

    def tick(self, now: float) -> list[Effect]:
        task = self._task
        if task is None:
            return self._consider(now) if now >= self._consider_at else []
        effects: list[Effect] = []
        if now >= task.due:
            effects += self._due(task, now)
        if self._task is not None and now >= self._task.renew_at:
            effects += self._announce(self._task, now)
        return effects

    def _due(self, task: ReplicaTask, now: float) -> list[Effect]:
        if task.phase is TaskPhase.CLAIMED and self._is_needed_as_standby(task, now):
            task.due = self._stands_by_until
            return []
        if task.release and task.phase is not TaskPhase.ASKING:
            return self._release(task, now) if task.phase is TaskPhase.CLAIMED else self._drain(task, now)
        if task.phase is TaskPhase.CLAIMED:
            return self._recheck(task, now)
        if task.phase is TaskPhase.WAITING and task.move is not None:
            return self._ask(task, task.move.leaves, now)
        return self._on_hold_refused(task, now)

    def _is_needed_as_standby(self, task: ReplicaTask, now: float) -> bool:
        """Return whether the task would unload the engine to which a stopping peer still replicates its requests."""
        unloads = self.held is not None and not (self._loads_first(task) or self._in_place(task))
        return unloads and now < self._stands_by_until and self._watch.has_spares and not self._answers()

    # --- Decisions ---

    def _consider(self, now: float) -> list[Effect]:
        self._consider_at = now + self._settings.move_every_s * self._rng.uniform(0.75, 1.25)
        if self._watch.mine is None:
            return []
        was_aside = self.decision.why == ASIDE
        if self._around.wanted_back or self._around.aside or was_aside:
            self._consider_at = now + _YIELD_POLL_S
        # A device that is no longer remote must advertise its memory again before it claims layers.
        if self.held is None and (self._around.aside or was_aside):
            self.decision = Decision(None, ASIDE if self._around.aside else "settling")
            return []
        if self._may_yield(now):
            return self._yield(now)
        if self.held is None:
            self.decision = self._free_choice(now)
            return self._claim(self.decision.layers, self.decision.why, None, now) if self.decision.layers else []
        return self._consider_held(self.held, now)

    def _consider_held(self, held: LayerRange, now: float) -> list[Effect]:
        self.decision = Decision(held, "stay")
        if self._pinned is not None:
            return []
        if self._around.standalone:
            is_evicted = self.shares and self._planned_layers(now) is None
            return self._leave(held, now) if is_evicted else []
        if not self.shares or self._planned_layers(now) == held:
            return self._consider_move(now)
        return self._leave(held, now) if self._must_leave(now) else []

    def _planned_layers(self, now: float) -> LayerRange | None:
        part = self._plan(self.held, now)[1].part(self.me, self._spec.digest)
        return part.layers if part else None

    def _must_leave(self, now: float) -> bool:
        """Return whether this node must unload its layers to follow the room's plan.

        It must if the plan gives it no layers, or different layers for a reason that justifies a reload. A longer
        context justifies a reload only until the model has been fully loaded once. The plan is not followed blindly,
        because the planner does not know that history, and treats suspect or unverified nodes as not serving.
        """
        planned = self._planned_layers(now)
        if self.held is None or (planned is None and not self._is_stranded_in_use(now)):
            return True
        if planned == self.held:
            return False
        if self._should_yield(self._plan(self.held, now)[1]):
            return True
        if planned is None or self._answers() or not self._is_obtainable(planned):
            return False
        if not self._was_whole:
            return True
        expected = [self.held, *(other.layers for other in self._others(now) if other.layers)]
        return 0 in counts(expected, self._sizes.num_layers) and not self.held.covers(planned)

    def _is_stranded_in_use(self, now: float) -> bool:
        """Return whether the model has requests, although it is incomplete both now and in the plan.

        The planner gives the shards of such a model away, even for another model's second replica. Its requests run on
        spares or wait for a failover, so the node gives its shard only to a model for which a request waits.
        """
        goal = self._plan(self.held, now)[1]
        model = goal.model(self._spec.digest)
        return self.demand >= Demand.BUSY and not self._answers() and not (model and model.replicas(goal.parts))

    def _should_yield(self, goal: Layout) -> bool:
        """Return whether to unload the layers, because other replicas cover them or a waiting model needs the memory."""
        assert self.held is not None, "only holders leave"  # noqa: S101 - The callers check this.
        planned = {(part.node, part.layers) for part in goal.parts if part.digest == self._spec.digest}
        staying = [layers for node, layers in self._watch.replicas().items() if (node, layers) in planned]
        replicas = counts(staying, self._sizes.num_layers)
        is_surplus = 0 not in replicas[self.held.start : self.held.end]
        others = [model for model in goal.models if model.digest != self._spec.digest]
        another_waits = any(model.dedicated or model.demand >= Demand.WAITING for model in others)
        return is_surplus or (another_waits and self._footprint.size_bytes(self.held) > self._usable_bytes(goal))

    def _leave(self, held: LayerRange, now: float) -> list[Effect]:
        """Start unloading the ``held`` layers.

        As an exception, move to another range instead if that alone completes the model and the old layers can keep
        serving during the load.
        """
        move = self._best_move(now)
        if move is not None and move.beside and move.why == "gap":
            expected = [move.layers, *(other.layers for other in self._others(now) if other.layers)]
            if 0 not in counts(expected, self._sizes.num_layers):
                return self._claim(move.layers, move.why, move, now)
        self._task = ReplicaTask(
            held, "", began=now, due=now + self._objection_window_s(), release=True, renew_at=NEVER
        )
        return []

    def _may_yield(self, now: float) -> bool:
        """Return whether this node should unload its layers and leave the model to its peers.

        It should if the device is remote or other programs need the memory, and the peers hold all layers. Once
        unloaded, the layers are not reloaded just because a peer is suspected to have failed.
        """
        steps_back = self._around.wanted_back or self._around.aside
        if not steps_back or (self.held and self._grants.forbids((self.held,), now)):
            return False
        others = self._watch.replicas().values() if self.held else self._watch.served()
        return 0 not in counts(others, self._sizes.num_layers)

    def _yield(self, now: float) -> list[Effect]:
        self.decision = Decision(self.held, "stay" if self.held else YIELD)
        if self.held is None:
            return []
        self._task = ReplicaTask(self.held, YIELD, began=now, due=now, release=True, renew_at=NEVER)
        return self._ask(self._task, (self.held,), now)

    def _best_move(self, now: float) -> Move | None:
        if (mover := self._mover(now)) is None:
            return None
        move = best_move(
            self._sizes,
            mover,
            self._partners(now),
            self._settings,
            cooled=now >= self._cool_at,
            stands_in=self._stands_in,
            answers=self._answers(),
            loaded=self._loaded,
        )
        return move if move is not None and self._is_obtainable(move.layers) else None

    def _consider_move(self, now: float) -> list[Effect]:
        move = self._best_move(now)
        if move is None or self._grants.forbids(move.leaves, now):
            return []
        if move.why != "gap" and replicas_for_holds(self._needed(move, now), self._watch.replicas()) is None:
            return []  # No verified replica could promise to keep the old layers, so the move would fail repeatedly.
        return self._claim(move.layers, move.why, move, now)

    def _free_choice(self, now: float) -> Decision:
        if self._pinned is not None:
            return Decision(self._pinned, "pinned")
        # Reload the previous layer range only if this model has the node to itself. Otherwise the range could take
        # memory that is planned for other models, so the planner decides.
        if self._resume is not None and not self.shares and self._useful(self._resume, self._others(now)):
            return self._within_disk(Decision(self._resume, "resume"))
        return self._within_disk(self._planned_assignment(None, now))

    def _is_obtainable(self, layers: LayerRange) -> bool:
        """Whether this node's disk has these layers, or can free the space for them."""
        return not self._around.confined_to or not missing(self._around.confined_to, layers)

    def _within_disk(self, choice: Decision) -> Decision:
        """Return ``choice`` if its layers fit on the disk.

        Otherwise choose the already stored range that fits in memory and covers the most missing layers.
        """
        if choice.layers is None or self._is_obtainable(choice.layers):
            return choice
        device = self._watch.device(None)
        ranges = (LayerRange(*ends) for ends in combinations(self._spec.boundaries(self._settings.stride), 2))
        able = [
            layers
            for layers in ranges
            if self._is_obtainable(layers) and fits(self._sizes, device, layers, self._settings)
            if not self.shares or self._footprint.size_bytes(layers) <= self._around.vacant_bytes
        ]
        served = list(self._watch.served())
        best = max(able, key=lambda layers: (sum(map(len, missing(served, layers))), -len(layers)), default=None)
        return Decision(best, "resume") if best else choice

    def _plan(self, mine: LayerRange | None, now: float) -> tuple[Layout, Layout]:
        """Return the current layout, assuming that this node holds ``mine``, and the planner's target layout."""
        devices = [*self._others(now), self._watch.device(mine)]
        layout = self._around.layout.resolved(self._footprint, devices, self._watch.exclusive)
        if layout != self._planned[0]:
            self._planned = layout, plan(layout, self._settings)
        return self._planned

    def _planned_assignment(self, mine: LayerRange | None, now: float) -> Decision:
        """Return the layers that the plan assigns to this node, with the reason.

        If other layers must be evicted to make space, the new ones are returned only after that memory is advertised as
        free.
        """
        layout, goal = self._plan(mine, now)
        part = goal.part(self.me, self._spec.digest)
        if not self.shares:
            capacity_mb = self._watch.device(None).capacity_mb
            return Decision(part.layers, part.why) if part else too_small(self._spec, capacity_mb, self._settings)
        if part is None or (part.layers != mine and part.size_bytes > layout.free_bytes.get(self.me, 0)):
            return Decision(None, "idle")
        return Decision(part.layers, part.why)

    def _mover(self, now: float) -> RoomDevice | None:
        """Describe this node for the rebalancer, with only the memory that a new layer range may use.

        Return None if the node may not change its range.
        """
        device = self._watch.device(self.held)
        if not self.shares:
            return device
        layout, goal = self._plan(self.held, now)
        part, model = goal.part(self.me, self._spec.digest), goal.model(self._spec.digest)
        if part is None or model is None or not model.replicas(goal.parts):
            return None
        own_bytes = (
            min(*map(self._usable_bytes, (layout, goal)), self._around.vacant_bytes) - self._footprint.worker_bytes
        )
        return replace(device, capacity_mb=capacity_with(own_bytes, self._settings), shares=True)

    def _usable_bytes(self, layout: Layout) -> int:
        """Return the bytes that this model could use on this node: its current part plus the free memory."""
        part = layout.part(self.me, self._spec.digest)
        return layout.free_bytes.get(self.me, 0) + (part.size_bytes if part else 0)

    def _objection_window_s(self) -> float:
        """Return the seconds to wait before loading or releasing layers, so that other nodes can object."""
        if self._pinned is not None or self._always_loads_whole_model():
            return 0.0
        return (self._settings.haste_s if self._request_waits() else self._settings.claim_s) + self._watch.allowance_s

    def _request_waits(self) -> bool:
        return self.shares and any(model.demand >= Demand.WAITING for model in self._around.layout.models)

    def _should_unload_early(self) -> bool:
        """Return whether to unload sooner, because a request is waiting for another model and this model is not busy."""
        return self._request_waits() and self.demand < Demand.BUSY

    def _always_loads_whole_model(self) -> bool:
        """Return whether this node loads the whole model regardless of its peers, and so need not wait for their claims."""
        if self.shares or self.held is not None:
            return False
        whole = self._spec.whole
        if self._resume is not None:
            return self._resume == whole and self._useful(whole, ())
        return self._watch.device(None).is_lane(self._sizes, self._settings)

    def _useful(self, layers: LayerRange, others: Iterable[RoomDevice]) -> bool:
        """Return whether the layers fit on this device and, if the room is missing layers, include some of those."""
        if not fits(self._sizes, self._watch.device(None), layers, self._settings):
            return False
        replicas = counts((d.layers for d in others if d.layers), self._sizes.num_layers)
        return 0 not in replicas or 0 in replicas[layers.start : layers.end]

    def _move_if_still_useful(self, task: ReplicaTask, now: float) -> Move | None:
        """Return the task's move if it still improves the room and this node is not draining, else None.

        A move into a gap ends once a peer has closed that gap. It might still add a replica, but its reload would
        interrupt the requests that have just failed over to this node.
        """
        if self._watch.mine is None or (mover := self._mover(now)) is None:
            return None
        move = still_worth(
            self._sizes,
            mover,
            self._partners(now),
            self._settings,
            task.layers,
            answers=self._answers(),
            loaded=self._loaded,
        )
        return None if move is None or (task.why == "gap" and move.why != "gap") else move

    def _answers(self) -> bool:
        """Whether every layer is served now, as far as this node knows."""
        held = [self.held] if self.held is not None else []
        return 0 not in counts([*self._watch.served(), *held], self._sizes.num_layers)

    def _others(self, now: float) -> list[RoomDevice]:
        task = self._task
        started = task is not None and task.progress > 0.0
        claims = self._claims.standing(self._spec.digest, self._watch.present, self._watch.suspects, now)
        return self._watch.others(claims, started=started, moving=self.held is not None, now=now)

    def _partners(self, now: float) -> list[RoomDevice]:
        """Return the peers to take into account when deciding whether this node should change its layer range.

        A peer without layers is left out until it claims some, because it chooses first and may cover the missing
        layers by itself. The exception is that a single-model node always includes multi-model peers. Those peers claim
        nothing until the plan covers the whole model, and the plan never moves a single-model node, so each would wait
        for the other.
        """
        exclusive = self._watch.exclusive
        return [d for d in self._others(now) if d.layers or (self.me in exclusive and d.node_id not in exclusive)]

    def _recheck(self, task: ReplicaTask, now: float) -> list[Effect]:
        """Re-evaluate a claim on layers after its waiting period.

        Load the layers if they are still the right choice, and otherwise change or withdraw the claim.
        """
        if self._watch.mine is None:
            return self._give_up(now, self._settings.retry_s)  # This node has started draining since it made the claim.
        if task.move is not None and self.held is not None:
            move = self._move_if_still_useful(task, now)
            if move is None or self._grants.forbids(move.leaves, now):
                return self._give_up(now, self._rng.uniform(0.5, 2.0))
            task.move = move
            if self._awaits_sessions(task):
                task.due = now + self._settings.claim_s
                return []
            return self._start_move(task, move, now)
        return self._recheck_claim(task, now)

    def _awaits_sessions(self, task: ReplicaTask) -> bool:
        """Return whether a reload must wait for running responses. Later ones do not count, or it could wait for ever."""
        if self._loads_first(task) or self._in_place(task):
            return False
        at_risk = self._around.at_risk
        task.awaited = at_risk if task.awaited is None else task.awaited & at_risk
        return bool(task.awaited)

    def _recheck_claim(self, task: ReplicaTask, now: float) -> list[Effect]:
        if self._around.aside:
            return self._give_up(now, 0.0)
        choice = self._free_choice(now)
        if choice.layers != task.layers and self._all_follow_one_plan(task.layers, now):
            choice = Decision(task.layers, task.why)
        if choice.layers is None:
            return self._give_up(now, self._settings.retry_s)
        # The claimed range may be revised only for a limited time, or a stream of joining nodes could postpone the load
        # forever. At worst this loads a redundant replica.
        patient = now - task.began < 3 * self._settings.claim_s
        occupied = self.shares and self._footprint.size_bytes(choice.layers) > self._around.vacant_bytes
        if choice.layers != task.layers and (patient or occupied):
            task.layers, task.why, task.due = choice.layers, choice.why, now + self._objection_window_s()
            return self._announce(task, now)
        if occupied:  # The layers that are being evicted still occupy the memory, so check again shortly.
            task.due = now + _POLL_S
            return []
        task.layers = choice.layers
        return self._load(task, beside=False, now=now)

    def _all_follow_one_plan(self, claimed: LayerRange, now: float) -> bool:
        """Return whether the ``claimed`` layers and all peers' ranges match the plan made as if no node held any
        layers.

        If so, the claim is kept. Replanning around the first claims could give other shard boundaries than
        `planning.forecast` predicted.
        """
        if self.shares or self._resume is not None or not self._is_obtainable(claimed):
            return False
        devices = [*self._others(now), self._watch.device(claimed)]
        free = [replace(device, layers=None) for device in devices]
        goal = plan(self._around.layout.resolved(self._footprint, free, self._watch.exclusive), self._settings)
        planned = {part.node: part.layers for part in goal.parts if part.digest == self._spec.digest}
        return all(device.layers in (None, planned.get(device.node_id)) for device in devices)

    # --- Actions ---

    def _claim(self, layers: LayerRange, why: str, move: Move | None, now: float) -> list[Effect]:
        wait_s = self._settings.claim_s + self._watch.allowance_s if move else self._objection_window_s()
        self._task = ReplicaTask(layers, why, began=now, due=now + wait_s, move=move)
        return self._announce(self._task, now)

    def _announce(self, task: ReplicaTask, now: float) -> list[Effect]:
        task.renew_at = now + self._settings.claim_valid_s / 3
        return [SendClaim(self._my_claim(task.layers, task.progress, moving=task.move is not None))]

    def _my_claim(self, layers: LayerRange | None, progress: float = 0.0, *, moving: bool = False) -> Claim:
        generation = self._watch.mine.offer.generation if self._watch.mine else 0
        return Claim(self.me, self._epoch, generation, self._spec.digest, layers, moving, progress)

    def _load(self, task: ReplicaTask, *, beside: bool, now: float) -> list[Effect]:
        task.enter(TaskPhase.LOADING, due=NEVER)
        task.progress = 0.001
        return [*self._announce(task, now), Load(task.layers, beside, task.why)]

    def _in_place(self, task: ReplicaTask) -> bool:
        """Return whether the move only narrows the advertised range, so that nothing has to be loaded."""
        return task.move is not None and self.held is not None and self.held.covers(task.layers)

    def _is_loaded(self, layers: LayerRange) -> bool:
        """Return whether the serving engine already has ``layers`` in memory, so that only the advertised range changes."""
        if self.held is None or self._loaded is None:
            return False
        return self._loaded.covers(layers) and (layers.covers(self.held) or self.held.covers(layers))

    def _loads_first(self, task: ReplicaTask) -> bool:
        """Return whether the new layer range is loaded alongside the old one, before peers are asked to keep the old layers."""
        return task.move is not None and task.move.beside and not self._in_place(task)

    def _start_move(self, task: ReplicaTask, move: Move, now: float) -> list[Effect]:
        if self._loads_first(task):
            return self._load(task, beside=True, now=now)
        needed = self._needed(move, now)
        return self._ask(task, needed, now) if needed else self._promised(task, now)

    def _needed(self, move: Move, now: float) -> tuple[LayerRange, ...]:
        """Return the layers that other replicas must promise to keep (a hold) before this move."""
        assert self.held is not None, "only holders move"  # noqa: S101 - The callers check this.
        if move.beside:
            return move.leaves
        replicas = counts((d.layers for d in self._others(now) if d.layers), self._sizes.num_layers)
        # The old range is unloaded before the new one loads, so peers must normally promise to keep all of it. If some
        # of it has no other replica, they are asked only for the layers that this node gives up for good. The
        # unreplicated layers are always part of the new range, and reloading them is harmless because the room cannot
        # serve the model anyway.
        sole = 0 in replicas[self.held.start : self.held.end]
        return move.leaves if sole else (self.held,)

    def _ask(self, task: ReplicaTask, leaves: tuple[LayerRange, ...], now: float) -> list[Effect]:
        asked = replicas_for_holds(leaves, self._watch.replicas())
        if asked is None or self._grants.forbids(leaves, now):
            return self._on_hold_refused(task, now)
        return self._ask_for(task, asked, now)

    def _ask_for(self, task: ReplicaTask, asked: Iterable[tuple[NodeId, LayerRange]], now: float) -> list[Effect]:
        task.enter(TaskPhase.ASKING, due=now + self._settings.hold_answer_s)
        effects: list[Effect] = []
        task.open_asks.clear()
        for peer, layers in asked:
            self._next_ask += 1
            task.open_asks.add(self._next_ask)
            effects.append(AskHold(peer, HoldRequest(self._next_ask, layers)))
        return effects

    def _answer(self, request: HoldRequest, requester: NodeId, now: float) -> list[Effect]:
        task, effects = self._task, list[Effect]()
        granted = self.held is not None and self.held.covers(request.layers)
        if task is not None and (task.move is not None or task.release) and granted:
            if task.phase is TaskPhase.ASKING:
                granted = requester < self.me
            elif task.phase is not TaskPhase.CLAIMED and not self._loads_first(task):
                granted = False
            if granted and task.phase in {TaskPhase.ASKING, TaskPhase.CLAIMED}:
                effects += self._on_hold_refused(task, now)
        granted = granted and self._grants.grant(requester, request.layers, now)
        return [AnswerHold(requester, HoldAnswer(request.ask_id, granted)), *effects]

    def _promised(self, task: ReplicaTask, now: float) -> list[Effect]:
        """Release the old layer range, now that other replicas have promised to keep serving it."""
        assert self.held is not None, "only holders leave"  # noqa: S101 - The task phases guarantee this.
        old = self.held
        if task.release:
            task.enter(TaskPhase.DRAINING, due=now + self._settings.haste_s)
            task.began = now
            return []
        if self._loads_first(task):
            return [Drop(old), *self._hold(task, now)]
        # The room changed while this node was waiting for its peers' promises, and the move no longer helps.
        if self._move_if_still_useful(task, now) is None:
            return self._give_up(now, self._rng.uniform(0.5, 2.0))
        if self._in_place(task):
            return self._load(task, beside=True, now=now)
        self._left = old
        task.enter(TaskPhase.DROPPING, due=NEVER)
        return [Drop(old)]

    def _on_hold_refused(self, task: ReplicaTask, now: float) -> list[Effect]:
        """Keep the old layer range, because other replicas have not promised to keep serving it.

        If the new range is already loaded, wait briefly and ask them again.
        """
        task.open_asks.clear()
        if task.release:
            return self._give_up(now, self._rng.uniform(0.5, 2.0))
        if task.phase is TaskPhase.CLAIMED or not self._loads_first(task):
            return self._give_up(now, self._rng.uniform(0.5, 1.0) * self._settings.move_every_s)
        if task.tries >= _MAX_HOLD_RETRIES:
            return [Drop(task.layers), *self._give_up(now, self._settings.move_every_s)]
        task.enter(TaskPhase.WAITING, due=now + self._settings.hold_answer_s)
        task.tries += 1
        return []

    def _release(self, task: ReplicaTask, now: float) -> list[Effect]:
        """Start releasing this node's layers, if the plan still requires it.

        If the model is to remain available, other replicas are first asked to keep those layers loaded.
        """
        if self._watch.mine is None or not self.shares or not self._must_leave(now):
            return self._give_up(now, self._settings.move_every_s)
        layout, goal = self._plan(self.held, now)
        staying = {part.node: part.layers for part in goal.parts & layout.parts if part.digest == self._spec.digest}
        if 0 in counts(staying.values(), self._sizes.num_layers):
            return self._promised(task, now)
        replicas = {node: layers for node, layers in self._watch.replicas().items() if node in staying}
        asked = replicas_for_holds([task.layers], replicas)
        return self._on_hold_refused(task, now) if asked is None else self._ask_for(task, asked, now)

    def _drain(self, task: ReplicaTask, now: float) -> list[Effect]:
        """Drop the layers once no request uses them, or cancel the drain if they are needed again."""
        is_incomplete = self._watch.mine is not None and not self._answers()
        self.is_repartitioning = is_incomplete and self._plan(None, now)[1].part(self.me, self._spec.digest) is not None
        if task.why == YIELD:
            if not self._may_yield(now):
                return self._give_up(now, _YIELD_POLL_S)
            if self._around.busy and (now - task.began < _YIELD_DRAIN_S or not self._watch.alike):
                task.due = now + _POLL_S
                return []
        elif self._watch.mine is not None and (not self.shares or self._is_wanted_again(now)):
            return self._give_up(now, self._settings.move_every_s)
        elif self._around.busy:
            task.began = now
        if now - task.began < self._settings.quiet_s * (0.5 if self._should_unload_early() else 1.0):
            task.due = now + _POLL_S
            return []
        task.enter(TaskPhase.DROPPING, due=NEVER)
        return [Drop(task.layers, for_good=not self.is_repartitioning)]

    def _is_wanted_again(self, now: float) -> bool:
        """Return whether to cancel the drain and keep the layers.

        They are kept if the plan assigns them here again, or if they complete the model before this node has loaded its
        new range.
        """
        if self._planned_assignment(None, now).layers == self.held:
            return True
        _, goal = self._plan(None, now)
        return goal.part(self.me, self._spec.digest) is not None and self._answers() and not self._should_yield(goal)

    def _hold(self, task: ReplicaTask, now: float) -> list[Effect]:
        """Finish the task by recording its layers as the range that this node serves.

        The claim on them expires after all peers have seen the new advertisement.
        """
        if not self._is_loaded(task.layers):
            self._loaded = task.layers
        self.held, self._task, self._left, self._resume = task.layers, None, None, None
        self.decision = Decision(task.layers, task.why)
        self._cool_at = now + self._settings.cool_down_s
        self._stands_in = task.why == "gap" and task.move is not None and bool(task.move.leaves)
        self._consider_at = now + self._settings.move_every_s * self._rng.uniform(0.5, 1.0)
        if not self._answers():  # Other layers may have become unserved during the load, so decide again soon.
            self._consider_at = now + self._settings.claim_s
        return []

    def _give_up(self, now: float, wait_s: float) -> list[Effect]:
        self._task, self._left, self.is_repartitioning = None, None, False
        self._consider_at = now + wait_s
        return [SendClaim(self._my_claim(None))]
