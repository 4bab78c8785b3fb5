"""Repositories as people really fill them, and devices as they are really set up."""

import json
import os
import shutil
import socket
import socketserver
import threading
from contextlib import suppress

import pytest

from meshd.errors import LocalError, ModelNotFound, ModelRefused
from meshd.models.download.huggingface.hub import HubRepository
from meshd.models.download.huggingface.hub_choice import choose_gguf, gguf_models
from meshd.models.download.huggingface.hub_tensors import open_hub_gguf
from meshd.models.download.pull import PullHooks, pull
from meshd.models.formats import checkpoint
from meshd.models.formats.checkpoint import INDEX_FILE, read_checkpoint
from meshd.models.names import find_model
from meshd.models.storage.store import ModelStore
from tests.models.checkpoints import write_model
from tests.models.download.hub_server import Hub
from tests.models.gguf.parts import split
from tests.models.tiny_gguf import tiny_gguf

huggingface_hub = pytest.importorskip("huggingface_hub")


@pytest.fixture
def hub(tmp_path):
    (tmp_path / "repository").mkdir()
    with Hub(tmp_path / "repository").running() as server:
        yield server


@pytest.fixture
def store(tmp_path):
    return ModelStore.under(tmp_path / "state")


# --- which file -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("meant", "others", "wanted"),
    [
        ("M-Q8_0", "MTP/mtp-M-Q8_0", "Q8_0"),
        ("M-UD-Q5_K_XL", "mtp-M-Q8_0 eagle3-M-Q4_0 dflash-M-Q4_K_M dspark-M-Q4_K_M M.mmproj-Q8_0", ""),
        ("M-MTP-Q4_K_M", "M-MTP-Q8_0", ""),
        ("M-UD-Q4_K_XL", "M-Q4_K_M", "Q4_K_XL"),
        ("M-UD-Q4_K_M", "M-Q8_0", "q4_k_m"),
        ("M-Q4_K_M", "M-UD-Q4_K_M", "Q4_K_M"),
        ("M-Q4_K_M-imatrix", "imatrix M.imatrix", ""),
        ("M-Q4_K_M-imatrix", "M-Q4_K_M", "M-Q4_K_M-imatrix.gguf"),
        ("imatrix/M-IQ4_XS", "M-F16", ""),
        ("Phi-q4", "Phi-fp16", ""),
        ("Phi-q4", "Phi-fp16", "Q4_K_M"),
        ("Phi-fp16", "Phi-q4", "F16"),
        ("M-UD-Q6_K_XL", "M-BF16 M-Q2_K", ""),
        ("M-Q8_0", "M-Q4_0", "M-Q8_0"),  # its tag in earlier versions, if a draft lay beside it
    ],
)
def test_the_model_is_told_from_the_files_beside_it(meant, others, wanted):
    models = gguf_models(f"{name}.gguf" for name in (meant, *others.split()))
    tag = choose_gguf(models, wanted, "org/name")
    assert models[tag] == (f"{meant}.gguf",)
    if "M-" not in wanted:
        assert find_model(f"org/name:{wanted or 'latest'}", [f"org/name:{tag}"])


def test_drafts_are_not_offered():
    with pytest.raises(ModelNotFound, match=r"has no 'Q8_0': it has Q4_0$"):
        choose_gguf(gguf_models(["M-Q4_0.gguf", "mtp-M-Q8_0.gguf"]), "Q8_0", "org/name")


@pytest.mark.parametrize("name", ["org/name", "org/name:Q8_0"])
def test_a_draft_of_any_name_is_known_by_its_header(hub, store, name):
    tiny_gguf(hub.folder / "a-Q8_0.gguf", "gemma4-assistant", layers=1)
    tiny_gguf(hub.folder / "model-Q8_0.gguf", layers=2)
    model = pull(name, store, endpoint=hub.endpoint, quantised=True)
    assert (model.spec.num_layers, store.get(name)) == (2, model)


