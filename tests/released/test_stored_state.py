"""What each release has stored opens in this version. These tests run whichever releases are chosen for rooms."""

import json
import os
import subprocess
import sys
from functools import partial
from pathlib import Path
from unittest import mock

import httpx
import pytest

from meshd.chain.prefix_cache import disk
from meshd.cli.local_room import LocalRoom
from meshd.inference.llama_engine import devices, location
from meshd.install import chosen_llama
from meshd.install.llama_choice import BuildTarget, LlamaChoice
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save
from meshd.models.storage.store import ModelStore
from tests.models.tiny_gguf import tiny_gguf
from tests.released.checkout import FIFTH_RELEASE, RELEASES, SECOND_RELEASE, SEVENTH_RELEASE, SIXTH_RELEASE, code_from
from tests.released.public_surface import answer, listed
from tests.rooms import PATIENCE_S, ended, kv_types, meshd, noise, streamed, tried, until

pytestmark = pytest.mark.daemon

HERE = Path(__file__).parent


@pytest.mark.torch
def test_a_state_folder_of_the_first_release_opens_whole(tmp_path):
    """state.tar.gz is the folder of a node that served a tiny random model; state.json is what that node showed."""
    subprocess.run(["tar", "--no-same-owner", "-xzf", HERE / "state.tar.gz", "-C", tmp_path], check=True)
    was = json.loads((HERE / "state.json").read_text())
    with LocalRoom("tiny") as room:
        node = room.add("n1", "--state-dir", str(tmp_path), "--offline", "--threads", "1")
        room.wait(timeout_s=PATIENCE_S)
        with room.client() as client:
            me = client.get("/mesh/peers")["self"]
            assert (me["node_id"], me["digest"], me["epoch"]) == (was["node_id"], was["digest"], was["epoch"] + 1)
            assert client.get("/status")["mesh_ids"] == was["mesh_ids"]
            assert client.get("/v1/routing")["models"]["tiny"]["candidates"][0]["samples"] == was["samples"]
            assert streamed(client, prompt=None, tokens=[3, 4, 5], max_tokens=12).tokens == was["tokens"]
        events = {event["ev"]: event for event in node.events()}
    assert events["stage"]["why"] == "resume"
    assert "unproven" not in events


def library_named(commit):
    """Name the library and its kernels to processes that are started inside. The second release finds no archive by itself."""
    variables = {"LLAMA_CPP_LIB_PATH": str(location.library_folder())}
    if location.compiled_folder() is None:
        variables["GGML_BACKEND_PATH"] = str(devices._best_cpu_backend())
    return mock.patch.dict(os.environ, variables if commit == SECOND_RELEASE else {})


@pytest.mark.gguf
@pytest.mark.parametrize("commit", RELEASES[1:])
def test_a_node_keeps_its_identity_its_invites_and_a_gguf_with_the_same_tokens(code_of, commit, tmp_path):
    has_list = commit != SECOND_RELEASE
    load = {"model": "tiny", "room": True} if has_list else {"model": "tiny"}
    save(tmp_path / "key", KeyRing((MeshKey.generate(),)))
    flags = ["--threads", "1", "--capacity-mb", "400", "--offline", "--mesh-key", str(tmp_path / "key")]
    with LocalRoom("", common=flags) as room:
        with code_from(code_of(commit)), library_named(commit):
            node = room.add("n1")
            pulled = meshd("pull", str(tiny_gguf(tmp_path / "tiny.gguf")), "--state-dir", str(node.home))
        assert pulled.returncode == 0, pulled.stderr
        with room.client() as client:
            until(partial(tried, partial(client.post, "/admin/load", load)), "the node takes the model")
            before = answer(client, model="tiny", tokens=[3, 4, 5])
            client.post("/admin/invite", {"ask_only": True})
            node_id = client.get("/status")["node_id"]
            assert ended(room, "n1") == 0

            node.flags += ["--kernels", "library"]  # meshd's own round differently, and an export has none
            room.start("n1")
            after = answer(client, tokens=[3, 4, 5])
            assert (after["digest"], after["tokens"]) == (before["digest"], before["tokens"])
            assert client.get("/status")["node_id"] == node_id
            assert client.post("/admin/invite/revoke")["revoked"] == 1
            assert not has_list or listed(client) == ["tiny"]
        assert httpx.get(f"{node.url}/v1/models").json()["data"][0]["id"] == "tiny"
        assert "Traceback" not in noise(room, "n1")


