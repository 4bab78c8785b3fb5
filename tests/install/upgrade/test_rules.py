"""Whose orders count, what a wheel may hold, and how a trial ends."""

import contextlib
import io
import os
import subprocess
import sys
from unittest.mock import Mock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.cli.room import invite
from meshd.cli.room.upgrade import Rollout, _newest
from meshd.cli.shared import background
from meshd.config import Config, as_given
from meshd.errors import LocalError, UsageError
from meshd.install import bootstrap, overlay, wheel
from meshd.install.bootstrap import InstallFailed
from meshd.install.upgrade import builds, consent, mailbox, trial
from meshd.install.upgrade.messages import AskBuild, BuildWheel, NodeBuild
from meshd.links.codec import pack
from meshd.status.documents import PeerEntry
from meshd.status.reader import read
from meshd.system.state_folder import StateFolder
from tests.rooms import until
from tests.status.doctor.documents import peer

ADA, BOB = "a" * 32, "b" * 32
FILES = {"meshd/__init__.py": b"", "meshd/api/a.js": b"1"}
BUILD = wheel.build_hash(FILES.items())
WHEEL = wheel.pack("meshd-1.dist-info", FILES)


@pytest.mark.parametrize(
    ("joined", "settings", "keyed", "refusal"),
    [
        (False, {}, True, "has not allowed"),
        (True, {}, True, ""),
        (True, {}, False, "no mesh key"),
        (True, {"allow_upgrades": False}, True, "has not allowed"),
        (False, {"allow_upgrades": True}, True, ""),
        (False, {"upgrades_from": (ADA,)}, True, ""),
        (True, {"upgrades_from": (BOB,)}, True, "does not name"),
        (True, {"upgrades_from": (ADA,), "allow_upgrades": False}, True, "has not allowed"),
    ],
)
def test_the_owner_decides(tmp_path, joined, settings, keyed, refusal):
    consent.record(tmp_path, allowed=joined)
    found = consent.refusal(Config(state_dir=tmp_path, **settings), ADA, keyed=keyed)
    assert (refusal in found, bool(found)) == (True, bool(refusal))


@pytest.mark.parametrize(
    ("terminal", "typed", "at_boot", "allowed"),
    [
        (True, ["", ""], True, False),
        (True, ["n", "y"], False, True),
        (True, [], False, False),
        (False, ["y"] * 2, False, False),
    ],
)
def test_joining_asks_at_a_terminal_and_assumes_no_consent(tmp_path, monkeypatch, terminal, typed, *, at_boot, allowed):
    monkeypatch.setattr(sys, "stdin", stdin := io.StringIO("".join(f"{line}\n" for line in typed)))
    monkeypatch.setattr(stdin, "isatty", lambda: terminal)
    assert invite._ask_the_owner(tmp_path, at_boot=None, allow_upgrades=None) == at_boot
    assert consent.is_given(Config(state_dir=tmp_path)) == allowed


def test_a_sender_is_named_by_its_id_and_not_by_a_name_that_anybody_can_take(tmp_path):
    with pytest.raises(UsageError, match="meshd identity show"):
        as_given(["--state-dir", str(tmp_path), "--upgrades-from", "laptop"], {})


def test_an_order_ends_with_its_command(tmp_path):
    letter = mailbox.MailboxMessage(1, ADA, AskBuild().message())
    with StateFolder(tmp_path / mailbox.FOLDER) as box:
        box.write("order", pack(letter))
        assert mailbox.take(tmp_path) == letter
        box.write("order", pack(letter))
    assert (mailbox.take(tmp_path), mailbox.has_mail(tmp_path)) == (None, False)


@pytest.mark.slow
def test_the_own_wheel_is_the_own_build():
    assert builds.files_untrusted(BuildWheel("1", wheel.own_build(), wheel.own_wheel()))


@pytest.mark.parametrize(
    ("more", "cause"),
    [("meshd/b.py", "hash"), ("meshd/../b.py", "no part"), ("/meshd/b.py", "no part"), ("b.pth", "no part")],
)
def test_a_wheel_holds_its_build_and_nothing_else(more, cause):
    with pytest.raises(InstallFailed, match=cause):
        builds.files_untrusted(BuildWheel("1", BUILD, wheel.pack("meshd-1.dist-info", {**FILES, more: b""})))


@given(st.integers(0, len(WHEEL)), st.integers(0, 4), st.binary(max_size=4))
def test_a_damaged_wheel_is_refused_or_whole(at, removed, inserted):
    with contextlib.suppress(InstallFailed):
        files = builds.files_untrusted(BuildWheel("1", BUILD, WHEEL[:at] + inserted + WHEEL[at + removed :]))
        assert FILES.items() <= files.items()


@pytest.mark.skipif(sys.platform == "win32", reason="the builds are shell scripts")
@pytest.mark.parametrize(
    ("script", "failure"),
    [
        ('printf kept > "$_MESHD_TRIAL"', ""),
        ('printf kept > "$_MESHD_TRIAL"; exit 1', "refused"),
        ('printf refused > "$_MESHD_TRIAL"', "refused"),
        ("exit 0", "status 0"),
        ("kill -9 $$", "status -9"),
        ("trap '' TERM; while :; do sleep 0.1; done", "not confirmed"),
    ],
)
def test_only_a_verdict_and_a_clean_end_keep_a_build(tmp_path, monkeypatch, script, failure):
    monkeypatch.setattr(trial, "STOP_S", 0.1)
    python = overlay.python_of(place := bootstrap.new_place(overlay.link_of(tmp_path)))
    python.parent.mkdir(parents=True)
    python.write_text(f"#!/bin/sh\n{script}\n")
    python.chmod(0o755)
    limit_s = 0.1 if "trap" in script else 60
    found = trial.run(trial.BuildTrial(place, limit_s), tmp_path, [], sockets=(), alive=lambda: None)
    assert (failure in found, bool(found)) == (True, bool(failure))
    assert place.exists() == os.path.lexists(overlay.link_of(tmp_path)) == (not failure)


