"""What a person reads where a script would take ``--json``."""

from __future__ import annotations

import io
import json

import pytest
from rich.console import Console

from meshd.cli import run
from meshd.cli.room.tables import headline, hive_table, peers_table, status_table
from meshd.cli.shared.common import console
from meshd.directory import Directory
from meshd.status.documents import HiveDocument, PeersDocument
from meshd.status.reader import read
from tests.api.rig import Rig, member, served
from tests.fakes.chain import N1, N2
from tests.status.doctor.documents import hive, peer


def lines(document: dict[str, object]) -> list[list[str]]:
    shown = io.StringIO()
    Console(file=shown, width=100).print(status_table(document))
    return [line.split() for line in shown.getvalue().splitlines()]


def test_a_status_is_a_row_a_fact_and_says_nothing_of_what_is_not_there() -> None:
    document = {"name": "n1", "layers": [0, 15], "warnings": ["a", "b"], "counters": {"a": 1, "b": 2}, "queue_depth": 0}
    assert lines({**document, "reason": "", "device": None, "mesh_ids": []}) == [
        ["name", "n1"],
        ["layers", "0..15"],
        ["warnings", "a"],
        ["b"],
        ["counters", "a=1", "b=2"],
        ["queue_depth", "0"],
    ]
    assert lines({"layers": None}) == []
    models = [{"model": "a", "layers": [0, 4], "pull": None}, {"model": "b", "reason": ""}]
    assert lines({"models": models}) == [["models", "model=a", "layers=0..4"], ["model=b"]]


def test_a_room_without_a_model_is_told_once() -> None:
    empty = read(HiveDocument, hive(model=None, digest=None, status="no model"))
    assert headline(empty).plain == "no model"
    assert headline(read(HiveDocument, hive())).plain == "tiny: healthy"
    with console.capture() as shown:
        console.print(hive_table(empty))
    assert shown.get().split() == ["no", "model"]


def test_a_node_that_starts_is_not_yet_among_its_peers() -> None:
    shown = io.StringIO()
    Console(file=shown, width=160).print(
        peers_table(read(PeersDocument, {"self": None, "peers": [{**peer("n2", None), "last_heard_s": 1.0}]}))
    )
    assert "n2" in shown.getvalue()
    assert "this node" not in shown.getvalue()


def test_a_status_is_shown_as_it_stands_and_what_tells_most_comes_first() -> None:
    said = {"mesh": "[fd00:100:a::2]:8091", "reason": "[/x] off by [b]", "warnings": ["[errno 2]"]}
    with console.capture() as shown:
        console.print(status_table(said))
    lines = [line.split(maxsplit=1)[1].strip() for line in shown.get().splitlines()]
    assert lines == ["[/x] off by [b]", "[errno 2]", "[fd00:100:a::2]:8091"]


def test_a_narrow_terminal_shows_fewer_columns_and_those_whole() -> None:
    other = {**peer("n2", [15, 30]), "mesh": "[fd00:100::2]:8091", "last_heard_s": 0.2}
    nodes = {"self": peer("n1", [0, 15]), "peers": [other]}

    def shown(width: int) -> str:
        out = io.StringIO()
        Console(file=out, width=width, markup=False, emoji=False).print(peers_table(read(PeersDocument, nodes)))
        return out.getvalue()

    assert shown(160).split("\n")[0].split() == [
        *(
            "name",
            "state",
            "stage",
            "layers",
            "verified",
            "seen",
            "rtt",
            "queue",
            "tok/s",
            "capacity",
            "free",
            "address",
        )
    ]
    assert shown(80).split("\n")[0].split() == ["name", "state", "stage", "layers", "verified", "seen", "address"]
    assert "[fd00:100::2]:8091" in shown(80)
    assert "\N{HORIZONTAL ELLIPSIS}" not in shown(80)


def test_a_room_across_places_has_a_column_of_sites() -> None:
    out, far = io.StringIO(), {**peer("n2", [15, 30]), "site": "attic", "last_heard_s": 1.0}
    Console(file=out, width=80).print(peers_table(read(PeersDocument, {"self": peer("n1", [0, 15]), "peers": [far]})))
    headings, _, row = out.getvalue().splitlines()
    assert row.index("attic") == headings.index("site")


