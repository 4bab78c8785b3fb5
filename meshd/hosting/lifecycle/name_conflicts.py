"""Pure functions that resolve conflicts between models with the same name but different digests.

The winning digest is chosen by these criteria, in order:

1. An older release serves it, because such a node never switches.
2. More nodes hold its layers.
3. It has been served longest.
4. It sorts last.

A node advertises its model's age once, when it detects the conflict. All nodes therefore compare the same numbers,
without synchronised clocks.
"""

from __future__ import annotations

from meshd.directory import Directory
from meshd.planning.layout import working
from meshd.vocabulary import Offer


def name_conflicts(directory: Directory, name: str) -> dict[str, list[Offer]]:
    """Return the members' advertisements of models with this name, grouped by model digest."""
    found: dict[str, list[Offer]] = {}
    for member in working(directory):
        for offer in member.advert.offers:
            if offer.model == name and member.admitted is not False:
                found.setdefault(offer.digest, []).append(offer)
    return found


def prevailing(offers: dict[str, list[Offer]]) -> str | None:
    """Return the digest of the model that keeps a name that several different models share.

    Returns None until the nodes have advertised how long each of the models has been served. A model on an older
    release takes precedence; such a release is recognised by the missing ``guides`` feature flag.
    """
    ranks = []
    for digest, side in offers.items():
        released = any(not offer.guides for offer in side)
        ages = [offer.age_s for offer in side if offer.age_s is not None]
        if not (ages or released):
            return None
        ranks.append((released, sum(offer.layers is not None for offer in side), max(ages, default=0.0), digest))
    return max(ranks)[-1] if ranks else None
