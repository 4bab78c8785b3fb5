"""What ``meshd plan`` and ``meshd doctor`` say about the speed that one more device would bring."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from meshd.chain.routing.speedup import DEFAULT_ACCEPTANCE_RATE, HOP_OVERHEAD_S, Speedup, of_one_more
from meshd.models.formats.manifest import read_facts
from meshd.models.storage.store import LocalModel
from meshd.planning.forecast import RoomPlan
from meshd.status.doctor.evidence import Documents

_NOTICED: Final = 1.05


def in_room(documents: Documents) -> Speedup | None:
    """Estimate the speedup from one more device, by the speeds that the nodes claim and their round trips.

    None unless some hold the whole model and can share it.
    """
    whole = [peer for peer in documents.serving if peer.can_split and peer.is_alive]
    if not whole:
        return None
    hop_s = HOP_OVERHEAD_S + max(peer.rtt_ms or 0.0 for peer in whole) / 2000
    return of_one_more([max(peer.layer_ms, 1e-4) * peer.layers.end / 1000 for peer in whole if peer.layers], hop_s)


def in_plan(model: LocalModel, now: RoomPlan, then: RoomPlan, speeds: Sequence[float]) -> Speedup | None:
    """Estimate a plan's speedup from one more device, by relative speeds and as if links took no time.

    ``then`` has the further device.
    """
    before, after = ([seat for seat in plan.seats if seat.layers == model.spec.whole] for plan in (now, then))
    if now.uses_gpus or not before or len(after) <= len(before) or not is_splittable(model):
        return None
    return of_one_more([1 / speeds[seat.index] if speeds else 1.0 for seat in before])


def is_splittable(model: LocalModel) -> bool:
    """Whether whole replicas of the model can share a request."""
    if model.folder is None:
        return True
    if model.quantisation is None or model.embedder or not model.spec.boundaries(model.stride)[1:-1]:
        return False
    survey = read_facts(model.folder).survey
    return not (survey and survey.own_caches)


def words(found: Speedup | None) -> list[str]:
    """Return the lines that tell the user how much one more device would speed up an answer and a long prompt."""
    if found is None:
        return [
            "a single response: no faster; the device would add memory, or a replica",
            "(to add speed, each device must hold the whole model; docs/routing.md has the conditions)",
        ]
    drafts = f", with a draft model whose acceptance rate is {DEFAULT_ACCEPTANCE_RATE * 100:.0f} %"
    return [
        f"{what}: up to {factor:.2f} times as fast{condition}" if factor >= _NOTICED else f"{what}: hardly faster"
        for what, factor, condition in (
            ("a single response", found.tokens, drafts),
            ("a long prompt", found.prompt, ""),
        )
    ]
