"""Reads a node's metrics as Prometheus does."""

from __future__ import annotations

from types import SimpleNamespace

import trio
import trio.testing

from meshd.api.metrics.collector import RoomCollector, scrape
from meshd.api.metrics.instruments import Instruments
from meshd.directory import Directory
from meshd.hosting.hosted_model import NodeFacts
from meshd.inference.hash_engine.engine import HashEngine
from meshd.models.hash_model import parse_hash_model
from meshd.status.model import ModelState, ModelStatus
from meshd.vocabulary import LayerRange
from tests.api.rig import SPEC, TWO


def scraped(instruments: Instruments, *collectors: RoomCollector) -> bytes:
    """What ``/metrics`` answers; in an event loop, as there: engines look at its clock."""

    async def body() -> bytes:
        return scrape(instruments, *collectors).body

    return trio.run(body)


def collected(directory: Directory = TWO) -> tuple[Instruments, RoomCollector]:
    engine = HashEngine(parse_hash_model("hash:30").spec, LayerRange(0, 15), kv_bytes=1000)
    facts = NodeFacts(ModelStatus(ModelState.READY), name="n1", version="1", counters={"failovers": 7})
    model = SimpleNamespace(directory=lambda: directory, facts=lambda: facts, spec=lambda: SPEC, engine=lambda: engine)
    node = SimpleNamespace(models=lambda: [model])
    traffic = {"sent_datagrams": 1, "sent_bytes": 2, "received_datagrams": 3, "received_bytes": 4}
    gossip = SimpleNamespace(traffic=traffic, rejected={"key": 5}, send_errors={"EPERM": 6}, beacons=None)
    return Instruments(), RoomCollector(node, SimpleNamespace(in_flight=2), gossip)
