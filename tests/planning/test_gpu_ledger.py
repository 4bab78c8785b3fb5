"""``--gpu-mb`` holds for all of a node's models together."""

from dataclasses import replace

import pytest

from meshd.models.sizes.offload import GpuLimit
from meshd.planning.node_memory import GpuLedger
from tests.planning.machines import MODELS

SPEC = replace(MODELS["qwen3-14b"], context=2048)  # 9 GB
CARD = (GpuLimit("CUDA0", 12_000),)


def granted_mb(ledger, owner, gpus=CARD):
    return sum(gpu.size_mb for gpu in ledger.grant(owner, gpus, SPEC, SPEC.whole))


def test_models_share_the_limit_and_leave_their_part_to_the_next():
    ledger = GpuLedger(12_000)
    first, second, third = (granted_mb(ledger, owner) for owner in "abc")
    assert 9000 < first < 10_000
    assert (first + second, third) == (12_000, 0)
    assert granted_mb(ledger, "a") == first
    ledger.release("a")
    assert granted_mb(ledger, "c") == first


@pytest.mark.parametrize("most_mb", [None, 50_000])
def test_on_metal_a_model_gets_what_the_others_leave(most_mb):
    ledger = GpuLedger(most_mb)
    metal = [GpuLimit("MTL0", 12_000)]
    first, second, third = (granted_mb(ledger, owner, metal) for owner in "abc")
    occupied_mb = ledger.occupied_mb("a")["MTL0"]
    assert 9000 < occupied_mb <= first
    assert (occupied_mb + second, third) == (12_000, 0)
    assert granted_mb(ledger, "b", [GpuLimit("MTL0", 1500)]) == 1500  # it has run out of memory
    ledger.release("a")
    assert granted_mb(ledger, "c", metal) > 9000


def test_without_a_limit_each_may_take_what_is_free():
    ledger = GpuLedger(None)
    assert [granted_mb(ledger, owner) for owner in "ab"] == [12_000, 12_000]
