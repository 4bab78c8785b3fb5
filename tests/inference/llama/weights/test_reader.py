"""A load reads each weight once, and computes with no byte that it has not checked."""

import shutil
from collections import Counter

import numpy as np
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import WeightsDamaged
from meshd.inference.llama_engine.kernels.native import kernels_for
from meshd.inference.llama_engine.library import used_features
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.llama_engine.weights import reader
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import write_manifest
from meshd.models.formats.spec import open_folder, tensors_of
from meshd.models.storage import repair_log
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.weights.damage import IDS, flip
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf

WHOLE = LayerRange(0, 2)


@pytest.fixture(scope="module")
def original(tmp_path_factory):
    root = tmp_path_factory.mktemp("reader")
    return stored(tiny_gguf(root / "tiny.gguf", kind="Q4_0", layers=2, tied=False), root / "m")


@pytest.fixture
def folder(original, tmp_path):
    return shutil.copytree(original, tmp_path / "m")


@pytest.fixture(scope="module", params=["packed", "library", "float32"])
def load(request):
    kernels = kernels_for(used_features()) if request.param == "packed" else None
    precise = request.param == "float32"
    return lambda folder, **more: LlamaStage(
        folder, WHOLE, threads=1, kv_bytes=32 * MB, kernels=kernels, precise=precise, **more
    )


def test_each_tensor_is_read_once_and_the_progress_follows_its_bytes(folder, load, monkeypatch):
    sizes, told, read = [], [], TensorChecks.read
    monkeypatch.setattr(TensorChecks, "read", lambda *asked: sizes.append(asked[1]) or read(*asked))
    load(folder, progress=told.append).close()
    assert Counter(sizes) == Counter(tensors_of(folder, WHOLE))
    done = np.cumsum([tensor.size_bytes for tensor in sizes])
    assert set(done / done[-1]) <= set(told)


@pytest.mark.parametrize(
    "name", ["blk.1.ffn_up.weight", "blk.0.attn_norm.weight", "token_embd.weight", "output.weight"]
)
def test_a_flipped_bit_fails_the_load_and_is_logged(folder, load, name):
    flip(folder, name)
    with pytest.raises(WeightsDamaged, match=f"damaged on this disk, in {name}"):
        load(folder)
    assert [(entry.outcome, entry.names) for entry in repair_log.read(folder)] == [("damaged", (name,))]


def test_weights_that_do_not_fit_twice_give_the_same_rows(folder, load, monkeypatch):
    found = []
    for share in (1.0, 0.0):
        monkeypatch.setattr(reader, "_PAGE_CACHE_FRACTION", share)
        stage = load(folder)
        found.append(stage.forward(WHOLE, IDS[:5]))
        stage.close()
    np.testing.assert_array_equal(*found)


def test_damage_in_weights_that_are_loaded_again_ends_the_process(tmp_path, monkeypatch):
    monkeypatch.setattr(
        "meshd.inference.llama_engine.stage.supports", lambda _feature: False
    )  # as on a GPU, it must be cut
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", "qwen35"), tmp_path / "m")
    stage = LlamaStage(folder, LayerRange(0, 6), threads=1, kv_bytes=32 * MB)
    stage.state(LayerRange(2, 6)).reserve(5)
    flip(folder, "blk.1.ffn_up.weight")
    with pytest.raises(SystemExit, match=r"blk\.1\.ffn_up"):
        stage.rest()
    stage.close()


def test_a_model_that_was_stored_with_a_hole_loads_with_a_warning_each_time(folder, load):
    table = open_folder(folder).checkpoint.tensors["token_embd.weight"]
    with (folder / table.file).open("r+b") as file:
        file.seek(table.start)
        file.write(bytes(table.size_bytes))
    write_manifest(folder, make_manifest(folder, "tiny", "gguf:tiny.gguf"))
    for _ in range(2):
        stage = load(folder)
        assert ["tiny.gguf was unfinished" in warning for warning in stage.loading_warnings] == [True]
        stage.close()
