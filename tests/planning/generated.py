"""Rooms generated from a seed: devices with GPUs and small disks, and models of every shape."""

from __future__ import annotations

from dataclasses import dataclass, replace
from random import Random

from meshd.models.sizes.experts import Experts, with_experts, with_table
from meshd.models.sizes.kv_budget import RecurrentSpec, SlidingWindow, WindowedSpec
from meshd.planning.footprint import Footprint
from meshd.planning.settings import ElectionSettings
from meshd.vocabulary import MB, Advert, Capability, GpuMemory, ModelSpec, NodeId, Stride


@dataclass(frozen=True)
class GeneratedRoom:
    """Nodes that offer nothing yet, the models that they are to serve, and a draft model for the first."""

    adverts: tuple[Advert, ...]
    models: tuple[Footprint, ...]
    draft: Footprint
    settings: ElectionSettings


def generated_room(seed: int) -> GeneratedRoom:
    """Return a room whose memory is between half and four times what its first model weighs."""
    random = Random(seed)
    models = tuple(_model(random, f"m{index}", random.randint(40, 300)) for index in range(random.choice((1, 1, 2, 3))))
    first = models[0].spec
    count = random.randint(1, 5)
    mean_mb = first.weight_bytes(first.whole) / MB * random.choice((0.8, 1.4, 1.7, 2.2, 3.0, 4.0)) / count
    sites = random.choice(([""], [""], [""], ["home", "office"]))
    has_gpus = random.random() < 0.4
    adverts = tuple(
        Advert(
            NodeId(f"{random.getrandbits(128):032x}"),
            f"n{index}",
            epoch=1,
            incarnation=1,
            addresses=(),
            capability=_capability(random, mean_mb, has_gpus=has_gpus),
            site=random.choice(sites),
        )
        for index in range(count)
    )
    settings = ElectionSettings(random.choice((1, 2, 2, 2, 3)), random.choice((0.2, 0.2, 0.2, 0.1, 0.35)))
    return GeneratedRoom(adverts, models, _model(random, "draft", random.randint(2, 12)), settings)


def _capability(random: Random, mean_mb: float, *, has_gpus: bool) -> Capability:
    capacity_mb = int(mean_mb * random.choice((0.5, 1.0, 1.0, random.uniform(0.4, 1.8))))
    count = random.choice((0, 1, 1, 2)) if has_gpus else 0
    gpus = [GpuMemory(int(capacity_mb * random.uniform(0.2, 0.9) / count), 300_000) for _ in range(count)]
    return Capability(
        capacity_mb=capacity_mb,
        layer_ms_1=random.choice((0.0, 0.0, 1.0, 3.5)),
        gpus=tuple(gpus),
        ram_mb_per_s=random.choice((8_000, 20_000)) if has_gpus else 0,
        disk_mb=int(capacity_mb * random.uniform(0.1, 0.9)) if random.random() < 0.2 else None,
    )


def _model(random: Random, name: str, layer_mb: int) -> Footprint:
    count = random.choice((6, 8, 12, 16))
    embed_bytes = random.randint(1, 2 * layer_mb) * MB
    spec = ModelSpec(
        name=name,
        digest=name,
        dtype=random.choice(("Q4_K", "Q4_K", "Q8_0", "bf16")),
        num_layers=count,
        hidden_size=random.choice((576, 2048)),
        vocab_size=32_000,
        layer_bytes=tuple(int(layer_mb * MB * random.choice((1.0, 1.0, 1.15))) for _ in range(count)),
        embed_bytes=embed_bytes,
        head_bytes=embed_bytes + 4096,
        tied=random.random() < 0.5,
        kv_bytes_per_token_layer=random.choice((768, 2730, 5461)),
        context=random.choice((2048, 8192, 32_768, 131_072)),
    )
    if spec.dtype == "bf16":
        return Footprint(spec, 1, 330 * MB)
    strides: tuple[Stride, ...] = (1, 1, 1, 1, 2, count, (1, 2, count // 2))
    return Footprint(_with_a_trait(random, spec), random.choice(strides), 60 * MB)


def _with_a_trait(random: Random, spec: ModelSpec) -> ModelSpec:
    """Return the spec as it is, or with a window, recurrent layers, experts or a table on the disk."""
    count = spec.num_layers
    experts = Experts(tuple((size * 3 // 10,) * 3 for size in spec.layer_bytes), (0.125,) * count)
    kinds = (
        WindowedSpec.of(spec, SlidingWindow(1024, tuple(range(0, count, 2)), (2048,) * count)),
        RecurrentSpec.of(spec, [MB // 4 * (layer % 2) for layer in range(count)]),
        with_experts(spec, experts),
        with_table(replace(spec, tied=False), spec.embed_bytes // 2),
    )
    return random.choice((spec, spec, spec, *kinds))
