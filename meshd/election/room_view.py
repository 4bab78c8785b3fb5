"""The view of the room on which one model's elector bases its decisions.

It tracks two durations that are not advertised: how long a node without layers has made no claim, and how long a load
has stalled. Such a node or load is ignored after a timeout.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from typing import Final

from meshd.election.claims import Claim
from meshd.planning.assign import order
from meshd.planning.layout import EMPTY, Layout, is_exclusive
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import LOAD_WAITING, Advert, LayerRange, Loading, NodeId, SessionId


@dataclass(frozen=True, slots=True)
class Surroundings:
    """The state of the device and of the other models, as input to one model's election.

    The defaults describe a room with no other models.

    - ``vacant_bytes`` is the memory on this node that other models do not currently occupy.
    - ``busy`` means that requests are using this model's layers.
    - ``wanted_back`` means that the owner's programs need the memory.
    - ``aside`` means that the device is remote and takes no layers (`planning.away.stands_aside`).
    - ``standalone`` replaces ``aside`` if the device has the whole model, which it keeps for its own requests.
    - ``at_risk`` lists the sessions that can finish without a pending move, but would lose their KV cache in its reload.
    """

    layout: Layout = EMPTY
    vacant_bytes: int = 0
    busy: bool = False
    wanted_back: bool = False
    # If set, only these stored layers can be loaded, because the disk is read-only or full of files that exist nowhere
    # else.
    confined_to: tuple[LayerRange, ...] = ()
    aside: bool = False
    standalone: bool = False
    at_risk: frozenset[SessionId] = frozenset()


NO_OTHER_MODELS: Final = Surroundings()


@dataclass(frozen=True, slots=True)
class RoomView:
    """The advertisements of all alive or suspect nodes (including this one), and their local status.

    ``leaving`` holds the nodes that are draining or have left gracefully. ``has_draining_peer`` is true until the last
    of them is gone.
    """

    adverts: tuple[Advert, ...]
    admitted: frozenset[NodeId] = frozenset()
    suspects: frozenset[NodeId] = frozenset()
    leaving: frozenset[NodeId] = frozenset()
    surroundings: Surroundings = NO_OTHER_MODELS
    # After announcing which layers it will load, a node waits this much longer, so that a competing claim from the most
    # distant member can arrive.
    allowance_s: float = 0.0
    has_draining_peer: bool = False


class ViewHistory:
    """Stores the latest `RoomView` of one model, and tracks how long peers have been idle or stalled."""

    def __init__(self, me: NodeId, digest: str, settings: ElectionSettings) -> None:
        self._me, self._digest, self._settings = me, digest, settings
        self._adverts: dict[NodeId, Advert] = {}
        self._admitted: frozenset[NodeId] = frozenset()
        self._free_since: dict[NodeId, float] = {}
        self._load_since: dict[NodeId, tuple[Loading, float]] = {}
        self.mine: Advert | None = None
        self.suspects: frozenset[NodeId] = frozenset()
        self.allowance_s = 0.0

    def see(self, view: RoomView, now: float) -> bool:
        """Store the latest view of the room. Return whether its nodes, a peer's layers or this node's memory changed."""
        before = {key: advert.offer.layers for key, advert in self._adverts.items()}
        was = self._own_state
        self.mine = next((a for a in view.adverts if a.node_id == self._me), None)
        self._adverts = {
            a.node_id: a for a in view.adverts if a.node_id != self._me and a.may_hold(self._digest) and not a.draining
        }
        self._admitted, self.suspects, self.allowance_s = view.admitted, view.suspects, view.allowance_s
        free = [key for key, a in self._adverts.items() if is_exclusive(a) and a.offer.assigned is None]
        self._free_since = {key: self._free_since.get(key, now) for key in free}
        loads = {key: a.offer.loading for key, a in self._adverts.items() if a.offer.loading is not None}
        self._load_since = {
            key: known if (known := self._load_since.get(key)) and known[0] == loading else (loading, now)
            for key, loading in loads.items()
        }
        return was != self._own_state or before != {key: advert.offer.layers for key, advert in self._adverts.items()}

    @property
    def _own_state(self) -> tuple[int | None, bool]:
        return self.mine.capability.capacity_mb if self.mine else None, self.shares

    @property
    def present(self) -> frozenset[NodeId]:
        return frozenset(self._adverts)

    @property
    def has_spares(self) -> bool:
        """Whether any node, including this one, keeps a spare of the model."""
        return any(advert.offer.spares for advert in (self.mine, *self._adverts.values()) if advert)

    @property
    def shares(self) -> bool:
        """Whether this node shares its memory among models."""
        return self.mine is not None and not is_exclusive(self.mine)

    @property
    def exclusive(self) -> frozenset[NodeId]:
        return frozenset(a.node_id for a in (*self._adverts.values(), self.mine) if a and is_exclusive(a))

    @property
    def alike(self) -> bool:
        """Whether all nodes that hold layers compute bit-identical results, as shown by equal ``arith`` hashes."""
        ariths = {a.offer.arith for a in (*self._adverts.values(), self.mine) if a and a.offer.layers is not None}
        return len(ariths) <= 1

    def device(self, layers: LayerRange | None) -> RoomDevice:
        """Return the planner's description of this node, assuming that it holds ``layers``."""
        assert self.mine is not None, "decisions wait for the own advert"  # noqa: S101 - The elector checks this.
        return _holding(self.mine, layers)

    def replicas(self) -> dict[NodeId, LayerRange]:
        """Return the layer ranges of the verified peers that are not suspected to have failed."""
        return {
            key: a.offer.layers
            for key, a in sorted(self._adverts.items())
            if a.offer.layers is not None
            and a.offer.layers == a.offer.assigned
            and a.offer.digest == self._digest
            and key in self._admitted
            and key not in self.suspects
        }

    def served(self) -> list[LayerRange]:
        """Return the layer ranges that peers currently hold, whether or not they have been verified."""
        return [
            a.offer.layers
            for a in self._adverts.values()
            if a.offer.layers is not None and a.offer.digest == self._digest
        ]

    def others(self, claims: Iterable[Claim], *, started: bool, moving: bool, now: float) -> list[RoomDevice]:
        """Return the peers, each with the layer range that it is expected to hold.

        That is the range that it holds or is loading, or a range that it has claimed if its claim outranks this node's.
        """
        claimed = {claim.node_id: claim for claim in claims}
        mine = (not started, moving, *order(self.device(None), self._settings))
        found: list[RoomDevice] = []
        for key, advert in sorted(self._adverts.items()):
            kept = advert.offer.layers if advert.offer.loading else advert.offer.assigned
            device = _holding(advert, self._loading(key, now) or kept)
            claim = claimed.get(key)
            if claim is not None:
                theirs = (claim.progress <= 0.0, claim.moving, *order(device, self._settings))
                if theirs < mine and claim.layers is not None:
                    device = _holding(advert, claim.layers)
            elif device.layers is None and now - self._free_since.get(key, now) >= self._settings.idle_s:
                continue
            found.append(device)
        return found

    def _loading(self, key: NodeId, now: float) -> LayerRange | None:
        loading, since = self._load_since.get(key, (None, now))
        if loading is None or loading.stage == "claimed":
            return None
        adverts = (advert for advert in (*self._adverts.values(), self.mine) if advert)
        awaits_qspec = loading.stage == "proving" and any(advert.offer.trial is not None for advert in adverts)
        is_waiting = awaits_qspec or loading.stage == LOAD_WAITING
        return loading.layers if is_waiting or now - since < self._settings.stalled_s else None


def _holding(advert: Advert, layers: LayerRange | None) -> RoomDevice:
    """Return a node's device as it will be with ``layers``. Its context stays the same unless it has to load them."""
    offer = advert.offer
    is_loaded = layers is not None and offer.layers is not None and offer.layers.covers(layers)
    return replace(RoomDevice.of(advert), layers=layers, kv_tokens=offer.kv_tokens if is_loaded else 0)
