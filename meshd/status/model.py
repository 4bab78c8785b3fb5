"""Derives a model's state and the reason for it, on one node (`judge`) and in the whole room (`judge_listed`).

Code should branch on states and reason codes. Reason texts are only for display, but older releases still parse some of
them, so `meshd.status.translator` lists those that must not change. Both modules use only the standard library, because
`meshd.fleet` imports them.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Protocol, Self


class _OpenEnum(StrEnum):
    """An enum that accepts unknown values, which a newer version may send.

    Such a value is preserved and printed, but equals none of the members.
    """

    @classmethod
    def _missing_(cls, value: object) -> Self | None:
        if not isinstance(value, str):
            return None
        unknown = str.__new__(cls, value)
        unknown._name_ = value
        unknown._value_ = value
        return unknown


class ModelState(_OpenEnum):
    """A model's lifecycle state, on one node or in the room.

    The room-wide state is always loading, ready, idle or failed. Requests, commands and the doctor use the properties
    below, so define a new state's behaviour there.
    """

    STARTING = "starting"  # The node is searching for the model, or is about to take layers.
    LOADING = "loading"
    PROVING = "proving"  # The node is verifying that it computes its layers correctly.
    READY = "ready"
    DRAINING = "draining"
    OBSERVER = "observer"  # The node holds no layers, but can still accept requests.
    IDLE = "idle"  # The model was unloaded deliberately, and a request will load it.
    FAILED = "failed"

    @property
    def is_on_its_way(self) -> bool:
        """Whether the model will become ready without intervention, if all goes well."""
        return self in (ModelState.STARTING, ModelState.LOADING, ModelState.PROVING)

    @property
    def is_unloaded(self) -> bool:
        """Whether the model's layers were unloaded on purpose."""
        return self == ModelState.IDLE

    @property
    def loads_on_request(self) -> bool:
        """Whether the model stays unloaded until a request for it arrives."""
        return self == ModelState.IDLE

    @property
    def is_halted(self) -> bool:
        """Whether the model has failed, so that neither waiting nor a request helps. Its `Reason` gives the remedy."""
        return self == ModelState.FAILED

    @property
    def of_node(self) -> ModelState:
        """The overall state of a node whose default model is in this state. An idle model maps to `OBSERVER`."""
        if self.is_unloaded:
            return ModelState.OBSERVER
        return self


class ReasonCode(_OpenEnum):
    """The machine-readable code for why a model is in its state."""

    NONE = ""
    DRAINED = "drained"  # The node was drained by an operator, a low battery or system sleep.
    UNLOADING = "unloading"
    SEARCHING = "searching"  # The node is searching its peers for the model's files.
    FETCHING = "fetching"  # The node is downloading the model from its source.
    UNAVAILABLE = "unavailable"  # The model's files or tokenizer are unavailable, and the node will retry.
    GIVEN_UP = "given_up"  # The node will not retry automatically.
    NO_ENGINE = "no_engine"
    INSTALLING = "installing"  # The node is installing the engine.
    WAITING = "waiting"  # Running responses of another model still need the memory.
    ENGINE_FAILED = "engine_failed"
    NO_MODEL = "no_model"  # The node will adopt the room's model once there is one.
    ELECTING = "electing"  # The layers have not been assigned yet.
    DEVICE_TOO_SMALL = "device_too_small"
    ENTRY_ONLY = "entry_only"  # The node is configured to hold no layers.
    ROOM_TOO_SMALL = "room_too_small"
    HELD_ELSEWHERE = "held_elsewhere"
    YIELDED = "yielded"  # The device owner's programs need the memory.
    AWAY = "away"  # The device is remote, and the room's main site holds the model.
    IDLE = "idle"
    STOPPED = "stopped"  # The model was stopped on this node only, and a request will reload it.
    EXCLUDED = "excluded"  # The node's settings or version prevent it from serving listed models.
    DAMAGED = "damaged"  # Damaged model files were repaired or discarded.
    UNREPAIRED = "unrepaired"  # Model files are damaged, and no valid copy is available.
    OTHER = "other"  # An older node sent a text without a code.


@dataclass(frozen=True, slots=True)
class Reason:
    """Why a model is in its state, as a code and a text. It is falsy if the text is empty."""

    code: ReasonCode
    text: str

    def __bool__(self) -> bool:
        return bool(self.text)


NO_REASON: Final = Reason(ReasonCode.NONE, "")
AWAITS_RESPONSES: Final = Reason(ReasonCode.WAITING, "waiting for another model's responses to finish")
DRAINED: Final = Reason(ReasonCode.DRAINED, "it is drained")  # Only the drained node knows the specific cause.
UNLOADING: Final = Reason(ReasonCode.UNLOADING, "being unloaded")
SEARCHING: Final = Reason(ReasonCode.SEARCHING, "the model is not here: looking for it among the neighbours")
ELECTING: Final = Reason(ReasonCode.ELECTING, "holds no layers yet")
NO_MODEL: Final = Reason(ReasonCode.NO_MODEL, "has no model to serve yet")
STOPPED: Final = Reason(ReasonCode.STOPPED, "the model was unloaded there, and returns with the next `meshd run`")
NO_Q8: Final = Reason(
    ReasonCode.EXCLUDED, "its meshd is too old for a KV cache in q8: upgrade it, or run the model with --kv-type f16"
)
ENTRY_ONLY: Final = Reason(ReasonCode.ENTRY_ONLY, "it is set to hold no layers (--capacity-mb 0)")
AWAY: Final = Reason(ReasonCode.AWAY, "it is remote, and forwards requests to the room's home network")
INSTALLING: Final = Reason(ReasonCode.INSTALLING, "it is installing the model's engine")


