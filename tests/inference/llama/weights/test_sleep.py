"""A real worker that runs from the disk: it sleeps without its libraries, takes copies meanwhile, and goes on from them."""

import sys
from pathlib import Path

import numpy as np
import pytest
import trio

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.errors import EngineFailed, NeedRows, RangeNotHeld
from meshd.inference.engine import BeginCopy, Export, Restore, Run, StorePiece
from meshd.inference.supervisor import compute
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.inference.worker.sleep import _are_finite
from meshd.models.formats.manifest import read_manifest
from meshd.planning.spare_memory import KvGrant
from meshd.vocabulary import MB, LayerRange
from tests.inference.llama.weights.damage import IDS, PROMPT, flip
from tests.models.tiny_gguf import stored, tiny_gguf

pytestmark = pytest.mark.gguf

LAYERS = LayerRange(0, 3)


def run(start, end):
    return Run("s", LAYERS, start, end - start, 1, PROMPT, IDS[start:end].astype("<i4").tobytes())


async def until(condition):
    while not condition():
        await trio.sleep(0.05)


def has_libraries(engine):
    return "libggml" in Path(f"/proc/{engine.pid}/maps").read_text()


async def copy(engine, to, start, end):
    exported = await engine.export(Export("s", LAYERS, LAYERS, start, end, MB))
    assert await to.store(StorePiece("s", LAYERS, start, exported.piece)) == end


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
def test_it_takes_over_from_a_copy_that_arrived_before_and_during_its_sleep(tmp_path):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf"), tmp_path / "m")
    spec = read_manifest(folder).spec

    async def spawn(nursery, **more):
        options = WorkerOptions(threads=1, kv_bytes=32 * MB, **more)
        return await WorkerEngine.spawn(nursery, folder, spec, LAYERS, generation=1, log=print, options=options)

    async def main(nursery):
        holder = await spawn(nursery)
        await compute(holder, run(0, PROMPT))
        spare = await spawn(nursery, disk_bytes_per_s=1e9)
        assert (spare.info.arith, spare.info.layout) == (holder.info.arith, holder.info.layout)
        await spare.begin_copy(BeginCopy("s", LAYERS))
        await copy(holder, spare, 0, 40)

        await until(lambda: not has_libraries(spare))
        await copy(holder, spare, 40, PROMPT)
        with pytest.raises(RangeNotHeld):
            await spare.begin_copy(BeginCopy("t", LayerRange(2, 4)))
        with pytest.raises(NeedRows):
            await spare.export(Export("s", LAYERS, LAYERS, 0, 1, MB))
        await holder.begin_copy(BeginCopy("back", LAYERS))
        passed_on = await spare.export(Export("back", LAYERS, LAYERS, 0, PROMPT, MB, "s"))
        assert await holder.store(StorePiece("back", LAYERS, 0, passed_on.piece)) == passed_on.end > 0
        awake_tokens = spare.info.kv_tokens
        spare.resize_kv(32 * MB)
        await spare.resized()
        assert spare.info.kv_tokens == awake_tokens
        assert not has_libraries(spare)

        spare.limit_caches(KvGrant(0, 0))
        spare.on_wants_memory(lambda: spare.limit_caches(KvGrant(0, MB // 4, spares_serve=True)))
        assert await spare.restore(Restore("s", LAYERS, "s", 0, PROMPT, PROMPT, 0)) == PROMPT
        assert spare.health().wants_memory
        assert spare.health().spill_bytes
        step = run(PROMPT, PROMPT + 1)
        assert (await compute(spare, step)).rows == (await compute(holder, step)).rows

        spare.limit_caches(KvGrant(0, 0, spares_serve=True))  # no weight stays in memory
        flip(folder, "blk.2.ffn_down.weight")
        with pytest.raises(EngineFailed, match=r"damaged on this disk, in blk\.2\.ffn_down"):
            await compute(spare, run(PROMPT + 1, PROMPT + 2))
        await holder.aclose()

    async def limited():
        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                await main(nursery)

    trio.run(limited)


@pytest.mark.parametrize(("kind", "exponent"), [(np.float16, 0x7C), (np.float32, 0x7F)])
@pytest.mark.parametrize("value", [0.0, -65504.0, 1e-7, np.inf, -np.inf, np.nan])
def test_a_sleeper_finds_what_is_not_finite_without_numpy(kind, exponent, value):
    values = np.array([1.0, value], kind)
    assert _are_finite([b"", memoryview(values.tobytes())], values.itemsize, exponent) == np.isfinite(value)
