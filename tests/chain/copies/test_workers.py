"""Real workers of models with recurrent layers or sliding windows: state comes from the disk, from a peer and from a standby."""

from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random

import pytest
import trio

pytest.importorskip("llama_cpp")

from meshd.chain.copies.disk_cache import DiskCache
from meshd.chain.request import GenerationRequest
from meshd.inference.engine import Sampling
from meshd.models.formats.manifest import read_manifest
from meshd.vocabulary import MB
from tests.chain.worker_room import worker_room
from tests.models.tiny_gguf import stored, tiny_gguf
from tests.rooms import PATIENCE_S

pytestmark = pytest.mark.gguf

PROMPT = tuple(Random(1).choices(range(3, 90), k=700))
REQUEST = GenerationRequest(PROMPT, 12, Sampling(temperature=1.0, seed=1, logprobs=1))


@asynccontextmanager
async def started(folder, nodes):
    """Only the first node has a disk. The engines claim to be slow, so that loading and fetching pay,
    and so that they wait for each other on a busy machine.
    """
    spec = read_manifest(folder).spec
    disks = [DiskCache(folder.parent / f"{n}", 0 if n else 64 * MB, tenants=tuple, mesh=str) for n in range(nodes)]
    async with worker_room(folder, spec, [spec.whole] * nodes, disks=disks) as room:
        for engine in room.engines:
            engine._info = replace(engine.info, layer_ms_64=10_000.0)
        with trio.fail_after(PATIENCE_S):
            yield room, disks[0]


async def until(condition):
    while not condition():
        await trio.sleep(0.02)


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["qwen35", "gemma3"])
def test_a_peer_fetches_what_a_restarted_node_has_on_its_disk(tmp_path, architecture):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", architecture), tmp_path / "m")

    async def main():
        async with started(folder, 1) as (room, disk):
            truth = (await room.ask(REQUEST)).choices
            ends = 2 if room.engines[0].info.snapshot_bytes else 1
            await until(lambda: sum(file.span.end >= 640 for file in disk._files) >= ends)
        async with started(folder, 2) as (room, disk):
            await until(lambda: disk._files)
            got = await room.ask(replace(REQUEST, pinned=(room.nodes[1],)))
            assert got.choices == truth
            assert got.finished.cached_tokens == room.copies[1].counters["fetched_tokens"] >= 640

    trio.run(main)


@pytest.mark.soak
def test_a_standby_takes_over_far_behind_the_window(tmp_path):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", "gpt-oss", tied=False), tmp_path / "m")

    async def main():
        async with started(folder, 2) as (room, _):
            request, alive = replace(REQUEST, max_tokens=500, pinned=(room.nodes[1],)), [room.nodes[1]]

            def kill_once_copied(count):
                if alive and count > 300 and room.copies[1].behind < 100:
                    room.kill(alive.pop())

            struck = await room.ask(request, kill_once_copied)
            (recovery,) = struck.finished.recoveries
            assert recovery.replayed_tokens <= 128
            assert struck.choices == (await room.ask(replace(request, tenant="cold", pinned=room.nodes[:1]))).choices

    trio.run(main)
