"""Which weights lie on which GPU."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.models.sizes.offload import (
    RAM,
    DeviceShare,
    LayerBytes,
    LayerPlace,
    bytes_on,
    offload,
    reserved_kv_tokens,
    shares_of,
)
from meshd.vocabulary import MB, LayerRange

SIZES = st.integers(1, 40)
LAYERS = st.lists(st.builds(LayerBytes, SIZES, st.lists(SIZES, max_size=3).map(tuple), st.integers(0, 9)), max_size=9)
GPUS = st.lists(st.integers(-5, 400), max_size=3)
MOE = [*[LayerBytes(MB, (3 * MB,) * 3, MB)] * 6, LayerBytes(4 * MB)]


@pytest.mark.slow
@given(LAYERS, GPUS)
def test_no_gpu_is_overfilled_and_layers_pass_the_devices_in_order(layers, gpus):
    places = offload(layers, gpus)
    for gpu, size in enumerate(gpus):
        held = bytes_on(gpu, layers, places)
        assert held.fixed + sum(held.experts) <= max(size, 0)
    devices = [place.device for place in places]
    assert devices == sorted(devices)
    assert [len(place.experts) for place in places] == [len(layer.experts) for layer in layers]


@given(LAYERS, GPUS)
def test_experts_take_no_room_from_shared_weights(layers, gpus):
    places = offload(layers, gpus)
    without = offload([LayerBytes(layer.fixed) for layer in layers], gpus)
    assert [place.device == RAM for place in places] == [place.device == RAM for place in without]


@given(LAYERS, st.integers(0, 400))
def test_one_gpu_has_no_room_for_the_next_tensor(layers, size):
    places = offload(layers, [size])
    held = bytes_on(0, layers, places)
    outside = [layer.fixed for layer, place in zip(layers, places, strict=True) if place.device == RAM][-1:]
    outside += bytes_on(RAM, layers, places).experts
    assert not outside or held.fixed + sum(held.experts) + outside[0] > size


def test_what_fits_the_first_gpu_leaves_the_second_alone_and_no_layer_is_torn_without_need():
    assert {place.device for place in offload(MOE, [70 * MB, 70 * MB])} == {0}
    assert offload(MOE, [40 * MB, 40 * MB])[2:4] == (LayerPlace(0, (0, 0, 0)), LayerPlace(1, (1, 1, 1)))


def test_two_gpus_and_the_memory_beside_them():
    places = offload(MOE, [16 * MB, 20 * MB])
    assert shares_of(["a", "b"], LayerRange(2, 8), MOE, places, 0) == (
        DeviceShare("a", 14, "layers 2..3, layers 3..4 with some experts"),
        DeviceShare("b", 14, "some experts of 3..4, layers 4..8 without experts, the head"),
        DeviceShare("cpu", 36, "experts of 4..8"),
    )


def test_a_dense_model_is_divided_by_layers():
    layers = [LayerBytes(10 * MB, kv=MB)] * 6
    assert shares_of(["a", "b"], LayerRange(0, 6), layers, offload(layers, [30 * MB, MB]), 5 * MB) == (
        DeviceShare("a", 20, "layers 4..6"),
        DeviceShare("b", 0, "nothing"),
        DeviceShare("cpu", 45, "layers 0..4, the token table"),
    )


def test_kv_keeps_neither_a_whole_long_context_nor_most_of_a_gpu_from_the_weights():
    assert reserved_kv_tokens(20_000, 2048, 8000 * MB) == 2048
    assert reserved_kv_tokens(20_000, 262_144, 8000 * MB) == 32_768
    assert reserved_kv_tokens(MB // 8, 262_144, 8000 * MB) == 12_800
