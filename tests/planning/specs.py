"""Models that exist only as sizes."""

from __future__ import annotations

from dataclasses import replace

from meshd.planning import forecast
from meshd.planning.footprint import Footprint
from meshd.planning.room import Room
from meshd.vocabulary import MB, Advert, Capability, LayerRange, Loading, ModelSpec, NodeId, Offer


def spec(
    layer_mb: tuple[float, ...] = (6.75,) * 30, *, embed_mb: float = 54.0, head_mb: float = 54.0, tied: bool = True
) -> ModelSpec:
    """SmolLM2-135M in bf16 unless told otherwise."""
    return ModelSpec(
        name="m",
        digest="d",
        dtype="bf16",
        num_layers=len(layer_mb),
        hidden_size=576,
        vocab_size=49152,
        layer_bytes=tuple(int(mb * MB) for mb in layer_mb),
        embed_bytes=int(embed_mb * MB),
        head_bytes=int(head_mb * MB),
        tied=tied,
        kv_bytes_per_token_layer=768,
        context=8192,
    )


def hash_spec(layers: int, layer_mb: int) -> ModelSpec:
    """As in the rehearsal model, a token costs next to nothing."""
    sized = spec((float(layer_mb),) * layers, embed_mb=0, head_mb=0, tied=False)
    return replace(sized, hidden_size=16, kv_bytes_per_token_layer=16)


def node(number: int) -> NodeId:
    return NodeId(f"{number:032x}")


def advert(
    number: int,
    capacity_mb: float,
    layers: tuple[int, int] | None = None,
    *,
    layer_ms: float = 1.0,
    loading: tuple[int, int] | None = None,
    digest: str = "d",
) -> Advert:
    return Advert(
        node_id=node(number),
        name=f"n{number}",
        epoch=1,
        incarnation=1,
        addresses=(),
        capability=Capability(capacity_mb=capacity_mb, layer_ms_1=layer_ms),
        offers=(
            Offer(
                model="m",
                digest=digest,
                num_layers=30,
                layers=LayerRange(*layers) if layers else None,
                loading=Loading(LayerRange(*loading), "loading", 0.1) if loading else None,
            ),
        ),
    )


def plan(model, capacities_mb, settings, *, speeds=(), **options) -> forecast.RoomPlan:
    """The forecast for a spec on processors of these capacities."""
    room = Room.of_sizes(capacities_mb, settings).with_speeds(speeds)
    return forecast.plan(room, Footprint(model, settings.stride), **options)
