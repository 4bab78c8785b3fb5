"""``--gpu-mb`` holds for all of a node's models together."""

from dataclasses import replace

from meshd.hosting.gpu_ledger import GpuLedger
from meshd.models.offload import GpuLimit
from tests.election.machines import MODELS

SPEC = replace(MODELS["qwen3-14b"], context=2048)  # 9 GB
CARD = (GpuLimit("CUDA0", 12_000),)


def granted_mb(ledger, owner):
    return sum(gpu.size_mb for gpu in ledger.grant(owner, CARD, SPEC, SPEC.whole))


def test_models_share_the_limit_and_leave_their_part_to_the_next():
    ledger = GpuLedger(12_000)
    first, second, third = (granted_mb(ledger, owner) for owner in "abc")
    assert 9000 < first < 10_000
    assert (first + second, third) == (12_000, 0)
    assert granted_mb(ledger, "a") == first
    ledger.release("a")
    assert granted_mb(ledger, "c") == first


def test_without_a_limit_each_may_take_what_is_free():
    ledger = GpuLedger(None)
    assert [granted_mb(ledger, owner) for owner in "ab"] == [12_000, 12_000]
