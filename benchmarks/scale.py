"""Large rooms: membership in the simulator, and what one node computes for a room of that size.

The simulated rooms run the real gossip core with 1 % loss: on one LAN (``SCALE_LANS``, 100,300), and in two sites that are 40 ms
apart (``SCALE_SITES``, 100). They begin with all members known, and are watched once the sites have their names. The other rows
(``SCALE_NODES``, 100,400,1000) time one node's pure code on this processor: a new directory, which follows every change of any
advert; a plan for all devices, and for one newcomer; the search for routes.
"""

from __future__ import annotations

import os
import time
import tracemalloc
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from benchmarks import Recorder
from meshd.chain.routing.bandit import BanditPlanner
from meshd.directory import Roster
from meshd.election.assign import assign
from meshd.election.capacity import Participant
from meshd.election.settings import ElectionSettings
from meshd.gossip.messages.push_pull import ExchangeMessage, ExchangeStep, encode_exchange, exchange_untrusted
from meshd.vocabulary import MB
from tests.election.specs import hash_spec
from tests.sim.gossip_net import SimNet, Vpn, node_id

SETTLE_S = 5.0
WATCHED_S = 15.0


def run() -> None:
    recorder = Recorder("scale")
    for size in _sizes("SCALE_NODES", "100,400,1000"):
        recorder.row(members=size, **_one_node(size))
    for sites, sizes in ((2, _sizes("SCALE_SITES", "100")), (1, _sizes("SCALE_LANS", "100,300"))):
        for size in sizes:
            began = time.process_time()
            recorder.row(members=size, sites=sites, **_room(size, sites), simulated_in_s=time.process_time() - began)


def _sizes(variable: str, default: str) -> list[int]:
    return [int(word) for word in os.environ.get(variable, default).split(",") if word]


def _room(size: int, sites: int) -> dict[str, Any]:
    net = SimNet(seed=1, health=True, vpn=Vpn(sites) if sites > 1 else None)
    net.faults.loss = 0.0 if net.vpn else Vpn().loss
    net.start_settled(size)
    names = [min(map(node_id, range(site, size, sites))) if net.vpn else "" for site in range(sites)]
    named_s = net.run_until(
        lambda: all(net.core(i).advert.site == names[i % sites] for i in range(size)), 600, step_s=1
    )
    net.run(SETTLE_S)
    before = _sent_bytes(net)
    net.run(WATCHED_S)
    bytes_s = (_sent_bytes(net) - before) / size / WATCHED_S
    wrongly, killed_at = sum(seen.name == "failed" for seen in net.seen), net.now
    net.kill(1)
    net.run_until(lambda: len(net.times("failed", 1, killed_at)) == size - 1, 120, step_s=1)
    return {
        "sites_named_s": named_s,
        "bytes_s_node": round(bytes_s),
        "wrongly_dead": wrongly,
        "suspect_all_s": max(net.times("suspect", 1, killed_at).values()),
        "dead_all_s": max(net.times("failed", 1, killed_at).values()),
    }


def _sent_bytes(net: SimNet) -> int:
    return sum(node.sent_bytes + node.link_bytes for node in net.nodes.values())


def _one_node(size: int) -> dict[str, Any]:
    net = SimNet(vpn=Vpn())
    for index in range(size):
        net.start(index)
    words = [exchange_untrusted(net.core(i).exchange_begin(), node_id(i)).words[0] for i in range(1, size)]
    core, roster = net.core(0), Roster(node_id(0))

    def publish() -> None:
        me, *peers = core.members(net.now)
        roster.set_self(me.advert)
        roster.set_peers(peers)
        roster.build()

    tracemalloc.start()
    core.exchange_serve(node_id(1), encode_exchange(ExchangeMessage(ExchangeStep.NEWS, tuple(words))), net.now)
    publish()
    memory_mb = tracemalloc.get_traced_memory()[0] / MB
    tracemalloc.stop()
    free = [Participant(node_id(i), 8000, 1.0, site="ab"[i % 2]) for i in range(size)]
    spec, settings, digest = hash_spec(80, 500), ElectionSettings(), core.advert.offer.digest
    plan = assign(spec, free, settings)
    holders = [free[0], *(replace(each, layers=plan[each.node_id].layers) for each in free[1:])]
    return {
        "memory_mb": memory_mb,
        "directory_ms": _least_ms(publish),
        "plan_all_ms": _least_ms(lambda: assign(spec, free, settings)),
        "plan_one_ms": _least_ms(lambda: assign(spec, holders, settings)),
        "routes_ms": _least_ms(lambda: BanditPlanner(seed=1).choose(roster.directory, digest, 30, now=0.0)),
    }


def _least_ms(work: Callable[[], object]) -> float:
    times = []
    for _ in range(3):
        began = time.process_time()
        work()
        times.append(time.process_time() - began)
    return min(times) * 1e3


if __name__ == "__main__":
    run()
