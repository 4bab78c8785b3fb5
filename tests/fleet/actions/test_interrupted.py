"""A run that was killed between a change and the restart that makes it count: the next one restarts, drained as ever."""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshd.errors import LocalError
from meshd.fleet.actions import equip
from meshd.fleet.actions.equip import EquipRun
from meshd.fleet.actions.upgrade import Upgrade
from meshd.fleet.device import main, places, preparing, service
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger, LedgerEntry
from meshd.fleet.packages.software import InstallOptions
from meshd.fleet.work import Fleet
from meshd.install.bootstrap import InstallFailed
from meshd.install.shell import CommandResult
from tests.fleet.actions.equipping import KEY, ONE, WISH, Asker, cargo


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(time, "sleep", lambda _s: None)
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.delenv("XDG_DATA_HOME", raising=False)


@pytest.mark.parametrize("untold", [True, False])
@pytest.mark.parametrize("command", ["equip", "upgrade"])
def test_what_a_daemon_was_not_told_is_a_reason_to_restart_it(tmp_path: Path, command: str, untold: bool) -> None:
    ledger, device = Ledger(tmp_path), Asker(untold=untold)
    ledger.set_key([KEY])
    fleet = Fleet([ONE], lambda _device: device, ledger, wait_s=1.0)
    if command == "equip":
        EquipRun(fleet, WISH, cargo(tmp_path), tmp_path).run()
    else:
        Upgrade(fleet, InstallOptions(), cargo(tmp_path), tmp_path).run()
    assert fleet.outcomes[0].error == ""
    assert [do for do in device.asked if do in ("drain", "restart")] == (["drain", "restart"] if untold else [])


