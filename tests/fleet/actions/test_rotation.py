"""A rotation that was interrupted after its last step is finished, whoever is to be shut out is shut out all the same."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from meshd.fleet.actions.rotate import STEPS, Rotation
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger
from meshd.fleet.work import Fleet
from tests.fleet.actions.rotating import Asker


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(time, "sleep", lambda _s: None)


@pytest.mark.parametrize(("barred", "ring", "made"), [("", ["mesh-key-v1:B"], 0), ("e" * 32, ["mesh-key-v1:C"], 1)])
def test_a_rotation_interrupted_at_its_very_end(tmp_path: Path, barred: str, ring: list[str], made: int) -> None:
    ledger = Ledger(tmp_path)
    ledger.set_pending_key("mesh-key-v1:B")
    ledger.set_key(["mesh-key-v1:B"])
    device = Asker()
    Rotation(Fleet([Device("one")], lambda _device: device, ledger), barred, grace_s=0.0).run()
    assert (ledger.key, ledger.pending_key) == (ring, "")
    assert (device.ring, device.made) == (ring, made)
    Rotation(Fleet([Device("one")], lambda _device: device, ledger), grace_s=0.0).run()
    assert ledger.key == device.ring == [f"mesh-key-v1:{'CD'[made]}"]


@pytest.mark.parametrize(
    ("known", "pushed"),
    [("A", ["AB", "BA", "B"]), ("AB", ["BA", "B"]), ("BA", ["B"]), ("AC", ["AB", "BA", "B"])],
)
def test_a_rotation_goes_on_after_the_last_step_that_all_had_finished(
    tmp_path: Path, known: str, pushed: list[str]
) -> None:
    """One that stopped while the old key was being forgotten must not make anybody send with it again: some have done it."""
    ledger = Ledger(tmp_path)
    ledger.set_pending_key("mesh-key-v1:B")
    ledger.set_key([f"mesh-key-v1:{letter}" for letter in known])
    device = Asker()
    Rotation(Fleet([Device("one")], lambda _device: device, ledger), grace_s=0.0).run()
    assert ["".join(line[-1] for line in ring) for ring in device.pushed] == pushed
    assert (ledger.key, ledger.pending_key) == (["mesh-key-v1:B"], "")


@pytest.mark.parametrize("barred", ["", "e" * 32])
def test_a_dry_run_changes_no_key(tmp_path: Path, barred: str) -> None:
    ledger, device = Ledger(tmp_path), Asker()
    ledger.set_key(["mesh-key-v1:B"])
    fleet = Fleet([Device("one")], lambda _device: device, ledger)
    Rotation(fleet, barred, dry_run=True).run()
    assert (ledger.key, ledger.pending_key, device.pushed, device.made) == (["mesh-key-v1:B"], "", [], 0)
    assert fleet.outcomes[0].changes == [*(["bar eeeeeeee"] if barred else []), *STEPS]


@pytest.mark.parametrize("before", ["", "a" * 32, f"{'a' * 32}\n"])
def test_a_barred_node_gets_a_line_of_its_own(tmp_path: Path, before: str) -> None:
    """An editor may have left the list's last line without an end."""
    ledger, device = Ledger(tmp_path), Asker()
    device.blocked = before
    ledger.set_key(["mesh-key-v1:B"])
    Rotation(Fleet([Device("one")], lambda _device: device, ledger), "e" * 32, grace_s=0.0).run()
    assert device.blocked.split() == [*before.split(), "e" * 32]
