"""Real workers with too little KV: streams wait or give their state up, and every bit of their answers stays the same."""

import random
from dataclasses import replace

import pytest
import trio

from meshd.chain.request import GenerationRequest
from meshd.inference.engine import Sampling
from meshd.models.formats.manifest import read_manifest
from meshd.models.formats.spec import open_folder, read_spec
from meshd.models.sizes.kv_budget import kv_bytes_for
from meshd.vocabulary import LayerRange
from tests.chain.worker_room import OPTIONS, worker_room

TOKENS = 768  # of KV at the first stage


def crowd(folder, spec, *, swaps=False):
    ranges = LayerRange(0, spec.num_layers // 2), LayerRange(spec.num_layers // 2, spec.num_layers)
    options = replace(OPTIONS, kv_bytes=kv_bytes_for(spec, ranges[0], TOKENS))

    def request(seed, prompt, answer):
        ids = tuple(random.Random(seed).choices(range(3, 90), k=prompt))
        return GenerationRequest(ids, answer, Sampling(temperature=1.0, seed=seed, logprobs=1))

    async def main():
        async with worker_room(folder, spec, ranges, options, copies=swaps) as room:
            assert TOKENS <= room.engines[0].info.kv_tokens < 1.01 * TOKENS
            # Two fit as they begin, and not after they have grown.
            requests, together = [request(seed % 2, 70 + seed % 2, 262) for seed in range(8)], {}

            async def ask(number):
                together[number] = await room.ask(requests[number])

            async with trio.open_nursery() as nursery:
                for number in range(8):
                    nursery.start_soon(ask, number)
            alone = [(await room.ask(replace(each, tenant="cold"))).choices for each in requests[:2]]
            assert [together[number].choices for number in range(8)] == alone * 4
            recoveries = [one for each in together.values() for one in each.finished.recoveries]
            assert any(one.replayed_tokens > 256 for one in recoveries) != swaps
            assert any(one.copied_tokens > 256 for one in recoveries) == swaps
            assert len((await room.ask(request(9, TOKENS - 300, 300))).choices) == 300

    trio.run(main)


@pytest.mark.gguf
@pytest.mark.soak
@pytest.mark.parametrize("swaps", [False, True])
def test_eight_streams_finish_on_llama_cpp(tmp_path, swaps):
    pytest.importorskip("llama_cpp")
    from tests.models.tiny_gguf import stored, tiny_gguf

    folder = stored(tiny_gguf(tmp_path / "tiny.gguf"), tmp_path / "m")
    crowd(folder, read_manifest(folder).spec, swaps=swaps)


@pytest.mark.torch
@pytest.mark.soak
@pytest.mark.parametrize("swaps", [False, True])
def test_eight_streams_finish_on_torch(tmp_path, swaps):
    torch = pytest.importorskip("torch")
    from tests.inference.stage.checkpoints import reference

    reference("llama", tmp_path, torch.bfloat16, max_position_embeddings=1024)
    crowd(tmp_path, read_spec(open_folder(tmp_path), "tiny", "d"), swaps=swaps)
