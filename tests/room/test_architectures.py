"""Every architecture for which llama.cpp's own test writes a model is served as docs/architectures.md says."""

from __future__ import annotations

import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import LocalRoom  # after the check for the extra
from meshd.models.store import ModelStore
from tests.docs.architectures import documented, verdict_of
from tests.inference.llama.exactness import assert_exact
from tests.inference.tokenizers_on_disk import CHATML
from tests.models.library_ggufs import library_ggufs
from tests.models.tiny_gguf import tiny_gguf, whole_logits
from tests.rooms import PATIENCE_S, meshd, streamed

pytestmark = pytest.mark.gguf

VERDICTS = documented()
SERVED = [name for name, verdict in VERDICTS.items() if verdict != "refused"]
INEXACT = ("grok", "minimax-m3", "plamo2")  # as the page says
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
    assert ("runs only whole" in pulled.stderr) == (not cut)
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
    logits = whole_logits(source, IDS + seen.tokens[:-1], prompt=len(IDS))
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
def test_it_is_refused_or_gives_the_librarys_logits(sources, tmp_path, name):
    store = ModelStore.under(tmp_path)
    assert verdict_of(sources[name], store) == VERDICTS[name]
    for source in sources[name] if name in SERVED else ():
        assert_exact(source, store.get(source.stem).path, tolerance=1e-4 if name in INEXACT else 0.0)


@pytest.mark.soak
@pytest.mark.daemon
@pytest.mark.parametrize("name", SERVED)
def test_it_survives_a_kill(sources, tmp_path, name):
    survives_a_kill(sources[name][-1], tmp_path)
