"""A real worker as a draft model: it follows an answer through right and wrong guesses."""

import numpy as np
import pytest
import trio

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.chain.model_drafts import DraftModel
from meshd.chain.request import GenerationRequest
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.models.manifest import read_manifest
from tests.models.tiny_gguf import stored, tiny_gguf, whole_logits

pytestmark = pytest.mark.gguf

PROMPT = np.random.default_rng(3).integers(3, 250, 20).tolist()


def test_its_guesses_are_what_the_model_says_after_the_final_ids(tmp_path):
    source = tiny_gguf(tmp_path / "tiny.gguf")
    folder = stored(source, tmp_path / "m")
    spec = read_manifest(folder).spec

    async def main():
        async with trio.open_nursery() as nursery:
            engine = await WorkerEngine.spawn(
                nursery, folder, spec, spec.whole, generation=0, log=print, options=WorkerOptions(threads=1)
            )
            woken, ids = trio.Semaphore(0), list(PROMPT)
            drafts = DraftModel(engine, nursery, spec.vocab_size)(GenerationRequest(tuple(PROMPT), 20), woken.release)
            for right in (3, 1, 0):
                with trio.fail_after(60):
                    while not (guess := drafts.propose(ids, (), 3)):
                        await woken.acquire()
                logits = whole_logits(source, [*ids, *guess[:-1]], prompt=len(PROMPT))
                assert list(guess) == logits[-3:].argmax(-1).tolist()
                ids += [*guess[:right], 7]
            drafts.close()
            await engine.aclose()
            nursery.cancel_scope.cancel()

    trio.run(main)