def test_nobody_admits_the_dead() -> None:
    out = io.StringIO()
    dead = {**peer("n2", [15, 30]), "state": "dead", "admitted": None, "last_heard_s": 9.0}
    Console(file=out, width=160).print(peers_table(read(PeersDocument, {"self": peer("n1", [0, 15]), "peers": [dead]})))
    assert "not yet" not in out.getvalue()


def test_a_pipe_is_given_each_table(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    seen: list[str] = []

    def sleep(_seconds: float) -> None:
        seen.append(capsys.readouterr().out)
        if len(seen) == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr("meshd.cli.shared.common.time.sleep", sleep)
    with served(Rig()) as url:
        assert run(["hive", "--watch", "--url", url]) == 0
    assert ["layers" in table for table in seen] == [True, True]


def interrupted(_seconds: float) -> None:
    raise KeyboardInterrupt


def test_ctrl_c_is_how_watching_ends_and_the_verdict_is_on_what_was_seen_last(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("meshd.cli.shared.common.time.sleep", interrupted)
    with served(Rig()) as url:
        assert run(["peers", "--watch", "--url", url]) == 0
        assert run(["hive", "--watch", "--check", "--url", url]) == 3


@pytest.mark.parametrize("command", ["peers", "hive", "routes", "status"])
def test_one_document_cannot_be_kept_up_to_date(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run([command, "--watch", "--json"]) == 2
    said = capsys.readouterr()
    assert (said.out, said.err.count("--watch"), len(said.err.splitlines())) == ("", 1, 1)


def two_models(second: str) -> Rig:
    other = member(N2, "n2", (0, 32), model=second, digest="d2", num_layers=32)
    return Rig(directory=Directory(N1).replace([member(N1, "n1", (0, 30)), other]))


@pytest.mark.parametrize(
    ("command", "name", "short"),
    [
        ("ps", "HuggingFaceTB/SmolLM2-360M-Instruct", "smollm2-360m"),
        ("list", "Qwen/Qwen3-4B-GGUF:Q4_K_M", "qwen3-4b"),
        ("list", "Qwen/Qwen3-4B-GGUF:Q8_0", "qwen3-4b:Q8_0"),
    ],
)
def test_a_short_name_stands_beside_the_stored_one(command, name, short, tmp_path, capsys):
    with served(two_models(name)) as url:
        words = [command, "--url", url, "--state-dir", str(tmp_path)]
        assert run(words) == 0
        assert capsys.readouterr().out.splitlines()[2].split()[:2] == [name, short]
        assert run([*words, "--json"]) == 0
        assert [row["model" if command == "ps" else "name"] for row in json.loads(capsys.readouterr().out)] == [
            "tiny",
            name,
        ]


def test_the_hive_shows_every_model_unless_one_is_named(capsys):
    with served(two_models("other")) as url:
        assert run(["hive", "--check", "--url", url]) == 3
        assert {"0..30 only on n1", "0..32 only on n2"} <= set(capsys.readouterr().out.splitlines())
        assert run(["hive", "--model", "other", "--url", url]) == 0
        assert "tiny" not in capsys.readouterr().out
        assert run(["hive", "--json", "--url", url]) == 0
        assert json.loads(capsys.readouterr().out)["model"] == "tiny"


def test_the_hive_tells_a_spare_from_missing_layers_and_from_one_on_its_way() -> None:
    def shown(**fields: object) -> str:
        with console.capture() as captured:
            console.print(hive_table(read(HiveDocument, hive() | {"nodes": 2} | fields)))
        return captured.get()

    alone = {"stages": [[12, 30, 1]], "single": [[12, 30, "a"]], "min_replicas": 0, "missing": [[0, 12]]}
    assert "missing 0..12" in shown(**alone)
    from_disk = shown(**alone, spare_replicas=[[0, 12, 1]])
    assert "0..12 only as a backup on disk" in from_disk
    assert "missing 0..12" not in from_disk
    assert "nothing changes" not in from_disk
    spares = [{"name": "b", "layers": [12, 30], "state": "fetching"}]
    assert "disk backup of layers 12..30 on b: fetching" in shown(**alone, spares=spares)
    pending = [{"name": "a", "reason": "answers from a disk, after a pause"}]
    assert "without a: answers from a disk, after a pause" in shown(
        stages=[[0, 30, 1]], single=[[0, 30, "a"]], spare_pending=pending
    )