def test_a_model_of_an_architecture_without_rules_is_preferred_to_its_draft():
    heads = {
        f"{name}-Q8_0.gguf": b"general.architecture\x08\0\0\0" + len(kind).to_bytes(8, "little") + kind
        for name, kind in (("a", b"eagle3"), ("model", b"nemotron_h"))
    }
    assert choose_gguf(gguf_models(heads), "", "org/name", heads.__getitem__) == "model-Q8_0"


@pytest.mark.parametrize("tag", ["Q4_K_M", "m-q4_k_m-00002-of-00002.gguf"])
def test_a_model_that_is_there_whole_and_in_parts_comes_once(hub, store, tag):
    whole, sizes = tiny_gguf(hub.folder / "m-q4_k_m.gguf", layers=2), []
    for number, part in enumerate(split(whole, hub.folder / "parts", 10), 1):
        part.rename(hub.folder / f"m-q4_k_m-{number:05}-of-00002.gguf")
    pull(
        f"org/name:{tag}",
        store,
        hooks=PullHooks(accept=lambda _, size: sizes.append(size)),
        endpoint=hub.endpoint,
        quantised=True,
    )
    assert sizes == [whole.stat().st_size]
    assert not [path for method, path, _ in hub.asked if method == "GET" and "-of-" in path]


def test_a_type_that_is_too_new_is_refused_by_name(tmp_path, store):
    path = tiny_gguf(tmp_path / "m.gguf", layers=1)
    data, name = bytearray(path.read_bytes()), b"token_embd.weight"
    data[data.index(name) + len(name) + 20] = 99
    path.write_bytes(data)
    with pytest.raises(ModelRefused, match="type number 99 cannot be run yet"):
        pull(str(path), store, quantised=True)


@pytest.mark.parametrize("from_hub", [False, True])
@pytest.mark.parametrize("stale", ["other files", "swapped files"])
def test_shards_are_read_by_their_headers_where_the_index_is_wrong(hub, store, tmp_path, from_hub, stale):
    index = write_model(hub.folder, files=2) / INDEX_FILE
    wanted = pull(str(hub.folder), ModelStore.under(tmp_path / "clean"))
    right = json.loads(index.read_text())["weight_map"]
    wrong = dict(zip(right, reversed(right.values()), strict=True))
    if stale == "other files":
        wrong = {name: file.replace("of-00002", "of-00005") for name, file in right.items()}
    index.write_text(json.dumps({"weight_map": wrong}))
    model = pull("org/name" if from_hub else str(hub.folder), store, endpoint=hub.endpoint)
    assert model.spec.digest == wanted.spec.digest
    assert json.loads((model.path / INDEX_FILE).read_text())["weight_map"] == right
    assert not read_checkpoint(model.path).absent


def test_the_index_is_kept_if_its_first_file_arrives_during_the_reading(tmp_path, monkeypatch):
    first = min(write_model(tmp_path / "source", files=2).glob("*.safetensors"))
    folder = tmp_path / "download"
    folder.mkdir()
    (folder / INDEX_FILE).write_text(first.with_name(INDEX_FILE).read_text().replace(first.name, "first.safetensors"))
    read_unindexed = checkpoint._read_unindexed

    def deliver_and_read(path):
        shutil.copy(first, folder / "first.safetensors")
        return read_unindexed(path)

    monkeypatch.setattr(checkpoint, "_read_unindexed", deliver_and_read)
    assert read_checkpoint(folder).absent


# --- how it comes -----------------------------------------------------------------------------------------------------


def test_reading_a_header_takes_no_more_disk_than_the_header(hub, tmp_path, monkeypatch):
    """Windows writes zeros where other systems leave a hole, so lengths count."""
    monkeypatch.setattr("meshd.models.download.huggingface.hub_tensors._HEADER_BYTES", (1 << 10, 1 << 15))
    source, scratch = tiny_gguf(hub.folder / "m-Q8_0.gguf", factors=True), tmp_path / "scratch"
    scratch.mkdir()
    found = open_hub_gguf(HubRepository("org/name", tmp_path, hub.endpoint), "Q8_0", scratch)
    assert sum(file.stat().st_size for file in scratch.iterdir()) < 1 << 16 < source.stat().st_size
    assert found.model.tensors[-1].values()[[0, -1]].tolist() == [1, 8]


