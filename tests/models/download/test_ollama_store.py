"""Ollama's layouts, its Modelfiles and its dialect of GGUF."""

import json
import shutil
from dataclasses import replace

import pytest
from gguf import GGUFWriter
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import ModelRefused
from meshd.models import catalog
from meshd.models.download.ollama_store import ollama_models
from meshd.models.download.other_stores import find_elsewhere
from meshd.models.download.pull import PullHooks, pull
from meshd.models.presets import NO_PRESET, Example, Parameters, Preset
from meshd.models.sources import gguf_file
from tests.models.download.other_programs import blob, gguf, give_ollama, home, hub, manifest, preset_of, put, store
from tests.models.tiny_gguf import tiny_gguf

__all__ = ["gguf", "home", "hub", "store"]
V2 = "manifests-v2/ollama.com/library"
JSON = st.recursive(
    st.none() | st.booleans() | st.floats(allow_nan=False) | st.integers() | st.text(max_size=3),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["role", "content", "stop", "seed", "top_k", "x"]), inner, max_size=3)
    ),
    max_leaves=5,
)


def give_list(root, name, **children):
    """A list of manifests, by their runners, behind a link."""
    entries = [
        {"digest": blob(root, child).name.replace("-", ":"), "runner": runner} for runner, child in children.items()
    ]
    link = root / V2 / name / "latest"
    link.parent.mkdir(parents=True)
    link.symlink_to(blob(root, json.dumps({"schemaVersion": 2, "manifests": entries}).encode()))


def test_the_present_layout_wins_over_the_former(home):
    root = home / "ollama"
    give_ollama(root, "poet", b"former")
    present = give_ollama(root, "poet", b"present", "manifests-v2/ollama.com")
    assert find_elsewhere("poet", quantised=True).path == present


def test_of_a_list_the_best_manifest_is_taken_whose_files_are_here(home):
    root = home / "ollama"
    mlx = json.dumps({"layers": [{"mediaType": "application/vnd.ollama.image.tensor"}]}).encode()
    give_list(root, "poet", mlx=mlx, ggml=manifest(root, b"ggml"), llamacpp=manifest(root, b"llama.cpp"))
    assert find_elsewhere("poet", quantised=True).path.read_bytes() == b"llama.cpp"
    blob(root, b"llama.cpp").unlink()
    assert find_elsewhere("poet", quantised=True).path.read_bytes() == b"ggml"
    blob(root, b"ggml").unlink()
    assert find_elsewhere("poet", quantised=True) is None


def test_a_modelfile_is_taken_and_each_part_that_is_left_out_is_named(home, store, gguf):
    params = {"temperature": 0.25, "stop": ["### User:"], "num_predict": -1, "repeat_penalty": 1.1}
    params |= {"mirostat": 2, "top_p": 7}
    messages = [{"role": "user", "content": "Tide?"}, {"role": "assistant", "content": "High.", "images": ["x"]}]
    layers = {"system": b"\xef\xbb\xbfYou guide\r\nships.", "params": params, "messages": messages}
    give_ollama(
        home / "ollama", "guide", gguf.read_bytes(), template=b"{{ .Prompt }}", adapter=b"a", new=b"n", **layers
    )
    give_ollama(home / "ollama", "plain", gguf.read_bytes(), license=b"MIT")
    said = []
    guide = pull("guide", store, hooks=PullHooks(warn=said.append), quantised=True)
    for part in (
        "TEMPLATE",
        "ADAPTER",
        "'new'",
        "PARAMETER mirostat",
        "top_p (its value is out",
        "images of a MESSAGE",
    ):
        assert part in said[-1]
    assert pull("plain", store, hooks=PullHooks(warn=said.append), quantised=True).spec.digest == guide.spec.digest
    assert "copied from Ollama" in said[-1]
    examples = (Example("user", "Tide?"), Example("assistant", "High."))
    parameters = Parameters(temperature=0.25, stop=["### User:"], repetition_penalty=1.1)
    assert preset_of(store, "guide") == Preset("You guide\nships.", examples, parameters)
    assert preset_of(store, "plain") == NO_PRESET


@pytest.mark.slow
@given(params=JSON, messages=JSON)
def test_any_modelfile_is_read_or_refused(tmp_path_factory, params, messages):
    root = tmp_path_factory.getbasetemp() / "any-modelfile"
    give_ollama(root, "any", b"GGUF", params=params, messages=messages)
    try:
        preset, _ = ollama_models(root)["any"].preset()
    except ModelRefused as error:
        assert "Modelfile" in error.message  # noqa: PT017
    else:
        assert len(preset.messages) == len(messages or ())


@pytest.fixture
def dialect(tmp_path, monkeypatch):
    """A file with a key of Ollama's converter."""

    def add_base(writer, base):
        writer.add_float32(f"{writer.arch}.rope.global.freq_base", base)

    with monkeypatch.context() as patch:
        patch.setattr(GGUFWriter, "add_rope_freq_base", add_base)
        return tiny_gguf(tmp_path / "dialect.gguf", layers=1)


@pytest.mark.parametrize("why", ["rope.global.freq_base", "no chat template"])
def test_for_a_name_of_the_catalog_a_worse_file_is_passed_over(home, hub, store, gguf, *, dialect, why, monkeypatch):
    row = replace(catalog.listed("gemma3"), repository="org/name", quantisation="Q8_0")
    monkeypatch.setattr(catalog, "CATALOG", (row,))
    shutil.copy(gguf, hub.folder)
    worse = dialect if "rope" in why else tiny_gguf(dialect, layers=1, template="")
    give_ollama(home / "ollama", "gemma3", worse.read_bytes())
    said = []
    assert pull("gemma3", store, hooks=PullHooks(warn=said.append), quantised=True).name == "org/name:Q8_0"
    assert why in said[1]


def test_the_dialect_is_refused_under_any_name_and_from_anywhere(home, hub, store, dialect):
    give_ollama(home / "ollama", "mine", dialect.read_bytes())
    put(hub.folder / "name-Q8_0.gguf", dialect.read_bytes())
    for typed in ("mine", str(dialect), "org/name:Q8_0"):
        with pytest.raises(ModelRefused, match="Ollama's own dialect"):
            pull(typed, store, quantised=True)


def test_one_that_an_earlier_version_has_stored_is_named(home, store, dialect, monkeypatch):
    give_ollama(home / "ollama", "mine", dialect.read_bytes())
    with monkeypatch.context() as earlier:
        earlier.setattr(gguf_file, "ollama_mark", lambda *_: "")
        model = pull("mine", store, quantised=True)
    said = []
    assert pull("mine", store, hooks=PullHooks(warn=said.append), quantised=True) == model
    assert "answers worse than it should" in said[0]
