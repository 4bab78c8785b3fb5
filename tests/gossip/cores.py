"""A gossip core and its adverts, with defaults."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from meshd.gossip.core import GossipCore
from meshd.gossip.messages.datagrams import Kind, SignedAdvert, assemble, pack_statement
from meshd.gossip.settings import GossipSettings
from meshd.vocabulary import Advert
from tests.gossip.world import ADVERT, stated
from tests.sim.gossip_net import endpoint, fake_sign, fake_verify, node_id

SETTINGS = GossipSettings()


def advert(i: int) -> Advert:
    return replace(ADVERT, node_id=node_id(i), name=f"n{i}", epoch=1, incarnation=0, addresses=(endpoint(i),))


def core(i: int = 0, now: float = 0.0, settings: GossipSettings = SETTINGS) -> GossipCore:
    return GossipCore(advert(i), settings, sign=fake_sign(node_id(i)), verify=fake_verify, rng=Random(i), now=now)


def word(i: int, *, incarnation: int = 0, epoch: int = 1) -> bytes:
    """A datagram of node ``i`` that says who it is."""
    said, blob = stated(replace(advert(i), incarnation=incarnation, epoch=epoch))
    return assemble(Kind.NEWS, seq=0, digest=said.digest, rumours=[pack_statement(SignedAdvert(said.encoded, blob))])


def met(*others: int) -> GossipCore:
    """Core 0 that knows the others."""
    c = core()
    for i in others:
        c.receive(word(i), node_id(i), endpoint(i), 0.1)
    return c
