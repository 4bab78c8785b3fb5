"""Each thing that can be wrong is found, alone, with the command that cures it; a healthy room has none."""

from __future__ import annotations

import shlex
from collections.abc import Callable
from typing import Any

import pytest

from meshd.status.doctor.diagnosis import diagnose
from meshd.status.doctor.evidence import Probe
from meshd.status.documents import Finding, HiveDocument, to_json
from meshd.status.reader import read
from meshd.status.translator import BARRED
from tests.status.doctor.documents import findings, healthy, hive, own, peer, view


def changed(index: int, status: dict[str, Any] | None = None, **more: Any) -> list[dict[str, Any]]:
    """The healthy room with one node changed."""
    nodes = healthy()
    nodes[index] = {**nodes[index], **more, "status": {**nodes[index]["status"], **(status or {})}}
    return nodes


def only(found: list[Finding]) -> Finding:
    assert [finding.code for finding in found] == [found[0].code], found
    finding = found[0]
    assert finding.text
    assert finding.remedy
    assert shlex.split(finding.command)
    return finding


HALVES = [
    {"name": "n1", "layers": [0, 15], "progress": 0.3},
    {"name": "n2", "layers": [15, 30], "progress": 0.5},
    {"name": "n3", "layers": [15, 30], "progress": 0.1},
]


def test_layers_that_several_nodes_load_together_are_no_fault() -> None:
    room = hive(status="broken: layers 0..30 missing", missing=[[0, 30]], loading=HALVES)
    finding = only(findings(of=room))
    assert (finding.severity, finding.command, finding.nodes) == ("warning", "meshd wait --ready", ("n1", "n2", "n3"))
    assert finding.text.startswith("layers 0..30 are loading, 40 %")
    assert read(HiveDocument, room).summary == "layers 0..30 loading, 40 %"


def test_only_what_nobody_loads_is_missing() -> None:
    room = hive(
        status="broken: layers 0..30 missing", missing=[[0, 30]], loading=[HALVES[1], {**HALVES[0], "layers": [5, 10]}]
    )
    missing = [finding for finding in findings(of=room) if finding.severity == "error"]
    assert [finding.text.split(":")[0] for finding in missing] == [
        "no node serves layers 0..5",
        "no node serves layers 10..15",
    ]
    assert read(HiveDocument, room).summary == (
        "broken: layers 0..5, 10..15 missing; layers 5..10 loading, 30 %; layers 15..30 loading, 50 %"
    )


def test_layers_that_run_from_a_disk_are_slow_and_no_error() -> None:
    room = hive(status="broken: layers 15..30 missing", missing=[[15, 30]], spare_replicas=[[0, 15, 0], [15, 30, 1]])
    finding = only(findings(of=room))
    assert (finding.severity, finding.text) == ("warning", "layers 15..30 run from a disk: responses are slow")


def test_a_death_is_said_to_end_the_answers_only_where_a_layer_has_no_spare() -> None:
    single = [[0, 10, "n1"], [10, 20, "n2"], [20, 30, "n2"]]
    room = hive(single=single, without=[["n1", 7.8], ["n2", None]])
    assert [finding.text for finding in findings(of=room)] == [
        "only n1 holds layers 0..10: if it fails, the room answers from a disk, about 8 times slower",
        "only n2 holds layers 10..30: if it fails, the room cannot answer",
    ]


def test_no_device_is_advised_while_a_replica_loads() -> None:
    single = [[0, 15, "n3"], [15, 30, "n4"]]
    assert only(findings(of=hive(single=single, loading=HALVES[:1]))).nodes == ("n4",)


def test_no_device_is_advised_while_the_room_shares_a_listed_model_out() -> None:
    room = hive(status="broken: layers 0..30 missing", missing=[[0, 30]])
    listed = [{"name": "tiny", "digest": room["digest"], "state": "loading", "replicas": 0, "left_out": []}]
    finding = only(findings(of=room, listed=listed))
    assert (finding.severity, finding.command) == ("warning", "meshd wait --ready")


def test_layers_that_went_with_a_device_name_it_and_spare_the_router() -> None:
    gone = {"names": ["n2"], "text": "n2 held layers 15..30 and is gone", "remedy": "switch it on"}
    error, alone = findings(changed(1, state="dead")[:2], of={**MISSING, "gone": gone})
    assert (error.code, error.command, error.nodes) == ("missing_layers", "meshd restart", ("n2",))
    assert gone["text"] in error.text
    assert (alone.code, alone.nodes) == ("peers_gone", ("n2",))


def test_a_healthy_room_has_no_findings() -> None:
    assert findings(probes=tuple(Probe(f"n{i}", "ok", "ok", 0.4) for i in (2, 3, 4))) == []


