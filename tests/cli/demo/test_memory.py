"""The demo's memory sizes make the nodes elect what the demo shows."""

import pytest

from meshd.cli.demo.memory import DemoMemory
from meshd.models.hash_model import parse_hash_model
from meshd.planning.assign import assign
from meshd.planning.footprint import Footprint, Sizes
from meshd.planning.room import Room
from meshd.status.coverage import counts
from tests.planning.specs import spec

MODELS = [spec(), *(parse_hash_model(f"hash:{layers}").spec for layers in (1, 2, 7, 30))]


def elected(memory, sizes_mb):
    room = Room.of_sizes(sizes_mb, memory.settings)
    decisions = assign(memory.model.spec, room.devices, memory.settings)
    return [decisions[device.node_id].layers for device in room.devices]


@pytest.mark.parametrize("model", MODELS, ids=lambda model: f"{model.num_layers} layers")
@pytest.mark.parametrize("count", [2, 3, 4, 5, 8])
@pytest.mark.parametrize("tokens", [200, 8000])
def test_unequal_nodes_elect_a_whole_replica_and_a_second_one(model, count, tokens):
    memory = DemoMemory.of(Footprint(model), tokens)
    sizes_mb = list(memory.room_mb(count).values())
    first, *others = elected(memory, sizes_mb)
    assert len(set(sizes_mb)) == count
    assert first == model.whole
    assert min(counts(others, model.num_layers)) >= 1
    assert (model.whole in others) == (count == 2 or model.num_layers == 1)
    for layers, size_mb in zip((first, *others), sizes_mb, strict=True):
        assert Sizes(model).tokens(layers, size_mb) >= min(tokens, model.context)


def test_a_usual_request_needs_no_flag():
    assert DemoMemory.of(Footprint(spec()), 200).flags == ()
