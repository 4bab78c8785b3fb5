"""The plans of 500 generated rooms stay as recorded, because nodes of every release must plan alike from the same adverts.

``recorded_plans.txt`` has a line for each seed, with a hash for each of `ASPECTS`. To record them anew, run this module.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import astuple, replace
from functools import cache
from hashlib import blake2b
from pathlib import Path
from pprint import pformat
from random import Random

import pytest

from meshd.directory import Directory, Member
from meshd.models.sizes.offload import GpuLimit
from meshd.planning import forecast, planner
from meshd.planning.footprint import Footprint, Sizes
from meshd.planning.layout import EMPTY, Layout, layout_of
from meshd.planning.node_memory import (
    GpuLedger,
    ModelUse,
    budget_bytes,
    divide_memory,
    draft_size,
)
from meshd.planning.room import Room, RoomDevice
from meshd.planning.spare_plan import SpareNode, plan_spares
from meshd.vocabulary import Advert, Demand, Offer, Residence, SpareDisk
from tests.planning.generated import GeneratedRoom, generated_room

RECORD = Path(__file__).with_name("recorded_plans.txt")
SEEDS = range(500)
room_of = cache(generated_room)


def _offering(advert: Advert, room: GeneratedRoom, held: Layout, demands: list[Demand], *, overflows: bool) -> Advert:
    """Return the advert of a node that serves all models, and has loaded its parts of ``held``."""
    shares = len(room.models) > 1

    def offer(model: Footprint, demand: Demand) -> Offer:
        spec = model.spec
        layers = held.of_node(advert.node_id).get(spec.digest)
        residence = Residence(demand, movable=True, layers=layers, size_bytes=model.size_bytes(layers) if layers else 0)
        return Offer(
            spec.name,
            spec.digest,
            num_layers=spec.num_layers,
            layers=layers,
            residence=residence if shares else None,
            own_capability=advert.capability if shares else None,
            overflows=overflows,
        )

    budget = budget_bytes(advert.capability.capacity_mb, room.settings, room.models)
    free_bytes = held.free_bytes.get(advert.node_id, budget) if shares else None
    return replace(advert, offers=tuple(map(offer, room.models, demands)), free_bytes=free_bytes)


@cache
def _layouts(seed: int) -> tuple[Layout, Layout]:
    """Return the plan of an empty room, and the next one, after demand has changed and one node has started afresh."""
    room = room_of(seed)
    random = Random(seed)
    overflows = random.random() < 0.2

    def planned(held: Layout, demands: list[Demand]) -> Layout:
        adverts = [_offering(advert, room, held, demands, overflows=overflows) for advert in room.adverts]
        directory = Directory(adverts[0].node_id, {each.node_id: Member(each, admitted=True) for each in adverts})
        return planner.plan(layout_of(directory, {}, {each.spec.digest: each for each in room.models}), room.settings)

    first = planned(EMPTY, [Demand.KEPT for _ in room.models])
    lost = [part for part in first.parts if part.node == room.adverts[-1].node_id]
    return first, planned(first.changed(without=lost), [random.choice(list(Demand)) for _ in room.models])


def layers(seed: int) -> object:
    return [[(p.node, p.digest, str(p.layers), p.why) for p in sorted(layout.parts)] for layout in _layouts(seed)]


def spares(seed: int) -> object:
    room = room_of(seed)
    random = Random(seed)
    model = room.models[0]
    nodes = [
        SpareNode(
            advert.node_id,
            _layouts(seed)[0].of_node(advert.node_id).get(model.spec.digest),
            disk=SpareDisk(advert.capability.disk_mb or 50_000, random.choice((40, 500, 2000))),
        )
        for advert in room.adverts
    ]
    plan = plan_spares(Sizes(model.spec, model.stride), nodes, fill_gaps=random.random() < 0.5)
    return [list(map(str, plan[node.node_id])) for node in nodes]


def grants(seed: int) -> object:
    room = room_of(seed)
    random = Random(seed)
    return [_grants_of(advert, room, _layouts(seed)[0], random) for advert in room.adverts]


def _grants_of(advert: Advert, room: GeneratedRoom, layout: Layout, random: Random) -> object:
    """Return what a node gives to KV, to a draft model, to KV beside that, and of its GPUs."""
    capacity_mb = advert.capability.capacity_mb
    held = layout.of_node(advert.node_id)
    models = [ModelUse(each, [held[each.spec.digest]] if each.spec.digest in held else []) for each in room.models]
    parts = [(each.footprint.spec, its) for each in models for its in each.in_memory]
    alone = divide_memory(capacity_mb, room.settings, models)
    kv = alone.kv_bytes
    draft = draft_size(room.draft, room.models[0].spec.context, alone.unused_bytes)
    beside_draft = divide_memory(capacity_mb, room.settings, models, draft.size_bytes).kv_bytes
    ledger = GpuLedger(random.choice((None, capacity_mb // 2)))
    kind = random.choice(("CUDA", "MTL"))
    gpus = [GpuLimit(f"{kind}{index}", gpu.size_mb) for index, gpu in enumerate(advert.capability.gpus)]
    on_gpus = [[gpu.size_mb for gpu in ledger.grant(spec.digest, gpus, spec, its)] for spec, its in parts]
    return alone.left_bytes, kv, astuple(draft), beside_draft, on_gpus


def forecasts(seed: int) -> object:
    """Return each model's layers by device, its replicas and its context, as ``meshd plan`` foretells them."""
    room = room_of(seed)
    devices = tuple(RoomDevice.unloaded(advert.node_id, advert.capability, advert.site) for advert in room.adverts)
    empty = Room(devices, room.settings)
    if len(room.models) > 1:
        plans = forecast.plan_models([(empty, model) for model in room.models])
        return [([str(p.layers.get(i)) for i in range(len(devices))], p.replicas, p.context) for p in plans]
    plan = forecast.plan(empty, room.models[0], draft=room.draft if seed % 2 else None)
    return [([str(seat.layers) for seat in plan.seats], plan.replicas, plan.context)]


ASPECTS = (layers, spares, grants, forecasts)


def _hashed(value: object) -> str:
    return blake2b(repr(value).encode(), digest_size=4).hexdigest()


@pytest.mark.slow
@pytest.mark.parametrize("aspect", ASPECTS)
def test_generated_rooms_are_planned_as_recorded(aspect: Callable[[int], object]) -> None:
    recorded = [line.split()[1 + ASPECTS.index(aspect)] for line in RECORD.read_text(encoding="utf-8").splitlines()]
    changed = [seed for seed in SEEDS if _hashed(aspect(seed)) != recorded[seed]]
    assert not changed, f"seeds {changed}; the first is\n{pformat(room_of(changed[0]))}\nand gets {aspect(changed[0])}"


if __name__ == "__main__":
    lines = (" ".join([str(seed), *(_hashed(aspect(seed)) for aspect in ASPECTS)]) for seed in SEEDS)
    RECORD.write_text("\n".join(lines) + "\n", encoding="utf-8")
