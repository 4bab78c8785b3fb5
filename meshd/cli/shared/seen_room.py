"""Builds the input of `planning` for a command, from a node's reports and this device's own measurements."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final

from meshd.cli.shared.reports import listed_in, peers_of
from meshd.client import Client
from meshd.config import Config, default_name
from meshd.hosting.replica.disk_budget import with_own_disk
from meshd.models.sizes.kv_budget import kv_type_of
from meshd.models.storage.store import LocalModel
from meshd.planning.room import Room, RoomDevice, takes_part
from meshd.planning.settings import ElectionSettings
from meshd.status.documents import ListedEntry, ModelEntry, PeerEntry, PeersDocument
from meshd.status.model import ENTRY_ONLY, NO_Q8
from meshd.vocabulary import F16, Capability, NodeId

_PLACEHOLDER_NODE_ID: Final = NodeId("0" * 32)


@dataclass(frozen=True, slots=True)
class SeenRoom:
    """A command's view of the room: the peers and the model list that a node reports.

    Both are empty if no node is running. `config` and `store` belong to this device. `is_here` is true if the queried
    node is also on this device.
    """

    peers: PeersDocument
    listed: Mapping[str, ListedEntry]
    config: Config
    store: Path
    is_here: bool

    @classmethod
    def ask(cls, client: Client | None, config: Config, store: Path, *, is_here: bool) -> SeenRoom:
        """Fetch the peers and the model list from the node that `client` connects to."""
        if client is None:
            return cls(PeersDocument(None, []), {}, config, store, is_here)
        return cls(peers_of(client), listed_in(client) or {}, config, store, is_here)

    @property
    def own_id(self) -> NodeId:
        """The id of the queried node, or a placeholder if no node is running."""
        return self.peers.me.node_id if self.peers.me else _PLACEHOLDER_NODE_ID

    @property
    def lacks_own_memories(self) -> bool:
        """Whether the command must measure this device's RAM and GPU memory, because no node advertises it yet.

        A node looks for its GPUs only once it has a model.
        """
        me = self.peers.me
        return self.is_here and not (me and me.capacity_mb and me.models)

    def peer(self, node_id: NodeId) -> PeerEntry | None:
        return next((peer for peer in self.peers.everybody if peer.node_id == node_id), None)

    def name(self, node_id: NodeId) -> str:
        peer = self.peer(node_id)
        return peer.name if peer else self.config.name or default_name()

    def kv_type(self, local: LocalModel) -> str:
        """Return the model's KV cache type in the room, or otherwise the type that this device's settings would select."""
        served = (model for peer in self.peers.present for model in peer.models)
        rows: list[ListedEntry | ModelEntry] = [*self.listed.values(), *served]
        known = (row.kv_type for row in rows if row.digest == local.spec.digest and row.kv_type)
        return F16 if local.no_q8 else next(known, self.config.kv_type or F16)

    def left_out(self, digest: str = "", kv_type: str = F16) -> dict[str, str]:
        """Map the name of each node that is excluded from the model `digest`, or from all models, to the reason."""
        rows = [row for row in self.listed.values() if row.digest == digest]
        reasons = {node.name: node.reason for row in rows for node in row.left_out}
        me = self.peers.me
        if self.is_here and self.config.capacity_mb == 0 and not (me and me.capacity_mb):
            reasons[self.name(self.own_id)] = ENTRY_ONLY.text
        if kv_type != F16:
            older = (peer for peer in self.peers.present if not all(model.kv_type for model in peer.models))
            reasons |= {peer.name: NO_Q8.text for peer in older}
        return reasons | {peer.name: _why_no_part(peer) for peer in self.peers.present if not takes_part(peer)}

    def room(self, local: LocalModel | None, own: Capability | None = None) -> Room:
        """Build the planner's `Room` for the stored model `local`, which is None if it is not downloaded yet.

        `own` is this device's locally measured memory. If every node is excluded, all are included instead, so that the
        planner can report whether they are too small.
        """
        digest = local.spec.digest if local else ""
        room = Room.of_peers(self.peers.everybody, ElectionSettings.of(self.config), digest)
        left_out = self.left_out(digest, kv_type_of(local.spec) if local else F16)
        willing = tuple(device for device in room.devices if self.name(device.node_id) not in left_out)
        room = replace(room, devices=willing or room.devices)
        if own is not None and self.peers.me is None:
            room = replace(room, devices=(RoomDevice.unloaded(self.own_id, own), *room.devices))
        elif own is not None and (advertised := room.device(self.own_id)):
            room = room.with_device(RoomDevice.unloaded(self.own_id, own, advertised.site))
        return with_own_disk(room, self.own_id if self.is_here else _PLACEHOLDER_NODE_ID, local, self.store)


def _why_no_part(peer: PeerEntry) -> str:
    if peer.is_draining:
        return "it is not accepting requests (drained); `meshd resume` on that device undoes that"
    if peer.blocked:
        return "it is on the block list"
    return peer.incompatible or "it was detected nearby, but there is no network connection to it"
