"""The table of this node's models. It orders and advertises them, and resolves names and streams to a model."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path

from meshd.directory import Directory, Roster, Verdict
from meshd.gossip.room_list.messages import ListEntry
from meshd.hosting.lifecycle.host import ModelHost
from meshd.hosting.lifecycle.observer import Observer
from meshd.hosting.lifecycle.situation import Origin
from meshd.hosting.lifecycle.slot import Slot
from meshd.hosting.replica.placement import Placement
from meshd.hosting.wakeup import Wakeup
from meshd.links.interface import Message, Stream
from meshd.links.scoped import scope_untrusted
from meshd.models.hash_model import HashModel
from meshd.models.names import find_model
from meshd.signals import Signal
from meshd.status.model import NO_REASON, Reason, ReasonCode
from meshd.vocabulary import Advert, Capability, LayerRange, NodeId, Offer


class HostTable:
    """The table of this node's models.

    Each model has a `Slot`, which tracks its lifecycle, and each running model has a `ModelHost`, which holds its
    services. Iteration yields the hosts in the order of `shown`. ``changed`` is emitted when the node's advertisement
    may have changed. ``processor`` is the CPU placement that a model uses until the GPUs have been tested.
    """

    def __init__(self, roster: Roster, observer: Observer, processor: Placement) -> None:
        self._roster = roster
        self.observer = observer
        self.processor = processor
        self.slots: list[Slot] = []  # Slots are in creation order.
        self.unloaded = ""  # While the node has no model, this names the last one that it unloaded.
        self.changed: Signal[[]] = Signal()
        self.store_changed: Signal[[]] = Signal()
        # This wakes waiting requests after a reconciliation, or when a route or the advertisement may have changed.
        self.news = Wakeup()
        self.news.follow_routes(roster)
        self.changed.subscribe(self.news.set)
        self._places: dict[Slot, int] = {}
        self._room_is_empty = False
        roster.changed.subscribe(self._on_directory)

    def __iter__(self) -> Iterator[ModelHost]:
        return (slot.host for slot in self.shown() if slot.host is not None)

    def shown(self) -> list[Slot]:
        """Return the node's models. The first is the default for requests that name no model.

        Resolved models come first, with chat models before embedding models. Ties are broken by `arrange` and then by
        creation order.
        """

        def place(slot: Slot) -> tuple[bool, bool, int]:
            local = slot.local
            embeds = local is not None and local.embedder is not None
            return local is None, embeds, self._places.get(slot, -1)

        return sorted((slot for slot in self.slots if slot.is_shown), key=place)

    @property
    def first(self) -> ModelHost | None:
        """The host of the node's default model, or None if that model is not running."""
        return next((slot.host for slot in self.shown()), None)

    @property
    def directory(self) -> Directory:
        """The member directory as seen by this node's first model."""
        return (self.first or self.observer).roster.directory

    @property
    def why_empty(self) -> Reason:
        """Why the node has no model, if that is known."""
        if self.unloaded:
            return Reason(ReasonCode.GIVEN_UP, f"{self.unloaded} was unloaded; `meshd run MODEL` loads a model")
        return next((slot.reason for slot in self.slots), NO_REASON)

    def all_are_entries(self) -> bool:
        """Return whether the node has models and can act as the entry node for all of them."""
        return bool(self.slots) and all(slot.host is not None and slot.host.entry for slot in self.slots)

    def layers_in_use(self, folder: Path) -> list[LayerRange]:
        """Return the layers needed to serve requests, for all models whose files are in ``folder``."""
        hosts = (host for host in self if host.served.local and host.served.local.folder == folder)
        return [layers for host in hosts for layers in host.serving.layers_in_use]

    def folders(self) -> list[Path]:
        """Return the folders of the running models."""
        return [local.folder for host in self._hosts() if (local := host.served.local) and local.folder]

    def synthetic_models(self) -> list[HashModel]:
        """Return this node's synthetic test models, which have no files."""
        return [slot.local.rehearsal for slot in self.slots if slot.local and slot.local.rehearsal]

    # --- changes ------------------------------------------------------------------------------------------------------

    def add(self, slot: Slot, instead_of: Slot | None = None) -> None:
        """Add a model's slot to the table.

        It replaces ``instead_of`` if that is given. Otherwise it is appended, and the slots of failed models are
        removed.
        """
        if instead_of is None:
            self.slots = [*(each for each in self.slots if not each.refusal), slot]
        else:
            self.slots[self.slots.index(instead_of)] = slot
        if slot.is_shown:
            self.unloaded = ""
        self.changed.emit()

    def remove(self, slot: Slot) -> None:
        self.slots.remove(slot)
        if slot.is_shown and not self.shown():
            self.unloaded = slot.name
        self.changed.emit()

    def arrange(self, slots: Sequence[Slot]) -> None:
        """Set the order in which `shown` lists these slots. Slots that are not given come before them."""
        before = self.shown()
        self._places = {slot: place for place, slot in enumerate(slots)}
        if self.shown() != before:
            self.changed.emit()

    def note_if_room_is_empty(self) -> None:
        """Update the flag that records that no node in the room serves a model."""
        members = self._roster.directory.members.values()
        is_empty = not any(member.advert.offers for member in members if member.is_here)
        if is_empty != self._room_is_empty:
            self._room_is_empty = is_empty
            if self.unloaded:
                self.changed.emit()

    def note_ram(self, ram_bytes: int) -> None:
        """Advertise the capacity that follows from ``ram_bytes`` while the node has no model."""
        self.processor = self.processor.with_ram(ram_bytes)
        self.changed.emit()

    def note_store_change(self) -> None:
        self.store_changed.emit()
        for host in self._hosts():
            host.served.store_changed.emit()

    def recheck_engines(self) -> None:
        for host in self._hosts():
            host.serving.recheck_engine()

    # --- advertisement ------------------------------------------------------------------------------------------------

    def offers(self) -> tuple[Offer, ...]:
        return tuple(
            replace(offer, private=slot.origin is not Origin.OWN)
            for slot in self.shown()
            if slot.host is not None
            for offer in slot.host.offers(alone=len(self.slots) == 1)
        )

    @property
    def capability(self) -> Capability:
        """The device, memory and speed that this node advertises, which are taken from its default model.

        A node that will not load any layers advertises no memory, so that peers do not wait for it when they assign
        layers. A node that has unloaded its last model advertises memory again once the room has no model.
        """
        first = next(iter(self.shown()), None)
        if first is not None and first.host is not None:
            return first.host.serving.capability
        has_failed = first is not None and bool(first.refusal)
        stands_aside = bool(self.unloaded) and not self._room_is_empty
        if has_failed or stands_aside:
            return Capability()
        return Capability(self.processor.device, self.processor.capacity_mb)

    def verdict(self, advert: Advert) -> Verdict:
        """Return a rejection if the member has failed verification for any of this node's models, or else "undecided".

        The node-wide member list uses this. It never shows a member as verified, because verification applies to one
        model at a time.
        """
        for host in self._hosts():
            verdict = host.roster.verdict(advert.focused(host.digest))
            if verdict[0] is False:
                return verdict
        return None, ""

    # --- model lookup -------------------------------------------------------------------------------------------------

    def named(self, name: str) -> Slot | None:
        """Return the slot of the model with exactly this name, or None."""
        return next((slot for slot in self.slots if slot.name == name and slot.is_shown), None)

    def find(self, typed: str) -> Slot | None:
        """Return the slot that matches a user-supplied model name, or None."""
        known = {text: slot for slot in self.slots if slot.is_shown for text in (slot.config.model, slot.name) if text}
        return known.get(find_model(typed, known) or "")

    def slot_of(self, model: ListEntry) -> Slot | None:
        """Return the slot with this model's name, else one with its digest, or None."""
        same = (slot for slot in self.slots if slot.digest == model.digest)
        return self.named(model.served_name) or next(same, None)

    def host_of(self, model: ListEntry) -> ModelHost | None:
        slot = self.slot_of(model)
        return slot.host if slot else None

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Dispatch an incoming stream to the model whose digest it carries.

        Without a digest, the stream goes to the peer's model if the peer has only one, or else to this node's default
        model.
        """
        digest = self._digest_untrusted(peer, message)
        offered = [host for host in self if host.served.local is not None]
        meant = [host for host in offered if host.digest == digest]
        server: ModelHost | Observer = next(iter(meant or offered), self.observer)
        await server.serve(peer, message, stream)

    def _digest_untrusted(self, peer: NodeId, message: Message) -> object:
        named = scope_untrusted(message)
        member = self._roster.directory.get(peer)
        if not named and member is not None and len(member.advert.offers) == 1:
            return member.advert.offer.digest
        return named

    def _hosts(self) -> list[ModelHost]:
        return [slot.host for slot in self.slots if slot.host is not None]

    def _on_directory(self, _directory: Directory) -> None:
        hosts = self._hosts()
        if not hosts or len(hosts) < len(self.slots):
            self.observer.update_view()
        for host in hosts:
            host.update_view()
