"""What membership costs and how fast it is, in the simulator: 25 kills in each room of 2 to 40 nodes.

Times are seconds of simulated time from the event to its line in the observer's event log. Bytes are those that a node sends,
with IP, UDP and the seal; links are estimated (`tests/sim/gossip_net`).
"""

from __future__ import annotations

import statistics
from random import Random
from typing import Any

from benchmarks import Recorder
from meshd.gossip.settings import PRESETS
from tests.sim.gossip_net import SimNet

SIZES = (2, 3, 5, 10, 20, 40)
KILLS = 25
SEED = 1
SETTINGS = PRESETS["room"]


def summary(values: list[float]) -> dict[str, float | int]:
    if not values:
        return {"n": 0}
    ordered = sorted(values)
    return {
        "n": len(ordered),
        "med": round(statistics.median(ordered), 2),
        "p90": round(ordered[min(len(ordered) - 1, int(0.9 * len(ordered)))], 2),
        "max": round(ordered[-1], 2),
    }


def rate(net: SimNet, seconds: float) -> float:
    """Bytes a node a second, while nothing happens."""
    before = sum(n.sent_bytes + n.link_bytes for n in net.nodes.values())
    net.run(seconds)
    return (sum(n.sent_bytes + n.link_bytes for n in net.nodes.values()) - before) / seconds / len(net.nodes)


def formed(size: int, *, health: bool = False) -> SimNet:
    net = SimNet(SETTINGS, seed=SEED, health=health)
    net.start_many(size, settle_s=8.0)
    return net


def detect(size: int) -> dict[str, Any]:
    net = formed(size)
    rng = Random(SEED)
    bytes_plain = rate(net, 60.0)
    bytes_health = rate(formed(size, health=True), 30.0)
    suspect: list[float] = []
    dead: list[float] = []
    dead_each: list[float] = []
    rejoin: list[float] = []
    missing = 0
    for _ in range(KILLS):
        victim = rng.randrange(1, size)
        net.run(rng.random() * 3)
        at = net.now
        net.kill(victim)
        net.run(16 * SETTINGS.period_s)
        died, suspected = net.times("failed", victim, at), net.times("suspect", victim, at)
        missing += size - 1 - len(died)
        dead_each += died.values()
        if len(died) == len(suspected) == size - 1:
            suspect.append(max(suspected.values()))
            dead.append(max(died.values()))
        at = net.now
        net.start(victim, join=(0,))
        net.run(3)
        rejoin.append(max(net.times("join", victim, at).values()))
    join: list[float] = []
    leave: list[float] = []
    for i in range(3):
        at = net.now
        net.start(size + i, join=(rng.randrange(size),))
        net.run(2)
        join.append(max(net.times("join", size + i, at).values()))
        at = net.now
        net.leave(size + i)
        net.run(2)
        leave.append(max(net.times("left", size + i, at).values()))
    return {
        "suspect_all": summary(suspect),
        "dead_all": summary(dead),
        "dead_each": summary(dead_each),
        "rejoin_all": summary(rejoin),
        "join_all": summary(join),
        "leave_all": summary(leave),
        "observers_never": missing,
        "bytes_s_node": round(bytes_plain),
        "bytes_s_node_health": round(bytes_health),
        "largest_datagram": max(n.largest for n in net.nodes.values()),
    }


def run() -> None:
    recorder = Recorder("membership_sim")
    for size in SIZES:
        recorder.row(nodes=size, kills=KILLS, **detect(size))
