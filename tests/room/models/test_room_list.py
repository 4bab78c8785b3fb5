"""The room's list with real daemons and a real file, through `meshd run` and Ollama's routes."""

import json
from contextlib import suppress
from pathlib import Path

import httpx
import pytest

from meshd import system
from meshd.cli.local_room import LocalRoom
from meshd.models.storage.store import ModelStore
from tests.models.tiny_gguf import tiny_gguf
from tests.room.models.steps import FLAGS, on
from tests.rooms import PATIENCE_S, noise, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]


def exported(folder, seed):
    folder.mkdir()
    return str(tiny_gguf(folder / "model.gguf", seed=seed))


def answer(node, model="model"):
    body = {"model": model, "tokens": [3, 4, 5], "max_tokens": 8}
    response = httpx.post(f"{node.url}/chain", json=body, timeout=PATIENCE_S)
    assert response.is_success, response.text
    return response.json()["digest"], response.json()["tokens"]


def replicas(node):
    return [row["replicas"] for row in httpx.get(f"{node.url}/mesh/models").json()["models"]]


def tags(node):
    return sorted(model["name"] for model in httpx.get(f"{node.url}/api/tags").json()["models"])


def test_a_file_that_is_run_on_one_device_is_served_by_both_until_another_takes_its_name(tmp_path):
    with LocalRoom("", common=FLAGS) as room:
        n1, n2 = room.add("n1"), room.add("n2", "--models-dir", str(tmp_path / "disk"))
        stores = ModelStore.under(n1.home), ModelStore(tmp_path / "disk")
        until(lambda: '"listening"' in n2.log.read_text() and '"join"' in n1.log.read_text(), "they have met")
        on(n2, "run", exported(tmp_path / "poet", 1))
        until(lambda: replicas(n1) == [2], "both hold it")
        poet = answer(n1)

        assert "replaces the former model" in on(n1, "run", exported(tmp_path / "lawyer", 2)).stderr
        lawyer = answer(n2)
        assert lawyer == answer(n1)
        assert lawyer[0] == stores[0].get("model").spec.digest != poet[0]
        assert lawyer[1] != poet[1]
        kept = ["model", f"model-{poet[0][:8]}"]
        assert stores[0].names() == kept  # a pull asks no neighbour
        until(lambda: "the former model stays" in n2.log.read_text(), "the device that pulled it keeps it")
        assert stores[1].names() == kept

        for name in room.nodes:
            room.kill(name)
        for name in room.nodes:
            room.start(name)
        room.wait(timeout_s=PATIENCE_S)
        assert answer(n2) == lawyer
        assert [noise(room, name) for name in room.nodes] == ["", ""]


@pytest.mark.soak
def test_what_is_pulled_is_visible_loads_on_demand_and_is_copied_and_deleted_as_in_ollama(tmp_path):
    with LocalRoom("", common=FLAGS) as room:
        n1, n2 = room.add("n1"), room.add("n2")
        on(n1, "pull", exported(tmp_path / "poet", 1))
        until(lambda: '"join"' in n2.log.read_text() and tags(n2) == ["model:latest"], "the other device shows it")
        poet = answer(n2)

        lines = httpx.post(f"{n2.url}/api/pull", json={"model": "model:latest"}, timeout=PATIENCE_S).iter_lines()
        first, *between, last = map(json.loads, lines)
        assert (first, last) == ({"status": "pulling manifest"}, {"status": "success"})
        assert any(line.get("completed") == line.get("total", -1) for line in between)
        refused = httpx.post(f"{n2.url}/api/pull", json={"model": "org/absent"}, timeout=PATIENCE_S)
        assert "offline" in json.loads(refused.text.splitlines()[-1])["error"]

        def delete(name):
            return httpx.request("DELETE", f"{n2.url}/api/delete", json={"model": name}, timeout=PATIENCE_S).status_code

        httpx.post(f"{n2.url}/api/copy", json={"source": "model", "destination": "gpt-4"}).raise_for_status()
        assert (tags(n1), answer(n1, "gpt-4")) == (["gpt-4:latest", "model:latest"], poet)
        assert delete("model") == 200
        until(lambda: tags(n1) == tags(n2) == ["gpt-4:latest"], "only the copy is left")
        assert answer(n1, "gpt-4") == poet

        on(n1, "pull", exported(tmp_path / "lawyer", 2))
        assert answer(n1)[0] != poet[0]
        assert [delete("gpt-4"), delete("model"), delete("model")] == [200, 200, 404]
        until(lambda: not any(list(node.home.glob("models/m-*")) for node in (n1, n2)), "the files are deleted")
        assert tags(n1) == []
        assert [noise(room, name) for name in room.nodes] == ["", ""]


@pytest.mark.soak
def test_a_pulled_model_announces_what_the_room_holds_and_an_idle_one_keeps_no_tokenizer(tmp_path):
    def contexts():
        return {row["id"]: row["context_length"] for row in httpx.get(f"{n1.url}/v1/models").json()["data"]}

    def tokenizers():
        children = [Path(f"/proc/{pid}/cmdline") for pid in system.descendants(n1.process.pid)]
        with suppress(OSError):  # one has just ended
            return sum("text.worker" in child.read_text() for child in children)

    with LocalRoom("", common=["--threads", "1", "--capacity-mb", "4", "--offline"]) as room:
        n1 = room.add("n1")
        for seed, name in enumerate(("poet", "lawyer")):
            on(n1, "pull", exported(tmp_path / name, seed), "--name", name)
        until(lambda: len(contexts()) == 2 and max(contexts().values()) < 4096, "both are planned")
        expected = contexts()
        for name in ("poet", "lawyer", "poet"):
            body = {"model": name, "prompt": "the", "max_tokens": 2}
            httpx.post(f"{n1.url}/v1/completions", json=body, timeout=PATIENCE_S).raise_for_status()
            assert contexts()[name] == expected[name]
            until(lambda: tokenizers() == 1, "the other model's tokenizer has ended")
