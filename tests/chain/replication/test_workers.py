"""Real workers of models with recurrent layers or sliding windows: state comes from the disk, from a peer and from a standby."""

from contextlib import asynccontextmanager
from dataclasses import replace
from random import Random

import gguf
import pytest
import trio

pytest.importorskip("llama_cpp")

from meshd.chain.prefix_cache import disk_cache
from meshd.chain.prefix_cache.disk_cache import DiskCache
from meshd.chain.request import GenerationRequest
from meshd.inference.engine import Sampling
from meshd.models.formats.manifest import read_manifest
from meshd.vocabulary import MB, LayerRange
from tests.chain.replication.agents import LENGTHS, REUSED, session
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


@pytest.fixture
def wide_windows(monkeypatch):
    """A window lies in several files."""
    add = gguf.GGUFWriter.add_sliding_window
    monkeypatch.setattr(gguf.GGUFWriter, "add_sliding_window", lambda writer, _span: add(writer, 200))
    monkeypatch.setattr(disk_cache, "PIECE_BYTES", 50_000)
    monkeypatch.setattr(disk_cache, "SPAN_BYTES", 200_000)


@asynccontextmanager
async def with_disks(folder, ranges, size):
    """Yield a room, and a function that asks it and waits for the disks and the copies."""
    disks = [DiskCache(folder.parent / f"{n}", size, tenants=tuple, mesh=str) for n in range(len(ranges))]

    def is_busy():
        senders = [copies.sender for copies in room.copies]
        is_copying = any(each._replicated or any(one.is_urgent for one in each._cached) for each in senders)
        return is_copying or any(disk._waiting for disk in disks)

    async def ask(request):
        with trio.fail_after(PATIENCE_S):
            answered = await room.ask(request)
            await until(lambda: not is_busy())
        return answered

    async with worker_room(folder, read_manifest(folder).spec, ranges, disks=disks) as room:
        for engine, disk in zip(room.engines, disks, strict=True):
            engine._info = replace(engine.info, layer_ms_64=10_000.0)
            with trio.fail_after(PATIENCE_S):
                await until(lambda disk=disk: disk._noted.statistics().tasks_waiting)
        yield room, ask


@pytest.mark.slow
@pytest.mark.usefixtures("wide_windows")
@pytest.mark.parametrize("lengths", [LENGTHS[:1], pytest.param(LENGTHS, marks=pytest.mark.soak)], ids=["one", "all"])
@pytest.mark.parametrize("architecture", ["qwen35", "gemma3", pytest.param("llama", marks=pytest.mark.soak)])
def test_an_agents_instructions_are_read_once_whatever_dies_or_restarts(tmp_path, architecture, lengths):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", architecture, layers=8), tmp_path / "m")
    front, back = LayerRange(0, 4), LayerRange(4, 8)

    async def reusing(ask, length, number):
        same = length - length % 190
        got = await ask(replace(session(length, same, number), sampling=REQUEST.sampling))
        assert got.finished.cached_tokens >= (REUSED * same if number else 0), (length, number)
        return got.choices

    async def main():
        async with with_disks(folder, [front, back, back], None) as (room, ask):
            for length in lengths:
                await reusing(ask, length, 0)
                await reusing(ask, length, 1)
            room.kill(room.nodes[1])
            after_death = [await reusing(ask, length, 2) for length in lengths]
        async with with_disks(folder, [front, back], None) as (room, ask):
            assert [await reusing(ask, length, 2) for length in lengths] == after_death
            last = session(lengths[0], lengths[0] - lengths[0] % 190, 2)
            cold = await ask(replace(last, sampling=REQUEST.sampling, marks=(), tenant="cold"))
            assert (cold.choices, cold.finished.cached_tokens) == (after_death[0], 0)

    trio.run(main)


@pytest.mark.slow
@pytest.mark.usefixtures("wide_windows")
def test_windows_come_from_the_disk_at_every_length_and_where_sessions_were_seen_to_part(tmp_path):
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", "gemma3"), tmp_path / "m")
    prompts = [tuple(Random(length).choices(range(3, 90), k=length)) for length in range(640, 1000, 57)]
    requests = [replace(REQUEST, prompt=prompt, max_tokens=2, answers=()) for prompt in prompts]
    *earlier, third = (replace(session(1300, 600, number), sampling=REQUEST.sampling) for number in range(3))

    async def main():
        async with with_disks(folder, [LayerRange(0, 6)], 64 * MB) as (_, ask):
            truths = [await ask(request) for request in (*requests, *earlier)]
        async with with_disks(folder, [LayerRange(0, 6)], 64 * MB) as (_, ask):
            for request, truth in zip(requests, truths, strict=False):
                got = await ask(request)
                assert got.choices == truth.choices
                assert got.finished.cached_tokens >= len(request.prompt) - 64
            got = await ask(third)
            assert got.finished.cached_tokens == 576
            assert got.choices == (await ask(replace(third, tenant="cold"))).choices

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
