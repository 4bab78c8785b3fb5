"""Names the links on which members have detected an MTU black hole (`Advert.black_holes`), for error messages.

This module does no I/O.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable

from meshd.directory import Member
from meshd.vocabulary import NodeId


def black_hole_among(nodes: Iterable[NodeId], member_of: Callable[[NodeId], Member | None]) -> str:
    """Return an error message if a link among ``nodes`` and their gateways drops large packets, and otherwise ""."""
    ends = list(filter(None, map(member_of, sorted(nodes))))
    gateways = filter(None, (member_of(end.gateway) for end in ends if end.gateway))
    adverts = {member.node_id: member.advert for member in (*ends, *gateways) if member.is_here}
    for sender in adverts.values():
        for receiver in filter(None, map(adverts.get, sender.black_holes)):
            link = f"the link from {sender.name} to {receiver.name}"
            return f"{link} drops large packets, probably an MTU black hole; `meshd doctor` has the remedy"
    return ""