MISSING = hive(status="broken: layers 15..30 missing", missing=[[15, 30]])
ON_BATTERY = {"on_ac": False, "battery_pct": 80, "temp_c": 60.0}

# code, the room, what the command must hold, who is named
CASES: list[tuple[str, Callable[[], list[Finding]], str, tuple[str, ...]]] = [
    ("no_model", lambda: findings(of=hive(model=None, digest=None, status="no model")), "meshd run", ()),
    ("missing_layers", lambda: findings(healthy()[::2], of=MISSING), "meshd start --model tiny --layers 15..30", ()),
    (
        "missing_layers",
        lambda: findings(of={**MISSING, "loading": [{"name": "n4", "layers": [15, 30], "progress": 0.5}]}),
        "meshd wait --ready",
        ("n4",),
    ),
    (
        "missing_layers",
        lambda: findings(changed(3, state="draining")[:4:3], of=MISSING),
        "meshd resume --url http://10.0.0.4:8090",
        ("n4",),
    ),
    (
        "single_replica",
        lambda: findings(changed(3, state="draining"), of=hive(single=[[15, 22, "n2"], [22, 30, "n2"]])),
        "meshd resume --url http://10.0.0.4:8090",
        ("n2", "n4"),
    ),
    (
        "single_replica",
        lambda: findings(of=hive(status="healthy (no redundancy)", single=[[15, 22, "n4"], [22, 30, "n4"]])),
        "meshd start --model tiny --layers 15..30 --join 10.0.0.1:8091",
        ("n4",),
    ),
    (
        "not_admitted",
        lambda: findings(
            changed(1, admitted=False, admission="off by 12 %"), of=hive(not_admitted=[{"name": "n2", "reason": "off"}])
        ),
        "meshd drain --url http://10.0.0.2:8090 && meshd rm tiny && meshd pull tiny",
        ("n2",),
    ),
    (
        "failed_node",
        lambda: findings(status={"name": "n1", "state": "failed", "reason": "'nope' cannot be pulled"}),
        "meshd status --url http://10.0.0.1:8090 --watch",
        ("n1",),
    ),
    (
        "not_admitted",
        lambda: findings(
            changed(1, admitted=False, model="tiny@int8"), of=hive(not_admitted=[{"name": "n2", "reason": "off"}])
        ),
        "&& meshd rm tiny && meshd pull tiny",
        ("n2",),
    ),
    ("beacon_only", lambda: findings(changed(2, state="suspect", beacon_only=True)), "meshd peers", ("n3",)),
    ("no_beacon", lambda: findings(status={"beacon": "unavailable: the adapter is off"}), "meshd status", ()),
    ("mtu_black_hole", lambda: findings(changed(2, black_holes=["n1"])), "mtu 1280", ("n3", "n1")),
    ("one_way_link", lambda: findings(changed(2, one_way=True)), "sudo ufw allow 8091", ("n3",)),
    (
        "unreached",
        lambda: findings([*changed(2, one_way=True)[:3], peer("n4", [15, 30], behind_nat=True)]),
        "meshd remote on",
        ("n3",),
    ),
    ("no_mdns", lambda: findings(status={"mdns": "unavailable: no socket"}), "meshd start --join HOST:8091", ()),
    ("no_mdns", lambda: findings(healthy()[:1], status={"mdns": "on, no peers heard"}), "--join HOST:8091", ()),
    (
        "loopback_only",
        lambda: findings([peer("n1", [0, 30], mesh="127.0.0.1:8091")], status={"mdns": "off"}),
        "meshd invite",
        (),
    ),
    (
        "loopback_only",
        lambda: findings([peer("n1", [0, 30], mesh="127.0.0.1:9091")], status={"mdns": "off", "mesh_ids": ["a"]}),
        "meshd start --http 0.0.0.0:8090 --mesh 0.0.0.0:9091",
        (),
    ),
    ("version_mix", lambda: findings(changed(1, version="1.10.0")), "git pull && pip install", ("n1", "n3", "n4")),
    (
        "incompatible",
        lambda: findings(changed(3, incompatible="speaks wire version 3")),
        "git pull && pip install",
        ("n4",),
    ),
    ("slow_hop", lambda: findings(changed(1, layer_ms=5.0)), "--layers 15..18", ("n2",)),
    ("slow_hop", lambda: findings(changed(1, rtt_ms=400.0)), "ping -c 20 10.0.0.2", ("n2",)),
    (
        "yielding_node",
        lambda: findings(changed(1, {"jammed": True, "yielding": True})),
        "meshd status --url http://10.0.0.2:8090",
        ("n2",),
    ),
    ("jammed_node", lambda: findings(changed(1, {"jammed": True})), "meshd status --url http://10.0.0.2:8090", ("n2",)),
    (
        "wrong_clock",
        lambda: findings(probes=(Probe("n2", "ok", "ok", -7200.0), Probe("n3", "ok", "ok", 0.0))),
        "timedatectl set-ntp true",
        ("n2",),
    ),
    (
        "wrong_clock",
        lambda: findings(probes=tuple(Probe(f"n{i}", "ok", "ok", 7200.0) for i in (2, 3, 4))),
        "timedatectl set-ntp true",
        ("this device",),
    ),
    ("low_memory", lambda: findings(changed(1, {"ram_free_mb": 100})), "meshd start --capacity-mb 1588", ("n2",)),
    (
        "cloned_identity",
        lambda: findings(
            events=[
                {"ev": "conflict", "node": "x", "name": "n1", "t": 940.0, "addresses": ["10.0.0.1:1", "10.0.0.9:1"]}
            ],
            t=1000.0,
        ),
        "meshd identity new",
        ("n1",),
    ),
    (
        "unreachable_address",
        lambda: findings(changed(1, mesh="127.0.0.1:8091")),
        "meshd start --advertise ADDRESS:8091",
        ("n2",),
    ),
    ("unreachable_address", lambda: findings(probes=(Probe("n2", "ok", "refused"),)), "--advertise", ("n2",)),
    (
        "silent_node",
        lambda: findings(changed(1, state="suspect"), probes=(Probe("n2", "refused", "refused"),)),
        "meshd wait --url http://10.0.0.2:8090",
        ("n2",),
    ),
    ("firewall", lambda: findings(probes=(Probe("n2", "ok", "timeout"),)), "sudo ufw allow 8091/tcp", ("n2",)),
    ("firewall", lambda: findings(probes=(Probe("n2", "timeout", "ok"),)), "sudo ufw allow 8090/tcp", ("n2",)),
    ("lone_dtype", lambda: findings(changed(1, dtype="float32")), "meshd start --dtype bf16", ("n2",)),
    ("overclaim", lambda: findings(changed(1, claim_ratio=0.3)), "meshd drain --url http://10.0.0.2:8090", ("n2",)),
    (
        "throttling_on_battery",
        lambda: findings(changed(1, ON_BATTERY, claim_ratio=0.6)),
        "meshd drain --url http://10.0.0.2:8090",
        ("n2",),
    ),
    ("throttling_on_battery", lambda: findings(changed(1, {**ON_BATTERY, "temp_c": 97.0})), "meshd drain", ("n2",)),
]


