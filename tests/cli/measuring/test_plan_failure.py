"""``meshd plan`` says what a node failure costs, before it transfers any weights."""

from __future__ import annotations

import json

import pytest

from meshd.cli import run
from meshd.cli.measuring.plan_devices import ThisDevice
from meshd.models.download.pull import pull
from meshd.models.storage.store import ModelStore
from meshd.planning.footprint import cut_note
from tests.models.download.hub_server import Hub
from tests.planning.specs import spec


@pytest.fixture
def plan(tmp_path, capsys, monkeypatch):
    monkeypatch.setattr(ThisDevice, "ram_mb_per_s", 10_000)
    monkeypatch.delenv("MESHD_SPARE_DISK_MB")

    def printed(model, nodes, *flags):
        assert run(["plan", str(model), "--nodes", nodes, "--state-dir", str(tmp_path), *flags]) == 0
        output = capsys.readouterr().out
        return json.loads(output) if "--json" in flags else output

    return printed


@pytest.fixture
def real_shapes():
    pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
    from tests.models import real_shapes

    return real_shapes


@pytest.mark.parametrize(
    ("nodes", "settings", "expected"),
    [
        ("2000,2000", "", "node 1, 2: replicas take over\n  the KV cache is replicated continuously"),
        ("2000,2000", "copies = false", "the whole conversation is recomputed"),
        ("550,550", "", "node 1, 2: needs a spare (500 MB"),
        ("550,550", "spare_disk_mb = 0", "node 1, 2: requests fail"),
        ("2000", "", "node 1: requests fail"),
        ("2000,20", "", "node 1: requests fail"),  # A node without layers keeps no spare.
    ],
)
def test_the_cost_depends_on_the_replicas_and_the_settings(plan, tmp_path, nodes, settings, expected):
    (tmp_path / "meshd.toml").write_text(settings, encoding="utf-8")
    assert expected in plan("hash:10", nodes)


@pytest.mark.parametrize(("nodes", "surviving"), [("2000,2000", 32768), ("2000", 0)])
def test_the_whole_context_or_none_of_it_needs_no_remark(plan, nodes, surviving):
    found = plan("hash:10", nodes, "--json")
    assert found["failure"]["context_after_failure"] == min(surviving, found["context_length"])
    assert "survive the failure" not in plan("hash:10", nodes)


@pytest.mark.gguf
@pytest.mark.slow
def test_only_survivors_that_shed_weights_keep_the_context(plan, real_shapes, tmp_path):
    path = real_shapes.write_header("minimax-m2.7", tmp_path / "large.gguf")
    size = f"{int(path.stat().st_size / 2 / 0.75) >> 20}"
    shedding = plan(path, f"{size},{size}", "--json")
    assert shedding["failure"]["context_after_failure"] == shedding["context_length"]
    (tmp_path / "meshd.toml").write_text('kernels = "library"', encoding="utf-8")
    assert "tokens survive the failure of a node, although the context is" in plan(path, f"{size},{size}")


@pytest.mark.gguf
@pytest.mark.slow
def test_a_file_of_200_gb_is_planned_without_importing_it(plan, real_shapes, tmp_path):
    path = real_shapes.write_header("qwen3.5-397b", tmp_path / "large.gguf")
    failure = plan(path, "128GB,128GB", "--json")["failure"]
    path.unlink()
    assert (failure["kv_replication"], failure["may_change_tokens"]) == ("snapshots", "")
    assert [node["fallback"] for node in failure["nodes"]] == ["spare", "spare"]
    assert all(0 < node["read_mb"] < node["disk_mb"] / 10 for node in failure["nodes"])
    assert not list((tmp_path / "models").rglob("config.json"))


@pytest.mark.gguf
@pytest.mark.slow
def test_the_plan_from_a_header_on_the_hub_equals_the_plan_after_the_pull(plan, real_shapes, tmp_path, monkeypatch):
    (tmp_path / "hub").mkdir()
    path = real_shapes.write_wide("glm-4.7-flash", tmp_path / "hub" / "name-Q4_K_M.gguf", layers=2, experts=4)
    with Hub(path.parent).running() as hub:
        monkeypatch.setenv("HF_ENDPOINT", hub.endpoint)
        before = plan("org/name", "70,70", "--json")
        assert hub.sent_bytes < path.stat().st_size / 4
        pull("org/name", ModelStore.under(tmp_path), quantised=True)
    assert plan(before["model"], "70,70", "--json") == before


def test_the_note_on_indivisible_layers_names_the_heaviest_group():
    assert cut_note(spec((10.0, 10.0, 50.0, 50.0, 500.0)), (2, 4)).startswith("layers 2..4 ")
