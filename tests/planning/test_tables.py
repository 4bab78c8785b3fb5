"""A table of n-grams takes the disk of the first stage, and none of its memory."""

from dataclasses import replace

import pytest

from meshd.errors import DoesNotFit
from meshd.models.hash_model import parse_hash_model
from meshd.models.sizes.experts import with_table
from meshd.planning.assign import assign, fits
from meshd.planning.footprint import Footprint, Sizes, check_fit, cut_note
from meshd.planning.rebalance import best_move
from meshd.planning.room import Room, RoomDevice
from meshd.planning.settings import ElectionSettings
from meshd.planning.spare_plan import SpareNode, plan_spares, startup_read_bytes
from meshd.planning.verdict import FitsFromDisk, TooLarge, judge
from meshd.status.coverage import missing
from meshd.vocabulary import MB, LayerRange, SpareDisk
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


@pytest.mark.parametrize(
    ("disk", "spares"),
    [
        (SpareDisk(6000, 500, maps_tables=True), [LayerRange(0, 4)]),
        (SpareDisk(5200, 500, maps_tables=True), []),
        (SpareDisk(6000, 500), []),
    ],
)
def test_the_first_stage_gets_a_spare_on_a_disk_that_can_hold_and_map_it(disk, spares):
    nodes = [SpareNode(node(0), LayerRange(0, 4), disk=SpareDisk(900, 500)), SpareNode(node(1), BACK, disk=disk)]
    assert plan_spares(Sizes(MODEL, SETTINGS.stride), nodes) == {node(0): [BACK], node(1): spares}


def test_the_other_spares_go_where_earlier_releases_expect_them():
    def planned(disk):
        nodes = [SpareNode(node(i), held, disk=disk) for i, held in enumerate((FRONT, LayerRange(2, 4), BACK))]
        plan = plan_spares(Sizes(MODEL, SETTINGS.stride), nodes)
        return {layers: keeper for keeper, spares in plan.items() for layers in spares}

    ours = planned(SpareDisk(9000, 500, maps_tables=True))
    del ours[FRONT]
    assert ours == planned(SpareDisk(9000, 500))


@pytest.mark.parametrize(("disk_mb", "verdict"), [(9000, FitsFromDisk), (900, TooLarge)])
def test_a_first_stage_that_exceeds_the_memory_is_forecast_to_run_from_disk(disk_mb, verdict):
    settings = ElectionSettings(stride=(4, 5, 6, 7))
    room = Room((RoomDevice(node(0), 300, 1, disk_mb=disk_mb),), settings)
    assert type(judge(room, Footprint(MODEL, settings.stride))) is verdict


def test_a_spare_reads_it_once_while_starting():
    assert startup_read_bytes(MODEL, FRONT) == startup_read_bytes(MODEL, LayerRange(2, 4)) + TABLE_BYTES


def test_layers_that_cannot_be_cut_are_named_with_the_reason():
    assert cut_note(MODEL, tuple(range(1, 8))) == ""
    with pytest.raises(DoesNotFit, match=r"layers 4\.\.8 of hash:8 share a cache.*one device must hold their 400 MB"):
        check_fit(MODEL, LayerRange(4, 6), 3000, SETTINGS)
