"""New settings reach working devices one at a time, and stop at the first that does not come back."""

import time

import pytest

from meshd.fleet.actions import operations
from meshd.fleet.actions.equip import EquipRun
from meshd.fleet.device.facts import key_hash
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger
from meshd.fleet.packages.software import InstallOptions
from meshd.fleet.ssh import DeviceFailed
from meshd.fleet.work import Fleet, StartupFailed, wait_until_serving
from tests.fleet.actions.equipping import KEY, ONE, Asker, cargo


class Configured(Asker):
    """Its daemon ends at once with the model ``typo``, and loads ``large`` for ever. ``bad`` is refused."""

    def __init__(self):
        super().__init__()
        self.facts = {"identity": str(id(self))}
        self.running = self.config = self.original = super().ask("facts")["facts"]["config"]

    def ask(self, do, **request):
        if do in ("check_config", "set_config"):
            if "bad" in request["text"]:
                raise DeviceFailed("meshd does not accept the settings")
            self.config = request["text"] if do == "set_config" else self.config
            return {}
        answer = super().ask(do, **request)
        if do == "restart":
            self.running = self.config
        elif do == "read_node" and "typo" in self.running:
            return {"pid": None, "silent": "meshd does not run", "last_words": "no model typo"}
        elif do == "read_node" and "large" in self.running:
            answer["status"] |= {"state": "loading", "models": [{"model": "large", "layers": None, "state": "loading"}]}
        return answer


@pytest.fixture(autouse=True)
def quick(monkeypatch):
    monkeypatch.setattr(time, "sleep", lambda _s: None)


def equipped(tmp_path, **wish):
    ledger, devices = Ledger(tmp_path), {Device(name): Configured() for name in "abc"}
    ledger.set_key([KEY])
    fleet = Fleet(devices, devices.get, ledger, parallel=1, wait_s=0.0)
    EquipRun(fleet, InstallOptions(offline=True, **wish), cargo(tmp_path), tmp_path).run()
    return [outcome.error for outcome in fleet.outcomes], list(devices.values())


def test_good_settings_reach_every_device(tmp_path):
    errors, devices = equipped(tmp_path, model="other")
    assert errors == [""] * 3
    assert all("other" in device.running for device in devices)


@pytest.mark.parametrize(("model", "note"), [("typo", "back to its former settings"), ("large", "is still loading")])
def test_a_device_that_does_not_come_back_stops_the_rollout(tmp_path, model, note):
    errors, (first, *others) = equipped(tmp_path, model=model)
    assert note in errors[0]
    assert (first.running == first.original) == (model == "typo")
    assert (
        errors[1:]
        == [
            "it keeps its settings, because a did not come back with the new ones; correct the settings and run this again"
        ]
        * 2
    )
    assert all(device.config == device.original and "restart" not in device.asked for device in others)


def test_a_dry_run_has_the_settings_checked(tmp_path):
    errors, _ = equipped(tmp_path, model="bad", dry_run=True)
    assert errors == ["meshd does not accept the settings"] * 3


@pytest.mark.parametrize(("key", "restarts"), [("another", True), (key_hash(KEY), False)])
def test_a_lone_device_with_another_key_joins_without_accept_gap(tmp_path, key, restarts):
    class Lone(Asker):
        def ask(self, do, **request):
            answer = {} if do == "set_key" else super().ask(do, **request)
            answer.get("self", {}).update(layers=[0, 30], model="m", digest="d")
            return answer

    ledger, device = Ledger(tmp_path), Lone()
    ledger.set_key([KEY])
    device.facts = {"key": key, "untold": True}
    fleet = Fleet([ONE], lambda _device: device, ledger, wait_s=0.0)
    EquipRun(fleet, InstallOptions(offline=True), cargo(tmp_path), tmp_path).run()
    assert ("restart" in device.asked, "on this device alone" in fleet.outcomes[0].error) == (restarts, not restarts)


def test_a_crash_loop_is_not_waited_out(tmp_path):
    readings = iter([{"pid": pid, "silent": "silent", "last_words": "no model"} for pid in (1, 2, None, 3, 4, None)])
    fleet = Fleet([ONE], lambda _device: Asker(), Ledger(tmp_path))
    fleet.workers[0].asker.ask = lambda _do, **_: next(readings)
    with pytest.raises(StartupFailed, match="meshd exited 3 times while starting: silent; its log ends: no model"):
        wait_until_serving(fleet.workers[0], version="1", before=1, wait_s=600.0)


def test_status_names_a_node_of_another_room_or_version(tmp_path):
    class Apart(Asker):
        def ask(self, do, **request):
            answer = super().ask(do, **request)
            answer.get("status", {}).update(node_id="e" * 32, version="0")
            return answer

    devices = {ONE: Asker(), Device("apart"): Apart()}
    fleet = Fleet(devices, devices.get, Ledger(tmp_path))
    operations.status(fleet)
    assert fleet.outcomes[0].warnings == []
    assert ["not in the room of n" in each for each in fleet.outcomes[1].warnings] == [True, False]
    assert "mass-equip upgrade" in fleet.outcomes[1].warnings[1]