@pytest.mark.parametrize(
    ("code", "room", "command", "nodes"), CASES, ids=[f"{i}-{case[0]}" for i, case in enumerate(CASES)]
)
def test_each_trouble_is_found_alone_with_its_cure(
    code: str, room: Callable[[], list[Finding]], command: str, nodes: tuple[str, ...]
) -> None:
    found = only(room())
    assert found.code == code
    assert command in found.command
    assert found.nodes == nodes


def test_the_newest_version_is_the_one_to_have() -> None:
    """1.10 comes after 1.9, and whoever lacks it is named."""
    remedy = only(findings(changed(1, version="1.10.0"))).remedy
    assert "upgrade n1, n3, n4 to 1.10.0" in remedy


def test_what_is_fine_is_not_found() -> None:
    quiet = (
        findings(changed(1, ON_BATTERY)),  # on battery, and as fast and cool as ever
        findings(changed(1, layer_ms=2.9)),
        findings(changed(1, state="dead", one_way=True, version="0.1", status={"jammed": True})),  # not here any more
        findings(changed(1, dtype="float32")[:2]),  # of two that differ nobody is the odd one
        findings(changed(1, {"ram_free_mb": 0, "ram_total_mb": 0})),  # has told nothing yet
        findings(healthy(), status={"mdns": "off"}),  # found each other without
    )
    assert quiet == ([],) * len(quiet)


@pytest.mark.parametrize("way", [{"reached_through": "n3"}, {"behind_nat": True}, {"mesh": "203.0.113.7:8091"}])
def test_no_port_of_a_node_beyond_the_lan_has_to_be_opened(way) -> None:
    assert findings(changed(1, **way), probes=(Probe("n2", "timeout", "timeout"),)) == []


def test_a_node_that_is_alone_in_another_network_is_told_how_to_reach_its_room() -> None:
    *_, alone = findings([peer("n1", None, mesh="172.20.10.2:8091"), peer("n2", [0, 30], state="dead")])
    assert "`meshd remote on`" in alone.remedy


