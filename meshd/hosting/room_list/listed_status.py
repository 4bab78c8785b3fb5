"""Computes the state, replica count and load progress of each model on the model list."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Final, Protocol

from meshd.chain.routing.offline_holders import GoneHolder, describe_gone, gone_holders, remedy
from meshd.config import Config
from meshd.directory import Directory, Member
from meshd.gossip.room_list.messages import ListEntry
from meshd.gossip.room_list.service import ListService
from meshd.hosting.hosted_model import HostedModel
from meshd.hosting.lifecycle.host import ModelHost
from meshd.hosting.lifecycle.hosts import HostTable
from meshd.hosting.lifecycle.residency import ResidencyService
from meshd.hosting.model import footprint_of
from meshd.hosting.reports import views
from meshd.hosting.reports.hive import present_members, view_of
from meshd.hosting.room_list.left_out import LeftOut
from meshd.hosting.spares.pooled_models import pooled_models
from meshd.planning.footprint import Estimate, Footprint, Sizes
from meshd.planning.room import Room
from meshd.planning.settings import ElectionSettings
from meshd.planning.spare_plan import plan_spares, spare_nodes
from meshd.planning.verdict import Fits, TooLarge, judge
from meshd.status.coverage import absent
from meshd.status.documents import HiveDocument
from meshd.status.model import NO_REASON, ListedFacts, ModelState, Reason, judge_listed
from meshd.vocabulary import LOAD_WAITING, MAX_MODELS, LayerRange

# This error is shown if a model may run partly from disk, but no node's disk is suitable.
_NO_DISK: Final = (
    "no disk takes the layers that the room's memory does not hold. That needs a GGUF, and a disk that is fast enough"
    " and has space within --spare-disk-mb. `meshd invite` adds a device"
)


@dataclass(frozen=True, slots=True)
class ListedStatus:
    """A listed model's state in the room, with its replica count and load progress.

    ``taken`` is true if a node accepts requests for the model. ``gone`` lists the departed devices that held a failed
    model's missing layers. It is excluded from comparisons, so that their growing absence does not count as a change.
    """

    state: ModelState
    replicas: int = 0
    progress: float | None = None
    reason: Reason = NO_REASON
    taken: bool = False
    gone: Sequence[GoneHolder] = field(default=(), compare=False)

    def words(self, *, addresses: bool = True) -> str:
        """Return the reason as text, preceded by the missing devices whose return would restore the model."""
        if not self.gone:
            return self.reason.text
        return f"{describe_gone(self.gone, addresses=addresses)}: {remedy(self.gone)}. Until then {self.reason.text}"


class HostingNode(Protocol):
    """The part of `node.status.ThisNode` that this package uses."""

    leaving: bool
    residency: ResidencyService

    def directory(self) -> Directory: ...

    def models(self) -> Sequence[HostedModel]: ...


class ListedStatusResolver:
    """Determines the state of each model on the room's model list, by collecting the inputs for `judge_listed`."""

    def __init__(
        self, node: HostingNode, *, config: Config, model_list: ListService, hosts: HostTable, left_out: LeftOut
    ) -> None:
        self._node = node
        self._config = config
        self._list = model_list
        self._hosts = hosts
        self._left_out = left_out

    def status(self, known: ListEntry) -> ListedStatus:
        view = view_of(self._node.models(), known.digest)
        hive = views.hive_document(*view, known.digest)
        taken = bool(hive.entries)
        left_out = self._left_out.reasons(known.digest) or {}
        directory = view[0].focused(known.digest)
        facts = ListedFacts(
            answers=(hive.is_whole or hive.runs_from_disk) and taken,
            idle=hive.idle,
            awaited=views.is_awaited(present_members(directory)),
            arrives=hive.has_model and not hive.absent,
            awaits_responses=any(load.stage == LOAD_WAITING for load in directory.loads(known.digest).values()),
            hosted=hive.has_model or self._is_chosen(known),
            troubles=left_out.values(),
            shortage="" if hive.is_whole or hive.idle else self._shortage(known, hive, left_out),
        )
        status = judge_listed(facts)
        if status.state == ModelState.READY:
            return ListedStatus(status.state, hive.min_replicas, taken=True)
        if status.state == ModelState.FAILED:
            lost = hive.absent or [LayerRange(0, max(known.num_layers, 1))]
            gone = gone_holders(self._node.directory(), known.digest, lost)
            return ListedStatus(status.state, reason=status.reason, gone=gone)
        progress = None
        if status.state.is_on_its_way:
            is_held_up = hive.idle or bool(status.reason)
            progress = 0.0 if is_held_up else hive.loaded_share
        is_woken_there = taken and hive.idle and not status.state.is_halted
        return ListedStatus(status.state, progress=progress, reason=status.reason, taken=is_woken_there)

    def _is_chosen(self, known: ListEntry) -> bool:
        """Return whether nodes are about to serve a model that no node advertises yet."""
        if self._hosts.slot_of(known) is not None:
            return True
        # These are the listed models that a node would serve if it had no models of its own.
        chosen = self._list.table.chosen(MAX_MODELS, lambda _record: True)
        return any(record.model.digest == known.digest for record in chosen)

    def _shortage(self, known: ListEntry, hive: HiveDocument, left_out: dict[str, Reason]) -> str:
        """Return why the participating nodes cannot hold a model, or "" if they may be able to."""
        able = self._left_out.others(known.digest)
        if self._node.leaving or self._node.directory().me is None:
            return ""  # Report no shortage, because this node may only be restarting and its memory would then return.
        if any(not each.advert.offer.digest and not each.advert.capability.capacity_mb for each in able):
            return ""  # A node that has unloaded its last model advertises no memory until it gets the next one.
        room = Room.of_members(able, ElectionSettings.of(self._config), known.digest)
        # Ignore the free disk space of nodes that do not advertise the model yet. They may already store it, and then
        # need no more space.
        room = room.with_ample_disks({each.node_id for each in able if each.advert.offer.digest != known.digest})
        host = self._hosts.host_of(known)
        is_too_large = host is not None and self._node.residency.too_large(host)
        if able and not is_too_large and self._list.table.overflows(known.digest):
            return _NO_DISK if host is not None and _lacks_disks(host, hive) else ""
        verdict = judge(room, _sizes_of(known, host, able))
        may_run = isinstance(verdict, Fits) or (room.weights_mb > 0 and self._may_be_on_disks(known, hive))
        if may_run and not is_too_large:
            return ""
        others = "".join(f". {name} does not serve it: {why.text}" for name, why in left_out.items())
        if not able:
            return f"no device can serve it{others}"
        short = f"is {verdict.words()}" if isinstance(verdict, TooLarge) else "has too little memory for its layers"
        return f"the room {short}: `meshd invite` adds a device, and `meshd run` offers models that fit{others}"

    def _may_be_on_disks(self, known: ListEntry, hive: HiveDocument) -> bool:
        """Return whether the layers of devices that have left may be able to run from the remaining disks.

        Until the local disk has been checked, the result is optimistic.
        """
        host = self._hosts.host_of(known)
        if host is None or host.served.local is None:
            takes_part = any(
                each.node_id == self._node.directory().self_id for each in self._left_out.others(known.digest)
            )
            return takes_part and known.digest in pooled_models(self._config.state)
        return host.is_on_disks and not _lacks_disks(host, hive)


def _sizes_of(known: ListEntry, host: ModelHost | None, able: Sequence[Member]) -> Footprint | Estimate:
    """Return a listed model's exact memory footprint if possible, or else an estimate.

    The exact value requires that this node stores the model in the same form (whole or sharded) as all participating
    nodes.
    """
    local = host.served.local if host else None
    forms = {each.advert.offer.divided for each in able if each.advert.offer.digest == known.digest}
    return footprint_of(local) if local and forms <= {local.divided} else Estimate(known.size_bytes)


def _lacks_disks(host: ModelHost, hive: HiveDocument) -> bool:
    """Return whether a model that may overflow to disk has finished loading, but no disk can take the remaining layers."""
    local = host.served.local
    if local is None or not hive.stages or hive.arriving or hive.can_answer:
        return False
    nodes = spare_nodes(host.roster.directory, host.digest)
    plan = plan_spares(Sizes(local.spec, local.stride), nodes, fill_gaps=True)
    return bool(absent(hive.missing, [layers for ranges in plan.values() for layers in ranges]))
