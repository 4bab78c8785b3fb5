"""Tracks this node's part in the room's model list: the models that it declines or must delete, and its default model."""

from __future__ import annotations

from collections.abc import Callable, Set
from dataclasses import dataclass
from typing import Final

import trio

from meshd.config import Config
from meshd.errors import MeshdError, ModelNotFound
from meshd.gossip.room_list.messages import ListRecord
from meshd.gossip.room_list.service import ListService
from meshd.hosting.lifecycle.host import ModelHost
from meshd.hosting.lifecycle.hosts import HostTable
from meshd.hosting.lifecycle.situation import Origin, SlotPhase
from meshd.hosting.lifecycle.slot import Slot
from meshd.status.model import NO_REASON, STOPPED, Reason, ReasonCode

# Failed fetches are not reported for this long, because nodes that start together need time to discover each other.
GRACE_S: Final = 6.0


@dataclass(frozen=True, slots=True)
class _Refusal:
    asked: int  # This identifies the room's load request that failed.
    reason: Reason


@dataclass(frozen=True, slots=True)
class _FailedFetch:
    since: float
    reason: Reason


class Participation:
    """Tracks which models on the room's model list this node joins, declines or must delete.

    Models are identified by their names on that list. State that must survive a restart is saved in `LocalListState`.
    """

    def __init__(self, config: Config, model_list: ListService, hosts: HostTable) -> None:
        self._config = config
        self._table = model_list.table
        self._own = model_list.own
        self._hosts = hosts
        # These models are waiting to be deleted. After a restart, only deletions that a store failure had deferred are
        # resumed. Others are dropped, because an older meshd may have pulled the same files again in the meantime.
        self.pending_deletes = set(self._own.deferred)
        # This maps the digest of each model that was unloaded here to its last context length.
        self.contexts_when_stopped: dict[str, int] = {}
        # This records the last load request that was handled for each model.
        self._asked = {record.model.name: record.asked for record in self._table.records()}
        self._refusals: dict[str, _Refusal] = {}
        self._failed_fetches: dict[str, _FailedFetch] = {}

    def declined(self, record: ListRecord) -> Reason:
        """Return the reason if this node has stopped or failed to run a listed model, or else `NO_REASON`.

        The reason applies until the room is asked to load the model again.
        """
        if self.is_stopped(record):
            return STOPPED
        refusal = self._refusals.get(record.model.name)
        if refusal is not None and refusal.asked == record.asked:
            return refusal.reason
        return NO_REASON

    def is_stopped(self, record: ListRecord) -> bool:
        return self._own.stopped.get(record.model.name) == record.asked

    def why_unfetched(self, name: str) -> Reason:
        """Return why fetching a model's files fails, once it has been failing for `GRACE_S`."""
        failed = self._failed_fetches.get(name)
        if failed is None or trio.current_time() - failed.since < GRACE_S:
            return NO_REASON
        return failed.reason

    # --- local events -------------------------------------------------------------------------------------------------

    def join(self, name: str) -> None:
        """Opt in to serving a model that a user added to the room through this node, unless ``--no-room-models`` is set."""
        if self._config.room_models is None and not self._config.follows_room:
            self._own.join(name)

    def ran_here(self, name: str) -> None:
        """Record that a model was run on this node only. It is the node's default until another model is run."""
        self._own.note_run(name, after=[record.ran for record in self._table.listed()])

    def stop(self, slot: Slot) -> None:
        """Mark a slot's model as stopped on this node, until the room is asked to load it again."""
        for record in self._table.listed():
            if self._hosts.slot_of(record.model) is not slot:
                continue
            self._own.stop(record.model.name, record.asked)
            if slot.host is not None and slot.host.served.spec is not None:
                self.contexts_when_stopped[slot.digest] = slot.host.chain.context_length(slot.host.served.spec)

    def note_refusal(self, served_name: str, reason: Reason) -> None:
        """Record that a model has failed here. It is retried if a new load request has arrived since it started."""
        for record in self._table.listed():
            if record.model.served_name != served_name:
                continue
            name = record.model.name
            has_slot = self._hosts.named(served_name) is not None
            asked = self._asked.get(name, record.asked) if has_slot else record.asked
            self._refusals[name] = _Refusal(asked, reason)

    def note_failed_fetch(self, name: str, error: MeshdError) -> None:
        earlier = self._failed_fetches.get(name)
        since = earlier.since if earlier else trio.current_time()
        text = _no_holder_message(name) if isinstance(error, ModelNotFound) else error.message
        self._failed_fetches[name] = _FailedFetch(since, Reason(ReasonCode.UNAVAILABLE, text))

    def note_store_fault(self, error: MeshdError) -> None:
        """Defer fetches and deletions, because the store cannot be read."""
        self._own.defer(self.pending_deletes)
        for record in self._table.listed():
            self.note_failed_fetch(record.model.name, error)

    def note_fetched(self, name: str) -> None:
        self._failed_fetches.pop(name, None)

    def note_deletion(self, name: str) -> None:
        self.pending_deletes.add(name)

    def forget_deletions(self, names: Set[str]) -> None:
        self.pending_deletes -= names
        self._own.defer(set(self._own.deferred) - names)

    # --- model list events --------------------------------------------------------------------------------------------

    def forget_unlisted(self) -> None:
        listed = self._table.listed()
        names = {record.model.name for record in listed}
        self._own.forget_all_but(names)
        stopped = {record.model.digest for record in listed if self.is_stopped(record)}
        self.contexts_when_stopped = {d: tokens for d, tokens in self.contexts_when_stopped.items() if d in stopped}
        self._refusals = {name: each for name, each in self._refusals.items() if name in names}
        self._failed_fetches = {name: each for name, each in self._failed_fetches.items() if name in names}

    def apply_load_requests(self) -> None:
        """Mark the most recently requested listed model as waiting for memory, so that it gets loaded.

        Older load requests are treated as already handled.
        """
        listed = self._table.listed()
        newest = max((record.asked for record in listed), default=0)
        for record in listed:
            slot = self._hosts.slot_of(record.model)
            if slot is None:
                continue
            if slot.origin is not Origin.LIST and slot.phase not in (SlotPhase.STOPPING, SlotPhase.FAILED):
                self._own.resume(record.model.name)  # The model was loaded on this node again.
            if self._asked.get(record.model.name) != record.asked:
                self._asked[record.model.name] = record.asked
                if record.asked == newest != 0:
                    slot.usage.ask()

    def choose_default(self, too_large: Callable[[ModelHost], bool]) -> None:
        """Order the models so that the most recently run is the default. Configured models stay first.

        A model becomes the default only once it has loaded, and a model that is too large stays at the end.
        """
        here = [slot for slot in self._hosts.shown() if slot.origin is Origin.HERE]
        self._own.forget_runs_but({slot.name for slot in here})
        places = {slot: (False, -self._own.ran_here.get(slot.name, 0)) for slot in here}
        for record in self._table.last_run_first():
            slot = self._hosts.slot_of(record.model)
            if slot is not None and slot.origin is Origin.LIST:
                places.setdefault(slot, self._table.precedence(record))

        def waits(slot: Slot) -> bool:
            if slot.host is None:
                return slot.usage.asked
            return too_large(slot.host) or (slot.usage.asked and not slot.host.gaps.was_whole)

        self._hosts.arrange(sorted(places, key=lambda slot: (waits(slot), places[slot])))


def _no_holder_message(name: str) -> str:
    return f"no online device has its files: start the one that had them, or fetch it again with `meshd pull {name}`"
