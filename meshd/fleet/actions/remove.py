"""`mass-equip remove`: uninstall meshd from devices, while making sure that the other nodes still hold every layer."""

from __future__ import annotations

from meshd.fleet.actions.rolling import refusal, unreplicated_ranges
from meshd.fleet.documents.answers import DeviceRemoval
from meshd.fleet.documents.node import SeenNode
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.survey import survey
from meshd.fleet.work import Fleet, Worker


def remove(fleet: Fleet, *, accept_gap: bool, purge: bool, forget: bool, dry_run: bool) -> None:
    """Uninstall meshd from the devices, one at a time.

    A device with the only replica of a layer is not removed, unless ``accept_gap`` is set or the whole room is being
    removed.
    """
    views: dict[Worker, SeenNode] = {}

    def note_view(worker: Worker) -> None:
        if seen := worker.read_node().node:
            views[worker] = seen

    fleet.each(note_view, survey(fleet))
    ids = {worker: seen.status.node_id for worker, seen in views.items()}
    alive = {peer.node_id for seen in views.values() for peer in seen.peers if peer.is_alive}
    named = {worker.device.where for worker in fleet.workers}
    equipped = {device.where for device in fleet.ledger.devices}
    stays = bool(alive - set(ids.values()) or equipped - named)
    gone: set[str] = set()
    protected: set[Worker] = set()

    def remove_one(worker: Worker) -> None:
        in_room = worker in ids and not fleet.ledger.bars(worker.device, worker.facts.identity)
        if stays and not accept_gap and in_room:
            seen = worker.read_node().node or views[worker]
            if alone := unreplicated_ranges(seen.me, seen.peers, gone):
                protected.add(worker)
                raise DeviceFailed(refusal(alone))
            gone.add(ids[worker])
        if dry_run:
            worker.outcome.changes += [f"undo {name}" for name in worker.facts.undo]
            worker.outcome.changes.append("stop meshd, remove it, its boot service, its settings and the mesh key")
            return
        worker.doing("removing")
        for name in worker.ask("remove", DeviceRemoval, purge=purge).undone:
            worker.did(f"undid {name}")
        worker.did("removed")

    for worker in fleet.workers:  # Remove one device at a time, so that other nodes can take over its layers.
        fleet.each(remove_one, [worker])
        if not dry_run and (not worker.outcome.error or (forget and worker not in protected)):
            fleet.ledger.forget(worker.device)
            fleet.ledger.save()
        elif not (forget or worker.found) and worker.device.where in equipped:
            worker.outcome.warnings.append("it stays in the fleet; if it is gone for good, add --forget")
