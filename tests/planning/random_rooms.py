"""Random rooms for one model."""

from __future__ import annotations

import math
from random import Random

from meshd.planning.room import RoomDevice
from meshd.vocabulary import LayerRange, ModelSpec
from tests.planning.specs import node, spec


def random_room(rng: Random) -> tuple[ModelSpec, list[RoomDevice]]:
    layer_mb = tuple(rng.choice([1.0, 2.0, rng.uniform(0.1, 30.0)]) for _ in range(rng.randrange(1, 24)))
    tied = rng.random() < 0.5
    embed = rng.choice([0.0, 3.0, 50.0])
    model = spec(layer_mb, embed_mb=embed, head_mb=embed + 0.1 if tied else rng.choice([0.0, 3.0, 50.0]), tied=tied)
    scale = sum(layer_mb) * rng.choice([0.1, 0.3, 1.0, 3.0])
    devices = []
    for i in range(rng.randrange(1, 9)):
        capacity = rng.choice([rng.uniform(0, scale), rng.uniform(0, scale), 0.0, math.nan, math.inf, -1.0])
        layers = None
        if rng.random() < 0.3 and len(layer_mb) > 1:
            first, last = sorted(rng.sample(range(len(layer_mb) + 1), 2))
            layers = LayerRange(first, last)
        devices.append(RoomDevice(node(i), capacity, rng.choice([1.0, 2.0, rng.uniform(0.1, 9.0)]), layers))
    return model, devices
