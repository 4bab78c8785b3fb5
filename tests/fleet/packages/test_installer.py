"""What a device gets, where its wheels come from, and what a run says about a device in trouble."""

import importlib.util
import sys
import sysconfig
import zipfile
from types import SimpleNamespace

import pytest

from meshd.fleet.actions import rolling
from meshd.fleet.actions.equip import EquipRun
from meshd.fleet.device import main, outbox, pip
from meshd.fleet.documents.answers import BuiltEnvironment
from meshd.fleet.documents.node import SeenNode
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger
from meshd.fleet.packages import wheels
from meshd.fleet.packages.software import InstallOptions
from meshd.fleet.preparations import preparations
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Fleet
from meshd.install.bootstrap import InstallFailed
from meshd.install.build_order import is_older
from tests.fleet.actions.equipping import KEY, Asker, cargo
from tests.fleet.documents import node_reading

METADATA = 'Requires-Dist: trio<1\nRequires-Dist: torch<3; extra == "engine"\nRequires-Dist: ruff; extra == "dev"\n'


class Board(Asker):
    """Runs the real outbox, and keeps the requests that it gets."""

    def __init__(self, **facts):
        super().__init__(stamp="0-a", torch=(False, True))
        self.facts = {"libc": "glibc2.36", "identity": "", **facts}
        self.requests, self.hung, self.tidied_mb = {}, False, facts.get("disk_free_mb")

    def ask(self, do, **request):
        self.requests[do] = request
        if do in ("bundle", "take"):
            try:
                return getattr(outbox, do)(request)
            except InstallFailed as failed:
                raise DeviceFailed(str(failed)) from None
        if do == "set_pip":
            with request["payload"].open("rb") as payload:
                return main.answers({"do": do}, payload)
        if do == "set_config":
            return {}
        if do == "tidy":
            return {"disk_free_mb": self.tidied_mb}
        if do == "read_node" and self.hung and "restart" not in self.requests:
            return {"silent": "timed out", "pid": self.pid}
        return super().ask(do, **request)


PINS = wheels.pins("3.11.2")


class Index:
    """Stands in for pip. ``refused``: a word with which a call fails."""

    def __init__(self):
        self.calls, self.refused = [], None

    def __call__(self, words, folder):
        self.calls.append(words)
        if self.refused in words:
            raise InstallFailed("no network")
        for name in {"trio", "torch"} & {wheels.package_of(str(word)) for word in words}:
            zipfile.ZipFile(folder / f"{name}-{PINS[name]}-py3-none-any.whl", "w").close()


