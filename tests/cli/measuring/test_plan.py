"""What ``meshd elect`` and ``meshd plan`` make of figures that nobody can have measured."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from meshd.cli import run
from meshd.cli.measuring.plan import devices_of
from meshd.cli.pulling import pull
from meshd.models.hash_model import HashModel
from meshd.models.sources.folder import FolderSource
from meshd.planning.capacity import lane_budget, weight_budget
from meshd.planning.settings import ElectionSettings
from meshd.status.documents import PeerEntry
from meshd.status.reader import read
from tests.api.rig import Rig, served
from tests.models.checkpoints import write_model
from tests.status.doctor.documents import peer


@pytest.mark.parametrize("capacity_mb", [1e308, 10**400, float("inf"), float("nan"), -1.0])
def test_a_claim_beyond_any_device_counts_as_none(capacity_mb: float) -> None:
    """It comes from other devices: it must stop no election."""
    claimed = devices_of([read(PeerEntry, peer("n1", None, capacity_mb=capacity_mb))], "d1")[0].capacity_mb
    assert (weight_budget(claimed, ElectionSettings()), lane_budget(claimed, ElectionSettings())) == (0, 0)


def test_a_plan_without_a_node_says_that_it_is_one(capsys: pytest.CaptureFixture[str]) -> None:
    words = ["plan", "hash:30", "--nodes", "1600,1600,3100", "--without", "3"]
    assert run(words) == 0
    assert capsys.readouterr().out.startswith("without node 3, before other nodes take over its layers:\n")
    assert run([*words, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["without"] == 3


def test_a_bare_plan_uses_the_rooms_model_or_says_what_to_type(tmp_path, monkeypatch, capsys) -> None:
    words = ["plan", "--nodes", "1000", "--state-dir", str(tmp_path / "state")]
    assert run(words) == 0
    assert "`meshd plan smollm2-135m`" in capsys.readouterr().out
    assert run([*words, "--json"]) == 2
    write_model(tmp_path / "poet")
    monkeypatch.setattr(pull, "record", lambda *_, **__: None)
    assert run(["pull", str(tmp_path / "poet"), *words[3:]]) == 0
    monkeypatch.setattr("meshd.cli.measuring.plan.returning", lambda _: ["not-stored", "poet"])
    capsys.readouterr()
    assert run([*words, "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["model"] == "poet"


def test_a_short_context_comes_with_what_q8_would_give(monkeypatch, capsys) -> None:
    spec = replace(HashModel(4).spec, name="m", dtype="Q8_0", kv_bytes_per_token_layer=16384, context=100_000)
    monkeypatch.setattr("meshd.cli.measuring.plan.ensure", lambda *_: (spec, None))

    def plan(*flags: str) -> str:
        assert run(["plan", "m", "--nodes", "1000", *flags]) == 0
        return capsys.readouterr().out

    f16, q8 = (json.loads(plan("--json", "--kv-type", word)) for word in ("f16", "Q8_0"))
    assert f16["context_with_q8"] == q8["context_length"] >= 1.85 * f16["context_length"]
    assert (
        f"would raise the context length to {q8['context_length']} tokens: `meshd run m --kv-type q8`"
        in plan().replace("\n  ", " ")
    )
    assert "would raise the context length to" not in plan("--kv-type", "q8")


@pytest.mark.slow
def test_q8_is_refused_for_a_checkpoint(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setattr(pull, "can_record", lambda _dtype: False)
    model = str(write_model(tmp_path / "tiny"))
    assert run(["plan", model, "--nodes", "1000", "--kv-type", "q8", "--state-dir", str(tmp_path / "state")]) == 2
    assert "tiny cannot have its KV cache in q8: only a GGUF can" in capsys.readouterr().err


def test_what_is_missing_is_told_once(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["plan", "hash:30", "--nodes", "10"]) == 1
    said = capsys.readouterr()
    assert said.err == "meshd: hash:30: layers 0..30 are missing: 3000 MB short\n"
    assert "missing" not in said.out


@pytest.mark.slow
def test_a_dtype_of_a_model_that_is_not_there_is_no_other_model_to_fetch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = write_model(tmp_path / "tiny")
    monkeypatch.setenv("MESHD_STATE_DIR", str(tmp_path / "state"))
    monkeypatch.setattr(pull, "can_record", lambda _dtype: False)
    monkeypatch.setattr("meshd.models.download.pull.recognise", lambda name, **_: FolderSource(name, str(folder)))
    assert run(["plan", "tiny@int8", "--nodes", "2400", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["model"] == "tiny@int8"


@pytest.mark.slow
def test_a_plan_takes_a_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    folder = write_model(tmp_path / "tiny")
    monkeypatch.setattr(pull, "can_record", lambda _dtype: False)
    assert run(["plan", str(folder), "--nodes", "2400", "--json", "--state-dir", str(tmp_path / "state")]) == 0
    assert json.loads(capsys.readouterr().out)["model"] == "tiny"


def test_a_plan_of_several_models_says_which_load_on_demand(capsys: pytest.CaptureFixture[str]) -> None:
    words = ["plan", "hash:12", "hash:11", "hash:10", "--nodes", "600,600,600,600"]
    assert run([*words, "--json"]) == 0
    assert [each["state"] for each in json.loads(capsys.readouterr().out)["models"]] == ["loaded", "loaded", "idle"]
    assert run([*words, "hash:20", "--without", "1"]) == 1
    assert "too large for these nodes: hash:20" in capsys.readouterr().err
    assert run([*words, "--draft", "hash:right=70"]) == 2
    assert "for one model only" in capsys.readouterr().err


def test_without_nodes_and_a_running_node_the_plan_is_for_this_device(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "meshd.toml").write_text('name = "here"\ncapacity_mb = 1000', encoding="utf-8")
    assert run(["plan", "hash:10", "--state-dir", str(tmp_path)]) == 1
    said = capsys.readouterr()
    assert "for this device alone" in said.err
    assert said.out.splitlines()[1].split()[:3] == ["here", "1000", "0..8"]
    assert "one more device of 1000 MB would give all layers" in said.out


@pytest.mark.slow
def test_a_plan_says_what_speed_one_more_device_would_bring(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["plan", "hash:10", "--nodes", "2000"]) == 0
    assert (
        "a single response: up to 1.35 times as fast, if a small draft model predicts 70 % of the tokens correctly"
        in " ".join(capsys.readouterr().out.split())
    )
    assert run(["plan", "hash:10", "--nodes", "2000,2000", "--speeds", "1,3", "--json"]) == 0
    assert json.loads(capsys.readouterr().out)["one_more_device"]["prompt"] == pytest.approx(7 / 4)
    assert run(["plan", "hash:10", "--nodes", "600,600"]) == 0
    assert "a single response: no faster" in capsys.readouterr().out


def test_a_plan_with_two_replicas_has_short_lines_and_no_complaint(capsys) -> None:
    assert run(["plan", "hash:80", "--nodes", "4000,4000,4000,4000"]) == 0
    text = capsys.readouterr().out
    assert "too few" not in text
    assert max(map(len, text.splitlines())) <= 100


def test_a_plan_names_the_loaded_models_that_it_ignores(tmp_path, capsys) -> None:
    with served(Rig()) as url:
        assert run(["plan", "hash:2", "--url", url, "--state-dir", str(tmp_path)]) == 0
    assert "ignores the memory of other loaded models (tiny)" in capsys.readouterr().err
