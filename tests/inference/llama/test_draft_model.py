"""A real worker as a draft model: it follows an answer through right and wrong guesses."""

from dataclasses import replace

import numpy as np
import pytest
import trio

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.chain.drafts.drafter import ATTENTION_SINK_TOKENS, BeginLine, LocalDrafter, left_out
from meshd.chain.drafts.model_drafts import DraftModel
from meshd.chain.request import GenerationRequest
from meshd.chain.steps import pack_ids
from meshd.errors import EngineFailed, MeshdError
from meshd.inference.engine import Run, Sampling
from meshd.inference.supervisor import compute
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.inference.worker.decoding.sampling import draw
from meshd.models.formats.manifest import read_manifest
from meshd.models.sizes.kv_budget import kv_bytes_for
from tests.models.tiny_gguf import served_logits, stored, tiny_gguf

pytestmark = pytest.mark.gguf

PROMPT = np.random.default_rng(3).integers(3, 250, 20).tolist()
CONTEXT = 192


@pytest.mark.slow
@pytest.mark.parametrize("is_colocated", [False, True])
def test_guesses_are_what_the_model_says_after_the_final_ids_or_the_most_recent_ones(tmp_path, is_colocated):
    source = tiny_gguf(tmp_path / "tiny.gguf")
    folder = stored(source, tmp_path / "m")
    spec = replace(read_manifest(folder).spec, context=CONTEXT)
    options = WorkerOptions(threads=1, kv_bytes=kv_bytes_for(spec, spec.whole, CONTEXT))

    async def main():
        async with trio.open_nursery() as nursery:
            engine = await WorkerEngine.spawn(
                nursery, folder, spec, spec.whole, generation=0, log=print, options=options
            )
            host = engine
            if is_colocated:
                with pytest.raises(MeshdError):
                    await host.host(tmp_path / "absent", spec, options)
                engine = await host.host(folder, spec, options)
                own = Run("s", spec.whole, 0, len(PROMPT), 1, len(PROMPT), pack_ids(PROMPT), sampling=Sampling())
                before = (await compute(host, own)).choices
            woken, ids = trio.Semaphore(0), list(PROMPT)
            drafter = LocalDrafter(engine, spec.vocab_size)
            drafts = DraftModel(nursery).begin(GenerationRequest(tuple(PROMPT), 20), woken.release, {"own": drafter})
            for right in (3, 1, 0):
                with trio.fail_after(60):
                    while not (guess := drafts.propose(ids, (), 3)):
                        await woken.acquire()
                logits = served_logits(source, [*ids, *guess[:-1]], prompt=len(PROMPT))
                assert list(guess) == logits[-3:].argmax(-1).tolist()
                ids += [*guess[:right], 7]
            drafts.close()
            await follows_a_long_text(source, drafter)
            await engine.aclose()
            if is_colocated:
                with pytest.raises(EngineFailed, match="not loaded"):
                    await compute(engine, own)
                assert (await compute(host, own)).choices == before
                await host.aclose()
                assert not host.has_crashed
            nursery.cancel_scope.cancel()

    trio.run(main)


async def follows_a_long_text(source, drafter):
    text, sampling = np.random.default_rng(4).integers(3, 250, 580).tolist(), Sampling(temperature=50.0, seed=3)
    line = drafter.line(BeginLine("", 574, sampling))
    for keep, end in ((0, 574), *((at, at + 1) for at in range(574, 580))):
        await line.change(keep, text[keep:end])
        read = text[:ATTENTION_SINK_TOKENS] + text[ATTENTION_SINK_TOKENS + left_out(end, CONTEXT) : end]
        (drawn,) = draw(served_logits(source, read, prompt=len(read))[-1:], end, sampling)
        assert (await line.guess()).token == drawn.token
