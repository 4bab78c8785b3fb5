"""The steps by which a room changes the KV type of a running model. Pure.

An answer keeps its type, and may need any node of it. So new requests wait, and every host of the old type stays until
all entries of that type have finished their answers. Then each starts again with the new type.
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

FINISH_S: Final = 1800.0  # for the running answers: 2,000 tokens on a slow device
UNCLAIMED_S: Final = 2 * ELECTION_S  # for a load to begin: the hosts start anew before they elect
LOAD_S: Final = 900.0  # for a load that does not advance


class Retirement(IntEnum):
    """How far a host with an outdated KV type is on its way out."""

    NONE = auto()
    FINISHING = auto()  # it finishes its own requests, and takes no new ones
    RELAYING = auto()  # it is no entry, and computes for those that still are
    WITHDRAWN = auto()  # it shows no layers. Only entries that know no KV types may still have answers here
    DONE = auto()


def switching_members(view: Directory, digest: str) -> list[Member]:
    """Return the present members that serve a model and can switch its KV type. ``view`` is focused on it."""
    return [
        member
        for member in view.members.values()
        if member.is_here and not (member.blocked or member.incompatible)
        if member.advert.offer.digest == digest and member.advert.offer.has_kv_types
    ]


def retirement(*, owned: int, relayed: int, other_entries: bool, waited_s: float) -> Retirement:
    """Return the step of an outdated host, given its own requests, its sessions, and the other entries of its type."""
    if waited_s >= FINISH_S:
        return Retirement.DONE
    if owned:
        return Retirement.FINISHING
    if other_entries:
        return Retirement.RELAYING
    return Retirement.WITHDRAWN if relayed else Retirement.DONE


def _cover_model(members: Iterable[Member], *, judged: bool) -> bool:
    """Whether the proven layers and spares of these members are a whole model. ``judged``: see `Member.proven`."""
    stages = (stage for member in members for stage in (member, *member.spares))
    offers = [stage.advert.offer for stage in stages if stage.proven(judged=judged)]
    whole = LayerRange(0, max([1, *(offer.num_layers for offer in offers)]))
    return not missing((offer.layers for offer in offers if offer.layers), whole)


@dataclass(slots=True)
class KvChange:
    """One change of a model's KV type as a node sees it, from the first outdated host to the end of the load."""

    was_loaded: bool
    progressed_at: float
    names: set[str] = field(default_factory=set)  # by which requests mean the model
    holds_requests: bool = True
    _seen: set[object] = field(default_factory=set)

    def see(self, members: list[Member], kv_type: str, now: float, *, judged: bool, is_ready_here: bool) -> None:
        """Decide from the model's `switching_members` whether requests still wait."""
        changed = [member for member in members if member.advert.offer.kv_type == kv_type]
        offers = [member.advert.offer for member in changed]
        outdated = len(members) - len(changed)
        loads = {offer.loading for offer in offers if offer.loading}
        progress = {(kv_type, outdated), *loads, *(offer.layers for offer in offers)}
        if not progress <= self._seen:  # a load that fails and begins again is no progress
            self._seen |= progress
            self.progressed_at = now
        patience_s = FINISH_S if outdated else LOAD_S if loads else UNCLAIMED_S
        has_stalled = now >= self.progressed_at + patience_s
        is_idle = any(offer.residence and offer.residence.idle for offer in offers)
        expects_layers = outdated > 0 or (self.was_loaded and not is_idle)
        awaits_layers = expects_layers and not _cover_model(changed, judged=judged)
        has_entry = is_ready_here and any(member.advert.entry for member in changed)
        self.holds_requests = (awaits_layers or not has_entry) and not has_stalled
