"""Model names as people type them."""

from __future__ import annotations

import os
from pathlib import Path
from unittest import mock

import pytest

from meshd.cli import run
from meshd.directory import Directory
from meshd.election.service import LastRange
from meshd.errors import ModelNotFound, UsageError
from meshd.hosting.replica.last_range import write_last_range
from meshd.models.download.pull import pull
from meshd.models.names import find_model
from meshd.models.sources.table import recognise
from meshd.models.storage.store import ModelStore
from meshd.system.state_folder import ADDRESS_FILE, StateFolder
from tests.api.rig import Rig, member, served
from tests.fakes.chain import N1
from tests.models.checkpoints import CONFIG, write_model

KNOWN = ["smollm2-135m", "smollm2-135m@int8", "Qwen/Qwen3-0.6B", "My-Model", "one/Same", "two/Same"]
KNOWN += ["org/Big:Q8_0", "org/Big:Q4_K_M"]


@pytest.mark.parametrize(
    ("given", "meant"),
    [
        ("smollm2-135m", "smollm2-135m"),
        ("SmolLM2-135M", "smollm2-135m"),
        ("SMOLLM2-135M@INT8", "smollm2-135m@int8"),
        ("HuggingFaceTB/SmolLM2-135M-Instruct", "smollm2-135m"),
        ("smollm2-135m-instruct@int8", "smollm2-135m@int8"),
        ("qwen3-0.6b", "Qwen/Qwen3-0.6B"),
        ("anybody/my-model", "My-Model"),
        ("other/Qwen3-0.6B", None),
        ("same", None),
        ("smollm2-135m@bf16", None),
        ("", None),
        ("org/Big", "org/Big:Q4_K_M"),
        ("hf.co/org/big:q8_0", "org/Big:Q8_0"),
        ("org/big:latest", "org/Big:Q4_K_M"),
        ("big:Big-Q8_0.gguf", "org/Big:Q8_0"),
        ("https://huggingface.co/org/Big/blob/main/Big-Q8_0.gguf", "org/Big:Q8_0"),
        ("org/big:q5_k_m", None),
    ],
)
def test_a_typed_name_means_a_known_one(given: str, meant: str | None) -> None:
    assert find_model(given, KNOWN) == meant


def test_the_name_that_is_there_is_meant_first() -> None:
    both = ["smollm2-135m", "HuggingFaceTB/SmolLM2-135M-Instruct"]
    assert [find_model(name, both) for name in both] == both


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    store = ModelStore.under(tmp_path / "state")
    pull(str(write_model(tmp_path / "My-Model")), store)
    return store


def test_the_store_finds_a_model_by_a_typed_name(store: ModelStore) -> None:
    assert store.get("my-model").name == "My-Model"
    assert store.get("org/My-Model@INT8").name == "My-Model@int8"
    with pytest.raises(ModelNotFound, match="; did you mean My-Model"):
        store.get("my-modle")
    with pytest.raises(ModelNotFound, match="; did you mean My-Model"):
        store.remove("my-modle")
    with pytest.raises(ModelNotFound, match="'meshd pull other' fetches it"):
        store.get("other")


def test_commands_take_a_typed_name(tmp_path: Path, store: ModelStore, capsys: pytest.CaptureFixture[str]) -> None:
    state = str(tmp_path / "state")
    assert run(["rm", "my-modle", "--state-dir", state]) == 1
    assert "did you mean My-Model?" in capsys.readouterr().err
    assert run(["rm", "MY-MODEL", "--state-dir", state]) == 0
    assert "removed My-Model: " in capsys.readouterr().out
    assert store.models() == []


@pytest.mark.parametrize("dtype", ["", "@int8"])
def test_removing_a_model_that_is_served_warns(
    tmp_path: Path, store: ModelStore, capsys: pytest.CaptureFixture[str], dtype: str
) -> None:
    state = tmp_path / "state"
    spec = store.get(f"My-Model{dtype}").spec
    write_last_range(state, spec.digest, LastRange(spec.whole))
    with StateFolder(state):
        assert run(["rm", "My-Model", "--state-dir", str(state)]) == 0
    said = capsys.readouterr()
    assert "removed My-Model: " in said.out
    assert f"this device's node (process {os.getpid()}) serves My-Model" in said.err


@pytest.mark.parametrize("serves", [True, False])
def test_a_node_that_answers_is_asked_what_it_serves(
    tmp_path: Path, store: ModelStore, capsys: pytest.CaptureFixture[str], serves: bool
) -> None:
    state, spec = tmp_path / "state", store.get("My-Model").spec
    write_last_range(state, spec.digest, LastRange(spec.whole))
    own = member(N1, "n1", (0, 1), model=spec.name, digest=spec.digest)
    with StateFolder(state), served(Rig(spec=spec, directory=Directory(N1).replace([own])) if serves else Rig()) as url:
        (state / ADDRESS_FILE).write_text(f"{os.getpid()} 1 {url.removeprefix('http://')}")
        assert run(["rm", "My-Model", "--state-dir", str(state)]) == 0
    assert ("serves My-Model" in capsys.readouterr().err) == serves


def test_a_typing_error_is_told_when_a_model_is_pulled(store: ModelStore) -> None:
    assert recognise("SmolLM2-135M").name == "smollm2-135m"
    for given, near in (("smolm2-135m", "smollm2-135m"), ("my-modle", "My-Model")):
        with pytest.raises(UsageError, match=rf"did you mean {near}\?"):
            pull(given, store)


def test_a_name_is_not_suggested_as_its_own_correction() -> None:
    with pytest.raises(UsageError, match="cannot be pulled") as refusal:
        recognise("second", known=["second"])
    assert "did you mean" not in refusal.value.message


def test_names_in_any_script_stay_apart(tmp_path: Path, store: ModelStore) -> None:
    typed = ["诗人-Q4_K_M", "律师-Q4_K_M", "поэт", "modèle", "modéle"]
    pulled = [
        pull(str(write_model(tmp_path / name, config={**CONFIG, "edition": i})), store) for i, name in enumerate(typed)
    ]
    assert [store.get(name).spec.digest for name in typed] == [model.spec.digest for model in pulled]
    assert store.get("ПОЭТ:latest").name == pulled[2].name
    assert store.get("mode\u0300le").name == pulled[3].name  # as macOS spells it


@pytest.mark.slow
def test_a_replacement_is_told_and_served_files_stay_until_they_are_released(
    tmp_path: Path, store: ModelStore, capsys: pytest.CaptureFixture[str]
) -> None:
    former = store.get("My-Model")
    store.retain(former.path)
    with mock.patch("meshd.cli.pulling.pull.can_record", return_value=False):
        newer = write_model(tmp_path / "new/My-Model", config={**CONFIG, "edition": 2})
        assert run(["pull", str(newer), "--models-dir", str(store.root)]) == 0
    assert f"replaces the former My-Model ({former.spec.digest[:8]})" in capsys.readouterr().err
    (kept,) = (name for name in store.names() if name.startswith("My-Model-"))
    assert store.get(kept).path == former.path
    store.give_up(kept, former.spec.digest)  # as when the room is found to have it
    store.sweep()
    assert store.get("My-Model").path != former.path
    assert former.open().held() == (former.spec.whole,)
    store.release(former.path)
    assert not former.path.exists()


def test_commands_use_the_models_dir_of_the_settings(
    tmp_path: Path, store: ModelStore, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "meshd.toml").write_text(f"models_dir = '{store.root}'", encoding="utf-8")
    assert run(["models", "--state-dir", str(tmp_path)]) == 0
    assert "My-Model" in capsys.readouterr().out
