"""The cost of a node failure, as ``meshd plan`` prints it."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final, Literal

from meshd.config import Config
from meshd.inference.engines import disk_working_bytes
from meshd.inference.worker.calls.messages import LIBRARY_KERNELS
from meshd.models.formats.manifest import read_facts
from meshd.models.gguf.architectures import Metadata, architecture_of, quirks_of
from meshd.models.sizes.experts import read_bytes
from meshd.models.sizes.kv_budget import spec_from_disk
from meshd.models.storage.store import LocalModel
from meshd.planning.assign import context_of
from meshd.planning.footprint import Sizes
from meshd.planning.forecast import DeviceForecast, RoomPlan
from meshd.planning.spare_memory import SHEDDING_BUFFER_BYTES, SharedKv
from meshd.planning.spare_plan import SpareNode, plan_spares
from meshd.status.coverage import missing
from meshd.status.documents import describe_context_after_failure
from meshd.vocabulary import MB, LayerRange, NodeId, SpareDisk

Replication = Literal["continuous", "snapshots", "off"]

_AMPLE_MB_PER_S: Final = 1 << 20  # No disk of this speed is too slow for a spare.
_RECOMPUTED: Final[dict[Replication, str]] = {
    "continuous": "the KV cache is replicated continuously, so only the last tokens are recomputed",
    "snapshots": "the KV cache is replicated in snapshots, so up to 256 tokens are recomputed (2048 during a prefill) "
    "if the network keeps up",
    "off": "KV replication is off (--no-copies), so the whole conversation is recomputed",
}


@dataclass(frozen=True, slots=True)
class NodeLoss:
    """What can take over from the node ``name``.

    ``disk_mb`` is the size of the layers that no other node has in memory. A node that runs them from its disk (a
    spare) reads ``read_mb`` of them for each token.
    """

    name: str
    fallback: Literal["replica", "spare", "none"]
    disk_mb: int
    read_mb: int

    def text(self) -> str:
        if self.fallback == "replica":
            return "replicas take over"
        if self.fallback == "none":
            return "requests fail, because some layers have no replica and can have no spare (a copy on another disk)"
        return f"needs a spare ({self.disk_mb} MB on other nodes' disks), which reads up to {self.read_mb} MB per token"


@dataclass(frozen=True, slots=True)
class FailureCost:
    """The consequences of one node's failure. ``may_change_tokens`` is the reason why tokens may differ, or "".

    ``context_after_failure`` is the longest chat that survives, as in ``/mesh/hive``.
    """

    nodes: list[NodeLoss]
    kv_replication: Replication
    may_change_tokens: str
    context_after_failure: int

    def lines(self, context: int) -> list[str]:
        names_by_outcome: dict[str, list[str]] = {}
        for node in self.nodes:
            names_by_outcome.setdefault(node.text(), []).append(node.name)
        lines = [f"node {', '.join(names)}: {outcome}" for outcome, names in names_by_outcome.items()]
        if 0 < self.context_after_failure < context:
            lines.append(describe_context_after_failure(self.context_after_failure, context))
        if any(node.fallback != "none" for node in self.nodes):
            lines.append(_RECOMPUTED[self.kv_replication])
            if self.may_change_tokens:
                lines.append(f"the tokens may change, because {self.may_change_tokens}")
            else:
                lines.append("the tokens stay the same between CPUs with the same arithmetic (docs/recovery.md)")
        return ["if one node fails:", *(f"  {line}" for line in lines)]


def failure_cost(model: LocalModel, plan: RoomPlan, names: Sequence[str], settings: Config) -> FailureCost | None:
    """Return what a failure costs if all nodes have these settings, or None if the plan generates no text."""
    if not plan.covered or model.embedder:
        return None
    spec = model.spec
    is_torch = model.folder is not None and model.quantisation is None
    has_spares = settings.spare_disk_mb != 0 and not is_torch
    nodes = []
    for seat in plan.seats:
        if seat.layers is None:
            continue
        # Only a node that has loaded some of the model's layers keeps spares of it.
        others = [other.layers for other in plan.seats if other is not seat and other.layers]
        lost = missing(others, seat.layers)
        can_have_spare = has_spares and bool(others)
        nodes.append(
            NodeLoss(
                names[seat.index],
                fallback="replica" if not lost else "spare" if can_have_spare else "none",
                disk_mb=round(sum(map(spec.stored_bytes, lost)) / MB),
                read_mb=round(sum(read_bytes(spec, layers) for layers in lost) / MB),
            )
        )
    inexact = "a GPU's rounding depends on the batch" if plan.uses_gpus else why_inexact(model)
    replication = replication_of(model) if settings.copies else "off"
    return FailureCost(
        nodes, replication, inexact, _context_after_failure(model, plan, settings, has_spares=has_spares)
    )


def _context_after_failure(model: LocalModel, plan: RoomPlan, settings: Config, *, has_spares: bool) -> int:
    """Return the longest chat that survives the loss of any one node, if all disks are fast and have space."""
    spec = model.spec
    seats = {NodeId(str(seat.index)): (seat, seat.layers) for seat in plan.seats if seat.layers}
    disk = SpareDisk(2 * spec.stored_bytes(spec.whole) // MB + 1, _AMPLE_MB_PER_S, maps_tables=True)
    nodes = [SpareNode(node, layers, disk=disk if has_spares else None) for node, (_, layers) in seats.items()]
    spares = plan_spares(Sizes(spec, model.stride), nodes)

    def context_without(lost: NodeId) -> int:
        left = {node: each for node, each in seats.items() if node != lost}
        gaps = missing([layers for _, layers in left.values()], spec.whole)
        held = []
        for node, (seat, layers) in left.items():
            woken = [spare for spare in spares.get(node, ()) if any(map(spare.overlaps, gaps))]
            tokens = _shared_kv(model, seat, layers, settings).tokens_with(woken) if woken else seat.tokens
            held += [(each, tokens) for each in (layers, *woken)]
        return context_of(held, spec.num_layers)

    return min([plan.context, *map(context_without, seats)])


def _shared_kv(model: LocalModel, seat: DeviceForecast, layers: LayerRange, settings: Config) -> SharedKv:
    spec = model.spec
    sheds = bool(model.quantisation) and len(seat.placement) == 1 and settings.kernels != LIBRARY_KERNELS
    return SharedKv(
        spec=spec,
        disk_spec=spec_from_disk(spec, model.surveyed_states),
        kv_bytes=seat.kv_bytes,
        own=layers,
        sheddable_bytes=max(0, sum(spec.layer_bytes[layers.start : layers.end]) - SHEDDING_BUFFER_BYTES)
        if sheds
        else 0,
        runtime_bytes=disk_working_bytes(spec),
        copies=settings.copies,
    )


def replication_of(model: LocalModel) -> Replication:
    """Return how a model's KV cache is replicated. A state that is overwritten with each token needs snapshots."""
    metadata = _gguf_metadata(model)
    return "snapshots" if metadata and architecture_of(metadata).recurrent else "continuous"


def why_inexact(model: LocalModel) -> str:
    """Return why a failover between identical CPUs may change the model's tokens, or "" if it cannot."""
    metadata = _gguf_metadata(model)
    is_inexact = quirks_of(metadata).inexact if metadata else model.spec.dtype in ("fp16", "fp32")
    return "this model's rounding depends on the batch" if is_inexact else ""


def _gguf_metadata(model: LocalModel) -> Metadata | None:
    return read_facts(model.folder).values if model.folder and model.quantisation else None
