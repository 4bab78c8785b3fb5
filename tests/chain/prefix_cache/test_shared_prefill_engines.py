"""Real workers share a prefill with every kind of KV, and no bit of an answer changes."""

from dataclasses import replace
from random import Random

import pytest
import trio

from meshd.chain.entry import session
from meshd.chain.prefix_cache import thresholds
from meshd.chain.prefix_cache.disk_cache import DiskCache
from meshd.chain.request import GenerationRequest
from meshd.inference.engine import Sampling
from meshd.models.formats.manifest import read_manifest
from meshd.vocabulary import LayerRange
from tests.chain.worker_room import worker_room

DOCUMENT = tuple(Random(1).choices(range(3, 90), k=540))
RANGES = (LayerRange(0, 4), LayerRange(4, 6))


@pytest.mark.slow
@pytest.mark.gguf
@pytest.mark.parametrize(("architecture", "reused"), [("gemma3", 540), ("qwen35", 512)])
def test_followers_begin_at_a_fork_far_from_the_leaders_end(tmp_path, monkeypatch, architecture, reused):
    pytest.importorskip("llama_cpp")
    from tests.models.tiny_gguf import stored, tiny_gguf

    monkeypatch.setattr(thresholds, "SHARE_S", 0.0)
    monkeypatch.setattr(session, "MAX_PREFILL_PAUSE_S", 30.0)
    folder = stored(tiny_gguf(tmp_path / "tiny.gguf", architecture), tmp_path / "m")
    leader, *followers = (
        GenerationRequest((*DOCUMENT, *(token,) * length), 3, Sampling(logprobs=3))
        for token, length in [(5, 700), (6, 9), (7, 70)]
    )

    async def follow(room, request):
        warm = await room.ask(request)
        cold = await room.ask(replace(request, tenant=f"cold {len(request.prompt)}"))
        assert warm.choices == cold.choices
        assert (warm.finished.cached_tokens, cold.finished.cached_tokens) == (reused, 0)

    async def main():
        off = [DiskCache(tmp_path / str(each.start), 0, tenants=tuple, mesh=str) for each in RANGES]
        async with (
            worker_room(folder, read_manifest(folder).spec, RANGES, disks=off) as room,
            trio.open_nursery() as nursery,
        ):
            for request in followers:
                nursery.start_soon(follow, room, request)
            await room.ask(leader)

    trio.run(main)
