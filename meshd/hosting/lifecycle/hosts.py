"""The table of this node's models: their order, what the advert says of them, and which one a name or a stream means."""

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
    """The slots and hosts of this node's models.

    Iterating gives the hosts, in the order of `shown`. ``changed`` is emitted when the advert may have changed.

    ``processor`` is what a model has to compute on, until it has tried the GPUs.
    """

    def __init__(self, roster: Roster, observer: Observer, processor: Placement) -> None:
        self._roster = roster
        self.observer = observer
        self.processor = processor
        self.slots: list[Slot] = []  # the oldest first
        self.unloaded = ""  # the name of the last model, while the node has none since
        self.changed: Signal[[]] = Signal()
        self.news = (
            Wakeup()
        )  # for requests that wait: a route or the advert may have changed, or the node has decided anew
        self.news.follow_routes(roster)
        self.changed.subscribe(self.news.set)
        self._places: dict[Slot, int] = {}
        self._room_is_empty = False
        roster.changed.subscribe(self._on_directory)

    def __iter__(self) -> Iterator[ModelHost]:
        return (slot.host for slot in self.shown() if slot.host is not None)

    def shown(self) -> list[Slot]:
        """The node's models. The first answers the requests that name none.

        Those that are found come first, and of them those that can chat. Then `arrange` counts, and the order of their coming.
        """

        def place(slot: Slot) -> tuple[bool, bool, int]:
            local = slot.local
            embeds = local is not None and local.embedder is not None
            return local is None, embeds, self._places.get(slot, -1)

        return sorted((slot for slot in self.slots if slot.is_shown), key=place)

    @property
    def first(self) -> ModelHost | None:
        """The host of the first model."""
        return next((slot.host for slot in self.shown()), None)

    @property
    def directory(self) -> Directory:
        """The directory of the room's members, focused on this node's first model."""
        return (self.first or self.observer).roster.directory

    @property
    def why_empty(self) -> Reason:
        """Why the node has no model, if that is known."""
        if self.unloaded:
            return Reason(ReasonCode.GIVEN_UP, f"{self.unloaded} was unloaded; `meshd run MODEL` loads a model")
        return next((slot.reason for slot in self.slots), NO_REASON)

    def all_are_entries(self) -> bool:
        """Whether the node has models, and can be the entry of requests for all of them."""
        return bool(self.slots) and all(slot.host is not None and slot.host.entry for slot in self.slots)

    def layers_in_use(self, folder: Path) -> list[LayerRange]:
        """Return the layers that answers depend on, of all models whose files are in that folder."""
        hosts = (host for host in self if host.served.local and host.served.local.folder == folder)
        return [layers for host in hosts for layers in host.serving.layers_in_use]

    def rehearsals(self) -> list[HashModel]:
        """Return this node's rehearsal models, which have no files."""
        return [slot.local.rehearsal for slot in self.slots if slot.local and slot.local.rehearsal]

    # --- changes ------------------------------------------------------------------------------------------------------

    def add(self, slot: Slot, instead_of: Slot | None = None) -> None:
        """Add a slot, in place of ``instead_of``, or else of the slots that have failed."""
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
        """Put these slots in this order, after the others."""
        before = self.shown()
        self._places = {slot: place for place, slot in enumerate(slots)}
        if self.shown() != before:
            self.changed.emit()

    def note_if_room_is_empty(self) -> None:
        """Note whether any node has a model."""
        members = self._roster.directory.members.values()
        is_empty = not any(member.advert.offers for member in members if member.is_here)
        if is_empty != self._room_is_empty:
            self._room_is_empty = is_empty
            if self.unloaded:
                self.changed.emit()

    def recheck_engines(self) -> None:
        for host in self._hosts():
            host.serving.recheck_engine()

    # --- the advert ---------------------------------------------------------------------------------------------------

    def offers(self) -> tuple[Offer, ...]:
        return tuple(
            replace(offer, private=slot.origin is not Origin.OWN)
            for slot in self.shown()
            if slot.host is not None
            for offer in slot.host.offers(alone=len(self.slots) == 1)
        )

    @property
    def capability(self) -> Capability:
        """The capability to advertise, which is that for the first model.

        A node that takes no part shows no memory, since an election would wait for it in vain.

        After its last model was unloaded, it takes part again in the room's next.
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
        """Return any model's refusal of a member, for the node's own roster. An admission holds only in its model's view."""
        for host in self._hosts():
            verdict = host.roster.verdict(advert.focused(host.digest))
            if verdict[0] is False:
                return verdict
        return None, ""

    # --- which model is meant -----------------------------------------------------------------------------------------

    def named(self, name: str) -> Slot | None:
        """The slot with exactly this name."""
        return next((slot for slot in self.slots if slot.name == name and slot.is_shown), None)

    def find(self, typed: str) -> Slot | None:
        """The slot that a typed name means."""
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
        """Serve a model's stream. If it names none, it is for the peer's only model, else for this node's first."""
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