WATCHER = """
import pathlib, sys
from meshd.install.upgrade import trial
state, place = map(pathlib.Path, sys.argv[1:])
try:
    print("back, as", trial.run(trial.BuildTrial(place, 600), state, [], sockets=(), alive=lambda: None))
except trial.TrialStopped:
    print("stopped")
"""


@pytest.mark.parametrize("stop", [background.stop, trial.stop_watcher], ids=["meshd stop", "an order to the build"])
def test_a_node_that_is_stopped_during_a_trial_stays_stopped(tmp_path, stop):
    python = overlay.python_of(place := bootstrap.new_place(overlay.link_of(tmp_path)))
    python.parent.mkdir(parents=True)
    python.write_text("#!/bin/sh\nexec sleep 600\n")
    python.chmod(0o755)
    command = [sys.executable, "-c", WATCHER, tmp_path, place]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as watcher:
        until(lambda: trial.watcher_of(tmp_path) == str(watcher.pid), "the trial runs")
        stop(tmp_path)
        assert watcher.stdout.read() == "stopped\n"
    assert not place.exists()


def test_commands_run_no_build_that_a_sandboxed_service_has_written(tmp_path, monkeypatch):
    monkeypatch.setattr(overlay, "SYSTEM_UNIT", unit := tmp_path / "meshd.service")
    bootstrap.switch(overlay.link_of(tmp_path), place := overlay.make(tmp_path))
    assert overlay.for_commands(tmp_path) is None
    (bootstrap.sites(place)[0] / "meshd").mkdir()
    assert overlay.for_commands(tmp_path) == place
    unit.touch()
    assert overlay.for_commands(tmp_path) is None


def test_a_laptop_with_an_empty_battery_is_left_alone_and_does_not_stop_the_upgrade(capsys):
    rollout = Rollout(Mock(), Mock(), timeout_s=1, accept_gap=False)
    rollout.build_of = lambda node: NodeBuild("1", BUILD if node.name == "desk" else "0" * 64, "idle")
    laptop = read(PeerEntry, peer("n1", None, state="draining", status={"on_ac": False}) | {"name": "laptop"})
    desk = read(PeerEntry, peer("n2", None) | {"name": "desk"})
    rollout.run(BuildWheel("1", BUILD, WHEEL), [laptop, desk], downgrade=False)
    said = capsys.readouterr().out
    assert ("laptop: skipped, because the device is on battery" in said, "1 of 2" in said) == (True, True)


@pytest.mark.parametrize(("reported", "shown"), [("it was refused", "wrong results"), ("it crashed", "it crashed")])
def test_a_rollback_names_its_cause_and_not_the_commands_own_refusal(monkeypatch, reported, shown):
    monkeypatch.setattr("meshd.cli.room.upgrade._with_kernels_for", Mock())
    before = NodeBuild("1", "0" * 64, "idle", failure=reported)
    rollout = Mock(spec=Rollout, _timeout_s=1)
    rollout._install.return_value = ""
    rollout._wait_until_redundant.return_value = []
    rollout._try.return_value = "wrong results"
    rollout._until_it_serves.return_value = before
    with pytest.raises(LocalError, match=f": {shown}. The device was rolled back to 1"):
        Rollout._upgrade(rollout, read(PeerEntry, peer("n1", None)), before, BuildWheel("2", BUILD, WHEEL))


def rollout_of(*running):
    """Return a rollout that installs nothing, and a node for each of the ``running`` builds."""
    builds_by_name = {f"n{number}": runs for number, runs in enumerate(running)}
    rollout = Rollout(Mock(), Mock(), timeout_s=1, accept_gap=False)
    rollout.build_of = lambda node: builds_by_name[node.name]
    rollout.fetch = lambda node: BuildWheel("1", builds_by_name[node.name].build, WHEEL)
    rollout._upgrade = Mock()
    return rollout, [read(PeerEntry, peer(name, None) | {"name": name}) for name in builds_by_name]


@pytest.mark.parametrize(
    ("version", "dated", "is_newer"),
    [("1", 6, True), ("1", 5, False), ("1", 4, False), ("1", 0, False), ("2", 4, True), ("0.9", 6, False)],
)
def test_a_newer_build_is_fetched_and_replaced_only_by_a_downgrade(version, dated, is_newer):
    own = BuildWheel("1", BUILD, WHEEL, dated=5)
    rollout, nodes = rollout_of(NodeBuild(version, "0" * 64, "idle", dated=dated))
    assert (_newest(rollout, own, nodes) != own) == is_newer
    rollout.run(own, nodes, downgrade=False)
    assert rollout._upgrade.called != is_newer
    rollout.run(own, nodes, downgrade=True)
    assert rollout._upgrade.called


def test_the_latest_commit_in_the_room_is_fetched():
    rollout, nodes = rollout_of(*(NodeBuild("1", str(dated) * 64, "idle", dated=dated) for dated in (6, 8, 7)))
    assert _newest(rollout, BuildWheel("1", BUILD, WHEEL, dated=5), nodes).build == "8" * 64
