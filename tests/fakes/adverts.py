from dataclasses import replace

from meshd.vocabulary import Offer


def advert_with(advert, **changes):
    """`dataclasses.replace` for the fields of an advert and of its offer."""
    offer = replace(advert.offer, **{name: changes.pop(name) for name in Offer.__slots__ if name in changes})
    return replace(advert, offers=(offer,), **changes)
