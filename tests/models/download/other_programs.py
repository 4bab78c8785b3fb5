"""A home folder with the stores of Ollama, LM Studio and the hub's cache."""

import hashlib
import json

import pytest

from meshd.models.presets import preset_in, read_presets
from meshd.models.storage.store import ModelStore
from tests.models.checkpoints import write_model
from tests.models.download.hub_server import COMMIT, Hub
from tests.models.tiny_gguf import tiny_gguf


def give_ollama(root, name, data, layout="manifests/registry.ollama.ai", **more):
    """As `ollama pull NAME` leaves it. ``more``: the content of further layers, by their kinds."""
    model, _, tag = name.partition(":")
    put(
        root / layout / (model if "/" in model else f"library/{model}") / (tag or "latest"),
        manifest(root, data, **more),
    )
    return blob(root, data)


def manifest(root, data, **more):
    layers = []
    for kind, given in {"model": data, **more}.items():
        content = given if isinstance(given, bytes) else json.dumps(given).encode()
        digest = blob(root, content).name.replace("-", ":")
        layers.append({"mediaType": f"application/vnd.ollama.image.{kind}", "digest": digest, "size": len(content)})
    return json.dumps({"schemaVersion": 2, "layers": layers}).encode()


def blob(root, data):
    return put(root / f"blobs/sha256-{hashlib.sha256(data).hexdigest()}", data)


def put(path, data):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(data)
    return path


def give_cache(home, files):
    """As the hub's library leaves ``org/name``."""
    folder = home / ".cache/huggingface/hub/models--org--name"
    put(folder / "refs/main", COMMIT.encode())
    (snapshot := folder / "snapshots" / COMMIT).mkdir(parents=True)
    for file in files:
        data = file.read_bytes()
        (snapshot / file.name).symlink_to(put(folder / "blobs" / hashlib.sha256(data).hexdigest(), data))


@pytest.fixture
def home(tmp_path, monkeypatch):
    for name in ("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_HOME", "XDG_CACHE_HOME"):
        monkeypatch.delenv(name, raising=False)
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(tmp_path / "home"))
    monkeypatch.setenv("OLLAMA_MODELS", str(tmp_path / "home/ollama"))
    return tmp_path / "home"


@pytest.fixture
def hub(tmp_path, monkeypatch):
    with Hub(write_model(tmp_path / "hub")).running() as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)
        yield hub


@pytest.fixture
def store(tmp_path):
    return ModelStore.under(tmp_path / "state")


@pytest.fixture(scope="module")
def gguf(tmp_path_factory):
    return tiny_gguf(tmp_path_factory.mktemp("gguf") / "name-Q8_0.gguf", layers=2)


def preset_of(store, name):
    return preset_in(read_presets(store), name, store.get(name).spec.digest)
