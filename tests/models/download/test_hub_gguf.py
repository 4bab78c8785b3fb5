"""Pulls of GGUF files from a hub that the test serves on loopback."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshd.errors import LocalError, ModelNotFound, ModelRefused, StoreFull
from meshd.models.download.huggingface.hub_choice import choose_gguf, gguf_models
from meshd.models.download.pull import PullHooks, PullOptions, pull
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.vocabulary import LayerRange
from tests.models.checkpoints import llama_plans, write_model
from tests.models.download.hub_server import COMMIT, Hub
from tests.models.download.small_files import met
from tests.models.gguf.parts import split
from tests.models.tiny_gguf import tiny_gguf
from tests.models.verified import verify_shard

pytest.importorskip("huggingface_hub")


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[Hub]:
    folder = tmp_path / "repository"
    folder.mkdir()
    (folder / "mmproj-F16.gguf").touch()
    tiny_gguf(folder / "some-Q4_K_M.gguf", kind="Q4_0")
    tiny_gguf(folder / "some-Q8_0.gguf", kind="Q8_0")
    with Hub(folder).running() as server:
        yield server


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    return ModelStore.under(tmp_path / "state")


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshd.models.download.huggingface.hub.ATTEMPTS", 1)
    monkeypatch.setattr("meshd.models.download.huggingface.hub.PAUSE_S", 0.0)


def digest_of(path: Path, folder: Path) -> str:
    """The digest that a file has when it is pulled from the disk."""
    return pull(str(path), ModelStore.under(folder), quantised=True).spec.digest


@pytest.mark.slow
@pytest.mark.parametrize("name", ["org/name", "hf.co/org/name", "https://huggingface.co/org/name", "org/name:latest"])
def test_the_usual_quantisation_is_taken_and_the_others_are_listed(hub: Hub, store: ModelStore, name: str) -> None:
    told: list[str] = []
    model = pull(name, store, hooks=PullHooks(warn=told.append), endpoint=hub.endpoint, quantised=True)
    assert (model.name, model.spec.dtype, model.manifest.revision) == ("org/name:Q4_K_M", "Q4_0", COMMIT)
    assert told == ["org/name:Q4_K_M is selected; there are also Q8_0"]
    assert not hub.fetched("some-Q8_0.gguf") + hub.fetched("mmproj-F16.gguf")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["org/name:q8_0", "hf.co/org/name:Q8_0", "org/name:some-Q8_0.gguf"])
def test_a_quantisation_is_chosen_by_name(hub: Hub, store: ModelStore, tmp_path: Path, name: str) -> None:
    model = pull(name, store, endpoint=hub.endpoint, quantised=True)
    assert (model.name, model.spec.dtype) == ("org/name:Q8_0", "Q8_0")
    assert model.spec.digest == digest_of(hub.folder / "some-Q8_0.gguf", tmp_path / "other")
    assert not any((store.root / "partial").iterdir())
    hub.asked.clear()
    assert pull(model.name, store, endpoint=hub.endpoint, quantised=True) == model
    assert hub.asked == []  # it is there and intact


def test_one_that_is_not_there_is_refused_with_those_that_are(hub: Hub, store: ModelStore) -> None:
    with pytest.raises(ModelNotFound, match="org/name has no 'Q5_K_M': it has Q4_K_M, Q8_0"):
        pull("org/name:Q5_K_M", store, endpoint=hub.endpoint, quantised=True)
    with pytest.raises(ModelNotFound, match="no model 'org/other'"):
        pull("org/other:Q8_0", store, endpoint=hub.endpoint, quantised=True)


def test_a_hub_that_does_not_answer_is_not_one_without_files(hub: Hub, store: ModelStore) -> None:
    hub.refuses = 503
    with pytest.raises(LocalError, match="503") as caught:
        pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    assert type(caught.value) is LocalError


@pytest.mark.slow
def test_an_architecture_is_refused_before_its_weights_come(hub: Hub, store: ModelStore) -> None:
    tiny_gguf(hub.folder / "some-Q8_0.gguf", "unheard-of", kind="Q8_0", layers=200)
    with pytest.raises(ModelRefused, match="architecture 'unheard-of' cannot be"):
        pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    assert len(hub.fetched("some-Q8_0.gguf")) == 1  # its beginning


@pytest.mark.slow
def test_without_llama_cpp_it_is_converted_until_that_is_installed(hub: Hub, store: ModelStore) -> None:
    converted = pull("org/name:Q8_0", store, endpoint=hub.endpoint)
    assert (converted.name, converted.spec.dtype) == ("org/name:Q8_0", "bf16")
    kept = pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    assert (kept.name, kept.spec.dtype) == ("org/name:Q8_0", "Q8_0")
    assert store.models() == [kept]
    tiny_gguf(hub.folder / "some-Q8_0.gguf", "gpt-oss", kind="Q8_0")
    store.remove("org/name:Q8_0")
    with pytest.raises(ModelRefused, match=r"'gpt-oss' cannot be converted .*llama.cpp runs it as it is.*\[gguf\]"):
        pull("org/name:Q8_0", store, endpoint=hub.endpoint)


def test_a_broken_download_goes_on_where_it_broke(hub: Hub, store: ModelStore, tmp_path: Path) -> None:
    wanted = digest_of(hub.folder / "some-Q8_0.gguf", tmp_path / "other")
    hub.cut = 1 << 19
    with pytest.raises(LocalError, match="pull again to resume"):
        pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    hub.cut = None
    assert pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True).spec.digest == wanted


@pytest.mark.slow
def test_a_gguf_comes_as_safely_as_a_checkpoint(
    hub: Hub, store: ModelStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Damaged bytes are thrown away; a hub that asks to wait is waited for; large files lie on another host."""
    slept: list[float] = []
    monkeypatch.setattr(
        "meshd.models.download.huggingface.hub.time", SimpleNamespace(sleep=slept.append, time=lambda: 1e9)
    )
    hub.damage = hub.storage = True
    with pytest.raises(LocalError, match="corrupted"):
        pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    hub.damage, hub.busy = False, [("Retry-After", "7")]
    whole = pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    assert whole.spec.digest == digest_of(hub.folder / "some-Q8_0.gguf", tmp_path / "other")
    device, hub.busy = met(whole, tmp_path / "device"), [("Retry-After", "8")]
    held = pull(whole.name, device, PullOptions(layers=LayerRange(0, 2)), endpoint=hub.endpoint, quantised=True)
    assert verify_shard(held.path, LayerRange(0, 2))
    assert slept == [7.0, 8.0]


