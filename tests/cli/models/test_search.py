"""``meshd search`` and ``meshd show``, with a hub on loopback."""

import json

import pytest

from meshd.api.room.model_cards import ModelCard
from meshd.cli import run
from meshd.hosting.reports.hive import Hive
from meshd.inference.engines import EngineKind
from meshd.inference.text.text import TemplateFacts
from meshd.inference.text.tool_formats import HERMES
from meshd.models.download.huggingface import hub_search
from meshd.models.download.pull import pull
from meshd.models.storage.store import ModelStore
from tests.cli.models.search_hub import hub
from tests.models.checkpoints import write_model
from tests.models.download.other_programs import give_ollama
from tests.models.tiny_gguf import tiny_gguf

__all__ = ["hub"]


@pytest.fixture
def meshd(hub, tmp_path, monkeypatch, capsys):
    settings = {"MESHD_STATE_DIR": tmp_path / "state", "MESHD_CAPACITY_MB": "4GB", "MESHD_URL": "", "MESHD_HTTP": ":0"}
    for name, value in {**settings, "HOME": tmp_path, "OLLAMA_MODELS": tmp_path / "ollama"}.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(EngineKind, "installed", property(lambda _: True))

    def meshd(*words, status=0):
        ended, said = run(list(words)), capsys.readouterr()
        assert ended == status, said.err
        return json.loads(said.out) if "--json" in words else said

    return meshd


def test_search_says_what_fits_of_the_device_the_catalog_and_the_hub(meshd, hub, tmp_path):
    give_ollama(tmp_path / "ollama", "qwen-of-mine", b"GGUF")
    found = {row["name"]: (row["source"], row["runs"]) for row in meshd("search", "Qwen", "--json")}
    assert next(iter(found.items())) == ("qwen-of-mine", ("Ollama", True))
    assert (found["qwen3.5:4b"], found["qwen3.6:27b"]) == (("catalog", True), ("catalog", False))
    assert {name: runs for name, (source, runs) in found.items() if source == "hub"} == {
        "org/qwen-small-GGUF:Q4_K_M": True,
        "org/qwen-large-GGUF:Q4_K_M": False,
        "org/qwen-bare": None,
    }
    assert "search=Qwen" in hub.asked[-1]
    assert "GB short" in meshd("search", "qwen").out


def test_search_tells_the_kinds_of_other_programs_models_and_leaves_out_those_for_speech(meshd, tmp_path, monkeypatch):
    monkeypatch.setenv("HF_HUB_CACHE", str(tmp_path / "cache"))
    give_ollama(tmp_path / "ollama", "eyes", b"GGUF", projector=b"GGUF too")
    kinds = {"chats": "LlamaForCausalLM", "hears": "WhisperForConditionalGeneration", "embeds": "BertModel"}
    for name, kind in {**kinds, "ranks": "BertForSequenceClassification"}.items():
        folder = write_model(tmp_path / f"cache/models--my--{name}/snapshots/1")
        (folder / "config.json").write_text(json.dumps({"architectures": [kind], "id2label": {"0": "score"}}))
    (tmp_path / "cache/models--my--embeds/snapshots/1/modules.json").write_text("[]")
    found = {row["name"]: row["capabilities"] for row in meshd("search", "--json") if row["source"] != "catalog"}
    assert found == {
        "eyes": ["completion", "vision"],
        "my/chats": ["completion"],
        "my/embeds": ["embedding"],
        "my/ranks": ["rerank"],
    }
    assert meshd("show", "my/embeds", "--json")["engine"] == "llama"


