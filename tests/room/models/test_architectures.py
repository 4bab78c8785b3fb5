"""Every architecture for which llama.cpp's own test writes a model is served as docs/supported-models.md says."""

from __future__ import annotations

from functools import partial
from random import Random

import pytest
import trio

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.chain.request import GenerationRequest
from meshd.cli.local_room import LocalRoom
from meshd.election.admission.expectations import recorded_model
from meshd.election.admission.self_check import VerifyingLoader  # after the check for the extra
from meshd.inference.engine import Sampling
from meshd.inference.worker.client import WorkerEngine, WorkerOptions
from meshd.inference.worker.record_qspec import record
from meshd.models.download.pull import PullHooks, pull
from meshd.models.gguf.architectures import QUIRKS
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange
from tests.chain.worker_room import WorkerRoom
from tests.docs.architectures import documented, verdict_of
from tests.inference.llama.exactness import assert_exact
from tests.inference.text.tokenizers_on_disk import CHATML
from tests.inference.worker.forked_worker import ForkedChild
from tests.models.library_ggufs import library_ggufs
from tests.models.tiny_gguf import served_logits, tiny_gguf
from tests.rooms import PATIENCE_S, meshd, streamed

pytestmark = pytest.mark.gguf

VERDICTS = documented()
SERVED = [name for name, verdict in VERDICTS.items() if verdict != "refused"]
# The library sums DeepSeek V4's attention in a part for each thread, which meshd avoids (`cell_lists.py`).
INEXACT = [name for name, quirks in QUIRKS.items() if quirks.inexact]
TOLERANCES = dict.fromkeys(INEXACT, 1e-4) | {"deepseek4": 1e-6}
GREEDY = Sampling(temperature=0.0)
IDS = [5, 6, 7, 8, 9] * 2


@pytest.fixture(scope="module")
def sources(tmp_path_factory):
    return library_ggufs(tmp_path_factory.mktemp("architectures"))


def survives_a_kill(source, state):
    """The last stage dies, or the only one. The entry holds the first layers, or none."""
    pulled = meshd("pull", str(source), "--state-dir", str(state))
    assert pulled.returncode == 0, pulled.stderr
    (model,) = ModelStore.under(state).models()
    count, cut = model.spec.num_layers, model.spec.boundaries(model.stride)[-2]
    assert ("cannot be sharded" in pulled.stderr) == (not cut)
    with LocalRoom(model.name, store=state / "models", common=["--threads", "1"]) as room:
        room.add("n1", *(("--layers", f"0..{cut}", "--capacity-mb", "600") if cut else ("--capacity-mb", "0")))
        room.store = None
        for name, start in (("n2", cut), ("n3", 0)):
            room.add(name, "--layers", f"{start}..{count}", "--capacity-mb", "600")
        room.wait(nodes=3, replicas=2, timeout_s=PATIENCE_S)
        with room.client("n1") as client:
            how = {"tokens": IDS, "max_tokens": 240, "route": ["n1", "n2"] if cut else ["n2"]}
            seen = streamed(client, prompt=None, **how, strike=lambda _names: room.kill("n2"), after=2)
            chat = {"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 4}
            assert client.post("/v1/chat/completions", chat)["choices"]
    logits = served_logits(source, IDS + seen.tokens[:-1], prompt=len(IDS))
    assert seen.tokens == logits[len(IDS) - 1 :].argmax(-1).tolist()
    assert [(lost["to"], lost["exact"]) for lost in seen.final["recoveries"]] == [("n3", True)]


@pytest.mark.daemon
def test_a_model_that_runs_only_whole_has_replicas_and_survives_a_kill(tmp_path):
    survives_a_kill(tiny_gguf(tmp_path / "tiny.gguf", "gemma4", shared_kv=3, template=CHATML), tmp_path)


@pytest.mark.soak
def test_the_page_names_them_all_and_nine_in_ten_are_served(sources):
    assert sorted(VERDICTS) == sorted(sources)
    assert len(SERVED) >= 0.9 * len(sources)


@pytest.mark.soak
@pytest.mark.parametrize("name", VERDICTS)
def test_an_architecture_is_refused_or_gives_the_librarys_logits(sources, tmp_path, name):
    store = ModelStore.under(tmp_path)
    assert verdict_of(sources[name], store) == VERDICTS[name]
    for source in sources[name] if name in SERVED else ():
        assert_exact(source, store.get(source.stem).path, tolerance=TOLERANCES.get(name, 0.0))


@pytest.mark.soak
@pytest.mark.daemon
@pytest.mark.parametrize("name", ["deepseek2", "llama4", "mamba2", "nemotron_h"])
def test_each_kind_of_cache_survives_the_kill_of_a_daemon(sources, tmp_path, name):
    survives_a_kill(sources[name][-1], tmp_path)


@pytest.mark.soak
@pytest.mark.parametrize("name", SERVED)
def test_an_architecture_is_proven_and_gives_the_librarys_tokens_through_a_kill(sources, tmp_path, monkeypatch, name):
    """The pull, the workers, their probes and the chain are real. The nodes share this process, which is faster."""
    monkeypatch.setattr("meshd.inference.worker.client.Child", ForkedChild)
    monkeypatch.setattr("meshd.system.device.cores", lambda **_: 1)  # further threads would only wait for each other
    source = sources[name][-1]
    model = pull(str(source), ModelStore.under(tmp_path), hooks=PullHooks(record=record), quantised=True)
    spec, cut = model.spec, model.spec.boundaries(model.stride)[-2]
    first = [LayerRange(0, cut)] if cut else []

    async def expected(_digest):
        return recorded_model(model.qspec, spec)

    async def spawn(nursery, layers, generation, _progress):
        options = WorkerOptions(threads=1, cuts=(cut,) if cut and layers == spec.whole else ())
        return await WorkerEngine.spawn(
            nursery, model.path, spec, layers, generation=generation, log=print, options=options
        )

    async def main():
        async with trio.open_nursery() as nursery:
            load = VerifyingLoader(
                partial(spawn, nursery), "0" * 32, expected, enabled=True, rng=Random(1), log=pytest.fail
            )
            engines = [
                await load(layers, 1, lambda *_: None)
                for layers in (spec.whole, *first, LayerRange(cut, spec.num_layers))
            ]
            room = WorkerRoom(spec, engines, nursery)
            await room.start()
            replica, *route = room.nodes
            request = GenerationRequest(tuple(IDS), 24, GREEDY, pinned=tuple(route))
            victims = route[-1:]
            answer = await room.ask(request, lambda count: count >= 4 and victims and room.kill(victims.pop()))
            assert [(lost.to_node, lost.exact) for lost in answer.finished.recoveries] == [(replica, True)]
            assert any("may change tokens" in each for each in engines[0].info.warnings) == (name in INEXACT)
            for engine in engines:
                await engine.aclose()
            nursery.cancel_scope.cancel()
        return [choice.token for choice in answer.choices]

    tokens = trio.run(main)
    assert len(tokens) == 24
    assert tokens == served_logits(source, IDS + tokens[:-1], prompt=len(IDS))[len(IDS) - 1 :].argmax(-1).tolist()
