"""Estimates the speed-up from adding one device, for `meshd plan` and `meshd doctor`."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from meshd.chain.routing.cost import DEFAULT_DRAFT_COST, HOP_OVERHEAD_S, RouteCost
from meshd.chain.routing.draft_plan import DEFAULT_ACCEPTANCE_RATE, speculative_token_s
from meshd.chain.routing.splits import MAX_STAGES
from meshd.models.formats.manifest import read_facts
from meshd.models.storage.store import LocalModel
from meshd.planning.forecast import RoomPlan
from meshd.status.doctor.evidence import Documents

_MIN_NOTICEABLE_SPEEDUP: Final = 1.05


@dataclass(frozen=True, slots=True)
class Speedup:
    """Speedup factors for decoding, at the draft acceptance rate `DEFAULT_ACCEPTANCE_RATE`, and for a long prefill."""

    tokens: float
    prompt: float


def even_splits(alone_s: Sequence[float], hop_s: float, link_s: float = 0.0) -> list[RouteCost]:
    """Return the routes over the fastest one, two or more full replicas, on each of which all stages take equally long.

    ``alone_s`` holds each replica's time per token when it works alone, and ``link_s`` is one link's transmission time.
    """
    speeds = [1 / each for each in sorted(alone_s)[:MAX_STAGES]]
    return [RouteCost((1 / sum(speeds[:n]),) * n, n * hop_s, (n - 1) * link_s) for n in range(1, len(speeds) + 1)]


def _from_extra_device(alone_s: Sequence[float], hop_s: float = 0.0) -> Speedup:
    """Estimate the speedup from one more full replica that matches the fastest."""
    guess_s = DEFAULT_DRAFT_COST * min(alone_s)

    def token_s(routes: Sequence[RouteCost]) -> float:
        return min(speculative_token_s(route, DEFAULT_ACCEPTANCE_RATE, guess_s, ()) for route in routes)

    now = even_splits(alone_s, hop_s)
    then = even_splits([*alone_s, min(alone_s)], hop_s)
    return Speedup(token_s(now) / token_s(then), now[-1].stages_s[0] / then[-1].stages_s[0])


def in_room(documents: Documents) -> Speedup | None:
    """Estimate the speed-up from one more device, using the nodes' reported speeds and round-trip times.

    Return None unless some nodes hold the whole model and can split a request between them.
    """
    whole = [peer for peer in documents.serving if peer.can_split and peer.is_alive]
    if not whole:
        return None
    hop_s = HOP_OVERHEAD_S + max(peer.rtt_ms or 0.0 for peer in whole) / 2000
    return _from_extra_device(
        [max(peer.layer_ms, 1e-4) * peer.layers.end / 1000 for peer in whole if peer.layers], hop_s
    )


def in_plan(model: LocalModel, now: RoomPlan, then: RoomPlan, speeds: Sequence[float]) -> Speedup | None:
    """Estimate a plan's speed-up from one more device, using relative speeds and ignoring network latency.

    `now` is the current plan, and `then` is the plan with the extra device.
    """
    before, after = ([seat for seat in plan.seats if seat.layers == model.spec.whole] for plan in (now, then))
    if now.uses_gpus or not before or len(after) <= len(before) or not is_splittable(model):
        return None
    return _from_extra_device([1 / speeds[seat.index] if speeds else 1.0 for seat in before])


def is_splittable(model: LocalModel) -> bool:
    """Return whether one request can be pipelined across several full replicas of the model."""
    if model.folder is None:
        return True
    if model.quantisation is None or model.embedder or not model.spec.boundaries(model.stride)[1:-1]:
        return False
    survey = read_facts(model.folder).survey
    return not (survey and survey.own_caches)


def words(found: Speedup | None) -> list[str]:
    """Return lines that describe how much one more device would speed up decode and the prefill of a long prompt."""
    if found is None:
        return [
            "a single response: no faster; the device would add memory, or a replica (backup copy) of some layers",
            "(to add speed, each device must hold the whole model; docs/routing.md has the conditions)",
        ]
    drafts = f", if a small draft model predicts {DEFAULT_ACCEPTANCE_RATE * 100:.0f} % of the tokens correctly"
    return [
        f"{what}: up to {factor:.2f} times as fast{condition}"
        if factor >= _MIN_NOTICEABLE_SPEEDUP
        else f"{what}: hardly faster"
        for what, factor, condition in (
            ("a single response", found.tokens, drafts),
            ("a long prompt", found.prompt, ""),
        )
    ]
