"""Pulls from a hub that the test serves on loopback: the real protocol, without the network."""

from __future__ import annotations

import json
import socket
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest
from huggingface_hub import close_session

from meshd.errors import LocalError, ModelNotFound, ModelRefused
from meshd.models.download.pull import PullHooks, pull
from meshd.models.storage.store import ModelStore
from tests.fakes.certificates import serve_tls
from tests.models.checkpoints import CONFIG, llama_plans, plan, write_model
from tests.models.download.hub_server import COMMIT, Hub
from tests.models.tokenizer.legacy_files import sentencepiece

pytest.importorskip("huggingface_hub")
BIG = 3 << 20


@pytest.fixture
def hub(tmp_path: Path) -> Iterator[Hub]:
    plans = [*llama_plans(), plan("model.layers.0.big.weight", (BIG // 2,))]
    with Hub(write_model(tmp_path / "repository", plans)).running() as server:
        yield server


@pytest.fixture
def store(tmp_path: Path) -> ModelStore:
    return ModelStore.under(tmp_path / "state")


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    """A pull gives up at the first break, so that the next one has something to go on from."""
    monkeypatch.setattr("meshd.models.download.huggingface.hub.ATTEMPTS", 1)
    monkeypatch.setattr("meshd.models.download.huggingface.hub.PAUSE_S", 0.0)


def test_a_model_comes_from_the_hub(hub: Hub, store: ModelStore, monkeypatch: pytest.MonkeyPatch) -> None:
    (hub.folder / "pytorch_model.bin").write_bytes(b"\x80\x02")
    (hub.folder / "modeling.py").write_text("raise SystemExit")
    monkeypatch.setenv("HF_ENDPOINT", hub.endpoint + "/")
    seen: list[tuple[str, int, int]] = []
    model = pull("org/name", store, hooks=PullHooks(progress=lambda *report: seen.append(report)))
    assert model.name == "org/name"
    assert (model.path / "model.safetensors").read_bytes() == (hub.folder / "model.safetensors").read_bytes()
    assert not hub.fetched("pytorch_model.bin") + hub.fetched("modeling.py")
    size = (hub.folder / "model.safetensors").stat().st_size
    assert [report for report in seen if report[0] == "download"][-1] == ("download", size, size)
    assert not any((store.root / "partial").iterdir())
    asked = len(hub.asked)
    assert pull("org/name", store) == model  # it is there and intact: the hub is not asked again
    assert len(hub.asked) == asked


def test_a_broken_download_goes_on_where_it_broke(hub: Hub, store: ModelStore) -> None:
    hub.cut = 1 << 20
    for _ in range(2):
        with pytest.raises(LocalError, match="pull again to resume"):
            pull("org/name", store, endpoint=hub.endpoint)
    assert store.models() == []
    hub.cut = None
    model = pull("org/name", ModelStore(store.root), endpoint=hub.endpoint)
    whole = (hub.folder / "model.safetensors").read_bytes()
    assert (model.path / "model.safetensors").read_bytes() == whole
    assert hub.fetched("model.safetensors") == [None, f"bytes={1 << 20}-", f"bytes={2 << 20}-"]
    assert len(hub.fetched("tokenizer.json")) == 1  # what was whole is not fetched twice


def test_a_pull_survives_breaks_as_long_as_bytes_come(
    hub: Hub, store: ModelStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshd.models.download.huggingface.hub.ATTEMPTS", 2)
    hub.cut = 1 << 20
    model = pull("org/name", store, endpoint=hub.endpoint)
    assert (model.path / "model.safetensors").read_bytes() == (hub.folder / "model.safetensors").read_bytes()
    assert len(hub.fetched("model.safetensors")) == 4


def test_a_server_without_ranges_begins_again(hub: Hub, store: ModelStore) -> None:
    hub.cut = 1 << 20
    with pytest.raises(LocalError):
        pull("org/name", store, endpoint=hub.endpoint)
    hub.cut, hub.ranges = None, False
    model = pull("org/name", store, endpoint=hub.endpoint)
    assert (model.path / "model.safetensors").read_bytes() == (hub.folder / "model.safetensors").read_bytes()


def test_large_files_come_from_a_storage_host_that_is_not_told_the_token(
    hub: Hub, store: ModelStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("HF_TOKEN", "hf_word")
    hub.storage, hub.cut = True, 2 << 20
    monkeypatch.setattr("meshd.models.download.huggingface.hub.ATTEMPTS", 2)
    model = pull("org/name", store, endpoint=hub.endpoint)
    assert (model.path / "model.safetensors").read_bytes() == (hub.folder / "model.safetensors").read_bytes()
    assert {token for place, token in hub.tokens if place == "org"} == {"Bearer hf_word"}
    assert [token for place, token in hub.tokens if place == "storage"] == [None, None]
    assert f"bytes={2 << 20}-" in hub.fetched("model.safetensors")


def test_a_mirror_that_gives_no_reasons_will_do(hub: Hub, store: ModelStore) -> None:
    hub.reasons = False
    assert pull("org/name", store, endpoint=hub.endpoint).name == "org/name"


def test_bytes_of_another_version_are_not_continued(hub: Hub, store: ModelStore) -> None:
    hub.cut = 1 << 20
    with pytest.raises(LocalError):
        pull("org/name", store, endpoint=hub.endpoint)
    hub.cut = None
    plans = [*llama_plans(), plan("model.layers.0.big.weight", (BIG // 2,), data=b"\1\2" * (BIG // 2))]
    write_again = hub.folder / "model.safetensors"
    write_again.unlink()
    write_model(hub.folder, plans)
    model = pull("org/name", store, endpoint=hub.endpoint)
    assert (model.path / "model.safetensors").read_bytes() == write_again.read_bytes()
    assert hub.fetched("model.safetensors")[-1] is None


def test_damaged_bytes_are_thrown_away(hub: Hub, store: ModelStore) -> None:
    hub.damage = True
    with pytest.raises(LocalError, match="corrupted"):
        pull("org/name", store, endpoint=hub.endpoint)
    hub.damage = False
    assert pull("org/name", store, endpoint=hub.endpoint).name == "org/name"


def test_several_files_come_by_the_index(hub: Hub, store: ModelStore) -> None:
    (hub.folder / "model.safetensors").unlink()
    write_model(hub.folder, files=3)
    model = pull("org/name", store, endpoint=hub.endpoint)
    assert len(list(model.path.glob("model-*.safetensors"))) == 3
    store.remove("org/name")
    (hub.folder / "model-00002-of-00003.safetensors").unlink()
    with pytest.raises(ModelRefused, match="names model-00002-of-00003"):
        pull("org/name", store, endpoint=hub.endpoint)


def test_an_index_cannot_name_files_elsewhere(hub: Hub, store: ModelStore) -> None:
    (hub.folder / "model.safetensors").unlink()
    places = {"weight_map": {"a": "../../../etc/x.safetensors"}}
    (hub.folder / "model.safetensors.index.json").write_text(json.dumps(places))
    with pytest.raises(ModelRefused, match="not a safetensors file of this folder"):
        pull("org/name", store, endpoint=hub.endpoint)


def test_a_model_with_code_is_refused_before_its_weights_come(hub: Hub, store: ModelStore) -> None:
    (hub.folder / "config.json").write_text(json.dumps({**CONFIG, "auto_map": {"AutoConfig": "x.X"}}))
    with pytest.raises(ModelRefused, match="auto_map"):
        pull("org/name", store, endpoint=hub.endpoint)
    assert not hub.fetched("model.safetensors")


def test_errors_name_the_model_and_the_hub(hub: Hub, store: ModelStore) -> None:
    with pytest.raises(ModelNotFound, match="org/other"):
        pull("org/other", store, endpoint=hub.endpoint)
    (hub.folder / "model.safetensors").unlink()
    with pytest.raises(ModelRefused, match="only safetensors"):
        pull("org/name", store, endpoint=hub.endpoint)


# --- repositories as people make them ---------------------------------------------------------------------------------


def test_weights_without_an_index_come_by_the_list_of_files(hub: Hub, store: ModelStore) -> None:
    wanted = pull("org/name", store, endpoint=hub.endpoint).spec.digest
    store.remove("org/name")
    (hub.folder / "model.safetensors").rename(hub.folder / "model.fp16.safetensors")
    model = pull("org/name", store, endpoint=hub.endpoint)
    assert model.spec.digest == wanted
    assert (model.path / "model.safetensors").is_file()


def test_a_tokenizer_that_cannot_be_read_is_told_before_the_weights_come(hub: Hub, store: ModelStore) -> None:
    (hub.folder / "tokenizer.json").unlink()
    told: list[tuple[str, int]] = []
    pull(
        "org/name",
        store,
        hooks=PullHooks(warn=lambda text: told.append((text, len(hub.fetched("model.safetensors"))))),
        endpoint=hub.endpoint,
    )
    assert [(("no text" in text), fetched) for text, fetched in told] == [(True, 0)]


def test_an_old_tokenizer_comes_and_is_translated(hub: Hub, store: ModelStore) -> None:
    (hub.folder / "tokenizer.json").unlink()
    (hub.folder / "tokenizer.model").write_bytes(sentencepiece())
    model = pull("org/name", store, endpoint=hub.endpoint)
    assert (model.path / "tokenizer.json").is_file()
    assert not (model.path / "tokenizer.model").exists()


OTHER = "f" * 40


@pytest.mark.slow
def test_a_revision_replaces_another(hub: Hub, store: ModelStore) -> None:
    hub.revisions |= {"v1.0": OTHER, "refs%2Fpr%2F1": OTHER}
    first = pull("org/name", store, endpoint=hub.endpoint)
    assert (first.name, first.manifest.revision) == ("org/name", COMMIT)
    (hub.folder / "config.json").write_text(json.dumps({**CONFIG, "rope_theta": 5.0}))
    second = pull("org/name@v1.0", store, endpoint=hub.endpoint)
    assert (second.name, second.manifest.revision) == ("org/name", OTHER)
    assert store.names() == ["org/name", f"org/name-{first.spec.digest[:8]}"]  # this hub has forgotten the former files
    for same in ("org/name", "org/name@v1.0", f"org/name@{OTHER}", "org/name@refs/pr/1"):
        assert pull(same, store, endpoint=hub.endpoint) == second
    assert pull("org/name@main", store, endpoint=hub.endpoint).manifest.revision == COMMIT
    assert not any((store.root / "partial").iterdir())
    with pytest.raises(ModelNotFound, match="org/name has no revision 'v9'"):
        pull("org/name@v9", store, endpoint=hub.endpoint)


def test_a_damaged_model_comes_again_in_its_own_revision(hub: Hub, store: ModelStore) -> None:
    hub.revisions["v1.0"] = OTHER
    stored = pull("org/name@v1.0", store, endpoint=hub.endpoint)
    (stored.path / "config.json").write_text("{}")
    assert pull("org/name", store, endpoint=hub.endpoint).manifest.revision == OTHER


def test_a_hub_that_asks_to_wait_is_asked_again_after_that(
    hub: Hub, store: ModelStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    slept: list[float] = []
    monkeypatch.setattr(
        "meshd.models.download.huggingface.hub.time", SimpleNamespace(sleep=slept.append, time=lambda: 1e9)
    )
    hub.busy = [("Retry-After", "7"), ("RateLimit", '"api";r=0;t=55'), ("Retry-After", "Sun, 09 Sep 2001 01:47:00 GMT")]
    told: list[str] = []
    assert pull("org/name", store, hooks=PullHooks(warn=told.append), endpoint=hub.endpoint).name == "org/name"
    assert slept == [7.0, 55.0, 20.0]
    assert "asks to wait 7 s" in told[-3]
    store.remove("org/name")
    hub.busy = [("Retry-After", "7200")]
    with pytest.raises(LocalError, match="no more requests for 120 minutes"):
        pull("org/name", store, endpoint=hub.endpoint)


def test_a_device_that_is_offline_says_so_at_once(store, monkeypatch):
    monkeypatch.setattr("meshd.models.download.huggingface.hub.ATTEMPTS", 5)
    monkeypatch.setattr("meshd.models.download.huggingface.hub.time", SimpleNamespace(sleep=pytest.fail))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        with pytest.raises(LocalError, match="cannot be reached"):
            pull(
                "org/name",
                store,
                hooks=PullHooks(warn=pytest.fail),
                endpoint=f"http://127.0.0.1:{closed.getsockname()[1]}",
            )


def test_a_hub_that_fails_for_a_while_is_asked_again(hub, store, monkeypatch):
    slept, told = [], []

    def sleep(seconds):
        slept.append(seconds)
        hub.refuses = 503 if len(slept) < 3 else 0

    monkeypatch.setattr("meshd.models.download.huggingface.hub.ATTEMPTS", 5)
    monkeypatch.setattr("meshd.models.download.huggingface.hub.PAUSE_S", 1.0)
    monkeypatch.setattr("meshd.models.download.huggingface.hub.time", SimpleNamespace(sleep=sleep))
    hub.refuses = 503
    assert pull("org/name", store, hooks=PullHooks(warn=told.append), endpoint=hub.endpoint).name == "org/name"
    assert slept == [1.0, 2.0, 4.0]
    assert sum("trying again" in line for line in told) == 1


def test_a_pull_outlasts_minutes_without_a_network(hub, store, monkeypatch):
    slept = []

    def sleep(seconds):
        slept.append(seconds)
        hub.refuses = 503 if sum(slept) < 300 else 0

    monkeypatch.undo()
    monkeypatch.setattr("meshd.models.download.huggingface.hub.time", SimpleNamespace(sleep=sleep))
    hub.cut = 2 << 20
    assert pull("org/name", store, endpoint=hub.endpoint).name == "org/name"
    assert sum(slept) >= 300
    assert set(hub.fetched("model.safetensors")[1:]) == {f"bytes={2 << 20}-"}


def test_the_hub_is_trusted_with_the_certificate_that_pip_has(tmp_path, store, monkeypatch):
    hub = Hub(write_model(tmp_path / "repository"))
    certificate = serve_tls(hub, tmp_path)
    endpoint = hub.endpoint.replace("http:", "https:")
    with hub.running():
        with pytest.raises(LocalError, match="certificate"):
            pull("org/name", store, endpoint=endpoint)
        monkeypatch.setenv("PIP_CERT", str(certificate))
        close_session()
        try:
            assert pull("org/name", store, endpoint=endpoint).name == "org/name"
        finally:
            close_session()


@pytest.mark.parametrize(("status", "kind"), [(403, ModelRefused), (451, ModelRefused), (425, LocalError)])
def test_a_refusal_for_good_is_told_from_one_for_now(
    hub: Hub, tmp_path: Path, status: int, kind: type[LocalError]
) -> None:
    """A node that was started with such a model ends, or tries again."""
    hub.refuses = status
    with pytest.raises(LocalError, match=str(status)) as caught:
        pull("org/name", ModelStore(tmp_path / "store"), endpoint=hub.endpoint)
    assert type(caught.value) is kind


def test_a_refusal_without_a_reason_names_what_may_cure_it(hub: Hub, tmp_path: Path) -> None:
    hub.refuses = 403
    with pytest.raises(ModelRefused, match=r"403 Forbidden without a reason.*HF_TOKEN"):
        pull("org/name", ModelStore(tmp_path / "store"), endpoint=hub.endpoint)
