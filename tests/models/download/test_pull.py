from __future__ import annotations

import json
from pathlib import Path

import pytest

from meshd.errors import CallerError, ModelRefused, StoreFull, UsageError
from meshd.inference.text.worker.tokenizer import open_text
from meshd.models.download.pull import PullHooks, PullOptions, pull
from meshd.models.sources.table import recognise
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import LayerRange
from tests.models.checkpoints import CONFIG, HIDDEN, llama_plans, plan, write_model
from tests.models.storage.leftovers import abandoned_folder
from tests.models.verified import verify_shard


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    return ModelStore.under(tmp_path / "state")


def record(folder: Path) -> None:
    (folder / "qspec.safetensors").write_bytes(b"recorded")


def leftovers(store: ModelStore) -> list[str]:
    return [entry.name for entry in store.root.iterdir() if entry.name.startswith(("new-", "old-", "m-"))]


@pytest.mark.parametrize("files", [1, 4])
def test_a_folder_is_copied_checked_and_named_after_itself(tmp_path: Path, store: ModelStore, files: int) -> None:
    folder = write_model(tmp_path / "My model!", files=files)
    (folder / "pytorch_model.bin").write_bytes(b"\x80\x02")
    (folder / "modeling_x.py").write_text("raise SystemExit")
    (folder / "sub").mkdir()
    stages: list[str] = []
    model = pull(str(folder), store, hooks=PullHooks(progress=lambda stage, *_: stages.append(stage), record=record))
    assert model.name == "My-model"
    assert list(dict.fromkeys(stages)) == ["copy", "hash", "check"]
    held = {entry.name for entry in model.path.iterdir()}
    assert not held & {"pytorch_model.bin", "modeling_x.py", "sub"}
    assert model.qspec.read_bytes() == b"recorded"
    assert verify_shard(model.path, model.spec.whole)
    assert (model.path / "config.json").read_bytes() == (folder / "config.json").read_bytes()


def test_pulling_again_takes_the_newer_one(tmp_path: Path, store: ModelStore) -> None:
    folder = write_model(tmp_path / "m")
    first = pull(str(folder), store)
    assert pull(str(folder), store) == first
    (folder / "config.json").write_text(json.dumps({**CONFIG, "rope_theta": 5.0}))
    second = pull(str(folder), store)
    assert second.spec.digest != first.spec.digest
    assert store.digests() == {"m": second.spec.digest, f"m-{first.spec.digest[:8]}": first.spec.digest}
    assert set(leftovers(store)) == {first.path.name, second.path.name}


def test_running_a_folder_that_was_pulled_reads_no_weights(tmp_path: Path, store: ModelStore) -> None:
    folder = str(write_model(tmp_path / "m"))
    pulled = pull(folder, store, hooks=PullHooks(record=record))
    stages: list[str] = []
    hooks = PullHooks(progress=lambda stage, *_: stages.append(stage), record=record)
    assert (pull(folder, store, PullOptions(reuse=True), hooks=hooks), stages) == (pulled, [])
    (pulled.path / "model.safetensors").unlink()
    assert verify_shard(pull(folder, store, PullOptions(reuse=True)).path, pulled.spec.whole)


def test_a_recorded_qspec_outlives_a_second_pull(tmp_path: Path, store: ModelStore) -> None:
    folder = write_model(tmp_path / "m")
    pull(str(folder), store, hooks=PullHooks(record=record))
    assert pull(str(folder), store).qspec.read_bytes() == b"recorded"


def test_a_model_with_a_missing_file_serves_its_other_layers(tmp_path: Path, store: ModelStore) -> None:
    folder = write_model(tmp_path / "m", files=4)
    (folder / "model-00003-of-00004.safetensors").unlink()
    model = pull(str(folder), store, hooks=PullHooks(record=record))
    assert model.manifest.missing_files == ("model-00003-of-00004.safetensors",)
    assert not model.qspec.exists()
    assert verify_shard(model.path, LayerRange(0, 2))
    with pytest.raises(ModelRefused, match="layer 2"):
        verify_shard(model.path, LayerRange(2, 4))


def test_a_model_with_a_damaged_file_is_not_taken_for_one_that_was_left_out(tmp_path: Path, store: ModelStore) -> None:
    folder = write_model(tmp_path / "m", files=4)
    (folder / "model-00003-of-00004.safetensors").write_bytes(b"")
    with pytest.raises(ModelRefused, match=r"model-00003-of-00004\.safetensors is not"):
        pull(str(folder), store, hooks=PullHooks(record=record))
    assert store.models() == []


def test_a_pull_removes_what_a_crashed_one_left(tmp_path: Path, store: ModelStore) -> None:
    left = abandoned_folder(store.root)
    pull(str(write_model(tmp_path / "m")), store)
    assert not left.exists()


