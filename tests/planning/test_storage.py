"""Who stores which layers of a download that no single disk holds."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.planning.assign import fits
from meshd.planning.footprint import Sizes
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.planning.storage import StoringDevice, shares_of
from meshd.vocabulary import MB, LayerRange, ModelSpec, NodeId

GB = 1024 * MB
LAYERS = 50
SPEC = ModelSpec("large", "d" * 32, "Q4_K", LAYERS, 4096, 1000, (2 * GB,) * LAYERS, GB, GB, False, 4096, 32768)
SETTINGS = ElectionSettings()


def device(name: str, memory_gb: int, disk_gb: int, begun: range = range(0)) -> StoringDevice:
    sizes = [2 * GB * (layer in begun) for layer in range(LAYERS)]
    return StoringDevice(RoomDevice(NodeId(name), memory_gb * 1024, 5.0), disk_gb * GB, sizes)


def test_each_device_stores_what_its_memory_and_its_disk_can_serve() -> None:
    devices = [device("small disk", 128, 21), device("small memory", 16, 1000), device("large", 96, 500)]
    shares = dict(shares_of(SPEC, devices, SETTINGS))
    assert sum(map(len, shares.values())) == LAYERS
    for each in devices:
        assert fits(Sizes(SPEC), each.participant, shares[each.node_id], SETTINGS)
        assert SPEC.weight_bytes(shares[each.node_id]) <= each.free_bytes


def test_the_disks_alone_decide_if_the_memory_is_too_small() -> None:
    assert len(shares_of(SPEC, [device("a", 8, 60), device("b", 8, 60)], SETTINGS)) == 2
    assert shares_of(SPEC, [device("a", 128, 50), device("b", 128, 50)], SETTINGS) == []
    assert shares_of(SPEC, [], SETTINGS) == []


def test_what_was_downloaded_stays_where_it_is() -> None:
    devices = [device("a", 128, 50, range(30, 40)), device("b", 128, 50, range(10, 20))]
    homes = {
        layer: node for node, layers in shares_of(SPEC, devices, SETTINGS) for layer in range(layers.start, layers.end)
    }
    assert [homes[layer] for layer in (*range(10, 20), *range(30, 40))] == ["b"] * 10 + ["a"] * 10


@pytest.mark.slow
@given(
    st.lists(st.tuples(st.integers(1, 128), st.integers(0, 80), st.integers(0, 49), st.integers(0, 20)), max_size=5),
    st.sampled_from([1, 4]),
)
def test_all_layers_are_stored_and_no_disk_overflows(rows: list[tuple[int, int, int, int]], stride: int) -> None:
    devices = [device(str(i), row[0], row[1], range(row[2], row[2] + row[3])) for i, row in enumerate(rows)]
    shares = shares_of(SPEC, devices, ElectionSettings(stride=stride))
    if not shares:
        lost_bytes = len(devices) * SPEC.weight_bytes(LayerRange(0, stride))  # no piece is divided
        assert sum(each.free_bytes for each in devices) <= SPEC.weight_bytes(SPEC.whole) + lost_bytes
        return
    ranges = [layers for _, layers in shares]
    assert (ranges[0].start, ranges[-1].end) == (0, LAYERS)
    assert all(first.end == second.start and first.end % stride == 0 for first, second in pairwise(ranges))
    by_id = {each.node_id: each for each in devices}
    added = Counter[NodeId]()
    for node, layers in shares:
        added[node] += SPEC.weight_bytes(layers) - by_id[node].begun(layers)
    assert all(added[each.node_id] <= each.free_bytes for each in devices)


def test_a_slow_load_of_a_large_model_keeps_its_claim() -> None:
    assert SETTINGS.for_weights(GB) == SETTINGS
    hundredth_s = 50 * GB / 100 / (5 * MB)
    assert SETTINGS.for_weights(100 * GB).stalled_s > hundredth_s > SETTINGS.stalled_s
