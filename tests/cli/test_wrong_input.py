"""What people type wrong in their first minutes. Each gets one line with the cause and the cure, and starts no node."""

import io
import shlex
import sys
from pathlib import Path

import pytest

from meshd.cli import run
from meshd.cli.shared.failure import format_key_error
from meshd.inference.engines import EngineKind
from meshd.links.identity.mesh_key import MeshKey
from tests.models.checkpoints import write_model
from tests.models.download.hub_server import Hub

KEY = MeshKey.generate()
FILES = {
    "page.gguf": b"<!DOCTYPE html><html><head><title>model.gguf</title>" * 9,
    "pointer.gguf": b"version https://git-lfs.github.com/spec/v1\noid sha256:" + b"0" * 64 + b"\nsize 99\n",
    "empty.gguf": b"",
    "model.zip": b"PK",
    "model.gguf.lnk": b"L",
    "model.gguf.crdownload": b"GGUF",
    "model.safetensors": b"",
    "ansi.toml": 'name = "küche"\r\n'.encode("cp1252"),
    "unicode.toml": "modle = qwen3-4b\r\n".encode("utf-16"),
    "section.toml": "[meshd]\r\nthreads = 2\r\n".encode("utf-8-sig"),
}
SLIPS = [
    # names
    ("run smolm2-135m", "cannot be pulled", "did you mean smollm2-135m?"),
    ("run qwen3", "needs 4.7 GB", "meshd invite"),
    ("run qwen3:7b", "cannot be pulled", "qwen3-8b"),
    ("run vicuna 7b", "'vicuna'", "quotes"),
    ("run llama3.2", "needs 1.9 GB", "meshd invite"),
    ("run llama3.2:7b", "cannot be pulled", "llama3.2:1b, llama3.2:3b"),
    ("run llama3.2:1b@bf16", "is a GGUF", "leave out @bf16"),
    ("run starcoder2:3b", "Ollama's library", "meshd search"),
    ("run smolm2", "cannot be pulled", "did you mean smollm2?"),
    ("run gpt-4o", "cannot be pulled", "did you mean gpt-oss?"),
    ("run claude-opus", "cannot be pulled", "`meshd run` offers"),
    ("run why is the sky blue", "'why'", "quotes"),
    ("run ''", "not a model", "`meshd run` offers"),
    ("run Qwen/Qwen3-4C", "has no model", "did you mean Qwen/Qwen3-4B?"),
    ("run org/name:Q4_K_M", "no GGUF files", "org/name alone"),
    ("run org/name@v9", "no revision", "@main"),
    ("run hash:many", "hash:many", "L from 1"),
    ("run smollm2-135m ''", "empty", "leave it out"),
    ("run --model qwen3-4b", "No such option", "meshd run --help"),
    ("stop qwen3-4b", "no node runs", "--url"),
    ("rm qwen3-4b", "no model", "meshd models"),
    ("show qwen3:7b", "no model", "qwen3-8b"),
    ("run 16 --verbose", "qwen3.8-flash-next", "meshd invite"),
    # addresses
    ("run https://huggingface.co/", "not the page of a model", "ORG/NAME"),
    ("run https://huggingface.co/Qwen", "not the page of a model", "ORG/NAME"),
    ("run https://huggingface.co/models?search=qwen", "not the page of a model", "ORG/NAME"),
    ("run https://huggingface.co/datasets/org/name", "not the page of a model", "ORG/NAME"),
    ("run https://example.invalid/model.gguf", "not on huggingface.co", "give its path"),
    ("run https://ollama.com/library/starcoder2", "cannot be pulled", "org/name"),
    ("run hash:4 --join http://127.0.0.1:1", "is a URL", "HOST:8091"),
    ("ps --url 127.0.0.1:80900", "not an address", "http://HOST:8090"),
    ("ps 127.0.0.1:1", "extra argument", "--url ADDRESS"),
    # keys
    ("key add CUT-KEY", "instead of 58", "copy"),
    ("key add API-KEY", "starts with mesh-key-v1:", "meshd key show"),
    ("key add hunter2", "starts with", "meshd key"),
    ("start --mesh-key WHOLE-KEY", "this is a key", "meshd key add"),
    ("start --mesh-key mesh.txt", "no file", "meshd key new"),
    # sizes
    ("run qwen3-30b-a3b", "needs 17.3 GB and this device holds 1.6 GB", "meshd invite"),
    ("start --capacity-mb 1,5GB", "not a size", "2GB"),
    ("start --capacity-mb half", "not a size", "900MB"),
    ("start --context 8", "--context", "between 16"),
    ("run hash:4 --max-tokens 0", "--max-tokens", "equal to 1;"),
    ("run hash:4 --temperature 70", "--temperature", "equal to 10;"),
    # files, also from Windows
    (r"run 'C:\My Models\a.gguf'", "backslashes", "/mnt/c/"),
    (r"run 'Qwen\Qwen3-4B'", "backslashes", "write /"),
    ("run ./pgae.gguf", "no such GGUF file", "did you mean page.gguf?"),
    ("run './no such/folder'", "no such folder", "check the path"),
    ("run ~modles/a.gguf", "no such user", "~/"),
    ("run page.gguf", "web page", "download"),
    ("run pointer.gguf", "pointer", "git lfs pull"),
    ("run empty.gguf", "empty", "download"),
    ("run model.zip", "archive", "unpack"),
    ("run model.gguf.lnk", "shortcut", "points to"),
    ("run model.gguf.crdownload", "unfinished", "finish"),
    ("run model.safetensors", "one file of a model", "its folder"),
    ("start --config ansi.toml", "line 1", "save the file as UTF-8"),
    ("start --config unicode.toml", "unknown key 'modle'", "did you mean model?"),
    ("start --config section.toml", "no section", "remove the line"),
]


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    with Hub(write_model(tmp_path_factory.mktemp("hub") / "name")).running() as hub:
        yield hub