@pytest.mark.slow
def test_a_disk_that_holds_a_model_once_is_enough(
    hub: Hub, store: ModelStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each byte goes straight to its place, also after a break."""
    source = hub.folder / "some-Q8_0.gguf"
    size, wanted = source.stat().st_size, digest_of(source, tmp_path / "other")
    most = 0

    def on_the_disk() -> int:
        files = [file.stat() for file in store.root.rglob("*") if file.is_file()]
        return 512 * sum({file.st_ino: file.st_blocks for file in files}.values())  # some have two names

    def require_space(_store: ModelStore, needed: int) -> None:
        if on_the_disk() + needed > 1.3 * size:
            raise StoreFull("the disk is full")

    def watch(stage: str, done: int, _total: int) -> None:
        nonlocal most
        most = max(most, on_the_disk())
        if stage == "download" and size // 2 < done < size and len(hub.fetched(source.name)) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("meshd.models.download.huggingface.hub_tensors._HEADER_BYTES", (1 << 15,))
    monkeypatch.setattr(ModelStore, "require_space", require_space)
    with pytest.raises(KeyboardInterrupt):
        pull("org/name:Q8_0", store, hooks=PullHooks(progress=watch), endpoint=hub.endpoint, quantised=True)
    model = pull("org/name:Q8_0", store, hooks=PullHooks(progress=watch), endpoint=hub.endpoint, quantised=True)
    assert (model.spec.digest, bool(verify_shard(model.path, model.spec.whole))) == (wanted, True)
    assert most < 1.3 * size
    assert int(str(hub.fetched(source.name)[-1]).removeprefix("bytes=").partition("-")[0]) > size // 2


def test_the_files_of_a_repository_are_named_as_people_name_them() -> None:
    parts = [f"Q8_0/big-Q8_0-0000{number}-of-00002.gguf" for number in (1, 2)]
    others = ["big.q5_k_m.gguf", "big-UD-Q4_K_XL.gguf", "small-F16.gguf", "large-F16.gguf"]
    models = gguf_models([*parts, *others, "imatrix.gguf", "README.md"])
    assert set(models) == {"Q8_0", "Q5_K_M", "UD-Q4_K_XL", "small-F16", "large-F16"}
    assert len(models["Q8_0"]) == 2
    assert choose_gguf(models, "", "x") == "UD-Q4_K_XL"
    assert choose_gguf(models, "large-f16.gguf", "x") == "large-F16"


def test_stored_models_are_found_by_the_hubs_name(hub: Hub, store: ModelStore) -> None:
    stored: StoredModel = pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    for given in ("org/name", "hf.co/org/name:q8_0", "name:Q8_0", "org/name:some-Q8_0.gguf"):
        assert store.get(given) == stored


# --- only some layers -------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_only_the_layers_that_are_needed_come(hub: Hub, store: ModelStore, tmp_path: Path) -> None:
    whole = pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    here = LayerRange(2, 4)
    device = met(whole, tmp_path / "device")
    hub.asked.clear()
    reports: list[tuple[str, int, int]] = []
    held = pull(
        whole.name,
        device,
        PullOptions(layers=here),
        hooks=PullHooks(progress=lambda *report: reports.append(report)),
        endpoint=hub.endpoint,
        quantised=True,
    )
    needed = sum(tensor.size_bytes for tensor in whole.open().tensors_of(here))
    assert [report for report in reports if report[0] == "download"][-1] == ("download", needed, needed)
    assert held.spec == whole.spec
    assert verify_shard(held.path, here)
    assert held.open().held() == (here,)
    again = pull(whole.name, device, endpoint=hub.endpoint, quantised=True)
    assert again.open().held() == (whole.spec.whole,)
    assert not any((device.root / "partial").iterdir())


@pytest.mark.slow
def test_layers_go_on_where_they_broke(
    hub: Hub, store: ModelStore, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    whole = pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    device = met(whole, tmp_path / "device")
    header = hub.cut = 1 << 15
    monkeypatch.setattr("meshd.models.download.huggingface.hub_tensors._HEADER_BYTES", (header,))
    begins: list[int] = []
    for _ in range(3):
        hub.asked.clear()
        with pytest.raises(LocalError, match="pull again to resume"):
            pull(whole.name, device, PullOptions(layers=LayerRange(2, 6)), endpoint=hub.endpoint, quantised=True)
        begins.append(int(str(hub.fetched("some-Q8_0.gguf")[-1]).removeprefix("bytes=").partition("-")[0]))
    assert all(earlier < later for earlier, later in pairwise(begins))
    hub.cut = None
    held = pull(whole.name, device, PullOptions(layers=LayerRange(2, 6)), endpoint=hub.endpoint, quantised=True)
    assert verify_shard(held.path, LayerRange(2, 6))


@pytest.mark.slow
def test_a_split_file_comes_whole_and_by_layers(hub: Hub, store: ModelStore, tmp_path: Path) -> None:
    wanted = digest_of(hub.folder / "some-Q8_0.gguf", tmp_path / "other")
    assert len(split(hub.folder / "some-Q8_0.gguf", hub.folder / "Q8_0", 20)) == 3
    (hub.folder / "some-Q8_0.gguf").unlink()
    whole = pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    assert whole.spec.digest == wanted
    device = met(whole, tmp_path / "device")
    held = pull(whole.name, device, PullOptions(layers=LayerRange(1, 5)), endpoint=hub.endpoint, quantised=True)
    assert verify_shard(held.path, LayerRange(1, 5))


@pytest.mark.slow
def test_bytes_of_another_file_are_refused(hub: Hub, store: ModelStore, tmp_path: Path) -> None:
    whole = pull("org/name:Q8_0", store, endpoint=hub.endpoint, quantised=True)
    device = met(whole, tmp_path / "device")
    tiny_gguf(hub.folder / "some-Q8_0.gguf", kind="Q8_0", seed=2)
    with pytest.raises(LocalError, match="arrived corrupted: its SHA-256 is not the manifest's; pull again"):
        pull(whole.name, device, PullOptions(layers=LayerRange(0, 1)), endpoint=hub.endpoint, quantised=True)
    tiny_gguf(hub.folder / "some-Q8_0.gguf", kind="Q4_0")
    with pytest.raises(ModelRefused, match="org/name has another 'blk"):
        pull(whole.name, device, PullOptions(layers=LayerRange(1, 2)), endpoint=hub.endpoint, quantised=True)


@pytest.mark.parametrize("files", [1, 3])
def test_layers_of_a_safetensors_checkpoint_come_alone_too(
    hub: Hub, store: ModelStore, tmp_path: Path, files: int
) -> None:
    write_model(hub.folder, llama_plans(), files=files)
    whole = pull("org/name", store, endpoint=hub.endpoint)
    device = met(whole, tmp_path / "device")
    held = pull("org/name", device, PullOptions(layers=LayerRange(1, 3)), endpoint=hub.endpoint)
    assert held.open().held() == (LayerRange(1, 3),)
    assert verify_shard(held.path, LayerRange(1, 3))