@pytest.mark.parametrize("ranges", [True, False])
def test_a_large_file_is_asked_for_in_bounded_ranges(hub, store, monkeypatch, ranges):
    monkeypatch.setattr("meshd.models.download.huggingface.hub.RANGE_BYTES", 1000)
    source, hub.ranges = write_model(hub.folder) / "model.safetensors", ranges
    assert (pull("org/name", store, endpoint=hub.endpoint).path / source.name).read_bytes() == source.read_bytes()
    assert hub.fetched(source.name) == ["bytes=0-999", "bytes=1000-1999", "bytes=2000-"][: 3 if ranges else 1]


def test_a_python_without_hard_links_pulls(hub, store, monkeypatch):
    monkeypatch.delattr(os, "link")
    write_model(hub.folder)
    tiny_gguf(hub.folder / "m-Q8_0.gguf", layers=1)
    for name in ("org/name", "org/name:Q8_0"):
        assert pull(name, store, endpoint=hub.endpoint, quantised=True).open().held()


# --- proxies ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def environment(monkeypatch):
    """One without proxies. The hub's library reads it again."""
    plain = {name: value for name, value in os.environ.items() if not name.lower().endswith("_proxy")}
    monkeypatch.setattr(os, "environ", plain)
    monkeypatch.setattr("meshd.models.download.huggingface.hub.PAUSE_S", 0.0)
    huggingface_hub.close_session()
    yield plain
    huggingface_hub.close_session()


@pytest.fixture
def dead():
    """An address at which nothing listens."""
    with socket.socket() as reserved:
        reserved.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{reserved.getsockname()[1]}"


@pytest.mark.slow
@pytest.mark.parametrize("scheme", ["socks5", "socks", "socks4"])
def test_a_proxy_that_is_bypassed_does_not_matter(hub, store, environment, dead, scheme):
    write_model(hub.folder)
    environment.update(all_proxy=f"{scheme}://{dead}/", ALL_PROXY=f"{scheme}://{dead}/", no_proxy="127.0.0.1")
    assert pull("org/name", store, endpoint=hub.endpoint).name == "org/name"


def test_a_download_goes_through_a_socks_proxy(hub, store, environment):
    class Socks(socketserver.BaseRequestHandler):
        def handle(self):
            for answer in (b"\5\0", b"\5\0\0\1" + bytes(6)):  # no password is needed; connected
                greetings.append(self.request.recv(300))
                self.request.sendall(answer)
            with suppress(OSError):
                hub.finish_request(self.request, self.client_address)

    greetings = []
    write_model(hub.folder)
    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Socks) as proxy:
        proxy.daemon_threads = True
        threading.Thread(target=proxy.serve_forever, args=(0.01,), daemon=True).start()
        environment["all_proxy"] = f"socks://127.0.0.1:{proxy.server_address[1]}/"
        try:
            assert pull("org/name", store, endpoint=hub.endpoint).name == "org/name"
        finally:
            proxy.shutdown()
    assert greetings[0][0] == 5


@pytest.mark.parametrize(
    ("name", "value"),
    [("http_proxy", "http://me:secret@{}"), ("ALL_PROXY", "socks4://me:secret@{}"), ("SSL_CERT_FILE", "/nowhere.pem")],
)
def test_a_wrong_variable_is_named(hub, store, environment, dead, *, name, value):
    environment[name] = value.format(dead)
    with pytest.raises(LocalError, match=name) as caught:
        pull("org/name", store, endpoint=hub.endpoint)
    assert "secret" not in caught.value.message
