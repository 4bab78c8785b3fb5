"""``meshd run | list | ps | stop`` with real nodes."""

import socket
from pathlib import Path

import pytest

from meshd.cli.chat import ask
from meshd.cli.shared import background, load_wait
from meshd.models.download.pull import PullHooks, pull
from meshd.models.storage.store import ModelStore
from meshd.system.state_folder import holder_of
from tests.cli.models.running import meshd
from tests.models.checkpoints import llama_plans, plan, write_model
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import until

__all__ = ["meshd"]

pytestmark = pytest.mark.daemon


def test_a_state_folder_given_as_a_flag_wins_over_the_url_variable(meshd, monkeypatch):
    monkeypatch.setenv("MESHD_URL", "127.0.0.1:80900")
    for command in ("stop", "ps"):
        assert "no node runs" in meshd(command, "--state-dir", "two").out
    assert "not an address" in meshd("stop", status=2).err
    assert "not an address" in meshd("stop", "--state-dir", "two", "--url", "127.0.0.1:80900", status=2).err


def test_ls_is_list(meshd):
    assert meshd("ls", "--state-dir", "two") == meshd("list", "--state-dir", "two")


def test_list_shows_that_a_model_lacks_layers(meshd, tmp_path):
    for name in ("whole", "part"):
        write_model(tmp_path / name, files=4)
    (tmp_path / "part/model-00003-of-00004.safetensors").unlink()
    for name in ("whole", "part"):
        pull(str(tmp_path / name), ModelStore.under(tmp_path / "two"), hooks=PullHooks(record=lambda _folder: None))
    rows = {line.split()[0]: line for line in meshd("list", "--state-dir", "two").out.splitlines()}
    assert "(2 of 4 layers)" in rows["part"]
    assert "layers" not in rows["whole"]


def test_from_nothing_to_a_room_of_two_and_back(meshd, monkeypatch):
    assert meshd("ps", "--json") == []
    assert "qwen3-4b" in meshd("run").out
    first = meshd("run", "hash:4", "why", "not?")
    node = background.find(Path("one"))
    assert node.url in first.err
    assert "listening" in Path("one/meshd.log").read_text(encoding="utf-8")
    assert first.out == meshd("ask", "why not?", "--url", node.url).out
    assert first.out == meshd("run", "why not?").out
    assert first.out == meshd("run", "hash:4", stdin="why not?\r\n".encode("utf-16")).out
    assert meshd("run", "sum up", stdin=b"text").out == meshd("run", "text\n\nsum up").out != first.out

    second = meshd("run", "hash:2", "why not?")
    assert second.out == meshd("ask", "why not?", "--model", "hash:2", "--url", node.url).out != first.out
    assert "MB short" in meshd("run", "hash:70", "why not?", status=1).err
    assert "MB short" in meshd("status", "--url", node.url).out
    assert meshd("stop", "hash:70", "--room").out == "removed hash:70 from the model list, so all devices unload it\n"
    assert "not on the model list" in meshd("stop", "hash:70", "--room", status=1).err
    assert {row["model"]: row["layers"] for row in meshd("ps", "--json")} == {"hash:4": [0, 4], "hash:2": [0, 2]}
    assert "serves hash:2, hash:4" in meshd("stop", "hash:3", status=1).err
    assert meshd("stop", "hash:2") == ("unloaded hash:2\n", "")
    assert [(row["name"], row["room"] == "idle") for row in meshd("list", "--json")] == [
        ("hash:4", False),
        ("hash:2", True),
    ]
    assert "0..4" in meshd("ps").out

    mesh = meshd("status", "--json", "--url", node.url)["mesh"]
    assert first.out == meshd("run", "why not?", "--state-dir", "two", "--join", mesh).out
    assert first.out == meshd("run", "why not?", "--state-dir", "none", "--url", node.url).out
    planned = meshd("plan", "hash:14", "--json")
    assert (planned["covered"], [node["capacity_mb"] for node in planned["nodes"]]) == (True, [1000, 1000])
    meshd("run", "hash:4", "--state-dir", "two")
    assert "it still runs on " in meshd("stop", "hash:4", "--state-dir", "two").err
    assert "meshd stop hash:4 --room" in meshd("stop", "hash:4", "--state-dir", "two", status=1).err

    def reply_without_the_own_node(*arguments, reply=ask.reply, **options):
        assert background.stop(Path("two"))
        reply(*arguments, **options)

    monkeypatch.setattr(ask, "reply", reply_without_the_own_node)
    assert second.out == meshd("run", "why not?", "--state-dir", "two").out
    assert holder_of(Path("one")) == node.pid
    meshd("stop")
    assert holder_of(Path("one")) is None
    assert "no node runs" in meshd("stop").out