def test_a_record_that_fails_installs_nothing(tmp_path: Path, store: ModelStore) -> None:
    def fail(folder: Path) -> None:
        assert (folder / "meshd-manifest.json").is_file()
        raise StoreFull("no room for the qspec")

    with pytest.raises(StoreFull):
        pull(str(write_model(tmp_path / "m")), store, hooks=PullHooks(record=fail))
    assert store.models() == []
    assert leftovers(store) == []


@pytest.mark.parametrize("bits", [b"\x80\x7f", b"\xc0\x7f", b"\x80\xff"])
def test_weights_that_are_not_finite_are_refused(tmp_path: Path, store: ModelStore, bits: bytes) -> None:
    name = "model.layers.1.mlp.weight"
    plans = [*llama_plans(), plan(name, (HIDDEN,), data=b"\0\0" * (HIDDEN - 1) + bits)]
    with pytest.raises(ModelRefused, match=r"model\.safetensors: tensor 'model\.layers\.1\.mlp\.weight'"):
        pull(str(write_model(tmp_path / "m", plans)), store)
    assert leftovers(store) == []


def test_remote_code_and_pickles_are_refused(tmp_path: Path, store: ModelStore) -> None:
    with pytest.raises(ModelRefused, match="auto_map"):
        pull(str(write_model(tmp_path / "m", config={**CONFIG, "auto_map": {"AutoConfig": "x.X"}})), store)
    folder = write_model(tmp_path / "n")
    (folder / "model.safetensors").rename(folder / "pytorch_model.bin")
    with pytest.raises(ModelRefused, match="only safetensors"):
        pull(str(folder), store)


def test_what_a_name_means(tmp_path: Path) -> None:
    assert recognise("smollm2-135m").place == "HuggingFaceTB/SmolLM2-135M-Instruct"
    assert recognise("org/name").KIND == "hub"
    found = recognise("org/Name@refs/pr/1")
    assert (found.KIND, found.name, found.revision) == ("hub", "org/Name", "refs/pr/1")
    folder = write_model(tmp_path / "m")
    assert recognise(str(folder)).KIND == "folder"
    (tmp_path / "X.Q4_1.gguf").touch()
    found = recognise(str(tmp_path / "X.Q4_1.gguf"))
    assert (found.KIND, found.name) == ("gguf", "X.Q4_1")
    (tmp_path / "big-Q8_0-00002-of-00003.gguf").touch()
    assert recognise(str(tmp_path / "big-Q8_0-00002-of-00003.gguf")).name == "big-Q8_0"


