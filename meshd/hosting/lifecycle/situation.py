"""Immutable snapshots of a node's state, from which `wanted` and `reconcile` decide which models to serve."""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set
from dataclasses import dataclass, field
from enum import Enum, auto

from meshd.config import Config
from meshd.directory import Directory
from meshd.gossip.room_list.messages import ListEntry, ListRecord
from meshd.gossip.room_list.table import ListTable
from meshd.hosting.stored.store_snapshot import StoreSnapshot
from meshd.vocabulary import LayerRange


class Origin(Enum):
    """Why this node serves a model."""

    # The model is in the node's settings, was loaded by an operator, or was picked up automatically because peers serve
    # it.
    OWN = auto()
    HERE = auto()  # An operator loaded the model on this node only, so peers must not start serving it automatically.
    LIST = auto()  # The model is on the room's model list.


@dataclass(frozen=True, slots=True)
class OwnEntry:
    """A model that this node serves regardless of the model list."""

    name: str  # This is the name as typed until the model is resolved, and then the stored name.
    given: str  # This is the model's ``--model`` argument.
    dtype: str
    origin: Origin = Origin.OWN
    adopted: bool = False  # This is True if the node serves the model only because its peers do.


class SlotPhase(Enum):
    """The lifecycle phase of a model on this node."""

    SEARCHING = auto()  # The name is being resolved, so there is no digest yet.
    FOUND = auto()  # The digest is known, but the host has not started.
    RUNNING = auto()
    STOPPING = auto()  # The last requests are draining.
    FAILED = auto()  # The model has stopped, and the node reports the error.


@dataclass(frozen=True, slots=True)
class SlotState:
    """A snapshot of one model's slot, as input for `wanted` and `reconcile`."""

    name: str
    # This holds the model's ``--model`` argument, or "" if the node serves the model only because its peers do.
    given: str
    origin: Origin
    phase: SlotPhase
    digest: str = ""
    files: str = ""
    layers: LayerRange | None = None  # This is set if ``--layers`` applies to the model.
    in_use: bool = False  # A request is running on the model or waiting for it.
    found_at: float = 0.0
    wanted_digest: str = ""  # This is `DesiredModel.digest` from the last reconciliation.
    wanted_since: float = 0.0  # This is the time at which `wanted_digest` last changed.
    divided: bool = False  # The model is stored in its sharded form (see `Manifest`).
    retired: bool = False  # The host's KV type is outdated, and no request needs the host any more.

    @property
    def is_adopting(self) -> bool:
        """Whether the node is still looking for a model that it wants to serve only because its peers serve it.

        The model counts as one of the node's own only once it is found.
        """
        return not self.given and not self.digest


@dataclass(frozen=True, slots=True)
class Situation:
    """A snapshot of a node's settings, room, store and slots, from which it decides which models to serve."""

    config: Config
    directory: Directory
    table: ListTable
    now: float = 0.0
    own_models: Sequence[OwnEntry] = ()
    slots: Sequence[SlotState] = ()  # Slots are in creation order.
    has_served: bool = False  # This is true if the node has had any model since it started.
    # These are the digests of the models that the node has started to serve because its peers serve them.
    adopted: Set[str] = frozenset()

    # The next fields describe this node's participation in the model list.
    # Users added these models to the room through this node, so it serves them even though it ignores the rest of the
    # model list.
    joined: Sequence[str] = ()
    # These models were unloaded or failed here, and are skipped until they are requested again.
    declined: Set[str] = frozenset()
    unavailable: Set[str] = frozenset()  # These models' files could not be fetched in several attempts.
    # The room has deleted or replaced these models, and this device must give up their old files too.
    to_give_up: Set[str] = frozenset()
    pending_deletes: Set[str] = frozenset()  # The node has received deletions of these models since it started.
    rekeyed: bool = False  # The mesh keys have changed, and the node has not met a peer since.

    store: StoreSnapshot | None = None  # This is None until the store has been read.
    # This is the time at which the last scan of the store began. It is set only if that scan has just finished, and the
    # newly pulled models that it found have been recorded on the model list.
    read_at: float | None = None
    busy: Set[str] = frozenset()  # Reconciliation actions are in progress for these model names.
    # This maps a model name to the time at which its failed fetch may be retried.
    retry_at: Mapping[str, float] = field(default_factory=dict)

    def slot_named(self, name: str) -> SlotState | None:
        return next((slot for slot in self.slots if slot.name == name and not slot.is_adopting), None)

    def slot_of(self, model: ListEntry) -> SlotState | None:
        """Return the slot with this model's name, else one with its digest, or None."""
        same = (slot for slot in self.slots if slot.digest == model.digest)
        return self.slot_named(model.served_name) or next(same, None)

    def is_stored(self, record: ListRecord) -> bool:
        """Return whether the store has a listed model under its listed name. Metadata without weights is enough."""
        if not record.model.files:
            return True
        name = record.model.stored_name
        deciding = self.table.files(name) or record
        return self.store is not None and self.store.has(name, deciding.model.files)