def test_models_of_this_device_outlive_the_node_until_meshd_stop(meshd):
    def served():
        return [row["model"] for row in meshd("ps", "--json")]

    first = meshd("run", "hash:4", "why not?", "--here").out
    last = meshd("run", "hash:2", "why not?", "--here")
    assert "this node serves hash:4" in last.err
    background.stop(Path("one"))  # as at a shutdown
    with Path("one/kept-models").open("ab") as file:
        file.write(b"removed/meanwhile\nhash:2\nhash:x\n\xff\x00\n")
    for command in ("ps", "stop"):
        assert "reloads hash:4, hash:2" in meshd(command).out
    assert meshd("run", "why not?").out == last.out != first
    until(lambda: served() == ["hash:2", "hash:4"], "the model that was run last is the default")
    assert "unloaded hash:4, hash:2" in meshd("stop").out
    meshd("run", "hash:3")
    assert served() == ["hash:3"]
    assert "hash:3 will be loaded again" in meshd("stop").out
    assert "will not load hash:3" in meshd("stop", "hash:3", "--room").out
    assert "reloads" not in meshd("ps").out


def test_a_model_that_is_adopted_from_the_room_is_kept_once_it_is_named(meshd):
    background.start(Path("one"), ["--model", "hash:4"])
    mesh = meshd("status", "--json", "--url", background.own_url(Path("one")))["mesh"]
    background.start(Path("two"), ["--join", mesh])
    until(lambda: any(row["layers"] for row in meshd("ps", "--state-dir", "two", "--json")), "it has the room's model")
    meshd("run", "why not?", "--state-dir", "two")
    assert not Path("two/kept-models").exists()
    meshd("run", "hash:4", "--here", "--state-dir", "two")
    assert "unloaded hash:4" in meshd("stop", "--state-dir", "two").out


def test_a_kept_model_is_unloaded_while_no_node_runs(meshd):
    Path("one").mkdir()
    Path("one/kept-models").write_text("hash:4,seed=1\nhash:2,seed=1\n", encoding="utf-8")
    assert "will not load hash:4" in meshd("stop", "hash:4").out
    assert "is not loaded" in meshd("stop", "hash:4", status=1).err
    assert Path("one/kept-models").read_text(encoding="utf-8") == "hash:2,seed=1\n"


def test_rm_takes_several_models(meshd, tmp_path):
    store = ModelStore.under(tmp_path / "one")
    for name in ("a", "b", "c"):
        write_model(tmp_path / name)
        pull(str(tmp_path / name), store, hooks=PullHooks(record=lambda _folder: None))
    meshd("rm", "a", "../x", status=2)
    assert meshd("rm", "a", "c", "a").out.count("removed") == 2
    assert list(store.names()) == ["b"]


