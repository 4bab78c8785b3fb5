"""The state of a model and the reason for it: on one node (`judge`), and in the whole room (`judge_listed`).

Programs decide by a state and by a reason's code. A reason's text is only printed. Released versions still read some of the
texts, so `meshd.status.translator` lists the ones that must keep their words. Both modules need only the standard
library, because `meshd.fleet` uses them.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from enum import StrEnum
from typing import Final, Protocol, Self


class _OpenEnum(StrEnum):
    """An enum that accepts the further values which a later version may send.

    Such a value is kept and printed, and equals none of the members.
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

    In the whole room it is only ever loading, ready, idle or failed.

    Requests, commands and the doctor go by the properties, so a new state gets its behaviour here.
    """

    STARTING = "starting"  # the node looks for the model, or is about to take layers
    LOADING = "loading"
    PROVING = "proving"  # the node checks that it computes its layers correctly
    READY = "ready"
    DRAINING = "draining"
    OBSERVER = "observer"  # the node holds no layers, and can still take requests
    IDLE = "idle"  # unloaded on purpose; a request loads it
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
        """The state of a node whose first model is in this state. Only a model is unloaded; its node is an observer."""
        if self.is_unloaded:
            return ModelState.OBSERVER
        return self


class ReasonCode(_OpenEnum):
    """The machine-readable code for why a model is in its state."""

    NONE = ""
    DRAINED = "drained"  # by an order, a low battery or sleep
    UNLOADING = "unloading"
    SEARCHING = "searching"  # for the model's files, among the neighbours
    FETCHING = "fetching"  # from the model's source
    UNAVAILABLE = "unavailable"  # its files or its tokenizer cannot be had now; the node tries again
    GIVEN_UP = "given_up"  # the node does not try again by itself
    NO_ENGINE = "no_engine"
    INSTALLING = "installing"  # the engine
    ENGINE_FAILED = "engine_failed"
    NO_MODEL = "no_model"  # the node takes the room's model, once there is one
    ELECTING = "electing"  # the layers are not shared out yet
    DEVICE_TOO_SMALL = "device_too_small"
    ENTRY_ONLY = "entry_only"  # the node is set to hold no layers
    ROOM_TOO_SMALL = "room_too_small"
    HELD_ELSEWHERE = "held_elsewhere"
    YIELDED = "yielded"  # the owner's programs need the memory
    AWAY = "away"  # the device travels, and the room holds the model at home
    IDLE = "idle"
    STOPPED = "stopped"  # on this node only; a request brings it back
    EXCLUDED = "excluded"  # the node's settings or version keep it out of the room's models
    DAMAGED = "damaged"  # its files were, and have been repaired or discarded
    UNREPAIRED = "unrepaired"  # its files are damaged, and nobody has sound ones
    OTHER = "other"  # an older node has sent only a text


@dataclass(frozen=True, slots=True)
class Reason:
    """Why a model is in its state, as a code and a text. It is falsy if the text is empty."""

    code: ReasonCode
    text: str

    def __bool__(self) -> bool:
        return bool(self.text)


NO_REASON: Final = Reason(ReasonCode.NONE, "")
DRAINED: Final = Reason(ReasonCode.DRAINED, "it is drained")  # only the node itself knows why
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
        """Whether a node is an observer only until the election, or until the room has a model."""
        return self.state == ModelState.OBSERVER and self.reason.code in (ReasonCode.ELECTING, ReasonCode.NO_MODEL)

    @property
    def is_starting(self) -> bool:
        """Whether a node has yet to learn which layers it takes."""
        return self.state == ModelState.STARTING or self.is_undecided

    @property
    def is_settled(self) -> bool:
        """Whether a node's role is decided: it serves layers, or remains an observer."""
        return self.state == ModelState.READY or (self.state.of_node == ModelState.OBSERVER and not self.is_undecided)


# --- on one node ------------------------------------------------------------------------------------------------------


class _Load(Protocol):
    """The layers that a node is loading."""

    @property
    def stage(self) -> str: ...


class _Residence(Protocol):
    """Whether the room's memory plan leaves a model idle: the part of `meshd.vocabulary.Residence` that is used here."""

    @property
    def idle(self) -> bool: ...


@dataclass(frozen=True, slots=True, kw_only=True)
class HostFacts:
    """The facts from which a model's state on one node is derived. For another node, they come only from its advert."""

    draining: Reason = NO_REASON
    serves: bool = False  # an engine holds layers
    loading: _Load | None = None
    failure: str = ""  # why the last engine did not load, or died
    named: bool = False  # the node was told to serve this model, and does not just take the room's
    found: bool = True  # the node has the model's description
    expects_layers: bool = False  # it is about to take layers, or it is too early to say that it will not
    pinned: bool = False  # its layers are set by hand
    planned: bool = False  # it shares its memory between models, and a plan says which layers it gets
    residence: _Residence | None = None
    obstacle: Reason = NO_REASON  # what keeps it from holding layers, if that is known


def judge(host: HostFacts) -> ModelStatus:
    """The state of a model on a node."""
    if host.draining:
        return ModelStatus(ModelState.DRAINING, host.draining)
    if host.loading is not None and host.loading.stage == "proving":
        return ModelStatus(ModelState.PROVING)
    if host.serves:
        return ModelStatus(ModelState.READY)
    if host.loading is not None:
        return ModelStatus(ModelState.LOADING)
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
    """The facts from which a node derives the room-wide state of a model on the room's list."""

    answers: bool = False  # every layer is held, and a node takes requests for it
    idle: bool = False  # the nodes that offer it have unloaded it on purpose
    awaited: bool = False  # a request or an operator waits for it
    arrives: bool = False  # every layer is held or being loaded
    hosted: bool = True  # a node offers it, or is about to
    troubles: Collection[Reason] = ()  # why nodes take no part in it
    shortage: str = ""  # why the other nodes cannot hold it


def judge_listed(model: ListedFacts) -> ModelStatus:
    """The state of a model in the room: by its coverage, else by what the nodes report."""
    codes = {trouble.code for trouble in model.troubles}
    if model.answers:
        return ModelStatus(ModelState.READY)
    is_under_way = model.awaited if model.idle else model.arrives
    if is_under_way:
        return ModelStatus(ModelState.LOADING)
    if model.idle or ReasonCode.STOPPED in codes or not model.hosted:
        return ModelStatus(ModelState.IDLE)
    if ReasonCode.INSTALLING in codes:
        return ModelStatus(ModelState.LOADING, Reason(ReasonCode.INSTALLING, "devices are installing its engine"))
    if model.shortage:
        return ModelStatus(ModelState.FAILED, Reason(ReasonCode.ROOM_TOO_SMALL, model.shortage))
    return ModelStatus(ModelState.LOADING)