@pytest.fixture
def refusal(hub, tmp_path, monkeypatch, capsys):
    """Runs a command on a new device with these extras, and returns its one line."""
    monkeypatch.chdir(tmp_path)
    for name, data in FILES.items():
        Path(name).write_bytes(data)
    for name, value in {
        "STATE_DIR": "state",
        "CAPACITY_MB": "2GB",
        "HTTP": ":0",
        "MESH": ":0",
        "MDNS": "off",
        "URL": "",
    }.items():
        monkeypatch.setenv(f"MESHD_{name}", value)
    monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    keys = {"CUT-KEY": KEY.line()[:-9], "WHOLE-KEY": KEY.line(), "API-KEY": KEY.api_key()}

    def refusal(typed, extras=("engine", "gguf")):
        monkeypatch.setattr(EngineKind, "installed", property(lambda kind: kind.extra in extras))
        assert run([keys.get(word, word) for word in shlex.split(typed)]) in (1, 2)
        said = capsys.readouterr()
        assert (said.out, len(said.err.splitlines())) == ("", 1)
        assert "internal error" not in said.err
        assert not Path("state/lock").exists()
        assert not hub.fetched("model.safetensors")
        return said.err

    return refusal


@pytest.mark.slow
@pytest.mark.parametrize(("typed", "cause", "cure"), SLIPS)
def test_a_slip_gets_its_cause_and_cure(refusal, typed, cause, cure):
    line = refusal(typed)
    assert cause in line
    assert cure in line


@pytest.mark.parametrize(
    ("model", "extras", "cure"),
    [
        ("smollm2-135m", [], "run `meshd install gguf`\n"),
        ("smollm2-135m@int8", [], "run `meshd install torch`\n"),
        ("smollm2-135m@int8", ["gguf"], "`meshd run smollm2-135m`"),
        ("qwen3-0.6b", [], "meshd install gguf"),
        ("org/name", ["gguf"], "meshd install torch"),
        ("page.gguf", [], "meshd install gguf"),
    ],
)
def test_a_missing_engine_is_named_before_the_download(refusal, model, extras, cure):
    assert cure in refusal(f"run {model}", extras)


def test_an_unreachable_hub_is_one_error_at_once(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("HF_ENDPOINT", "http://127.0.0.1:1")
    monkeypatch.setattr("time.sleep", pytest.fail)
    assert run(["pull", "org/name", "--state-dir", str(tmp_path)]) == 1
    (error,) = capsys.readouterr().err.splitlines()
    assert "online" in error


def test_a_guest_is_not_sent_for_the_owners_key():
    assert "meshd invite --ask-only" in format_key_error("see meshd key show", "mesh-ask-0")
