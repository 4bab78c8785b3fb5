"""Layers that are packed while the others arrive are not read again, and give the same bits."""

import numpy as np
import pytest
import trio

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import WeightsDamaged
from meshd.inference.llama_engine.kernels.native import kernels_for
from meshd.inference.llama_engine.library import used_features
from meshd.inference.llama_engine.stage import LlamaStage
from meshd.inference.llama_engine.weights.ahead import pack_arriving
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.models.formats.manifest import read_manifest
from meshd.models.storage.checksums import CHECKSUMS_FILE, read_checksums
from meshd.models.storage.tensor_checks import TensorChecks
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.weights.damage import IDS, flip
from tests.models.tiny_gguf import stored, tiny_gguf
from tests.rooms import PATIENCE_S

pytestmark = pytest.mark.gguf

LAYERS = LayerRange(0, 4)
LATE = "layer-00003.safetensors"


@pytest.fixture(scope="module")
def kernels():
    return kernels_for(used_features())


def model(root, architecture="llama"):
    return stored(tiny_gguf(root / "tiny.gguf", architecture, kind="Q4_0", layers=4, tied=False), root / "m")


def packed_without_the_last_layer(folder, kernels):
    packed = {}
    aside = (folder / LATE).rename(folder.parent / LATE)
    assert next(filter(None, pack_arriving(folder, LAYERS, kernels, 1, packed))) > 0
    aside.rename(folder / LATE)
    return packed


def computed(folder, kernels, **more):
    stage = LlamaStage(folder, LAYERS, threads=1, kv_bytes=32 * MB, kernels=kernels, **more)
    try:
        return stage.forward(LAYERS, IDS[:5])
    finally:
        stage.close()


@pytest.mark.parametrize("architecture", ["llama", "qwen35moe", "gpt-oss"])
def test_a_load_takes_what_was_packed_ahead(tmp_path, kernels, monkeypatch, architecture):
    folder = model(tmp_path, architecture)
    wanted = computed(folder, kernels)
    packed = packed_without_the_last_layer(folder, kernels)
    ahead = set(packed)
    assert {name.split(".")[1] for name in ahead} == {"0", "1", "2"}
    names, told, read = [], [], TensorChecks.read
    monkeypatch.setattr(TensorChecks, "read", lambda *asked: names.append(asked[1].name) or read(*asked))
    np.testing.assert_array_equal(computed(folder, kernels, packed=packed, progress=told.append), wanted)
    assert (ahead & set(names), packed, told[-1]) == (set(), {}, 1.0)


def test_a_layer_that_arrives_damaged_is_left_to_the_load(tmp_path, kernels):
    folder = model(tmp_path)
    flip(folder, "blk.1.ffn_up.weight")
    packed = packed_without_the_last_layer(folder, kernels)
    assert {name.split(".")[1] for name in packed} == {"0", "2"}
    with pytest.raises(WeightsDamaged, match=r"blk\.1\.ffn_up"):
        computed(folder, kernels, packed=packed)


@pytest.mark.slow
def test_a_worker_loads_layers_before_the_last_one_is_fetched(tmp_path):
    folder = model(tmp_path)
    manifest = read_manifest(folder)
    (folder / CHECKSUMS_FILE).unlink(missing_ok=True)
    aside = (folder / LATE).rename(tmp_path / LATE)
    early = {record.sha256 for name, record in manifest.tensors.items() if name.startswith("blk.0.")}

    async def fetch():
        while not early <= read_checksums(folder).keys():  # another process writes them
            await trio.sleep(0.05)
        flip(folder, "blk.0.ffn_up.weight")  # it is in memory by now
        aside.rename(folder / LATE)
        return WorkerOptions(threads=1, warnings=("fetched",))

    async def main():
        with trio.fail_after(PATIENCE_S):
            async with trio.open_nursery() as nursery:
                engine = await WorkerEngine.spawn(
                    nursery, folder, manifest.spec, LAYERS, generation=1, log=print, fetch=fetch
                )
                await engine.aclose()
        return engine.info

    assert "fetched" in trio.run(main).warnings
