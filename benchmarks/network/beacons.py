"""How soon a node is found by its beacon alone: from its launch until all nodes know each other, without mDNS or ``--join``.

Four real daemons on hosts of their own (network namespaces), behind a mesh key. A shared file is the radio. Needs root.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

from benchmarks import Recorder, quantiles
from meshd.cli.chaos.box import Box
from meshd.cli.chaos.netlab import NetLab, lacking
from meshd.cli.local_room import LocalRoom
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save

MODEL = "hash:12,layer_mb=10"
HOSTS = 4
RING = KeyRing((MeshKey.generate(),))


def run() -> None:
    record = Recorder("beacons")
    if missing := lacking():
        record.row(skipped=missing)
        return
    with NetLab(HOSTS + 1) as net, LocalRoom(MODEL, key=RING.api_key()) as room:
        key_file = room.home / "mesh.key"
        save(key_file, RING)
        room.common = ["--capacity-mb", "100", "--mesh-key", str(key_file), "--beacon", str(room.home / "air")]
        box = Box(room, net)
        with box.inside():
            record.row(what="join", seconds=quantiles(_joins(box)))


def _joins(box: Box) -> list[float]:
    room, took = box.room, []
    for host in range(HOSTS):
        (room.home / "air").unlink(missing_ok=True)  # a radio has no past
        began = time.time()
        room.add(f"n{host}", host=box.net.address(host), join=False, within=box.net.words(host, ()))
        _wait(partial(_times, room, f"n{host}", "listening"))
        _wait(lambda: all(len(_times(room, name, "join")) >= len(room.nodes) - 1 for name in room.nodes))
        if joined := [at for name in room.nodes for at in _times(room, name, "join")]:
            took.append(max(joined) - began)
    return took


def _times(room: LocalRoom, name: str, ev: str) -> list[float]:
    return [event["t"] for event in room.nodes[name].events() if event["ev"] == ev]


def _wait(condition: Callable[[], object]) -> None:
    give_up = time.time() + 60
    while not condition():
        if time.time() > give_up:
            raise TimeoutError(condition)
        time.sleep(0.1)
