"""The speed of a new entry's first 20 requests against a warm entry's, with and without ``--route-share``.

Real daemons of the hash model in network namespaces, so it needs root. Each of ``SHARE_ROUNDS`` (3) rounds wipes the new entries;
then they and the warm one take turns.

* ``lanes``: two of three lanes are three times slower. The nodes' own figures already point to the best route.
* ``stages``: a lane beside three slower nodes with a third each. Their figures promise more than they give one client.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import Counter
from itertools import product

from benchmarks import Recorder
from benchmarks.routes import STEERED, model
from meshd.cli.chaos.box import Box
from meshd.cli.chaos.netlab import NetLab, lacking
from meshd.cli.local_room import LocalRoom
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save

ROUNDS = int(os.environ.get("SHARE_ROUNDS", "3"))
ENTRIES = {"warm": "--route-share", "shared": "--route-share", "unshared": "--no-route-share"}
NEW = ("shared", "unshared")
ROOMS = {  # layers and step_ms of each node
    "lanes": [("0..8", 24), ("0..8", 8), ("0..8", 24)],
    "stages": [("0..8", 12), ("0..3", 28), ("3..6", 28), ("6..8", 28)],
}
SETTINGS = {"default": (), "steered": STEERED}


def run() -> None:
    record = Recorder("route_share")
    if missing := lacking():
        record.row(skipped=missing)
        return
    for room, settings in product(ROOMS, SETTINGS):
        rounds = _rounds(ROOMS[room], *SETTINGS[settings])
        total = sum(rounds, Counter[str]())
        for name in NEW:
            each = [round(seconds["warm"] / seconds[name], 2) for seconds in rounds]
            record.row(room=room, settings=settings, entry=name, of_the_warm=total["warm"] / total[name], rounds=each)


def _rounds(nodes: list[tuple[str, int]], *flags: str) -> list[Counter[str]]:
    ring, rounds = KeyRing((MeshKey.generate(),)), []
    replicas = sum(layers.startswith("0..") for layers, _ in nodes)
    with NetLab(8) as net, LocalRoom("", common=flags, key=ring.api_key()) as room, net.inside(7):
        save(room.home / "mesh.key", ring)
        box = Box(room, net)
        for number, (layers, step_ms) in enumerate(nodes):
            box.add(f"n{number}", "--layers", layers, "--capacity-mb", "200", "--model", model(step_ms))
        for name, sharing in ENTRIES.items():
            box.add(name, "--capacity-mb", "0", "--model", model(0), sharing)
        room.wait(replicas=replicas)
        _seconds(room, 60, "warm")
        for _ in range(ROUNDS):
            for name in NEW:
                room.wipe(name)
                room.start(name)
            room.wait(replicas=replicas, at=NEW)
            rounds.append(_seconds(room, 20, *ENTRIES))
    return rounds


def _seconds(room: LocalRoom, requests: int, *entries: str) -> Counter[str]:
    """How long each entry takes for so many answers."""
    seconds = Counter[str]()
    with contextlib.ExitStack() as stack:
        clients = {name: stack.enter_context(room.client(name)) for name in entries}
        for _ in range(requests):
            for name, client in clients.items():
                began = time.perf_counter()
                client.post("/chain", {"prompt": os.urandom(4).hex(), "max_tokens": 10})
                seconds[name] += time.perf_counter() - began
    return seconds
