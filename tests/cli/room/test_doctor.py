"""``meshd doctor`` and ``meshd dashboard`` against a node of fakes: what they print and how they exit."""

from __future__ import annotations

import json
import socket
from dataclasses import replace

import pytest

from meshd.api.http.guards import Access, ApiKey, Guards, Right
from meshd.cli import run
from meshd.cli.room.doctor import probes
from meshd.cli.shared import speed
from meshd.directory import Directory
from meshd.status.documents import PeersDocument
from meshd.status.reader import read
from meshd.vocabulary import Endpoint, NodeId
from tests.api.rig import Rig, member, served
from tests.fakes.chain import N1, N2
from tests.status.doctor.documents import findings, hive, peer, view

KEY = "correct-horse-battery-staple"


def test_findings_are_printed_with_their_cure_and_exit_3(capsys: pytest.CaptureFixture[str]) -> None:
    with served(Rig()) as url:
        assert run(["doctor", "--url", url, "--no-probe"]) == 3
    text = " ".join(capsys.readouterr().out.split())
    assert "warning: only n1 holds layers 0..15" in text
    assert "$ meshd start --model tiny --layers 0..15 --join 10.0.0.1:8091" in text
    assert "without n2: layers 15..30 would be unavailable" in text
    assert "what if one more device, like the fastest, serves tiny a single response: no faster" in text


def test_json(capsys: pytest.CaptureFixture[str]) -> None:
    with served(Rig()) as url:
        assert run(["doctor", "--url", url, "--no-probe", "--json"]) == 3
    document = json.loads(capsys.readouterr().out)
    assert [finding["code"] for finding in document["findings"]] == ["single_replica", "single_replica"]
    assert document["what_if"][0] == {"name": "n1", "layers": [[0, 15]]}


def test_a_room_that_is_well_exits_0(capsys: pytest.CaptureFixture[str]) -> None:
    lanes = Directory(N1).replace([member(N1, "n1", (0, 30)), member(N2, "n2", (0, 30))])
    with served(Rig(directory=lanes)) as url:
        assert run(["doctor", "--url", url, "--no-probe"]) == 0
    text = capsys.readouterr().out
    assert "nothing is wrong" in text
    assert "the other nodes still have every layer" in text


def test_nobody_there_exits_1_with_one_line(capsys: pytest.CaptureFixture[str]) -> None:
    for command in ("doctor", "dashboard"):
        assert run([command, "--url", "http://127.0.0.1:9"]) == 1
        assert len(capsys.readouterr().err.splitlines()) == 1


def test_addresses_are_tried_from_here() -> None:
    with served(Rig()) as url, socket.create_server(("127.0.0.1", 0)) as listening, socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # bound, so that nobody else gets it, and not listening
        here, gone = (f"127.0.0.1:{each.getsockname()[1]}" for each in (listening, closed))
        peers = [
            peer("n2", None, http=url, mesh=here),
            peer("n3", None, http=f"http://{gone}", mesh=gone),
            peer("n4", None, http="http://not an address", mesh="nor this", state="suspect"),
            peer("n5", None, state="dead"),
            peer("n6", None, http="http://☃:1", mesh="..:1"),
        ]
        found = probes(read(PeersDocument, {"self": peer("n1", None, mesh=here), "peers": peers}))
    assert [probe.name for probe in found] == ["n2", "n3", "n4", "n6"]
    assert (found[0].http, found[0].mesh, found[1].http, found[1].mesh) == ("ok", "ok", "refused", "refused")
    assert found[0].clock_offset_s is not None
    assert abs(found[0].clock_offset_s) < 60
    assert found[2].http == ""
    assert found[2].mesh not in ("", "ok")
    assert found[3].http not in ("", "ok")
    assert found[3].mesh not in ("", "ok")


def test_the_dashboard_is_opened_with_its_key_only_where_it_is_needed(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[str] = []

    def open_page(page: str) -> bool:
        opened.append(page)
        return True

    monkeypatch.setattr("webbrowser.open", open_page)
    monkeypatch.setenv("MESHD_API_KEY", KEY)
    with served(Rig()) as url:
        assert run(["dashboard", "--url", url]) == 0
        assert opened == [f"{url}/"]
    guards = Guards(Access((ApiKey.of(KEY, Right.READ),), trust_loopback=False))
    with served(Rig(), guards=guards) as url:
        assert run(["dashboard", "--url", url]) == 0
        assert opened[1:] == [f"{url}/#key={KEY}"]
        assert KEY not in capsys.readouterr().out
        assert run(["dashboard", "--url", url, "--print"]) == 0
        assert capsys.readouterr().out == f"{url}/#key={KEY}\n"


@pytest.mark.parametrize(("capacity_mb", "command"), [(2000, "meshd run tiny"), (1000, "meshd start --model tiny")])
def test_a_running_node_with_the_memory_is_told_to_run_the_model(capacity_mb: int, command: str) -> None:
    nodes = [peer("n1", [0, 30]), peer("n2", [0, 30], model="other", digest="d2", capacity_mb=capacity_mb)]
    status = {"models": [{"model": "tiny", "digest": "d1", "state": "ready", "num_layers": 30, "weight_mb": 900}]}
    found = findings(nodes, of=hive(single=[[0, 30, "n1"]]), status=status)
    (single,) = (finding for finding in found if finding.code == "single_replica")
    assert single.command.startswith(command)
    assert "meshd invite" in single.remedy
    assert ("on n2" in single.remedy) == (command == "meshd run tiny")


@pytest.mark.parametrize("command", [["hive"], ["doctor", "--no-probe"]])
@pytest.mark.parametrize("is_sole", [True, False])
def test_what_if_names_a_sole_gateway(capsys: pytest.CaptureFixture[str], command: list[str], is_sole: bool) -> None:
    desk = member(N1, "n1", (0, 30), outside=Endpoint("203.0.113.7", 8091))
    laptop = member(N2, "n2", (0, 30), outside=None if is_sole else Endpoint("203.0.113.8", 8091))
    with served(Rig(directory=Directory(N1).replace([desk, replace(laptop, behind_nat=True)]))) as url:
        run([*command, "--url", url])
    text = capsys.readouterr().out
    assert ("without n1: remote devices may be disconnected" in text) == is_sole
    assert ("any one" in text) != is_sole


def test_what_if_covers_every_model(capsys: pytest.CaptureFixture[str]) -> None:
    other = member(NodeId("3" * 32), "n3", (0, 32), model="other", digest="d2", num_layers=32)
    room = Directory(N1).replace([member(N1, "n1", (0, 30)), member(N2, "n2", (0, 30)), other])
    with served(Rig(directory=room)) as url:
        assert run(["doctor", "--url", url, "--no-probe"]) == 3
    text = capsys.readouterr().out
    assert "without n3: layers 0..32 of other would be unavailable" in text
    assert "the other nodes still have every layer" not in text


@pytest.mark.parametrize(
    ("more", "told"),
    [
        ({"can_split": True, "layer_ms": 10}, "a single response: up to 1.34"),
        ({"can_split": True, "layer_ms": 0.1}, "a single response: hardly faster"),  # the hop costs more than it saves
        ({}, "a single response: no faster"),
    ],
)
def test_doctor_says_what_speed_one_more_device_would_bring(more: dict, told: str) -> None:
    documents = view([peer("n1", [0, 30], **more)])
    assert speed.words(speed.in_room(documents))[0].startswith(told)
