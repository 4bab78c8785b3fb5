"""Rolling restart: drain and restart a serving node while each of its layers keeps a replica."""

from __future__ import annotations

from collections.abc import Iterable, Set
from typing import Final

from meshd.fleet.documents.answers import DaemonRestart, DrainResult
from meshd.fleet.documents.node import SeenNode, SeenPeer
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Fleet, Worker, first_view, until, wait_until_serving
from meshd.status.gaps import gaps_between
from meshd.status.model import ModelState

REDUNDANCY_S: Final = 240.0
"""A rolling restart waits this long for other nodes to replicate a node's layers, and then reports a failure.

The wait is long because a node only moves to less replicated layers after holding its own for two minutes, and
restarting a node resets that timer.
"""

# A node has this long to finish its running requests before it is restarted.
DRAIN_S: Final = 60
SETTLE_S: Final = 20.0  # A newly started node has this long to claim layers.


def unreplicated_ranges(me: SeenPeer, peers: Iterable[SeenPeer], gone: Set[str] = frozenset()) -> list[str]:
    """Return the layer ranges that only the node ``me`` serves, as texts such as "0..15 of MODEL".

    Peers whose ids are in ``gone`` do not count as replicas.
    """
    staying = [peer for peer in peers if peer.is_alive and peer.node_id not in gone]
    others = [stage for peer in staying for stage in peer.stages if stage.admitted]
    found = []
    for mine in me.stages:
        held = [(stage.layers[0], stage.layers[1]) for stage in others if stage.digest == mine.digest]
        found += [f"{start}..{end} of {mine.model}" for start, end in gaps_between(held, *mine.layers)]
    return found


def refusal(alone: list[str]) -> str:
    """Return the error message for a device that cannot be stopped because it has the only replica of some layers."""
    return (
        f"layers {', '.join(alone)} are on this device alone; add a device, or pass --accept-gap to continue "
        "anyway (requests may fail while this device is down)"
    )


def order(workers: list[Worker]) -> list[Worker]:
    """Sort devices into restart order. Nodes that are not serving come first, as the others may need them as replicas."""
    return sorted(workers, key=lambda worker: worker.outcome.is_ready)


def restart(worker: Worker, fleet: Fleet, *, version: str, accept_gap: bool = False) -> SeenNode:
    """Wait until a node's layers have other replicas, then drain and restart the node.

    Return the node's state once it is serving again and a peer has verified it.
    """
    hung = worker.read_node(patient=True).node is None
    if not hung:
        if not accept_gap:
            _wait_for_others(worker)
        worker.doing("draining")
        if left := worker.ask("drain", DrainResult, patience_s=DRAIN_S).left:
            worker.outcome.warnings.append(
                f"restarted before its requests had finished, so they may have been interrupted: {left}"
            )
    worker.doing("restarting")
    before = worker.ask("restart", DaemonRestart, hung=hung).before
    worker.doing("waiting until it serves")
    seen = wait_until_serving(worker, version=version, before=before, wait_s=fleet.wait_s)
    wait_until_admitted(worker, fleet.workers, seen, fleet.wait_s)
    return seen


def _wait_for_others(worker: Worker) -> None:
    alone: list[str] = []

    def held_elsewhere() -> bool:
        seen = worker.read_node().node
        if seen is None or seen.status.judged.state in (ModelState.DRAINING, ModelState.FAILED):
            return True  # The node serves nothing, so a restart loses nothing.
        alone[:] = unreplicated_ranges(seen.me, seen.peers)
        if alone and not seen.peers:
            raise DeviceFailed(refusal(alone))
        return not alone

    worker.doing(f"waiting up to {REDUNDANCY_S / 60:g} minutes until another device has loaded its layers")
    until(held_elsewhere, REDUNDANCY_S, lambda: refusal(alone))


def wait_until_admitted(worker: Worker, others: list[Worker], seen: SeenNode, wait_s: float) -> None:
    """Wait until a peer has verified the node's outputs. Return at once if the node has no layers or no peers."""
    me = seen.status.node_id
    watchers = [other for other in others if other.outcome.node_id not in (None, me)]
    if not watchers or not seen.status.layers:
        return
    worker.doing("waiting until another node has verified its output")
    lacking = ""

    def admitted() -> bool:
        nonlocal lacking
        view = first_view(watchers)
        if view is None:  # Unresponsive peers are not this node's fault, and they are restarted next.
            worker.outcome.warnings.append(
                "no other node answered, so none has confirmed that this device computes correctly; check with "
                "`mass-equip status`"
            )
            return True
        known = next((peer for peer in view.peers if peer.node_id == me), None)
        if known is None:
            lacking = f"{view.status.name} does not see it: is its mesh port (TCP and UDP) open to the others?"
            return False
        lacking = (
            f"{view.status.name} has not verified this device's output, and sends it no requests: "
            f"{known.objection or 'no verdict yet'}"
        )
        is_this_run = known.is_alive and known.epoch == seen.me.epoch
        # An idle model has been unloaded, so there is nothing for peers to verify.
        return is_this_run and (known.is_idle or known.admitted is True)

    until(admitted, wait_s, lambda: lacking)
