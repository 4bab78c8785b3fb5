"""Conflict resolution for models that share a name and differ in their digest. Pure.

The name goes to the digest that
1. a released node serves, since that node never gives way; else
2. more nodes hold layers of; else
3. has been served longest; else
4. sorts last.

A node advertises its age once, when it sees the conflict. So all nodes compare the same numbers, and no clocks.
"""

from __future__ import annotations

from meshd.directory import Directory
from meshd.planning.layout import working
from meshd.vocabulary import Offer


def namesakes(directory: Directory, name: str) -> dict[str, list[Offer]]:
    """The room's offers under this name, by digest."""
    found: dict[str, list[Offer]] = {}
    for member in working(directory):
        for offer in member.advert.offers:
            if offer.model == name and member.admitted is not False:
                found.setdefault(offer.digest, []).append(offer)
    return found


def prevailing(offers: dict[str, list[Offer]]) -> str | None:
    """Return the digest that wins a name conflict; None until every side has advertised an age.

    Released nodes advertise no ``guides``.
    """
    ranks = []
    for digest, side in offers.items():
        released = any(not offer.guides for offer in side)
        ages = [offer.age_s for offer in side if offer.age_s is not None]
        if not (ages or released):
            return None
        ranks.append((released, sum(offer.layers is not None for offer in side), max(ages, default=0.0), digest))
    return max(ranks)[-1] if ranks else None
