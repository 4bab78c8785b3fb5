"""Beacons between real daemons on hosts of their own (network namespaces), behind a mesh key. A shared file is the radio.

* ``partition``: four nodes with memory for two thirds of the model each are cut for ``BEACONS_CUT_S`` (60) into halves that both
  lack layers. Counts deaths, and times each half's first answer and the reunion. The reference is the same room without beacons.
* ``join``: from the launch of a new daemon until all nodes know each other, without mDNS or ``--join``.
* ``flood``: 100,000 forged beacons, and 100,000 that are older than their sender's newest.

Needs root.
"""

from __future__ import annotations

import contextlib
import os
import time
from collections import Counter
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from benchmarks import Recorder, quantiles
from meshd.cli.chaos.box import Box
from meshd.cli.chaos.netlab import NetLab, lacking
from meshd.cli.local_room import LocalRoom
from meshd.errors import MeshdError
from meshd.gossip.beacons.messages import Beacon, BeaconCodec, line_of
from meshd.inference.hash_engine import reference
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save

LAYERS = 12
CUT_S = float(os.environ.get("BEACONS_CUT_S", "60"))
FLOOD = 100_000
RING = KeyRing((MeshKey.generate(),))


def run() -> None:
    record = Recorder("beacons")
    if missing := lacking():
        record.row(skipped=missing)
        return
    for beacons in (True, False):
        with _box(beacons=beacons) as box:
            record.row(what="partition", beacons=beacons, cut_s=CUT_S, **_partition(box))
    with _box(beacons=True) as box:
        record.row(what="join", seconds=quantiles(_joins(box)))
        record.row(what="flood", **_flood(box.room))


@contextlib.contextmanager
def _box(*, beacons: bool) -> Iterator[Box]:
    with NetLab(5) as net, LocalRoom(f"hash:{LAYERS},layer_mb=10", key=RING.api_key()) as room:
        save(room.home / "mesh.key", RING)
        room.common = ["--capacity-mb", "100", "--mesh-key", str(room.home / "mesh.key")]
        room.common += ["--beacon", str(room.home / "air")] if beacons else []
        box = Box(room, net)
        with box.inside():
            yield box


def _partition(box: Box) -> dict[str, Any]:
    room = box.room
    for host in range(4):
        box.add(f"n{host}")
    room.wait(nodes=4, replicas=2)
    hosts = sorted(range(4), key=lambda host: _get(room, f"n{host}", "/status")["layers"])
    box.net.part(hosts[:2], hosts[2:])
    began = time.time()
    answered = [_when(partial(_answers, room, f"n{host}")) - began for host in (hosts[0], hosts[-1])]
    time.sleep(max(0.0, began + CUT_S - time.time()))
    during, answering = _states(room), sum(_answers(room, name) for name in room.nodes)
    box.net.heal()
    healed = time.time()
    alive_s = _when(lambda: set(_states(room)) == {"alive"}) - healed
    room.wait(nodes=4, replicas=2)
    return {
        "both_halves_answer_s": max(answered),
        "entries_answering": answering,
        "states": during,
        "all_alive_s": alive_s,
        "all_admitted_s": time.time() - healed,
        "deaths": sum(len(_times(room, name, "failed")) for name in room.nodes),
    }


def _joins(box: Box) -> list[float]:
    room, took = box.room, []
    for host in range(4):
        (room.home / "air").unlink(missing_ok=True)  # a radio has no past
        began = time.time()
        room.add(f"n{host}", host=box.net.address(host), join=False, within=box.net.words(host, ()))
        _when(partial(_times, room, f"n{host}", "listening"))
        _when(lambda: all(len(_times(room, name, "join")) >= len(room.nodes) - 1 for name in room.nodes))
        if joined := [at for name in room.nodes for at in _times(room, name, "join")]:
            took.append(max(joined) - began)
    return took


def _flood(room: LocalRoom) -> dict[str, Any]:
    def counters() -> Counter[str]:
        return Counter(_get(room, "n0", "/status")["counters"])

    def transmit(beacons: list[bytes]) -> None:
        with (room.home / "air").open("ab") as air:
            air.write("".join(f"{line_of(beacon)}\n" for beacon in beacons).encode())

    for name in list(room.nodes)[1:]:
        room.kill(name)
    codec = BeaconCodec(RING)
    *older, newest = (codec.seal(Beacon("0badcafe", None, None, counter)) for counter in range(FLOOD + 1))
    transmit([newest])
    _when(lambda: "0badcafe" in _get(room, "n0", "/status")["beacon"])
    before = counters()
    transmit(older + [os.urandom(len(newest)) for _ in range(FLOOD)])
    began = time.time()
    ended = _when(lambda: sum((counters() - before)[f"{how}_beacons"] for how in ("accepted", "rejected")) >= 2 * FLOOD)
    after = counters() - before
    return {"accepted": after["accepted_beacons"], "rejected": after["rejected_beacons"], "seconds": ended - began}


def _get(room: LocalRoom, name: str, path: str) -> Any:
    with room.client(name) as client:
        return client.get(path)


def _states(room: LocalRoom) -> Counter[str]:
    return Counter(peer["state"] for name in room.nodes for peer in _get(room, name, "/mesh/peers")["peers"])


def _times(room: LocalRoom, name: str, ev: str) -> list[float]:
    return [event["t"] for event in room.nodes[name].events() if event["ev"] == ev]


def _answers(room: LocalRoom, name: str) -> bool:
    with contextlib.suppress(MeshdError), room.client(name) as client:
        answer = client.post("/chain", {"prompt": "hi", "max_tokens": 8, "deadline_ms": 1000})
        return answer["tokens"] == reference(tuple(b"hi"), 8, LAYERS)
    return False


def _when(condition: Callable[[], object]) -> float:
    """Wait for a condition and return the wall clock."""
    give_up = time.time() + 60
    while not condition():
        if time.time() > give_up:
            raise TimeoutError(condition)
        time.sleep(0.1)
    return time.time()
