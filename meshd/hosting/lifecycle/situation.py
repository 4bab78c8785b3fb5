"""All that a node knows when it decides which models to serve: the input of `wanted` and `reconcile`. Pure."""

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

    OWN = auto()  # its settings name it, it was told to load it, or it adopted it from its room
    HERE = auto()  # it was told to load it, and other nodes are not to adopt it
    LIST = auto()  # it is on the room's list


@dataclass(frozen=True, slots=True)
class OwnEntry:
    """A model that this node serves whatever the room's list says."""

    name: str  # as it was typed until the model is found, then as the store has it
    given: str  # what ``--model`` takes for it
    dtype: str
    origin: Origin = Origin.OWN
    adopted: bool = False  # nobody named it: the neighbours served it


class SlotPhase(Enum):
    """The phase of a model's life on this node, from the search for its name to its end."""

    SEARCHING = auto()  # its name is being looked up, so it has no digest
    FOUND = auto()  # it has a digest, and no host yet
    RUNNING = auto()
    STOPPING = auto()  # its last answers are ending
    FAILED = auto()  # nothing runs, and the node shows why


@dataclass(frozen=True, slots=True)
class SlotState:
    """A snapshot of one model's slot, as input for `wanted` and `reconcile`."""

    name: str
    given: str  # "" if it was adopted
    origin: Origin
    phase: SlotPhase
    digest: str = ""
    files: str = ""
    layers: LayerRange | None = None  # if ``--layers`` holds for it
    in_use: bool = False  # an answer runs through it, or a request waits for it
    found_at: float = 0.0
    wanted_digest: str = ""  # `Wanted.digest` as of the last decision
    wanted_since: float = 0.0  # when that changed
    divided: bool = False  # see `Manifest`
    retired: bool = False  # its KV type is outdated, and no answer needs it any more

    @property
    def is_adopting(self) -> bool:
        """Whether the slot is still looking for a model that it adopts from the neighbours.

        The node counts the model as its own only once it is found.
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
    slots: Sequence[SlotState] = ()  # the oldest first
    has_served: bool = False  # it has had a model in this run
    adopted: Set[str] = frozenset()  # the digests that it has adopted in this run

    # This node's part in the list.
    joined: Sequence[str] = ()  # names that were added here, if it does not follow the list otherwise
    declined: Set[str] = frozenset()  # names that were unloaded or failed here, until the room is asked for them again
    unavailable: Set[str] = frozenset()  # names whose files have not come, after several tries
    to_give_up: Set[str] = frozenset()  # names whose deletion or replacement was ordered for this device
    pending_deletes: Set[str] = frozenset()  # names whose deletion it has heard of in this run
    rekeyed: bool = False  # its keys have changed, and it has met nobody since

    # The store.
    store: StoreSnapshot | None = None  # None until it is read
    read_at: float | None = None  # when the reading began, if it is fresh and its pulls are on the list
    busy: Set[str] = frozenset()  # names on which effects are under way
    retry_at: Mapping[str, float] = field(default_factory=dict)  # by name, after its files could not be had

    def slot_named(self, name: str) -> SlotState | None:
        return next((slot for slot in self.slots if slot.name == name and not slot.is_adopting), None)

    def slot_of(self, model: ListEntry) -> SlotState | None:
        """Return the slot with this model's name, else one with its digest, or None."""
        same = (slot for slot in self.slots if slot.digest == model.digest)
        return self.slot_named(model.served_name) or next(same, None)

    def is_stored(self, record: ListRecord) -> bool:
        """Whether the store has a listed model's files under the listed name. They may lack all weights."""
        if not record.model.files:
            return True
        name = record.model.stored_name
        deciding = self.table.files(name) or record
        return self.store is not None and self.store.has(name, deciding.model.files)