def test_a_node_that_cannot_start_gives_its_reason(meshd, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        monkeypatch.setenv("MESHD_HTTP", f":{taken.getsockname()[1]}")
        (line,) = meshd("run", "hash:4", status=1).err.splitlines()
    assert "--http" in line
    assert "meshd.toml" in line


def test_a_model_that_is_still_looked_for_is_no_error(meshd):
    background.start(Path("one"), ["--model", "absent", "--offline"])
    (row,) = meshd("ps", "--json")
    assert (row["model"], row["state"], row["room"]) == ("absent", "starting", None)


def test_another_file_of_the_wanted_model_is_named_before_a_download(meshd, tmp_path, monkeypatch):
    monkeypatch.setenv("MESHD_OFFLINE", "true")
    source = write_model(tmp_path / "SmolLM2-360M-Instruct-mine")
    pull(str(source), ModelStore.under(tmp_path / "one"), hooks=PullHooks(record=lambda _folder: None))
    assert "`meshd run SmolLM2-360M-Instruct-mine` needs no download" in meshd("run", "smollm2-360m", status=1).err


def test_rm_and_stop_reach_the_other_devices_only_if_asked_to(meshd, tmp_path, monkeypatch):
    one, two = stores = [ModelStore.under(tmp_path / device) for device in ("one", "two")]
    source = write_model(tmp_path / "a")
    for store in stores:
        pull(str(source), store, hooks=PullHooks(record=lambda _folder: None))
    with background.start(Path("one")).client() as room:
        Path("two/meshd.toml").write_text(f'name = "two"\njoin = "{room.get("/status")["mesh"]}"', encoding="utf-8")
        background.start(Path("two"))
        until(lambda: room.get("/mesh/peers")["peers"], "the nodes have met")
        assert "two may still have files of a" in meshd("rm", "a").err
        until(lambda: room.get("/v1/models")["data"], "the model of two is known")
    assert (list(one.names()), list(two.names())) == ([], ["a"])
    assert "removed a from the room" in meshd("rm", "a", "--room").out
    until(lambda: not two.names(), "two has deleted it")

    monkeypatch.setattr("meshd.cli.models.stop.can_ask", lambda: True)
    meshd("run", "hash:2")
    until(lambda: len(meshd("ps", "--json")[0]["nodes"]) == 2, "both hold it")
    declined = meshd("stop", "hash:2", stdin=b"n\n")
    assert "Stop it in the whole room?" in declined.err
    assert "it still runs on two" in declined.err
    until(lambda: meshd("ps", "--json", "--state-dir", "two")[0]["nodes"] == ["two"], "two has heard of it")
    assert "only this device holds layers 0..2 of hash:2" in meshd("stop", "--state-dir", "two").err
    assert "reloads hash:2" in meshd("restart", "--state-dir", "two").out
    until(lambda: any(row["nodes"] for row in meshd("ps", "--json")), "two holds it again")
    assert "?" not in meshd("stop", "hash:2", "--here", status=1).err
    assert "removed hash:2 from the model list" in meshd("stop", "hash:2", stdin=b"\n").out
    until(lambda: not meshd("ps", "--json"), "no node has it")


def test_every_command_gives_one_size_for_a_model(meshd, tmp_path):
    source = write_model(tmp_path / "a", [*llama_plans(), plan("model.layers.0.big.weight", (1 << 20,))])
    model = pull(str(source), ModelStore.under(tmp_path / "one"), hooks=PullHooks(record=lambda _folder: None))
    (model.path / "meshd-repairs.jsonl").write_bytes(bytes(5 << 20))
    assert " 3 MB " in meshd("list").out
    assert meshd("models").out.splitlines()[1].split()[3] == "3"
    assert meshd("rm", "a").out == "removed a: 7 MB freed (3 MB of weights, 4 MB of other files)\n"


@pytest.mark.gguf
def test_a_file_that_is_too_large_is_named_first_and_waits_for_a_device(meshd, monkeypatch):
    monkeypatch.setenv("MESHD_CAPACITY_MB", "1")
    file = tiny_gguf(Path("large.gguf"), "llama", layers=24)
    said = meshd("run", str(file), "why?", status=1).err
    assert said.index("loads by itself when another device joins") < said.index("trial run")
    assert [row["name"] for row in meshd("list", "--json")] == ["large"]


def test_a_model_larger_than_the_room_runs_from_the_disk_if_the_user_agrees(meshd, monkeypatch):
    monkeypatch.setenv("MESHD_SPARE_DISK_MB", "auto")
    monkeypatch.setattr(load_wait, "REPORTS_S", 2.0)
    command = "run", "hash:9", "why not?", "--max-tokens", "2"
    offer = "100 MB can stay on the disk, which adds about 210 ms to each token"
    assert f"With --from-disk, {offer}" in meshd(*command, status=1).err
    monkeypatch.setattr(load_wait, "REPORTS_S", 8.0)
    said = meshd(*command, "--from-disk")
    assert offer in said.err
    assert "[layers 8..9 ran from the disk of " in said.err
    assert meshd(*command).out == said.out