@dataclass(frozen=True, slots=True)
class ModelStatus:
    """A model's state, with the reason for it."""

    state: ModelState
    reason: Reason = NO_REASON

    @property
    def is_undecided(self) -> bool:
        """Whether the node holds no layers only because they have not been assigned yet, or the room has no model yet."""
        return self.state == ModelState.OBSERVER and self.reason.code in (ReasonCode.ELECTING, ReasonCode.NO_MODEL)

    @property
    def is_starting(self) -> bool:
        """Whether the node is still starting, and does not know yet which layers it will hold."""
        return self.state == ModelState.STARTING or self.is_undecided

    @property
    def is_settled(self) -> bool:
        """Whether the node's role is decided, so that it either serves layers or will continue to hold none."""
        return self.state == ModelState.READY or (self.state.of_node == ModelState.OBSERVER and not self.is_undecided)


# --- on one node ------------------------------------------------------------------------------------------------------


_LOAD_WAITING: Final = "waiting"  # This repeats `meshd.vocabulary.LOAD_WAITING`, whose module needs msgspec.


class _Load(Protocol):
    """The layers that a node is loading."""

    @property
    def stage(self) -> str: ...


class _Residence(Protocol):
    """The part of `meshd.vocabulary.Residence` that this module uses. ``idle`` means that the plan leaves the model unloaded."""

    @property
    def idle(self) -> bool: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFacts:
    """The inputs that determine a model's state on one node. For a peer, they come only from its advertisement."""

    draining: Reason = NO_REASON
    serves: bool = False  # An engine has layers loaded.
    loading: _Load | None = None
    failure: str = ""  # This explains why the last engine crashed or failed to load.
    named: bool = False  # The node was explicitly given this model, rather than adopting the room's.
    found: bool = True  # The node has the model's metadata.
    expects_layers: bool = False  # The node is about to take layers, or still may.
    pinned: bool = False  # The node's layers are set manually.
    planned: bool = False  # The node shares its memory among models, so the planner assigns its layers.
    residence: _Residence | None = None
    obstacle: Reason = NO_REASON  # This explains why the node cannot hold layers, if that is known.


def judge(host: HostFacts) -> ModelStatus:
    """Derive a model's state on one node, and the reason for it, from the facts in ``host``."""
    if host.draining:
        return ModelStatus(ModelState.DRAINING, host.draining)
    if host.loading is not None and host.loading.stage == "proving":
        return ModelStatus(ModelState.PROVING)
    if host.serves:
        return ModelStatus(ModelState.READY)
    if host.loading is not None:
        return ModelStatus(ModelState.LOADING, AWAITS_RESPONSES if host.loading.stage == _LOAD_WAITING else NO_REASON)
    if host.failure:
        return ModelStatus(ModelState.FAILED, Reason(ReasonCode.ENGINE_FAILED, host.failure))
    return _without_layers(host) if host.found else _without_model(host)


def _without_model(host: HostFacts) -> ModelStatus:
    if not host.named:
        return ModelStatus(ModelState.OBSERVER, host.obstacle or NO_MODEL)
    if host.obstacle and host.obstacle.code != ReasonCode.FETCHING:
        return ModelStatus(ModelState.FAILED, host.obstacle)
    return ModelStatus(ModelState.STARTING, host.obstacle or SEARCHING)


def _without_layers(host: HostFacts) -> ModelStatus:
    awaits_its_range = host.pinned and host.obstacle.code != ReasonCode.YIELDED
    awaits_the_plan = host.planned and not host.obstacle
    if host.expects_layers or awaits_its_range or awaits_the_plan:
        return ModelStatus(ModelState.STARTING, host.obstacle)
    if host.residence is not None and host.residence.idle:
        return ModelStatus(ModelState.IDLE, host.obstacle or ELECTING)
    return ModelStatus(ModelState.OBSERVER, host.obstacle or ELECTING)


# --- in the room ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True, kw_only=True)
class ListedFacts:
    """The inputs that determine the room-wide state of a listed model."""

    answers: bool = False  # Every layer is available, and a node accepts requests for the model.
    idle: bool = False  # The nodes that offer the model have unloaded it deliberately.
    awaited: bool = False  # A request or an operator is waiting for the model.
    arrives: bool = False  # Every layer is loaded or loading.
    awaits_responses: bool = False  # A load waits for running responses of another model.
    hosted: bool = True  # A node offers the model, or is about to.
    troubles: Collection[Reason] = ()  # These are the reasons why some nodes do not serve the model.
    shortage: str = ""  # This explains why the remaining nodes cannot hold the model.


def judge_listed(model: ListedFacts) -> ModelStatus:
    """Return a model's room-wide state, based first on its coverage and then on the nodes' reports."""
    codes = {problem.code for problem in model.troubles}
    if model.answers:
        return ModelStatus(ModelState.READY)
    is_under_way = model.awaited if model.idle else model.arrives
    if is_under_way:
        return ModelStatus(ModelState.LOADING, AWAITS_RESPONSES if model.awaits_responses else NO_REASON)
    if model.idle or ReasonCode.STOPPED in codes or not model.hosted:
        return ModelStatus(ModelState.IDLE)
    if ReasonCode.INSTALLING in codes:
        return ModelStatus(ModelState.LOADING, Reason(ReasonCode.INSTALLING, "devices are installing its engine"))
    if model.shortage:
        return ModelStatus(ModelState.FAILED, Reason(ReasonCode.ROOM_TOO_SMALL, model.shortage))
    return ModelStatus(ModelState.LOADING)