def test_a_device_notes_what_its_daemon_was_not_told(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("stop", "start"):
        monkeypatch.setattr(service, name, lambda **_: None)
    monkeypatch.setattr(service, "chosen", lambda: SimpleNamespace(register=lambda: None, kind="cron"))
    monkeypatch.setattr(main, "run", lambda *_words, **_more: CommandResult(0, ""))
    changes: list[Callable[[], object]] = [
        lambda: main._set_config({"text": ""}),
        lambda: main._switch({"stamp": "1-a"}),
        lambda: main._set_key({"lines": [KEY], "name": False}),
        lambda: main._install_service({}),
    ]
    for change in changes:
        places.environments().mkdir(parents=True, exist_ok=True)
        change()
        assert places.untold().exists()
        main._restart({})
        assert not places.untold().exists()


def test_a_device_that_leaves_keeps_no_key_whatever_cannot_be_undone(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> list[str]:
        raise InstallFailed("undoing ufw: no")

    monkeypatch.setattr(preparing, "undo_all", refuse)
    for name in ("stop", "uninstall"):
        monkeypatch.setattr(service, name, lambda: None)
    key = places.state() / "mesh.key"
    places.write_whole(key, KEY)
    with pytest.raises(InstallFailed):
        main._remove({"purge": False})
    assert not key.exists()


def test_a_device_that_got_another_address_stays_who_it_is(tmp_path: Path) -> None:
    ledger, device = Ledger(tmp_path), Asker(untold=False)
    ledger.set_key([KEY])
    ledger.put(LedgerEntry(Device("before"), "f" * 32, "n", "i", ("b8:27:eb:00:00:01",)))
    fleet = Fleet([ONE], lambda _device: device, ledger, wait_s=1.0)
    EquipRun(fleet, WISH, cargo(tmp_path), tmp_path).run()
    assert (fleet.outcomes[0].error, "identity" in device.asked) == ("", False)
    assert (
        fleet.outcomes[0].warnings[0]
        == "this is before under another name or address; the inventory now uses the new one"
    )
    assert Ledger.load(tmp_path).devices == [ONE]
    both = Fleet([ONE, Device("alias")], lambda _device: device, ledger, wait_s=1.0)
    EquipRun(both, WISH, cargo(tmp_path), tmp_path).run()
    assert [(outcome.device, outcome.error) for outcome in both.outcomes] == [(ONE, "")]
    assert "alias is the same device, so it is listed only once" in both.outcomes[0].warnings
    assert Ledger.load(tmp_path).devices == [ONE]


@pytest.mark.parametrize(
    ("stamp", "torch", "error", "asked"),
    [
        (
            "",
            (False, False),
            "it serves no layers, for lack of torch: no network",
            ["build", "switch", "restart"],
        ),
        ("", (False, True), "", ["build", "switch", "restart"]),
        ("1-a", (False, False), "it serves no layers, for lack of torch: no network", ["build"]),
        ("1-a", (False, True), "", ["build", "switch", "restart"]),
        ("0-a", (True, False), "it keeps 0-a: no torch for 1-a: no network; run this again", ["build"]),
        ("1-a", (True,), "", []),
    ],
)
def test_a_torch_that_could_not_be_installed_is_told_and_tried_again(
    tmp_path: Path, stamp: str, torch: tuple[bool, ...], error: str, asked: list[str]
) -> None:
    ledger, device = Ledger(tmp_path), Asker(stamp=stamp, torch=torch)
    ledger.set_key([KEY])
    fleet = Fleet([ONE], lambda _device: device, ledger, wait_s=1.0)
    EquipRun(fleet, WISH, cargo(tmp_path), tmp_path).run()
    assert fleet.outcomes[0].error.startswith(error)
    assert bool(fleet.outcomes[0].error) == bool(error)
    assert [do for do in device.asked if do in ("build", "switch", "restart")] == asked


def test_a_version_without_torch_does_not_replace_one_with_it(tmp_path: Path) -> None:
    ledger, device = Ledger(tmp_path), Asker(stamp="0-a", torch=(True, False))
    fleet = Fleet([ONE], lambda _device: device, ledger, wait_s=1.0)
    Upgrade(fleet, WISH, cargo(tmp_path), tmp_path).run()
    assert fleet.outcomes[0].error.startswith("it keeps 0-a: no torch for 1-a: no network")
    assert "switch" not in device.asked


def test_a_room_that_lacks_layers_is_no_success(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(equip, "SETTLE_S", 0.0)
    ledger, device = Ledger(tmp_path), Asker(hive="broken: layers 15..30 missing")
    ledger.set_key([KEY])
    fleet = Fleet([ONE], lambda _device: device, ledger, wait_s=1.0)
    with pytest.raises(LocalError, match=r"the room cannot answer \(broken: layers 15\.\.30 missing\)"):
        EquipRun(fleet, WISH, cargo(tmp_path), tmp_path).run()
    assert fleet.outcomes[0].error == ""  # the device is well
    assert ledger.devices == [ONE]


def test_a_node_that_was_left_drained_is_healed(tmp_path: Path) -> None:
    ledger, device = Ledger(tmp_path), Asker(untold=True)
    device.facts = {"untold": False}
    ledger.set_key([KEY])
    fleet = Fleet([ONE], lambda _device: device, ledger, wait_s=1.0)
    EquipRun(fleet, WISH, cargo(tmp_path), tmp_path).run()
    assert fleet.outcomes[0].changes == ["restarted", "healed: the node was draining"]


@pytest.mark.parametrize(("stamp", "restarts"), [("0-a", True), ("1-a", False)])
def test_an_upgrade_fails_a_device_that_still_lacks_its_engine(tmp_path: Path, stamp: str, restarts: bool) -> None:
    device = Asker(stamp=stamp, torch=(False, False))
    fleet = Fleet([ONE], lambda _device: device, Ledger(tmp_path), wait_s=1.0)
    Upgrade(fleet, WISH, cargo(tmp_path), tmp_path).run()
    assert fleet.outcomes[0].error.startswith("it serves no layers, for lack of torch: no network; run this again")
    assert (device.stamp, "restart" in device.asked) == ("1-a", restarts)
