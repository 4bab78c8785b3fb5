"""Applies the room's KV cache type to each model on this node, and publishes this node's ``--kv-type`` setting."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from meshd.config import Config
from meshd.directory import Directory, Roster
from meshd.gossip.room_list.messages import ModelSettings
from meshd.gossip.room_list.service import ListService, wall_us
from meshd.hosting.lifecycle.hosts import HostTable
from meshd.hosting.lifecycle.kv_change import KvChange, Retirement, switching_members
from meshd.hosting.lifecycle.situation import SlotPhase
from meshd.hosting.lifecycle.slot import Slot
from meshd.models.names import find_model
from meshd.models.storage.store import LocalModel
from meshd.planning.layout import working
from meshd.vocabulary import Q8


class KvTypeSwitcher:
    """Switches this node's models to the KV cache type that the room has chosen.

    It sets the type for new model hosts, shuts down hosts with an outdated type, and reports which requests must wait
    in the meantime.
    """

    def __init__(self, roster: Roster, *, config: Config, hosts: HostTable, model_list: ListService) -> None:
        self._roster = roster
        self._config = config
        self._hosts = hosts
        self._table = model_list.table
        self._changes: dict[str, KvChange] = {}  # The keys are model digests.
        given = self._table.new_setting(config.kv_type, wall_us()) if config.kv_type else None
        self._setting = model_list.own.note_kv_setting(given, config.model or "")

    def typed(self, slot: Slot, local: LocalModel) -> LocalModel:
        """Merge this node's KV type choices into the model list, and return the model with the resulting type.

        The choices are the ``--kv-type`` setting and the KV type of the model that this one replaced.
        """
        digest = local.spec.digest
        record = self._table.get(slot.name)
        replaced = self._table.settings.get(record.replaces) if record else None
        for choice in (replaced.kv_type if replaced else None, self._setting if self._applies_to(slot) else None):
            if choice is not None and not local.no_q8:
                self._table.merge_settings({digest: ModelSettings(kv_type=choice)})
        return local.with_kv_type(self._table.kv_type(digest))

    def _applies_to(self, slot: Slot) -> bool:
        """Return whether ``--kv-type`` applies to this slot. It applies to the ``--model`` models, or to all if none is set."""
        return not self._config.models or slot.config.model in self._config.models

    @property
    def has_changes(self) -> bool:
        return bool(self._changes)

    def follow(self, now: float) -> None:
        """Advance every KV type change that is in progress."""
        if not self._table.settings:
            return
        for host in list(self._hosts):
            host.follow_kv_type(self._table.kv_type(host.digest), now)
        offered = {offer.digest for each in self._roster.directory.members.values() for offer in each.advert.offers}
        in_use = {*offered, *self._changes, *(host.digest for host in self._hosts)}
        changes = {digest: self._advanced(digest, now) for digest in in_use & self._table.settings.keys()}
        self._changes = {digest: change for digest, change in changes.items() if change}

    def _advanced(self, digest: str, now: float) -> KvChange | None:
        """Update and return the state of the model's KV cache type change, or return None if none is in progress."""
        kv_type = self._table.kv_type(digest)
        room = self._roster.directory.focused(digest)
        change = self._changes.get(digest)
        names = change.names if change else ()
        slot = next((each for each in self._hosts.slots if each.digest == digest or each.name in names), None)
        host = slot.host if slot else None
        members = switching_members(host.roster.directory if host else room, digest)
        has_outdated = _retires(slot) or any(member.advert.offer.kv_type != kv_type for member in members)
        if change is None and not has_outdated:
            return None
        change = change or KvChange(_is_loaded(room, digest), now)
        change.names.update([digest], (member.advert.offer.model for member in members))
        if slot is not None:
            change.names.add(slot.name)
        if host is self._hosts.first:
            # This is the default model, so requests that name no model must wait too. Otherwise a different model would
            # serve them.
            change.names.add("")
        is_starting = slot is not None and (slot.phase is SlotPhase.SEARCHING or slot.is_opening)
        change.see(members, kv_type, now, judged=host is not None, is_ready_here=not (is_starting or _retires(slot)))
        return change if change.holds_requests or has_outdated else None

    def holds(self, model: str, served: Callable[[], Sequence[str]] = tuple) -> bool:
        """Return whether requests for a name or digest must wait for a KV type change. ``served`` lists the room's models."""
        held = {name for change in self._changes.values() if change.holds_requests for name in change.names}
        return bool(held) and (model in held or find_model(model, sorted({*served(), *held} - {""})) in held)

    @property
    def warnings(self) -> list[str]:
        """A warning for each model whose KV type differs from ``--kv-type``."""
        asked = self._config.kv_type
        found = []
        for slot in filter(self._applies_to, self._hosts.shown()):
            kv_type = self._table.kv_type(slot.digest)
            if asked in (None, kv_type) or slot.host is None or slot.local is None or slot.local.embedder:
                continue
            overruled = (
                f"{slot.name} has its KV cache in {kv_type}, which the room chose after this node got --kv-type"
                f" {asked}: remove that setting, or run `meshd run {slot.name} --kv-type {asked}`"
            )
            found.append(slot.local.kv_refusal(Q8) or overruled)
        return found


def _retires(slot: Slot | None) -> bool:
    return slot is not None and slot.host is not None and slot.host.retirement is not Retirement.NONE


def _is_loaded(room: Directory, digest: str) -> bool:
    return any(member.advert.offer.assigned for member in working(room) if member.advert.offer.digest == digest)