@pytest.mark.parametrize(
    ("commit", "options"), [(FIFTH_RELEASE, ""), (SEVENTH_RELEASE, ",state_kb=1")], ids=["spans", "snapshots"]
)
def test_a_models_kv_type_and_an_agents_instructions_outlast_the_upgrade(code_of, commit, options):
    model = f"hash:4,step_ms=20{options}"  # slow enough for the disk to pay
    messages = [{"role": "system", "content": "Be brief. " * 70}, {"role": "user", "content": "Why?"}]

    def is_saved():
        spans = [file.span for file in disk._intact(list(node.home.rglob("*.span")))]
        return {span.start == span.end for span in spans} == {False, bool(options)}  # A snapshot has no length.

    def ask_as_an_agent():
        until(lambda: kv_types(room) == ["q8"], "the model runs in q8")
        room.wait(timeout_s=PATIENCE_S)
        body = {"messages": messages, "max_tokens": 4, "temperature": 0}
        url = f"{node.url}/v1/chat/completions"
        said = (
            httpx.post(url, json=body, headers={"X-Mesh-Agent": "codex"}, timeout=PATIENCE_S).raise_for_status().json()
        )
        return said["choices"][0]["message"]["content"], said["usage"]["prompt_tokens_details"]["cached_tokens"]

    with LocalRoom("") as room:
        with code_from(code_of(commit)):
            node = room.add("n1")
        with room.client() as client:
            load = {"model": model, "room": True, "kv_type": "q8"}
            until(partial(tried, partial(client.post, "/admin/load", load)), "the node takes the model")
        text, cached = ask_as_an_agent()
        until(is_saved, "the instructions are saved")
        assert ended(room, "n1") == 0

        room.start("n1")
        again, loaded = ask_as_an_agent()
        assert (again, cached, loaded >= 640) == (text, 0, True)
        assert "Traceback" not in noise(room, "n1")


PULL_WITHOUT_TRIAL_RUN = """
import pathlib, sys
from meshd.models.download.pull import pull
from meshd.models.storage.store import ModelStore
pull(sys.argv[1], ModelStore.under(pathlib.Path(sys.argv[2])), quantised=True)
"""


@pytest.mark.gguf
def test_a_model_that_was_stored_unproven_gets_its_trial_run_after_the_upgrade(code_of, tmp_path):
    source = tiny_gguf(tmp_path / "tiny.gguf")
    with code_from(code_of(SIXTH_RELEASE)):
        subprocess.run([sys.executable, "-c", PULL_WITHOUT_TRIAL_RUN, source, tmp_path], check=True)
    store = ModelStore.under(tmp_path)
    model = store.find("tiny")
    assert not model.qspec.exists()

    with LocalRoom("tiny", store=store.root, common=["--threads", "1", "--offline"]) as room:
        room.add("n1")
        until(model.qspec.exists, "the trial run is recorded", PATIENCE_S)
        with room.client() as client:
            assert answer(client, tokens=[3, 4, 5])["digest"] == model.spec.digest
        assert "Traceback" not in noise(room, "n1")


CHOOSE_LLAMA = """
import pathlib, sys
from meshd.install.chosen_llama import BuildTarget, LlamaChoice, location, record
location.engines_folder = lambda: pathlib.Path(sys.argv[1])
record(LlamaChoice(sys.argv[2], {sys.argv[2]: "a" * 64}, BuildTarget("Linux", "x86_64", ("avx2",))), pathlib.Path("a" * 16))
"""


def test_a_chosen_llama_cpp_stays_chosen_after_the_upgrade(code_of, tmp_path, monkeypatch):
    name = f"custom-{'a' * 12}"
    with code_from(code_of(SEVENTH_RELEASE)):
        subprocess.run([sys.executable, "-c", CHOOSE_LLAMA, tmp_path, name], check=True)
    monkeypatch.setattr(location, "engines_folder", lambda: tmp_path)
    assert chosen_llama.current() == LlamaChoice(name, {name: "a" * 64}, BuildTarget("Linux", "x86_64", ("avx2",)))
    assert location.chosen_folder() == tmp_path / "chosen" / ("a" * 16)