@pytest.mark.parametrize(
    "name",
    [
        "",
        "..",
        ".",
        "name",
        "a/../../b",
        "/etc/nothing",
        "a\\b",
        "a%2f..%2fb",
        "a" * 300,
        "a\0b",
        "x.gguf",
        "org/name@int8",
        "hash:8",
    ],
)
def test_other_names_are_wrong_usage(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.chdir(tmp_path)
    if name in (".", ".."):
        with pytest.raises(ModelRefused, match=r"config\.json"):
            pull(name, ModelStore.under(tmp_path / "s"))
    else:
        with pytest.raises(UsageError):
            recognise(name)


def test_what_is_wrong_with_a_name_is_told() -> None:
    for name, why in (("/etc/nothing", "no such folder"), ("org/name@int8", "pull org/name, and start with --model")):
        with pytest.raises(UsageError, match=why):
            recognise(name)


def test_a_gguf_without_its_ending_gets_a_name(tmp_path: Path) -> None:
    blob = tmp_path / "sha256-0a"
    blob.write_bytes(b"GGUF")
    with pytest.raises(UsageError, match=rf"ln -s {blob} NAME\.gguf"):
        recognise(str(blob))


# --- folders as people have them --------------------------------------------------------------------------------------


def digest_of(folder: Path, store: ModelStore) -> str:
    return pull(str(folder), store).spec.digest


def test_weights_without_an_index_are_found(tmp_path: Path, store: ModelStore) -> None:
    wanted = digest_of(write_model(tmp_path / "plain"), store)
    parts = write_model(tmp_path / "parts", files=3)
    (parts / "model.safetensors.index.json").unlink()
    (parts / "consolidated.safetensors").write_bytes(b"the same in its makers' own format")
    assert digest_of(parts, store) == wanted
    for name in ("consolidated", "model.fp16", "pytorch_model", "weights"):
        folder = write_model(tmp_path / name)
        (folder / "model.safetensors").rename(folder / f"{name}.safetensors")
        (folder / "adapter_model.safetensors").write_bytes(b"not of the model")
        assert digest_of(folder, store) == wanted
        assert verify_shard(store.get(name).path, LayerRange(0, 4))


def test_what_is_no_whole_checkpoint_is_refused_by_name(tmp_path: Path, store: ModelStore) -> None:
    parts = write_model(tmp_path / "parts", files=3)
    (parts / "model.safetensors.index.json").unlink()
    (parts / "model-00002-of-00003.safetensors").unlink()
    with pytest.raises(ModelRefused, match=r"has 2 of the 3 parts of model-00001-of-00003\.safetensors, and no"):
        pull(str(parts), store)
    two = write_model(tmp_path / "two")
    (two / "model.safetensors").rename(two / "model.fp16.safetensors")
    (two / "model.fp32.safetensors").write_bytes((two / "model.fp16.safetensors").read_bytes())
    with pytest.raises(ModelRefused, match=r"leave one of model\.fp16\.safetensors, model\.fp32\.safetensors"):
        pull(str(two), store)


def test_what_cannot_be_served_is_refused_before_it_is_copied(tmp_path: Path, store: ModelStore) -> None:
    native = [plan(item.name.replace("self_attn.q_proj", "attention.wq"), item.shape) for item in llama_plans()]
    packed = [*llama_plans(), plan("model.layers.0.mlp.weight", (HIDDEN, HIDDEN), dtype="U32")]
    mlx = {**CONFIG, "quantization": {"group_size": 64, "bits": 4}}
    for number, (plans, config, said) in enumerate(
        [
            (llama_plans(), mlx, "quantised (MLX, 4 bits)"),
            (packed, CONFIG, "is U32"),
            (native, CONFIG, "makers' own format"),
        ]
    ):
        stages: list[str] = []
        with pytest.raises(ModelRefused) as refused:
            pull(
                str(write_model(tmp_path / str(number), plans, config)),
                store,
                hooks=PullHooks(progress=lambda stage, *_, seen=stages: seen.append(stage)),
            )
        assert said in refused.value.message
        assert not stages


@pytest.mark.parametrize(
    ("file", "said"),
    [
        ("some.gguf", "GGUF files only.*some\\.gguf"),
        ("adapter_config.json", "an adapter"),
        ("params.json", "makers' own format"),
        ("model.safetensors", r"config\.json is missing from"),
    ],
)
def test_a_folder_without_a_config_is_refused_by_what_it_has(
    tmp_path: Path, store: ModelStore, file: str, said: str
) -> None:
    (tmp_path / "m").mkdir()
    (tmp_path / "m" / file).touch()
    with pytest.raises(ModelRefused, match=said):
        pull(str(tmp_path / "m"), store)


@pytest.mark.parametrize("given", ["snapshots/" + "ab" * 20, "."])
def test_a_folder_of_the_hubs_cache_is_called_as_on_the_hub(tmp_path: Path, store: ModelStore, given: str) -> None:
    cache = tmp_path / "models--org--Some-Model"
    blobs = write_model(cache / "blobs")
    for commit in ("ab" * 20, "cd" * 20):
        snapshot = cache / "snapshots" / commit
        snapshot.mkdir(parents=True)
        for file in blobs.iterdir():
            (snapshot / file.name).symlink_to(file)
    (cache / "refs").mkdir()
    (cache / "refs/main").write_text("ab" * 20)
    model = pull(str(cache / given), store)
    assert model.name == "org/Some-Model"
    assert not (model.path / "config.json").is_symlink()
    assert recognise(str(cache)).place.endswith("ab" * 20)


# --- tokenizers -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("content", "why"), [(b"{}", "tokenizer.json: "), (None, "no tokenizer.json, no vocab.json with merges.txt")]
)
def test_a_folder_whose_tokenizer_cannot_be_read_is_taken_after_a_warning(
    tmp_path: Path, store: ModelStore, content: bytes | None, why: str
) -> None:
    folder = write_model(tmp_path / "m")
    (folder / "tokenizer.json").unlink()
    if content is not None:
        (folder / "tokenizer.json").write_bytes(content)
    happened: list[str] = []
    stored = pull(
        str(folder), store, hooks=PullHooks(progress=lambda stage, *_: happened.append(stage), warn=happened.append)
    )
    assert "token ids only, no text" in happened[0]
    assert why in happened[0]
    assert "copy" in happened[1:]
    with pytest.raises(CallerError, match="send token ids"):
        open_text(stored.path).encode("a")


def test_a_tokenizer_that_was_damaged_later_is_refused(tmp_path: Path, store: ModelStore) -> None:
    path = pull(str(write_model(tmp_path / "m")), store).path
    (path / "tokenizer.json").write_text("{}")
    with pytest.raises(ModelRefused, match=r"tokenizer\.json cannot be used"):
        open_text(path)
