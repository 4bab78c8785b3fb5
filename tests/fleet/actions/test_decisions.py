"""What is decided before anything is done: clones, rings, who may be restarted, which wheels go where."""

from __future__ import annotations

import ast
import itertools
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import LocalError, UsageError
from meshd.fleet import agent
from meshd.fleet.actions.rolling import REDUNDANCY_S, unreplicated_ranges
from meshd.fleet.actions.rotate import barred_id, rings
from meshd.fleet.clones import Disk, clones, moved
from meshd.fleet.documents.answers import SurveyResult
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger, LedgerEntry
from meshd.fleet.packages.wheels import ROOT, WheelSet, build, fits, supplied
from meshd.install.decoder import decode
from meshd.install.services import keepalive
from meshd.planning.settings import ElectionSettings
from meshd.status.translator import status_in
from tests.fleet.documents import seen_peer

ONE, TWO, THREE = Device("one"), Device("two"), Device("three")
ID = "0123456789abcdef" * 2


def test_of_two_disks_with_one_identity_the_known_device_keeps_it() -> None:
    k, other, none = Disk("k"), Disk("other"), Disk("")
    assert clones({ONE: k, TWO: k, THREE: other}, []) == {TWO: "one"}
    assert clones({ONE: k, TWO: k}, [LedgerEntry(TWO, identity="k")]) == {ONE: "two"}
    assert clones({ONE: k}, [LedgerEntry(THREE, identity="k")]) == {ONE: "three"}
    assert clones({ONE: k, TWO: none}, [LedgerEntry(ONE, identity="k")]) == {}
    here, there = Disk("k", ("b8:27:eb:00:00:01",)), Disk("k", ("b8:27:eb:00:00:02",))
    assert clones({ONE: here, TWO: there}, []) == {TWO: "one"}
    assert moved({ONE: here, TWO: there, THREE: none}, []) == {}


def test_a_device_under_another_address_is_no_copy() -> None:
    macs = ("b8:27:eb:00:00:01", "b8:27:eb:00:00:02")
    known = [LedgerEntry(THREE, identity="k", macs=macs)]
    for seen in (macs, macs[:1], ("dc:a6:32:00:00:09", macs[1])):  # a USB adapter comes and goes
        assert clones({ONE: Disk("k", seen)}, known) == {}
        assert moved({ONE: Disk("k", seen)}, known) == {ONE: THREE}
    assert moved({ONE: Disk("k", macs), TWO: Disk("k", macs)}, []) == {TWO: ONE}
    assert moved({THREE: Disk("k", macs)}, known) == {}


@given(st.lists(st.sampled_from("abc"), min_size=1, max_size=3, unique=True), st.sampled_from("abcd"))
def test_devices_one_step_apart_know_each_others_first_key(old: list[str], new: str) -> None:
    if old == [new]:
        return
    first = next(line for line in old if line != new)
    steps = [[first], *rings(old, new)]
    for before, after in itertools.pairwise(steps):
        assert before[0] in after
        assert after[0] in before
    assert steps[-1] == [new]


def test_a_node_is_barred_by_any_of_its_names(tmp_path: Path) -> None:
    ledger = Ledger(tmp_path, [LedgerEntry(ONE, ID, "n1"), LedgerEntry(TWO, "f" * 32, "n2"), LedgerEntry(THREE)])
    assert barred_id(ledger, "one") == barred_id(ledger, "n1") == barred_id(ledger, ID) == (ID, ONE)
    assert barred_id(ledger, "e" * 32) == ("e" * 32, None)
    for word in ("three", "nobody"):
        with pytest.raises(UsageError, match=word):
            barred_id(ledger, word)


def test_a_room_whose_nodes_have_all_just_been_restarted_is_given_time_to_move() -> None:
    election = ElectionSettings()
    looks_again_s = 1.25 * election.move_every_s + election.claim_s + election.hold_answer_s
    assert election.cool_down_s + looks_again_s + 60 <= REDUNDANCY_S  # to fetch and load


@pytest.mark.parametrize(
    ("stages", "layers", "alone"),
    [
        ([[0, 15, 2], [15, 30, 2]], [0, 15], []),
        ([[0, 15, 1], [15, 30, 2]], [15, 30], []),
        ([[0, 15, 1], [15, 30, 2]], [0, 20], [[0, 15]]),
        ([[0, 10, 1], [10, 20, 1], [20, 30, 1]], [5, 15], [[5, 15]]),
        ([[0, 30, 1]], None, []),
    ],
)
def test_nobody_is_restarted_who_alone_holds_a_layer(
    stages: list[list[int]], layers: list[int] | None, alone: list[list[int]]
) -> None:
    me = seen_peer(layers)
    peers = [seen_peer([start, end]) for start, end, replicas in stages if replicas > 1]
    assert unreplicated_ranges(me, peers) == [f"{start}..{end} of m" for start, end in alone]


