"""The pure state machine that changes the KV cache type of a running model.

A running request keeps its KV type and may need any node of that type. New requests therefore wait, and every host of
the old type keeps running until all entry nodes of that type have finished their requests. Each host then restarts with
the new type.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import IntEnum, auto
from typing import Final

from meshd.directory import Directory, Member
from meshd.planning.settings import ELECTION_S
from meshd.status.coverage import missing
from meshd.vocabulary import LayerRange

# Before the KV cache type changes, running requests get this long to finish. That is enough for 2,000 tokens on a slow
# device.
FINISH_TIMEOUT_S: Final = 1800.0
# After the KV cache type has changed, the model must start loading within this time. That allows for restarting its
# services and assigning its layers.
LOAD_START_TIMEOUT_S: Final = 2 * ELECTION_S
LOAD_STALL_TIMEOUT_S: Final = 900.0  # A load that makes no progress for this long has stalled.


class Retirement(IntEnum):
    """The shutdown phase of a host whose KV type is outdated."""

    NONE = auto()
    FINISHING = auto()  # The host finishes its own requests and accepts no new ones.
    RELAYING = auto()  # The host is no longer an entry node, but still computes for other entry nodes.
    # The host advertises no layers. Only entry nodes that predate KV types may still have requests on it.
    WITHDRAWN = auto()
    DONE = auto()


def switching_members(view: Directory, digest: str) -> list[Member]:
    """Return the present members that serve a model and can switch its KV type. ``view`` is that model's directory."""
    return [
        member
        for member in view.members.values()
        if member.is_here and not (member.blocked or member.incompatible)
        if member.advert.offer.digest == digest and member.advert.offer.has_kv_types
    ]


def retirement(*, owned: int, relayed: int, other_entries: bool, waited_s: float) -> Retirement:
    """Return the shutdown phase of a host whose KV cache type is outdated.

    ``owned`` counts the requests that the host coordinates, and ``relayed`` counts the sessions that run on its layers.
    ``other_entries`` is true if other entry nodes still use the old type.
    """
    if waited_s >= FINISH_TIMEOUT_S:
        return Retirement.DONE
    if owned:
        return Retirement.FINISHING
    if other_entries:
        return Retirement.RELAYING
    return Retirement.WITHDRAWN if relayed else Retirement.DONE


def _cover_model(members: Iterable[Member], *, judged: bool) -> bool:
    """Return whether the members together have a verified replica of every layer, in memory or running from disk.

    ``judged`` is passed on to `Member.proven`.
    """
    stages = (stage for member in members for stage in (member, *member.spares))
    offers = [stage.advert.offer for stage in stages if stage.proven(judged=judged)]
    whole = LayerRange(0, max([1, *(offer.num_layers for offer in offers)]))
    return not missing((offer.layers for offer in offers if offer.layers), whole)


@dataclass(slots=True)
class KvChange:
    """Tracks a change of a model's KV cache type, from when a host becomes outdated until the model is reloaded."""

    was_loaded: bool
    progressed_at: float
    names: set[str] = field(default_factory=set)  # Requests may refer to the model by any of these names.
    holds_requests: bool = True
    _seen: set[object] = field(default_factory=set)

    def see(self, members: list[Member], kv_type: str, now: float, *, judged: bool, is_ready_here: bool) -> None:
        """Update `holds_requests`, which says whether new requests must still wait for the change.

        ``members`` are the nodes that take part in the change (see `switching_members`).
        """
        changed = [member for member in members if member.advert.offer.kv_type == kv_type]
        offers = [member.advert.offer for member in changed]
        outdated = len(members) - len(changed)
        loads = {offer.loading for offer in offers if offer.loading}
        progress = {(kv_type, outdated), *loads, *(offer.layers for offer in offers)}
        if not progress <= self._seen:  # A load that fails and restarts does not count as progress.
            self._seen |= progress
            self.progressed_at = now
        timeout_s = FINISH_TIMEOUT_S if outdated else LOAD_STALL_TIMEOUT_S if loads else LOAD_START_TIMEOUT_S
        has_stalled = now >= self.progressed_at + timeout_s
        is_idle = any(offer.residence and offer.residence.idle for offer in offers)
        expects_layers = outdated > 0 or (self.was_loaded and not is_idle)
        awaits_layers = expects_layers and not _cover_model(changed, judged=judged)
        has_entry = is_ready_here and any(member.advert.entry for member in changed)
        self.holds_requests = (awaits_layers or not has_entry) and not has_stalled