def test_a_barred_node_is_not_broken() -> None:
    barred = hive(not_admitted=[{"name": "n2", "reason": BARRED}])
    assert findings(changed(1, admitted=False, admission=BARRED), of=barred) == []


def test_a_clone_with_a_new_identity_is_a_warning_about_both() -> None:
    two = ["10.0.0.1:1", "10.0.0.9:1"]
    told = {"ev": "conflict", "node": "x", "name": "n1", "t": 940.0, "addresses": two}
    (found,) = findings(events=[told, {**told, "renewed": "c1"}], t=1000.0)
    assert (found.code, found.severity, found.nodes) == ("cloned_identity", "warning", ("n1", "c1"))
    assert all(address in found.text for address in two)


def test_a_clone_that_is_cured_is_found_no_more() -> None:
    """The event stays among the latest for as long as little else happens."""
    told = {"ev": "conflict", "node": "x", "name": "n1", "t": 940.0, "addresses": ["10.0.0.1:1", "10.0.0.9:1"]}
    assert findings(events=[told], t=2000.0) == []


def test_errors_come_first() -> None:
    found = findings(changed(1, {"jammed": True}, claim_ratio=0.2), of=hive(single=[[0, 15, "n1"]]))
    assert [finding.severity for finding in found] == ["error", "warning", "warning"]


def test_a_hostile_name_cannot_leave_its_word_of_a_command() -> None:
    evil = "x; rm -rf ~ $(id) `id` 'q'"
    for room in (
        findings(changed(1, {"jammed": True}, http=evil, name=evil)),
        findings(of=hive(model=evil, missing=[[0, 15]])),
        findings(changed(1, rtt_ms=900.0, mesh=f"{evil}:1")),
    ):
        words = shlex.split(room[0].command)
        assert evil in words
        assert [word for word in words if "rm -rf" in word] == [evil]


def test_without_which_node_what_is_gone() -> None:
    of = hive(single=[[0, 5, "n1"], [5, 15, "n1"], [15, 20, "n2"], [20, 30, "n1"]])
    assert to_json(read(HiveDocument, of).sole_holders) == [
        {"name": "n1", "layers": [[0, 15], [20, 30]]},
        {"name": "n2", "layers": [[15, 20]]},
    ]


EVICTED = {"ev": "unload", "why": "evicted", "t": 900.0}
GONE = {"model": "other", "digest": "d2", "missing": [[0, 30]]}


@pytest.mark.parametrize(
    ("state", "more", "codes"),
    [
        ("idle", {"other_hives": [hive(**GONE, idle=True)]}, []),
        ("observer", {"other_hives": [hive(**GONE)]}, ["missing_layers"]),
        ("failed", {}, ["failed_model"]),
        ("ready", {"other_hives": [hive(digest="d2")]}, ["model_namesakes"]),
        ("ready", {"events": [EVICTED] * 3, "t": 1000.0}, ["model_thrashing"]),
        ("ready", {"events": [EVICTED] * 3, "t": 2000.0}, []),
    ],
)
def test_further_models(state, more, codes):
    status = own(models=[{"model": "tiny", "state": "ready"}, {"model": "other", "state": state, "reason": "why"}])
    assert [finding.code for finding in diagnose(view(healthy(), status=status, **more))] == codes


def test_a_fallback_of_the_engine_is_passed_on():
    finding = only(findings(status={"warnings": ["answers are computed one row at a time"]}))
    assert (finding.code, finding.text) == ("node_warning", "n1: answers are computed one row at a time")


@pytest.mark.parametrize(
    ("text", "damage", "severity"),
    [
        ("in other words", [{"code": "unrepaired", "text": "in other words"}], "error"),
        ("in other words", [{"code": "damaged", "text": "in other words"}], "warning"),
        ("m was damaged on this disk, in a; not repaired: nobody has it", [], "error"),  # an older node
        ("m was damaged on this disk, in a; repaired from n2", [], "warning"),
    ],
)
def test_damage_is_an_error_until_it_is_repaired(text, damage, severity):
    finding = only(findings(status={"warnings": [text], "damage": damage}))
    assert (finding.code, finding.severity, finding.text) == ("damaged_model", severity, f"n1: {text}")


def test_a_prompt_beyond_the_context_is_reported_until_it_is_old_or_the_context_has_grown():
    def found(context, t):
        event = {"ev": "context_exceeded", "t": 0.0, "model": "tiny", "context": 4096, "action": "refused"}
        status = {"models": [{"model": "tiny", "state": "ready", "context_length": context}]}
        return [finding.code for finding in findings(status=status, events=[event], t=t)]

    assert found(4096, 60.0) == ["context_exceeded"]
    assert found(8192, 60.0) == found(4096, 3600.0) == []