@pytest.mark.parametrize(
    ("state", "reason", "settled"),
    [
        ("ready", None, True),
        ("loading", "", False),
        ("failed", "no such model", False),
        ("observer", "holds no layers yet", False),
        ("observer", "no model named (--model NAME), and none in the room yet", False),
        ("observer", "too small for one layer of m: 3 MB short (5 MB needed)", True),
    ],
)
def test_an_entry_is_told_from_a_node_that_waits(state: str, reason: str | None, settled: bool) -> None:
    assert status_in({"state": state, "reason": reason}).is_settled is settled


def test_the_ledger_remembers(tmp_path: Path) -> None:
    folder = tmp_path / "fleet"
    ledger = Ledger.load(folder)
    ledger.flags = "--no-mdns"
    ledger.put(LedgerEntry(ONE, ID, "n1"))
    ledger.put(LedgerEntry(Device("two", "pi", 22, "0..15", 900, ("--threads", "2"))))
    ledger.put(LedgerEntry(ONE, ID, "renamed"))
    ledger.save()
    ledger.set_key(["mesh-key-v1:A"])
    ledger.set_pending_key("mesh-key-v1:B")
    again = Ledger.load(folder)
    assert (again.entries, again.flags) == (ledger.entries, "--no-mdns")
    assert again.entry(ONE).name == "renamed"
    assert (again.key, again.pending_key) == (["mesh-key-v1:A"], "mesh-key-v1:B")
    assert {path.stat().st_mode & 0o777 for path in folder.iterdir()} == {0o600}
    assert folder.stat().st_mode & 0o777 == 0o700
    (folder / "fleet.json").write_text("{")
    with pytest.raises(LocalError, match="damaged"):
        Ledger.load(folder)


# --- wheels -----------------------------------------------------------------------------------------------------------


def a_wheel(path: Path, *, record: str, date: tuple[int, int, int, int, int, int] = (2020, 1, 1, 0, 0, 0)) -> Path:
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr(zipfile.ZipInfo("meshd-1.2.dist-info/RECORD", date), record)
    return path


def test_a_stamp_names_the_content(tmp_path: Path) -> None:
    one = a_wheel(tmp_path / "meshd-1.2-py3-none-any.whl", record="x")
    stamp = WheelSet(one).stamp(extra="engine", system_site_packages=False)
    assert stamp.startswith("1.2-")
    a_wheel(one, record="x", date=(2021, 1, 1, 0, 0, 0))
    assert WheelSet(one).stamp(extra="engine", system_site_packages=False) == stamp
    assert WheelSet(one).stamp(extra="", system_site_packages=False) != stamp
    a_wheel(one, record="y")
    assert WheelSet(one).stamp(extra="engine", system_site_packages=False) != stamp


@pytest.mark.parametrize(
    ("wheel", "arch", "goes"),
    [
        ("meshd-1.2-py3-none-any.whl", "armv7l", True),
        ("torch-2.9-cp311-cp311-manylinux_2_28_x86_64.whl", "x86_64", True),
        ("torch-2.9-cp311-cp311-manylinux_2_28_x86_64.whl", "aarch64", False),
        ("torch-2.9-cp311-cp311-manylinux_2_28_aarch64.whl", "aarch64", True),
        ("torch-2.9-cp311-none-macosx_11_0_arm64.whl", "arm64", True),
        ("psutil-7-cp36-abi3-manylinux_2_12_i686.manylinux2010_i686.whl", "x86_64", False),
    ],
)
def test_a_device_gets_no_wheels_of_other_machines(wheel: str, arch: str, goes: bool) -> None:
    assert fits(wheel, arch) is goes


def test_a_folder_without_a_choice_is_refused(tmp_path: Path) -> None:
    with pytest.raises(LocalError, match="no wheels"):
        supplied(tmp_path)
    for number in (1, 2):
        a_wheel(tmp_path / f"meshd-{number}-py3-none-any.whl", record="x")
    with pytest.raises(LocalError, match="2 wheels of meshd"):
        supplied(tmp_path)


# --- the program that a device runs -----------------------------------------------------------------------------------


