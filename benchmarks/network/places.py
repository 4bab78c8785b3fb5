"""A room in two places, 40 ms apart over WireGuard: nobody is called dead, answers stay at their site, a kill changes no token.

Four daemons with the rehearsal model, two at each site, each in a network namespace. The sites' LANs do not reach each other. The
tunnel has a round trip of 40 to 50 ms and loses 1 % of the packets each way. All join by an invite with the VPN's address, and
the election gives each half of the model. One client asks each node in turn, and every third answer is pinned across the tunnel.
After `PLACES_SECONDS` (600) of that, each node is killed once during an answer of its neighbour, which the other site completes.

``PLACES_VPN=tailscale`` gives the tunnel Tailscale's name, addresses and MTU. Tailscale itself does not run.
Skipped with a row that says so where namespaces or WireGuard are missing.
"""

from __future__ import annotations

import os
import time
from collections import Counter, defaultdict
from dataclasses import dataclass
from itertools import count, pairwise
from typing import Any

from benchmarks import Recorder, quantiles
from benchmarks.rigs import wireguard
from benchmarks.rigs.wireguard import Tunnel, Way, tunnelled
from meshd.cli.chaos import netlab
from meshd.cli.chaos.netlab import NetLab
from meshd.cli.local_room import LocalRoom
from meshd.cli.room.invite import redeem
from meshd.gossip.invites.link import JoinLink
from meshd.links.identity import mesh_key
from meshd.links.identity.mesh_key import KeyRing, MeshKey

TUNNELS = {"wireguard": Tunnel("wg", "10.8.0", 1420), "tailscale": Tunnel("tailscale", "100.64.0", 1280)}
WAY = Way(delay_s=0.020, jitter_s=0.005, loss=0.01)
MODEL = "hash:30,layer_mb=10,step_ms=10"
NODES = ("a1", "b1", "b2", "a2")  # the letter is the site
FLAGS = ("--capacity-mb", "190", "--http", "0.0.0.0:8090", "--mesh", "0.0.0.0:8091")
PROMPT = "Tell me a story about a lighthouse. " * 8
TOKENS = 96
KILL_AFTER = 16
PAUSE_S = 2.0
READY_S = 90.0


def run() -> None:
    recorder, vpn = Recorder("places"), os.environ.get("PLACES_VPN", "wireguard")
    if missing := netlab.lacking() or wireguard.lacking():
        recorder.row(skipped=missing)
        return
    with NetLab(len(NODES) + 1) as net, tunnelled(net, TUNNELS[vpn], WAY), LocalRoom(MODEL, common=FLAGS) as room:
        net.part(*([host for host, name in enumerate(NODES) if name[0] == site] for site in "ab"))
        with net.inside(len(NODES)):
            _form(room, net)
            recorder.row(vpn=vpn, **_layout(room, TUNNELS[vpn]))
            expected = _ask(room, NODES[0]).tokens
            calm = _calm(room, expected, float(os.environ.get("PLACES_SECONDS", "600")))
            recorder.row(vpn=vpn, **calm)
            kills = _kills(room, expected)
            recorder.row(vpn=vpn, **kills)
    if calm["wrong"] or calm["called_dead"] or kills["wrong"] or kills["others_called_dead"]:
        raise RuntimeError("a token changed, or a living node was called dead")
    if kills["completed_across"] < kills["kills"]:
        raise RuntimeError("an answer had ended before its node was killed")


def _form(room: LocalRoom, net: NetLab) -> None:
    ring, seeds = KeyRing((MeshKey.generate(),)), list[str]()
    room.key = ring.api_key()
    for host, name in enumerate(NODES):
        if host:
            with room.client(NODES[0]) as client:
                link = JoinLink.parse(client.post("/admin/invite", {"vpn": True})["link"])
            with net.inside(host):
                key, told = redeem(link)
            ring, seeds = KeyRing((key,)), ["--join", str(told[0])]
        mesh_key.save(room.home / f"{name}.key", ring)
        flags = ("--mesh-key", str(room.home / f"{name}.key"), *seeds)
        room.add(name, *flags, host=net.address(host), join=False, within=net.words(host, ()))
        room.wait(replicas=0, timeout_s=READY_S)
    room.wait(replicas=2, timeout_s=READY_S)


