"""A device that `rotate-key --except` shut out gets no key, until it is readmitted by name."""

import time

import pytest

from meshd.errors import LocalError
from meshd.fleet import command
from meshd.fleet.actions.equip import EquipRun
from meshd.fleet.actions.rotate import Rotation, barred_id
from meshd.fleet.actions.upgrade import Upgrade
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger, LedgerEntry
from meshd.fleet.packages.software import InstallOptions
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Fleet
from tests.fleet.actions import rotating
from tests.fleet.actions.equipping import KEY, ONE, WISH, Asker, cargo

STOLEN = LedgerEntry(Device("stolen", user="pi"), "e" * 32, "n2", "i")


@pytest.fixture
def ledger(tmp_path, monkeypatch):
    monkeypatch.setattr(time, "sleep", lambda _s: None)
    made = Ledger(tmp_path, [LedgerEntry(ONE)], barred=[STOLEN])
    made.set_key([KEY])
    made.save()
    return made


def test_a_rotation_that_fails_halfway_has_barred_the_device(tmp_path):
    class Failing(rotating.Asker):
        def ask(self, do, **request):
            if do == "set_key":
                raise DeviceFailed("the connection is lost")
            return super().ask(do, **request)

    ledger = Ledger(tmp_path, [LedgerEntry(ONE), STOLEN])
    ledger.set_key([KEY])
    with pytest.raises(LocalError, match="the rotation stopped"):
        Rotation(Fleet([ONE], lambda _device: Failing(), ledger), STOLEN.node_id).run()
    after = Ledger.load(tmp_path)
    assert (after.devices, after.barred) == ([ONE], [STOLEN])
    assert barred_id(after, "n2") == (STOLEN.node_id, STOLEN.device)


@pytest.mark.parametrize(
    ("line", "asked"),
    [
        ("one root@stolen", ["one"]),
        ("upgrade one stolen", ["one"]),
        ("rotate-key stolen", ["one"]),
        ("rotate-key --read stolen", ["one"]),
        ("stolen", []),
        ("stolen --readmit", ["stolen"]),
        ("remove stolen", ["stolen"]),
    ],
)
def test_an_old_list_does_not_reach_it(ledger, line, asked, monkeypatch, capsys):
    hosts = []
    monkeypatch.setattr(
        command, "_dispatch", lambda fleet, *_: hosts.extend(w.device.host for w in fleet.workers) or []
    )
    status = command.main([*line.split(), "--fleet", str(ledger.folder)])
    assert (hosts, status) == (asked, 0 if asked else 1)
    assert ("stolen --readmit" in capsys.readouterr().err) == ("stolen" not in asked)


@pytest.mark.parametrize("run", [EquipRun, Upgrade])
def test_a_barred_device_is_recognised_at_another_address(ledger, run):
    device = Asker()
    fleet = Fleet([Device("elsewhere")], lambda each: Asker() if each == ONE else device, ledger, wait_s=1.0)
    run(fleet, WISH, cargo(ledger.folder), ledger.folder).run()
    assert fleet.outcomes[0].error.startswith("this is pi@stolen, which was barred")
    assert device.asked == ["facts"]


def test_a_barred_device_is_readmitted_with_a_new_identity(ledger):
    class Found(Asker):
        def ask(self, do, **request):
            if do not in ("set_key", "identity"):
                return super().ask(do, **request)
            self.asked.append(do)
            self.facts |= {"identity": "new"} if do == "identity" else {}
            return {"node_id": "d" * 32}

    device = Found()
    device.facts = {"key": "the old one", "range": "kept"}
    ledger.entries = []
    fleet = Fleet([STOLEN.device], lambda _device: device, ledger, wait_s=0.0)
    EquipRun(fleet, InstallOptions(model="m", offline=True, readmit=True), cargo(ledger.folder), ledger.folder).run()
    assert fleet.outcomes[0].error == ""
    assert [do for do in device.asked if do in ("set_key", "identity", "restart")] == ["set_key", "identity", "restart"]
    after = Ledger.load(ledger.folder)
    assert ([entry.identity for entry in after.entries], after.barred) == (["new"], [])