def test_every_word_must_match_a_name_or_a_capability(meshd, hub):
    hub.search = []
    assert [row["name"] for row in meshd("search", "Llama-3.2", "1B", "--json")] == ["llama3.2:1b"]
    assert all("embedding" in row["capabilities"] for row in meshd("search", "qwen", "embedding", "--json"))
    assert "no model matches" in meshd("search", "nothing-like-it").out


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["has not answered", "does not answer as", "refuses: 404", "offline"])
def test_a_hub_that_was_not_searched_is_named(meshd, hub, monkeypatch, cause):
    hub.search = None if "404" in cause else {"a": "web page"}
    if cause == "has not answered":
        monkeypatch.setattr(hub_search, "LIMIT_S", 0.1)
        hub.answers.clear()
    monkeypatch.setenv("MESHD_OFFLINE", str(cause == "offline"))
    said = meshd("search", "gemma3")
    assert "gemma3:4b" in said.out
    assert "Hugging Face was not searched" in said.err
    assert "Hugging Face was not searched" in meshd("search", "nothing-like-it", status=1).err
    assert cause in said.err or cause == "has not answered"  # the client's own timeout may come first


def test_show_knows_the_catalog_without_the_hub(meshd, hub):
    facts = meshd("show", "llama3.1", "--json")
    assert (facts["name"], facts["context_length"], facts["license"]) == ("llama3.1", 131072, "llama3.1")
    assert (facts["capabilities"], facts["draft"], facts["tried"]) == (["completion", "tools"], "llama3.2:1b", False)
    assert "not tested" in meshd("show", "nomic-embed-text").out
    assert meshd("show", "sentence-transformers/all-MiniLM-L6-v2", "--json")["context_length"] == 256
    assert "vision" in meshd("show", "HuggingFaceTB/SmolVLM-256M-Instruct", "--json")["capabilities"]
    assert not hub.asked


def test_show_asks_the_hub_for_other_models(meshd):
    facts = meshd("show", "org/one", "--json")
    assert [facts[key] for key in ("name", "size_mb", "context_length", "license")] == [
        "org/one:Q4_K_M",
        500,
        4096,
        "mit",
    ]
    assert meshd("show", "hf.co/org/one:q8_0", "--json")["size_mb"] == 900
    assert "has no model" in meshd("show", "org/other", status=1).err


@pytest.mark.slow
def test_show_reads_the_files_on_this_device(meshd, tmp_path):
    give_ollama(tmp_path / "ollama", "mine", tiny_gguf(tmp_path / "m.gguf", layers=2).read_bytes())
    theirs = meshd("show", "mine", "--json")
    model = pull("mine", ModelStore.under(tmp_path / "state"), quantised=True)
    ours = meshd("show", "mine", "--json")
    assert (theirs["source"], ours["source"], ours["digest"]) == ("Ollama", "this device", model.spec.digest)
    assert theirs["context_length"] == ours["context_length"] == model.spec.context


def test_a_size_in_the_catalog_includes_the_projector(meshd, hub):
    found = {row["name"]: row for row in meshd("search", "qwen2.5vl", "--json")}["qwen2.5vl:3b"]
    assert found["size_mb"] == meshd("show", "qwen2.5vl:3b", "--json")["size_mb"] == pytest.approx(3.27e9 / 2**20, 0.01)


@pytest.mark.parametrize("template", [TemplateFacts(), TemplateFacts(thinks=True), TemplateFacts(fault="it has none")])
def test_show_lists_the_capabilities_that_the_api_lists(meshd, template, tmp_path, monkeypatch):
    model = pull(str(write_model(tmp_path / "mine")), ModelStore.under(tmp_path / "state"))
    monkeypatch.setattr("meshd.inference.text.trial.try_chat", lambda _: template)
    card = ModelCard(Hive(model.name, model.spec.digest, 1, (), (), (), ()), 0, template=template)
    assert meshd("show", model.name, "--json")["capabilities"] == card.shown()["capabilities"]


@pytest.mark.parametrize("tools", [None, HERMES])
def test_show_says_which_tools_meshd_only_describes(meshd, tools, tmp_path, monkeypatch):
    model = pull(str(write_model(tmp_path / "mine")), ModelStore.under(tmp_path / "state"))
    monkeypatch.setattr("meshd.inference.text.trial.try_chat", lambda _: TemplateFacts(tools=tools))
    assert ("tools (emulated in the prompt)" in meshd("show", model.name).out) == (tools is None)