def answer(request: dict[str, object], home: Path, python: str | None = None) -> tuple[dict[str, object] | None, str]:
    """What a device answers, without ssh in between."""
    ended = subprocess.run(
        ["sh", "-c", f"echo welcome; {agent.remote_command(python)}"],
        input=agent.program() + agent.message(request),
        capture_output=True,
        check=False,
        timeout=60,
        env={"HOME": str(home), "PATH": "/usr/bin:/bin:/usr/local/bin"},
    )
    return agent.answer_in(ended.stdout.decode()), ended.stderr.decode()


@pytest.mark.slow
def test_a_bare_python_runs_the_devices_half(tmp_path: Path) -> None:
    found, complaint = answer({"do": "facts", "preparations": []}, tmp_path, f"{sys.base_prefix}/bin/python3")
    assert found is not None, complaint
    facts = decode(SurveyResult, found).facts
    assert (facts.stamp, facts.key, facts.identity, facts.running, facts.undo) == ("", "", "", None, [])
    assert facts.ram_mb > 0
    assert list(tmp_path.iterdir()) == []  # looking changes nothing


def test_a_device_without_python_says_so(tmp_path: Path) -> None:
    found, _ = answer({"do": "facts", "preparations": []}, tmp_path, "/no/such/python")
    assert found is not None
    assert "no Python 3.11" in str(found["trouble"])


def test_what_a_login_shell_prints_is_no_answer() -> None:
    assert agent.answer_in("welcome\n\nlast login yesterday\n") is None


def test_a_wheel_holds_nothing_that_an_earlier_build_left(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """setuptools puts into a wheel whatever `build` holds, and fails where a build was killed."""
    source, place = tmp_path / "source", tmp_path / "place"
    for name in (
        "pyproject.toml",
        "setup.py",
        "README.md",
        "LICENSE",
        "meshd/__init__.py",
        "build/lib/meshd/removed.py",
    ):
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        (source / name).write_text("")
    place.mkdir()
    seen: list[str] = []

    def pip(words: list[Path], _scratch: Path, env: dict[str, str]) -> None:
        assert env == {"SOURCE_DATE_EPOCH": "0"}
        copy = words[-1]
        seen.extend(str(path.relative_to(copy)) for path in copy.rglob("*") if path.is_file())
        (place / "meshd-1-py3-none-any.whl").touch()

    monkeypatch.setattr("meshd.fleet.device.pip.call", pip)
    assert build(source, place) == place / "meshd-1-py3-none-any.whl"
    assert sorted(seen) == ["LICENSE", "README.md", "meshd/__init__.py", "pyproject.toml", "setup.py"]
    assert [path.name for path in place.iterdir()] == ["meshd-1-py3-none-any.whl"]


# --- what each half may need ------------------------------------------------------------------------------------------


def imported_by(name: str) -> set[str]:
    """The modules that a module of meshd imports at run time, inside its functions too."""
    path = ROOT / name.replace(".", "/")
    tree, found = ast.parse((path / "__init__.py" if path.is_dir() else path.with_suffix(".py")).read_text()), set()
    tree.body = [
        node for node in tree.body if not (isinstance(node, ast.If) and "TYPE_CHECKING" in ast.unparse(node.test))
    ]
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found |= {alias.name for alias in node.names}
        elif isinstance(node, ast.ImportFrom):
            for inner in (f"{node.module}.{alias.name}" for alias in node.names):
                place = ROOT / inner.replace(".", "/")
                found.add(inner if place.is_dir() or place.with_suffix(".py").exists() else str(node.module))
    return {each for each in found if each.partition(".")[0] not in sys.stdlib_module_names}


def test_the_installer_and_the_agent_need_nothing_that_is_not_sent() -> None:
    assert imported_by("meshd.install.bootstrap") == set()
    for modules in ([f"meshd.{name}" for name in each] for each in (agent.MODULES, keepalive.MODULES)):
        for index, name in enumerate(modules):
            assert imported_by(name) <= {"meshd.system", *modules[:index]}, name


def test_the_administrator_needs_nothing_installed() -> None:
    reached = {"meshd.system"}
    waiting = {".".join(path.relative_to(ROOT).with_suffix("").parts) for path in (ROOT / "meshd/fleet").rglob("*.py")}
    while waiting:
        reached.add(name := waiting.pop())
        assert name.partition(".")[0] == "meshd"
        waiting |= imported_by(name) - reached


def test_the_script_runs_without_any_installed_package() -> None:
    assert b"rotate-key" in subprocess.check_output([sys.executable, "-S", ROOT / "deploy/mass-equip", "--help"])
