"""What a token reads of a stored model."""

import json

import gguf
import pytest

from meshd.models.download.pull import pull
from meshd.models.formats.manifest import MANIFEST_FILE
from meshd.models.sizes.experts import expert_bytes, experts_in, read_bytes
from meshd.models.sizes.kv_budget import WindowedSpec, as_stored
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import MB, LayerRange
from tests.models.tiny_gguf import EXPERTS, tiny_gguf
from tests.planning.specs import spec


@pytest.mark.parametrize("architecture", ["glm4moe", "gpt-oss"])
def test_a_token_reads_only_its_experts_and_the_manifest_need_not_say_so(tmp_path, architecture):
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture)
    stored = pull(str(source), ModelStore.under(tmp_path), quantised=True)
    planned = stored.planned_spec
    routed = sum(int(tensor.n_bytes) for tensor in gguf.GGUFReader(source).tensors if "_exps." in tensor.name)
    assert sum(expert_bytes(planned)) == routed > 0
    assert read_bytes(planned, planned.whole) == read_bytes(stored.spec, planned.whole) - routed + routed * 2 // EXPERTS
    assert isinstance(planned, WindowedSpec) == (architecture == "gpt-oss")
    assert as_stored(planned) == stored.spec
    assert "experts" not in json.loads((stored.path / MANIFEST_FILE).read_text())["spec"]


def test_a_dense_model_is_read_whole_but_for_its_embedding():
    dense = spec((2.0,) * 4, embed_mb=50, head_mb=7, tied=False)
    assert [read_bytes(dense, LayerRange(*ends)) for ends in ((0, 3), (3, 4))] == [6 * MB, 9 * MB]


@pytest.mark.parametrize(("used", "shares"), [(2, (0.25, 0.25)), ([1, 4], (0.125, 0.5)), ("2", (1, 1)), (9, (1, 1))])
def test_the_used_experts_may_differ_by_layer_and_count_as_all_if_the_file_is_odd(used, shares):
    metadata = {"general.architecture": "a", "a.expert_count": 8, "a.expert_used_count": used}
    shapes = {f"blk.{layer}.ffn_up_exps.weight": (8, 100) for layer in (0, 1, 7)}
    assert experts_in(spec((1.0, 1.0)), metadata, shapes).used_shares == shares
