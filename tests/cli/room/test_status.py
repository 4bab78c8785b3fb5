"""``meshd status`` for a person."""

from meshd.cli import run
from meshd.cli.local_room import free_ports
from meshd.cli.room.status import status_summary
from meshd.cli.shared.common import console
from meshd.directory import Directory
from meshd.status.documents import Finding, StatusDocument
from meshd.status.reader import read
from tests.api.rig import Rig, member, served
from tests.fakes.chain import N1, FakeChain


def lines(**status):
    with console.capture() as shown:
        console.print(status_summary(read(StatusDocument, {"name": "n1", "state": "ready", "layers": None, **status})))
    return [" ".join(line.split()) for line in shown.get().splitlines()]


def test_a_status_has_five_lines_and_all_has_the_rest(capsys):
    with served(Rig()) as url:
        assert run(["status", "--url", url]) == 0
        short = capsys.readouterr().out
        assert run(["status", "--all", "--url", url]) == 0
    assert [line.split()[0] for line in short.splitlines()] == ["node", "model", "engine", "memory", "work"]
    assert "tiny, layers 0.." in short
    assert " \n" not in short
    assert "recoveries=0" in capsys.readouterr().out


def test_a_working_node_is_told_in_words():
    node = {"version": "1.0", "uptime_s": 7300, "model": "a", "layers": [0, 15], "engine": "llama", "device": "cpu"}
    memory = {"ram_free_mb": 1536, "ram_total_mb": 8192, "kv_used_mb": 3, "kv_total_mb": 300}
    assert lines(**node, **memory, engine_info={"threads": 4}, kv_sessions=1, tokens_per_s=9.5, load1=2) == [
        "node n1 is ready, meshd 1.0, up for 2 h",
        "model a, layers 0..15",
        "engine llama on cpu, 4 threads",
        "memory 1.5 of 8.0 GB free, the KV cache uses 3 of 300 MB",
        "work 1 request in progress, 9.5 tokens/s, system load 2.0",
    ]


def test_progress_reasons_and_warnings_are_never_hidden():
    models = [
        {"model": "a", "state": "loading", "loading": {"layers": [0, 4], "progress": 0.5}},
        {"model": "b", "state": "starting", "pull": {"stage": "download", "progress": 0.25}},
        {"model": "c", "state": "observer", "reason": "too large"},
    ]
    shown = lines(state="draining", reason="battery", models=models, warnings=["[/x] slow"], beacon="unavailable: off")
    assert shown[:4] == [
        "node n1 is draining (battery)",
        "model a, loading layers 0..4 (50%)",
        "model b, fetching (25%)",
        "model c, no layers on this device, too large",
    ]
    assert shown[-2:] == [
        "warning [/x] slow",
        (
            "warning the discovery beacon is unavailable: off; it only helps to detect nearby devices, "
            "and the node keeps retrying"
        ),
    ]


def test_a_custom_llama_cpp_is_named():
    assert "engine llama on cpu, llama.cpp b12700" in lines(engine="llama", engine_info={"library": "b12700"})


def test_a_remedy_and_its_command_are_joined_by_one_colon(capsys):
    finding = Finding("missing_layers", "error", "loading", "To see the progress:", "meshd hive")
    console.print(status_summary(read(StatusDocument, {"name": "n1", "state": "ready", "layers": None}), [finding]))
    assert "progress: `meshd hive`" in capsys.readouterr().out


def told(rig, capsys, *words):
    with served(rig) as url:
        assert run([*words, "--url", url]) == 0
    return " ".join(capsys.readouterr().out.split())


def test_a_model_that_cannot_answer_is_an_error_beside_the_memory_limit(capsys):
    said = told(Rig(directory=Directory(N1).replace([member(N1, "n1", (0, 17))])), capsys, "status")
    assert "n1 is ready, but a model is unavailable" in said
    assert "error no node serves layers 17..30" in said
    assert "models may take 1000 MB" in said
    assert "context" not in said


def test_the_context_is_the_one_that_the_room_holds(capsys, tmp_path):
    rig = Rig(chain=FakeChain(context=64))
    assert "context of 64 tokens" in told(rig, capsys, "status")
    assert " 64 2 healthy" in told(rig, capsys, "ps", "--state-dir", str(tmp_path))


def test_only_this_devices_own_node_is_called_stopped(capsys, monkeypatch, tmp_path):
    own, other = (f"127.0.0.1:{port}" for port in free_ports("127.0.0.1", 2))
    monkeypatch.setenv("MESHD_STATE_DIR", str(tmp_path))
    monkeypatch.setenv("MESHD_HTTP", own)
    assert run(["status", "--url", own]) == 1
    assert "is stopped: `meshd restart`" in capsys.readouterr().err
    assert run(["status", "--url", other]) == 1
    assert "is a node running there?" in capsys.readouterr().err
