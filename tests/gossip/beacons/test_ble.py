"""Bluetooth LE against a mock of BlueZ on a private bus."""

import shutil

import pytest

from meshd.gossip.beacons.messages import Beacon, BeaconCodec
from tests.gossip.beacons.bluez import BlueZ
from tests.gossip.beacons.dbus import bus
from tests.gossip.beacons.stations import Station, quickly, until

__all__ = ["bus"]

pytestmark = pytest.mark.skipif(not shutil.which("dbus-daemon"), reason="needs dbus-daemon")


@quickly
async def test_beacons_are_picked_out_among_other_devices(nursery, bus, tmp_path):
    bluez = await nursery.start(BlueZ(bus).run)
    station = Station(1, "ble", tmp_path).start(nursery)
    await until(lambda: bluez.advertisements)
    sealed = BeaconCodec(None).seal(Beacon("0badcafe", None, None, 7))
    await bluez.discover({"Name": ("s", "a kettle")})
    for company, value in [
        (76, ("ay", sealed)),
        (0xFFFF, ("u", 1)),
        (0xFFFF, ("ay", bytes(24))),
        (0xFFFF, ("ay", sealed)),
    ]:
        await bluez.discover({"ManufacturerData": ("a{qv}", {company: value})})
    await station.hears(7)
    assert +station.service.rejected == {"forged": 1}


@pytest.mark.parametrize(
    ("fault", "cure"),
    [(BlueZ.power_off, "bluetoothctl power on"), (BlueZ.unplug, "plug in one"), (BlueZ.release, "stop another")],
)
@quickly
async def test_two_nodes_hear_each_other_before_and_after_a_fault(nursery, bus, tmp_path, fault, cure):
    bluez = await nursery.start(BlueZ(bus).run)
    a, b = (Station(i, "ble", tmp_path).start(nursery) for i in (1, 2))
    await a.hears_more()
    await b.hears_more()
    await fault(bluez)
    await until(lambda: cure in a.service.fault and cure in b.service.fault)
    bluez.powered, bluez.plugged, bluez.refusal = True, True, None
    await a.hears_more()
    assert a.heard[-1].address == b.advert.addresses[0]


@quickly
async def test_bluez_may_start_late_and_restart(nursery, bus, tmp_path):
    a, _ = (Station(i, "ble", tmp_path).start(nursery) for i in (1, 2))
    for _ in range(2):
        await until(lambda: "systemctl start bluetooth" in a.service.fault)
        bluez = await nursery.start(BlueZ(bus).run)
        await a.hears_more()
        bluez.scope.cancel()


@quickly
async def test_a_missing_bus_is_explained(nursery, tmp_path, monkeypatch):
    monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", f"unix:path={tmp_path}/none")
    station = Station(1, "ble", tmp_path).start(nursery)
    await until(lambda: "no system D-Bus" in station.service.fault)
