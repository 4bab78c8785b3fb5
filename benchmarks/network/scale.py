"""Large rooms: membership in the simulator, and what one node computes for a room of that size.

The simulated rooms (``SCALE_LANS``, 100,300) run the real gossip core on one LAN with 1 % loss, and begin with all members known.
The other rows (``SCALE_NODES``, 1000) time one node's pure code on this processor: a new directory, which follows every change of
any advert, and a plan for all devices and for one newcomer.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from dataclasses import replace
from typing import Any

from benchmarks import Recorder
from meshd.directory import Roster
from meshd.gossip.messages.push_pull import ExchangeMessage, ExchangeStep, encode_exchange, exchange_untrusted
from meshd.planning.assign import assign
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from tests.planning.specs import hash_spec
from tests.sim.gossip_net import SimNet, Vpn, node_id

LOSS = 0.01
SETTLE_S = 5.0
WATCHED_S = 15.0


def run() -> None:
    recorder = Recorder("scale")
    for size in _sizes("SCALE_NODES", "1000"):
        recorder.row(members=size, **_one_node(size))
    for size in _sizes("SCALE_LANS", "100,300"):
        recorder.row(members=size, **_room(size))


def _sizes(variable: str, default: str) -> list[int]:
    return [int(word) for word in os.environ.get(variable, default).split(",") if word]


def _room(size: int) -> dict[str, Any]:
    net = SimNet(seed=1, health=True)
    net.faults.loss = LOSS
    net.start_settled(size)
    net.run(SETTLE_S)
    before = _sent_bytes(net)
    net.run(WATCHED_S)
    bytes_s = (_sent_bytes(net) - before) / size / WATCHED_S
    wrongly, killed_at = sum(seen.name == "failed" for seen in net.seen), net.now
    net.kill(1)
    net.run_until(lambda: len(net.times("failed", 1, killed_at)) == size - 1, 120, step_s=1)
    return {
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

    core.exchange_serve(node_id(1), encode_exchange(ExchangeMessage(ExchangeStep.NEWS, tuple(words))), net.now)
    publish()
    free = [RoomDevice(node_id(i), 8000, 1.0, site="ab"[i % 2]) for i in range(size)]
    spec = hash_spec(80, 500)
    settings = ElectionSettings()
    plan = assign(spec, free, settings)
    holders = [free[0], *(replace(each, layers=plan[each.node_id].layers) for each in free[1:])]
    return {
        "directory_ms": _least_ms(publish),
        "plan_all_ms": _least_ms(lambda: assign(spec, free, settings)),
        "plan_one_ms": _least_ms(lambda: assign(spec, holders, settings)),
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
