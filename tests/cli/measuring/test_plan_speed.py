"""The speed and the placement that ``meshd plan`` expects."""

import json
from pathlib import Path

import pytest

from meshd.chain.routing.cost import CPU_ROW_COST, activation_bytes, row_cost
from meshd.cli import run
from meshd.cli.measuring import plan, plan_speed
from meshd.cli.shared.seen_room import SeenRoom
from meshd.config import Config
from meshd.models.sizes.experts import read_bytes
from meshd.models.storage.store import LocalModel
from meshd.status.documents import PeerEntry, PeersDocument
from meshd.status.reader import read
from meshd.vocabulary import MB
from tests.planning.machines import MODELS
from tests.status.doctor.documents import peer

SPEC = MODELS["qwen3-30b-a3b"]
DENSE = MODELS["qwen3-14b"]
READ_MB = read_bytes(SPEC, SPEC.whole) / MB
PC = {"capacity_mb": 40_000, "ram_mb_per_s": 40_000, "gpus": [{"size_mb": 6000, "mb_per_s": 300_000}]}


@pytest.fixture
def planned(monkeypatch, capsys, tmp_path):
    def printed(*words, spec=SPEC, own_mb_per_s=10_000, **nodes):
        peers = [read(PeerEntry, peer(name, None) | fields) for name, fields in nodes.items()]
        seen = SeenRoom(PeersDocument(None, peers), {}, Config(), Path(), is_here=False)
        monkeypatch.setattr(plan, "seen_room", lambda *_: seen)
        monkeypatch.setattr(plan, "_local", lambda *_, **__: LocalModel(spec))
        monkeypatch.setattr(plan.ThisDevice, "ram_mb_per_s", own_mb_per_s)
        assert run(["plan", spec.name, "--draft", "off", "--state-dir", str(tmp_path), *words]) == 0
        return capsys.readouterr().out

    return printed


def test_a_pc_is_limited_by_the_experts_in_its_ram(planned):
    found = json.loads(planned("--json", n1=PC))
    on_gpu, in_ram = (each["read_mb"] for each in found["speed"]["reads"])
    assert on_gpu + in_ram == pytest.approx(READ_MB, abs=0.2)
    assert found["speed"]["tokens_per_s"] == round(1 / (on_gpu / 300_000 + in_ram / 40_000 + 0.002))
    (node,) = found["nodes"]
    assert sum(share["weights_mb"] for share in node["placement"]) == pytest.approx(node["weight_mb"], abs=2)
    text = planned(n1=PC)
    assert (found["one_more_device"], "speed with one more" in text) == (None, False)
    assert "limited by the RAM of node n1" in text
    assert "without experts, the head\n  cpu: " in text.replace("\n    ", " ")


def test_described_devices_are_judged_by_this_one_and_the_plan_says_so(planned):
    speed = json.loads(planned("--nodes", "12000,12000", "--speeds", "2,2", "--json"))["speed"]
    assert (speed["tokens_per_s"], speed["assumed"]) == (round(1 / (READ_MB / 20_000 + 0.004)), ["1", "2"])
    assert "limited by the network" in planned("--nodes", "12000,12000", "--speeds", "100,100")


def test_a_node_that_was_not_timed_is_judged_by_its_layers_or_not_at_all(planned):
    old = {"capacity_mb": 40_000, "layer_ms": 10.0}
    assert "expected speed: not known" in planned(own_mb_per_s=0, n1=old)
    assert "about 1.8 tokens/s" in planned(n1=old | {"digest": SPEC.digest})


def test_a_cpu_that_runs_the_model_is_judged_by_its_layers_and_not_by_the_benchmark(planned):
    serving = {"layer_ms": 10.0, "digest": SPEC.digest}
    assert "about 1.8 tokens/s" in planned(n1=PC | serving | {"gpus": []})
    assert "about 1.8 tokens/s" not in planned(n1=PC | serving)


def test_each_stage_adds_the_latency_of_a_link(planned):
    half = {"capacity_mb": 12_000, "rtt_ms": 10.0}
    assert json.loads(planned("--json", n1=half, n2=half))["speed"]["hops_ms"] == 2 * (2 + 5)


def test_a_slow_link_adds_its_transmission_time(planned):
    half = {"capacity_mb": 12_000, "rtt_ms": 10.0, "link_bytes_per_s": 50 * activation_bytes(SPEC)}
    assert json.loads(planned("--json", n1=half, n2=half))["speed"]["hops_ms"] == 2 * (2 + 5) + 20


def test_the_plan_says_what_a_replica_costs_two_cards(planned):
    pc = {"capacity_mb": 26_000, "ram_mb_per_s": 20_000, "gpus": [{"size_mb": 11_000, "mb_per_s": 900_000}]}
    assert "with --target-replicas 1 on every node: about " in planned(n1=pc, n2=pc)
    assert "on every node" not in planned(n1=pc)


def test_a_plan_for_a_running_room_says_that_it_is_not_the_running_division(planned):
    assert "not the current placement: `meshd hive`" in planned(n1=PC)
    assert "meshd hive" not in planned("--nodes", "40000")


def test_each_replica_adds_to_the_speed_with_guesses(planned, monkeypatch):
    def expected(devices):
        return json.loads(planned("--nodes", ",".join(["40000"] * devices), "--json", spec=DENSE))["speed"]

    assert expected(2)["with_guesses"] is None
    monkeypatch.setattr(plan, "_drafter", lambda *_: plan.PlannedDrafter.of(DENSE, None, splits=True))
    one, four = expected(1), expected(4)
    assert one["tokens_per_s"] == four["tokens_per_s"] < one["with_guesses"]["prose"] < one["with_guesses"]["code"]
    assert one["with_guesses"]["code"] < four["with_guesses"]["code"] < 4 * one["tokens_per_s"]
    assert "with speculative decoding (a small model predicts tokens): about" in planned("--nodes", "40000", spec=DENSE)


@pytest.mark.parametrize(("nodes", "is_pipeline"), [("40000", False), ("7000,7000,7000,7000", True)])
def test_costly_daemons_cancel_the_gain_from_speculation_only_in_a_pipeline(planned, monkeypatch, nodes, is_pipeline):
    def gain():
        speed = json.loads(planned("--nodes", nodes, "--json", spec=DENSE))["speed"]
        return speed["with_guesses"]["code"] / speed["tokens_per_s"]

    monkeypatch.setattr(plan, "_drafter", lambda *_: plan.PlannedDrafter.of(DENSE, None, splits=False))
    usual = gain()
    assert usual > 1
    monkeypatch.setattr(plan_speed, "DAEMON_COST_BYTES", read_bytes(DENSE, DENSE.whole))
    assert gain() == (1 if is_pipeline else usual)


def test_a_head_speeds_up_a_moe_model_only_in_a_pipeline(planned, monkeypatch):
    def gain(nodes):
        speed = json.loads(planned("--nodes", nodes, "--json"))["speed"]
        return speed["with_guesses"]["code"] / speed["tokens_per_s"]

    monkeypatch.setattr(plan, "_drafter", lambda *_: plan.PlannedDrafter.of(SPEC, None, splits=False))
    assert row_cost(DENSE) == CPU_ROW_COST < 0.5 < row_cost(SPEC) < 1
    assert gain("40000") == 1 < gain("7000,7000,7000,7000")
