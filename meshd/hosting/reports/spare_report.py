"""Builds the fields of ``/mesh/hive`` that describe spares, which are fallback layers that can run from disk.

The fields report readiness, the impact of a node failure, and why a node keeps no spare.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from meshd.chain.entry.replicas import stored
from meshd.directory import Directory
from meshd.hosting.reports.hive import Hive, present_members
from meshd.status.coverage import Arrival, absent, missing
from meshd.status.documents import NodeRemark, SpareReport
from meshd.vocabulary import LayerRange, NodeId, NoSpare

_NO_SPARE_MESSAGES: Final[dict[str, str]] = {
    NoSpare.OFF: "--spare-disk-mb is 0",
    NoSpare.FORMAT: "these layers cannot run from a disk, as those of most GGUF chat models can",
    NoSpare.SLOW: "its disk is too slow",
    NoSpare.FULL: "its disk is too full; a number for --spare-disk-mb lets spares take more of it",
    NoSpare.LIMIT: "--spare-disk-mb is too small",
    NoSpare.FAILED: "the last one has failed, and its log says why",
}


def spares(directory: Directory, hive: Hive) -> Iterator[SpareReport]:
    """Yield a report for each range of on-disk fallback layers (spare) on the nodes that are present."""
    for member in present_members(directory.focused(hive.digest)):
        offer = member.advert.offer
        for spare in offer.spares if offer.digest == hive.digest else ():
            # Files count as missing only if the node advertises some stored layers, which it does once the first piece
            # has arrived. A node that stores all of a model that is too large for the room advertises none, although it
            # lacks no files.
            lacks_files = bool(offer.stored) and bool(missing(offer.stored, spare.layers))
            state = "ready" if spare.proven else "fetching" if lacks_files else "preparing"
            yield SpareReport(directory.label(member.node_id), spare.layers, state)


def no_spare(directory: Directory, hive: Hive) -> Iterator[NodeRemark]:
    """Yield each node that should keep fallback layers on disk (a spare) but does not, with its reason."""
    for member in hive.holders if hive.answers else ():
        if word := member.advert.offer.no_spare:
            yield NodeRemark(directory.label(member.node_id), _NO_SPARE_MESSAGES.get(word, "its log says why"))


def pending(directory: Directory, hive: Hive) -> Iterator[NodeRemark]:
    """Yield the nodes whose layers will soon have an on-disk fallback, each with the effect of its failing now."""
    for node in (node for node, slowdown in hive.slowdowns(directory).items() if slowdown is None):
        others = [member.advert.offer for member in hive.holders if member.node_id != node]
        unwilling = [member.node_id for member in hive.holders if member.advert.offer.no_spare == NoSpare.SLOW]
        on_disks = stored(directory.focused(hive.digest), hive.digest, [node, *unwilling])
        if not absent(_unserved(hive, without=node), on_disks):
            yield NodeRemark(directory.label(node), "answers from a disk, after a pause")
        elif hive.whole and any(offer.stored and not offer.no_spare for offer in others):
            yield NodeRemark(directory.label(node), "answers from a disk, once its spare has been fetched")


def starting(directory: Directory, hive: Hive, loads: list[Arrival]) -> list[Arrival]:
    """Return the missing layers that are about to run from disk.

    The result is empty unless these layers and the ongoing ``loads`` together complete the model.
    """
    gaps = absent(_unserved(hive), [load.layers for load in loads])
    if hive.idle or absent(gaps, stored(directory.focused(hive.digest), hive.digest)):
        return []
    return [Arrival(gap, 0.0) for gap in gaps]


def _unserved(hive: Hive, without: NodeId | None = None) -> list[LayerRange]:
    """Return the layers that no node can run, either from memory or from disk."""
    stages = (member for member in (*hive.holders, *hive.spares) if member.node_id != without)
    whole = [LayerRange(0, hive.num_layers)] if hive.num_layers else []
    return absent(whole, [layers for member in stages if (layers := member.advert.offer.layers)])
