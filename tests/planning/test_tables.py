"""A table of n-grams takes the disk of the first stage, and none of its memory."""

from dataclasses import replace

import pytest

from meshd.errors import DoesNotFit
from meshd.models.hash_model import parse_hash_model
from meshd.models.sizes.experts import with_table
from meshd.planning.assign import assign, fits
from meshd.planning.footprint import Sizes, check_fit, cut_note
from meshd.planning.rebalance import best_move
from meshd.planning.room import RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.status.coverage import missing
from meshd.vocabulary import MB, LayerRange
from tests.planning.specs import node

TABLE_BYTES = 5000 * MB
STORED = replace(parse_hash_model("hash:8").spec, embed_bytes=TABLE_BYTES, tied=False)  # a layer has 100 MB
MODEL = with_table(STORED, TABLE_BYTES)
SETTINGS = ElectionSettings(stride=(1, 2, 3, 4))
FRONT = LayerRange(0, 2)
BACK = LayerRange(4, 8)


def test_it_counts_for_the_disk_alone():
    assert (MODEL.weight_bytes(FRONT), MODEL.stored_bytes(FRONT)) == (200 * MB, STORED.weight_bytes(FRONT))
    assert MODEL.weight_bytes(BACK) == MODEL.stored_bytes(BACK) == STORED.weight_bytes(BACK)


@pytest.mark.parametrize("capacities", [(600, 300, 290), (600, 550), (3000, 600)])
def test_the_first_layer_goes_to_a_disk_that_holds_it(capacities):
    for roomy in range(1, len(capacities)):
        devices = [RoomDevice(node(i), mb, 1, disk_mb=None if i == roomy else 900) for i, mb in enumerate(capacities)]
        held = {key: each.layers for key, each in assign(MODEL, devices, SETTINGS).items() if each.layers}
        assert not missing(held.values(), MODEL.whole)
        assert [key for key, layers in held.items() if not layers.start] == [node(roomy)]


def test_a_small_disk_neither_resumes_nor_moves_to_the_first_layer():
    device = RoomDevice(node(1), 3000, 1, LayerRange(1, 8), disk_mb=900)
    sizes = Sizes(MODEL, SETTINGS.stride)
    assert not fits(sizes, device, FRONT, SETTINGS)
    assert best_move(sizes, device, [], SETTINGS, cooled=True) is None


def test_layers_that_cannot_be_cut_are_named_with_the_reason():
    assert cut_note(MODEL, tuple(range(1, 8))) == ""
    with pytest.raises(DoesNotFit, match=r"layers 4\.\.8 of hash:8 share a cache.*one device must hold their 400 MB"):
        check_fit(MODEL, LayerRange(4, 6), 3000, SETTINGS)
