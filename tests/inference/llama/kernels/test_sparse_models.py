"""Sparse attention gives a session the same bits in whichever KV cells its tokens are stored."""

from itertools import pairwise
from unittest.mock import patch

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.inference.llama_engine.ggml import CpuBackend, operator
from meshd.inference.llama_engine.kv.value_types import KV_Q8
from tests.inference.llama.kernels.stages import whole
from tests.inference.llama.kv.replicas import IDS, PROMPT, Route
from tests.models.real_shapes import write_narrow
from tests.models.tiny_gguf import stored
from tests.models.tiny_sparse import tiny_sparse

pytestmark = [pytest.mark.gguf, pytest.mark.slow]

TOP_K = 32
RESTORED = 192
FURTHER = ("deepseek-v4-flash", "glm-5.3-flash", "qwen3.8-flash-next", "mistral-large4", "kimi-k3.1", "hy_v4")


def store(name, home):
    path = home / "model.gguf"
    if name in ("hy_v4", "dots3note"):
        return stored(tiny_sparse(path, name, TOP_K), home / "stored")
    return stored(write_narrow(name, path, 4, top_k=TOP_K), home / "stored")


def undisturbed(stage):
    route = Route([stage])
    cuts = [*range(0, PROMPT, 64), *range(PROMPT, len(IDS) + 1)]
    return np.concatenate([route.step(start, IDS[start:end]) for start, end in pairwise(cuts)])


def disturbed(stage):
    """Return the same logits from other batch sizes, in turns with another session, and with a restore on the way."""
    own, other, standby = (Route([stage]) for _ in range(3))
    rows = []
    for start, end in pairwise([0, 1, 64, 120, 128, 160, RESTORED, RESTORED + 1, PROMPT, len(IDS)]):
        other.step(start, IDS[start:end] + 1)
        if start == RESTORED:
            own.replicate(standby, start)
            standby.restore(start)
            own = standby
        rows.append(own.step(start, IDS[start:end]))
    return np.concatenate(rows)


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("glm-5.2", {"kv_type": KV_Q8}),
        ("deepseek-v4.1-flash", {}),
        ("dots3note", {}),
        *(pytest.param(name, {}, marks=pytest.mark.soak) for name in FURTHER),
    ],
)
def test_batches_other_sessions_and_a_restore_change_no_logit(builds, tmp_path, name, settings):
    with whole(store(name, tmp_path), builds[0], **settings) as stage:
        assert stage.inexact == []
        truth = undisturbed(stage)
        assert np.isfinite(truth).all()
        np.testing.assert_array_equal(disturbed(stage), truth)


def test_deepseek_v4_does_not_concatenate_its_caches(builds, tmp_path):
    spy = patch.object(CpuBackend, "compute", autospec=True, side_effect=CpuBackend.compute)
    with whole(store("deepseek-v4-flash", tmp_path), builds[0]) as stage, spy as compute:
        undisturbed(stage)
        nodes = (node for call in compute.call_args_list for node in call.args[1]._nodes)
        names = {node.name.decode() for node in nodes if node.op == operator("CONCAT")}
    assert "csa_lid_kq_mask-2" in names
    assert not [name for name in names if "k_all" in name]
