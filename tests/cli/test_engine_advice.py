"""What a pull says, and when, if the model's engine is missing."""

import json

import pytest

from meshd.cli import run
from meshd.cli.pulling import engine_advice, pull
from meshd.inference.engines import EngineKind
from meshd.models.download.huggingface.hub_search import HubModel
from meshd.models.sources.hub import HubSource
from tests.models.checkpoints import write_model
from tests.models.download.hub_server import Hub


@pytest.fixture
def installed(monkeypatch):
    choices = {"gguf"}
    monkeypatch.setattr(EngineKind, "installed", property(lambda kind: kind.choice in choices))
    return choices


@pytest.mark.slow
def test_the_lack_of_torch_is_said_before_the_weights_are_fetched(installed, tmp_path, monkeypatch):
    said = []
    with Hub(write_model(tmp_path / "repository")).running() as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)
        monkeypatch.setattr(pull, "warn", lambda text: said.append((text, hub.fetched("model.safetensors"))))
        assert run(["pull", "org/name", "--state-dir", str(tmp_path / "state")]) == 0
    ((advice, fetched),) = [each for each in said if "needs torch" in each[0]]
    assert advice.endswith("`meshd pull org/name --quantize Q4_K_M`")
    assert "Ctrl-C" in advice
    assert fetched == []
    assert "qspec" not in str(said)


@pytest.mark.parametrize(
    ("place", "command"),
    [
        ("ibm-granite/granite-3.3-2b-instruct", "meshd pull ibm-granite/granite-3.3-2b-instruct-GGUF:Q4_K_M"),
        ("org/Rare-1B", "meshd pull other/org_Rare-1B-GGUF"),
        ("org/Unknown", "meshd search unknown"),
    ],
)
def test_a_gguf_of_the_same_model_is_named(installed, place, command, tmp_path, monkeypatch):
    found = [HubModel("other/Rare-1B-tuned-GGUF"), HubModel("other/org_Rare-1B-GGUF")]
    monkeypatch.setattr(engine_advice, "search_hub", lambda _: found)
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "granitemoe"}))
    source = HubSource(place, place)
    assert engine_advice.engine_advice(source, tmp_path).endswith(f": `{command}`")
    installed.add("torch")
    assert engine_advice.engine_advice(source, tmp_path) == ""


@pytest.mark.parametrize("form", [{"tag": "Q8_0"}, {"mixture": "Q8_0"}])
def test_a_gguf_asks_for_llama_cpp(installed, form, tmp_path):
    source = HubSource("org/name:Q8_0", "org/name", **form)
    assert engine_advice.engine_advice(source, tmp_path) == ""
    installed.clear()
    assert "`meshd install gguf`" in engine_advice.engine_advice(source, tmp_path)