def _layout(room: LocalRoom, tunnel: Tunnel) -> dict[str, Any]:
    """Who holds what, and who reaches whom through the tunnel."""
    layers, by_tunnel = {}, {}
    for name in NODES:
        with room.client(name) as client:
            seen = client.get("/mesh/peers")
        layers[name] = seen["self"]["layers"]
        by_tunnel[name] = sorted(peer["name"] for peer in seen["peers"] if peer["mesh"].startswith(tunnel.subnet))
    return {"layers": layers, "by_tunnel": by_tunnel}


@dataclass(frozen=True, slots=True)
class Answer:
    """``gaps_ms`` are between its pieces, ``stalls_ms`` those of its recoveries, and ``route`` is where it ended."""

    tokens: list[int]
    gaps_ms: list[float]
    stalls_ms: list[float]
    route: list[str]

    def left_the_site_of(self, entry: str) -> bool:
        return any(name[0] != entry[0] for name in self.route)


def _ask(room: LocalRoom, entry: str, *, kill: str = "", **body: Any) -> Answer:
    tokens, times = list[int](), list[float]()
    with room.client(entry) as client:
        for piece in client.stream(PROMPT, max_tokens=TOKENS, drafts=False, **body):
            if piece.tokens:
                tokens += piece.tokens
                times.append(time.monotonic())
            if kill and len(tokens) >= KILL_AFTER and room.nodes[kill].alive:
                room.kill(kill)
    final, gaps_ms = piece.final or {}, [(after - before) * 1e3 for before, after in pairwise(times)]
    stalls_ms = [each["stall_ms"] for each in final["recoveries"]]
    return Answer(tokens, gaps_ms, stalls_ms, [hop["name"] for hop in final["route"]])


def _calm(room: LocalRoom, expected: list[int], seconds: float) -> dict[str, Any]:
    counts, gaps, until = Counter[str](), defaultdict[str, list[float]](list), time.monotonic() + seconds
    chains = {name[0]: _chain(room, name) for name in NODES}
    for turn in count():
        entry, pinned = NODES[turn % len(NODES)], turn % 3 == 2
        across = {"route": [chains["a"][0], chains["b"][1]]} if pinned else {}
        answer = _ask(room, entry, **across)
        gaps["across" if pinned else "chosen"] += answer.gaps_ms
        counts.update(answers=1, wrong=answer.tokens != expected, chosen=not pinned)
        counts.update(chosen_across=not pinned and answer.left_the_site_of(entry))
        if time.monotonic() >= until:
            break
        time.sleep(PAUSE_S)
    accused = {"called_dead": len(_said(room, "failed")), "suspected": len(_said(room, "suspect"))}
    return {"seconds": seconds, **counts, **accused, "token_ms": {way: quantiles(each) for way, each in gaps.items()}}


def _kills(room: LocalRoom, expected: list[int]) -> dict[str, Any]:
    wrong, crossed, others, stalls = 0, 0, 0, []
    for victim in NODES:
        entry = next(name for name in NODES if name[0] == victim[0] and name != victim)
        before = Counter(_said(room, "failed"))
        answer = _ask(room, entry, kill=victim, route=_chain(room, entry))
        wrong, crossed = wrong + (answer.tokens != expected), crossed + answer.left_the_site_of(entry)
        stalls += answer.stalls_ms
        room.start(victim)
        room.wait(replicas=2, timeout_s=READY_S)
        others += sum(name != victim for name in (Counter(_said(room, "failed")) - before).elements())
    counts = {"wrong": wrong, "completed_across": crossed, "others_called_dead": others}
    return {"kills": len(NODES), **counts, "stall_ms": quantiles(stalls)}


def _chain(room: LocalRoom, entry: str) -> list[str]:
    """The nodes of the entry's site, in the order of their layers."""
    with room.client(entry) as client:
        seen = client.get("/mesh/peers")
    local = (node for node in (seen["self"], *seen["peers"]) if node["name"][0] == entry[0])
    return [node["name"] for node in sorted(local, key=lambda node: node["layers"])]


def _said(room: LocalRoom, event: str) -> list[str]:
    """The subjects of that event in all logs."""
    return [each["name"] for node in room.nodes.values() for each in node.events() if each.get("ev") == event]


if __name__ == "__main__":
    run()