@pytest.fixture(autouse=True)
def index(monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setattr(pip, "call", made := Index())
    return made


@pytest.fixture
def equip(tmp_path):
    def run(*boards, model="m"):
        ledger, named = Ledger(tmp_path), {Device(f"b{n}"): board for n, board in enumerate(boards)}
        ledger.set_key([KEY])
        fleet = Fleet(named, named.get, ledger, wait_s=1)
        EquipRun(fleet, InstallOptions(model=model), cargo(tmp_path, METADATA), tmp_path).run()
        return fleet.outcomes[0]

    return run


def test_a_device_gets_the_pins_of_its_own_python(equip, index):
    assert equip(Board(python="3.15.1")).error == ""
    assert f"torch=={wheels.pins('3.15.1')['torch']}+cpu" in index.calls[0]


def test_a_bundle_is_made_once_for_each_kind_and_again_if_it_is_stale(equip, index, tmp_path, monkeypatch):
    def made():
        return [words for words in index.calls if "trio<1" in words]

    assert equip(Board(), Board(), Board(arch="aarch64")).error == ""
    assert all(f"torch=={PINS['torch']}+cpu" in words and "ruff" not in words for words in made())
    equip(Board())
    assert len(made()) == 2
    next(tmp_path.glob("wheels/x86_64*/trio*")).write_text("cut")
    equip(Board())
    assert len(made()) == 3
    monkeypatch.setattr(wheels, "pins", lambda _python: PINS | {"trio": "9"})
    equip(Board())
    assert len(made()) == 4


def test_a_short_name_gets_torch_where_llama_cpp_cannot_be_had(equip, monkeypatch):
    monkeypatch.setattr("meshd.fleet.packages.llama_builds.LlamaBuilds.prepare", lambda *_: None)
    outcome = equip(board := Board(kind="k"), model="qwen3-4b")
    assert (outcome.error, board.requests["build"]["extra"]) == ("", "engine")
    assert any("it gets torch" in warning for warning in outcome.warnings)


def test_a_device_makes_the_bundle_if_this_machine_cannot(equip, index, tmp_path, monkeypatch):
    monkeypatch.setattr(outbox, "_CHUNK_BYTES", 11)
    index.refused = "download"
    boards = [Board(), Board()]
    assert equip(*boards).error == ""
    assert sum("bundle" in board.requests for board in boards) == 1
    assert [zipfile.is_zipfile(path) for path in tmp_path.rglob("t*.whl")] == [True] * 2


def test_without_the_cpu_build_no_other_torch_is_taken(equip, index):
    index.refused = f"torch=={PINS['torch']}+cpu"
    equip(board := Board())
    assert "no network" in board.requests["build"]["lacking"]
    assert not any("torch<3" in words for words in index.calls)


def test_packages_that_a_device_has_are_not_sent_again(equip):
    equip(first := Board())
    has = first.requests["build"]["labels"] | {"engine": True, "warning": ""}
    equip(same := Board(environment=has, disk_free_mb=100), other := Board(environment=has, python="3.13.1"))
    assert [b"torch-" in board.requests["build"]["payload"].read_bytes() for board in (same, other)] == [False, True]


@pytest.mark.parametrize(
    ("facts", "reason"),
    [
        ({"ram_mb": 512}, "900 MB of memory"),
        ({"disk_free_mb": 800}, "1600 MB of disk"),
        ({"arch": "armv7l"}, "no torch for armv7l"),
        ({"termux": True}, "no torch for Android"),
    ],
)
def test_a_small_device_gets_what_it_can_use(equip, facts, reason):
    outcome = equip(board := Board(**facts))
    assert (outcome.error, board.requests["build"]["extra"]) == ("", "")
    assert reason in outcome.warnings[0]


def test_a_full_disk_is_tidied_or_named(equip):
    board = Board(disk_free_mb=0)
    assert equip(board).error.startswith("its disk is full: 0 MB")
    board.tidied_mb = 500
    assert equip(board).changes[0].startswith("healed: its disk was full")


def test_a_hung_daemon_is_killed_without_a_drain(equip):
    board = Board()
    board.hung = True
    assert equip(board).changes[-1] == "healed: meshd (pid 100) did not answer"
    assert (board.requests["restart"], "drain" in board.requests) == ({"hung": True}, False)


@pytest.mark.parametrize(
    ("version", "dated", "older"),
    [("0.9", 9, True), ("0.10.0rc1", 9, True), ("0.10", 4, True), ("0.10", 0, False), ("0.10.1", 4, False)],
)
def test_a_downgrade_is_recognised(version, dated, older):
    assert is_older(BuiltEnvironment(version, dated=dated), BuiltEnvironment("0.10.0", dated=5)) is older


def test_a_hung_peer_does_not_fail_the_node_that_waits_for_its_verdict(tmp_path):
    new, peer = Fleet([Device("a"), Device("b")], lambda _: Board(), Ledger(tmp_path)).workers
    peer.asker.hung, peer.outcome.node_id = True, "b"
    rolling.wait_until_admitted(new, [peer], SeenNode.read(node_reading(node_id="a", layers=[0, 1])), 0)
    assert "no other node answered" in new.outcome.warnings[0]


def test_a_device_without_pip_gets_this_machines_and_no_package(equip, tmp_path, monkeypatch):
    assert not any("apt-get" in step.do for step in preparations(8090, 8091))
    (ours := tmp_path / "site/pip").mkdir(parents=True)
    (ours / "__pip-runner__.py").write_text("ours")
    monkeypatch.setattr(sysconfig, "get_config_var", lambda _name: None)
    monkeypatch.setattr(sysconfig, "get_path", lambda _name: str(tmp_path))
    monkeypatch.setattr(importlib.util, "find_spec", lambda _name: SimpleNamespace(origin=str(ours / "__init__.py")))
    assert equip(bare := Board(pip=False), whole := Board()).error == ""
    assert ["set_pip" in board.requests for board in (bare, whole)] == [True, False]
    monkeypatch.setattr(importlib.util, "find_spec", lambda _name: None)
    python, runner = pip._command(None, tmp_path / "scratch")
    assert (python, runner.read_text()) == (sys.executable, "ours")


def test_a_bundle_is_installed_although_no_pip_can_be_sent(equip, monkeypatch):
    def offline(_place):
        raise InstallFailed("pip cannot be fetched")

    monkeypatch.setattr(wheels, "pip_archive", offline)
    outcome = equip(board := Board(pip=False))
    assert (outcome.error, board.requests["build"]["bundled"]) == ("", True)
