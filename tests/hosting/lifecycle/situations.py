"""Builds what `wanted` and `reconcile` decide on."""

from pathlib import Path

from meshd.config import Config
from meshd.directory import Directory, Member
from meshd.gossip.room_list.messages import ListEntry, Listing
from meshd.gossip.room_list.table import ListTable
from meshd.hosting.lifecycle.reconcile import reconcile
from meshd.hosting.lifecycle.situation import Origin, OwnEntry, Situation, SlotPhase, SlotState
from meshd.hosting.lifecycle.wanted import wanted
from meshd.hosting.stored.store_snapshot import StoreSnapshot
from meshd.vocabulary import CAPABILITY_VERSION, Advert, Offer
from tests.planning.specs import node

NOW = 100.0


def entry(name, files=None):
    """A stored model. Unless ``files`` says otherwise, each name has its own."""
    digest = (files or name).encode().hex().ljust(32, "0")
    return ListEntry(name, name, digest, digest, "bf16", 4, 1000, 512)


def table_of(*listed, deleted=()):
    """A list on which the models were run in this order."""
    table = ListTable(node(1))
    for model in (*listed, *deleted):
        table.put(model, Listing.LISTED, 0)
        table.ask(model.name, 0, run=True)
    for model in deleted:
        table.put(model, Listing.DELETED, 0)
    return table


def store_of(*models, whole=()):
    return StoreSnapshot({model.name: model.files for model in (*models, *whole)}, whole=tuple(whole))


def room_of(*served, **fields):
    """A room in which this node is the first, and each node serves one of the models."""
    offers = [
        Offer(each.name, each.digest, capability_version=CAPABILITY_VERSION, **fields) if each else None
        for each in served
    ]
    adverts = [
        Advert(node(at), f"n{at}", 1, 0, (), offers=(offer,) if offer else ()) for at, offer in enumerate(offers, 1)
    ]
    return Directory(node(1)).replace(map(Member, adverts))


def own(model, **fields):
    return OwnEntry(model.name, model.name, "auto", **fields)


def slot(model, origin=Origin.LIST, phase=SlotPhase.RUNNING, **fields):
    found = phase not in (SlotPhase.SEARCHING, SlotPhase.FAILED)
    facts = {"digest": model.digest, "files": model.files, "wanted_digest": model.digest} if found else {}
    return SlotState(model.name, model.name, origin, phase, **facts | fields)


def situation(settings=None, **fields):
    """A node that has just read its store."""
    config = Config(state_dir=Path("/nowhere"), **settings or {})
    defaults = {"directory": room_of(), "table": table_of(), "store": store_of(), "now": NOW, "read_at": NOW}
    return Situation(config, **defaults | {"has_served": bool(fields.get("slots"))} | fields)


def plan(settings=None, **fields):
    given = situation(settings, **fields)
    return reconcile(wanted(given), given)
