"""Bluetooth LE beacons: advertises and scans through BlueZ on the system D-Bus.

A beacon is the manufacturer data of a non-connectable advertisement. BlueZ reads it from an object that we export, and follows
that object's ``PropertiesChanged``. It ends the advertisement and the scan when our connection closes, even after a crash.
Before 5.77 it ignores our interval unless it runs with ``--experimental``, and advertises about once a second.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any, Final

import trio
from jeepney import (
    DBusAddress,
    HeaderFields,
    MatchRule,
    Message,
    MessageType,
    message_bus,
    new_error,
    new_method_call,
    new_method_return,
    new_signal,
)
from jeepney.io.trio import DBusConnection, open_dbus_connection

from meshd.errors import LocalError
from meshd.gossip.beacons.messages import BEACON_BYTES

_COMPANY: Final = 0xFFFF  # This Bluetooth company identifier is reserved and belongs to no company.
_BLUEZ: Final = "org.bluez"
_ADAPTER: Final = "org.bluez.Adapter1"
_DEVICE: Final = "org.bluez.Device1"
_MANAGER: Final = "org.bluez.LEAdvertisingManager1"
_ADVERTISEMENT: Final = "org.bluez.LEAdvertisement1"
_BEACON_OBJECT: Final = DBusAddress("/org/meshd/beacon", interface="org.freedesktop.DBus.Properties")
_CALL_TIMEOUT_S: Final = 10.0
_CONNECT_TIMEOUT_S: Final = 3.0

_NO_BLUEZ: Final = "BlueZ is not running; install bluez and run: sudo systemctl start bluetooth"
_POWERED_OFF: Final = "the adapter is off; run: rfkill unblock bluetooth && bluetoothctl power on"
_ERROR_MESSAGES: Final = {
    "org.freedesktop.DBus.Error.ServiceUnknown": _NO_BLUEZ,
    "org.freedesktop.DBus.Error.AccessDenied": "this user may not use BlueZ; add it to the group bluetooth",
    "org.bluez.Error.NotReady": _POWERED_OFF,
    "org.bluez.Error.NotPermitted": "the adapter has no free advertisement; stop another program that advertises",
}


class BleChannel:
    """A `BeaconChannel` on the first powered adapter that can advertise."""

    name = "Bluetooth LE"
    # A received beacon stays valid for this long, because a Bluetooth adapter may report each device only once per
    # scan, and a scan lasts about 10 s.
    lifetime_s = 30.0

    _bus: DBusConnection

    def __init__(self) -> None:
        self._adapter = ""
        self._sealed = b""

    @contextlib.asynccontextmanager
    async def opened(self) -> AsyncIterator[None]:
        try:
            # The call is shielded because jeepney leaks the socket on cancellation.
            with trio.fail_after(_CONNECT_TIMEOUT_S, shield=True):
                self._bus = await open_dbus_connection("SYSTEM")
        except (OSError, trio.TooSlowError):
            raise LocalError("no system D-Bus; start dbus, or mount /run/dbus into the container") from None
        self._has_beacon, self._registered = trio.Event(), trio.Event()
        async with self._bus:
            await self._scan()
            yield

    async def send(self, sealed: bytes) -> bool:
        self._sealed = sealed
        self._has_beacon.set()
        await self._registered.wait()
        with trio.move_on_after(_CALL_TIMEOUT_S):
            await self._bus.send(
                new_signal(_BEACON_OBJECT, "PropertiesChanged", "sa{sv}as", (_ADVERTISEMENT, self._data(), []))
            )
            return True
        return False

    async def receive(self) -> list[bytes]:
        if not self._registered.is_set():  # Registration happens here because only one task may read the bus.
            await self._has_beacon.wait()
            manager = DBusAddress(self._adapter, _BLUEZ, _MANAGER)
            await self._call(
                new_method_call(manager, "RegisterAdvertisement", "oa{sv}", (_BEACON_OBJECT.object_path, {}))
            )
            self._registered.set()
        return await self._handle(await self._bus.receive())

    async def _handle(self, message: Message) -> list[bytes]:
        """Handle a D-Bus method call or signal, and return any beacons in it. Raises LocalError if the adapter is lost."""
        if message.header.message_type is MessageType.method_call:
            await self._bus.send(self._reply(message))
            return []
        match _field(message, HeaderFields.member), *message.body:
            case "InterfacesAdded", _, dict(interfaces):
                return _beacons_untrusted(interfaces.get(_DEVICE))
            case "PropertiesChanged", interface, properties, _ if interface == _DEVICE:
                return _beacons_untrusted(properties)
            case "PropertiesChanged", _, {"Powered": (_, powered)}, _:
                if not powered and _field(message, HeaderFields.path) == self._adapter:
                    raise LocalError(_POWERED_OFF)
            case "InterfacesRemoved", self._adapter, list(removed) if _ADAPTER in removed:
                raise LocalError("the adapter was removed; plug it in again")
            case "NameOwnerChanged", _, former_owner, _ if former_owner:
                raise LocalError(_NO_BLUEZ)
        return []

    async def _scan(self) -> None:
        restarts = MatchRule(type="signal", sender=message_bus.bus_name, member="NameOwnerChanged")
        restarts.add_arg_condition(0, _BLUEZ)
        for rule in (restarts, MatchRule(type="signal", sender=_BLUEZ)):
            await self._call(message_bus.AddMatch(rule))
        root = DBusAddress("/", _BLUEZ, "org.freedesktop.DBus.ObjectManager")
        self._adapter = _choose_adapter(*await self._call(new_method_call(root, "GetManagedObjects")))
        adapter = DBusAddress(self._adapter, _BLUEZ, _ADAPTER)
        wanted = {"Transport": ("s", "le"), "DuplicateData": ("b", True)}
        await self._call(new_method_call(adapter, "SetDiscoveryFilter", "a{sv}", (wanted,)))
        await self._call(new_method_call(adapter, "StartDiscovery"))

    async def _call(self, call: Message) -> Any:
        """Make a D-Bus method call, and return the body of its reply. Raises LocalError.

        Replies are matched here because the router in jeepney 0.9 raises an error when it is cancelled.
        """
        method, serial = _field(call, HeaderFields.member), next(self._bus.outgoing_serial)
        with trio.move_on_after(_CALL_TIMEOUT_S):
            await self._bus.send(call, serial=serial)
            while _field(reply := await self._bus.receive(), HeaderFields.reply_serial) != str(serial):
                await self._handle(reply)
            if error := _field(reply, HeaderFields.error_name):
                detail = " ".join(map(str, (error, *reply.body)))
                raise LocalError(
                    _ERROR_MESSAGES.get(error, f"{method} failed ({detail}); see: journalctl -u bluetooth")
                )
            return reply.body
        raise LocalError(f"BlueZ did not answer {method}; run: sudo systemctl restart bluetooth")

    def _data(self) -> dict[str, Any]:
        return {"ManufacturerData": ("a{qv}", {_COMPANY: ("ay", self._sealed)})}

    def _reply(self, call: Message) -> Message:
        """Return the reply to a D-Bus call on our advertisement object. Raises LocalError if BlueZ withdraws it."""
        # Advertise every 200 to 300 ms. The beacon changes every second, so the default interval of 1.28 s would skip
        # some beacons.
        properties = {"Type": ("s", "broadcast"), "MinInterval": ("u", 200), "MaxInterval": ("u", 300), **self._data()}
        match _field(call, HeaderFields.member), *call.body:
            case "GetAll", _:
                return new_method_return(call, "a{sv}", (properties,))
            case "Get", _, str(name) if name in properties:
                return new_method_return(call, "v", (properties[name],))
            case ("Release",):
                raise LocalError("BlueZ withdrew the advertisement")
        return new_error(call, "org.freedesktop.DBus.Error.UnknownMethod")


def _field(message: Message, field: HeaderFields) -> str:
    return str(message.header.fields.get(field, ""))


def _choose_adapter(objects: dict[str, Any]) -> str:
    adapters = [path for path in sorted(objects) if _ADAPTER in objects[path] and _MANAGER in objects[path]]
    for path in adapters:
        if objects[path][_ADAPTER].get("Powered") == ("b", True):
            return path
    raise LocalError(_POWERED_OFF if adapters else "no adapter can advertise; plug in one with Bluetooth 4.0 or later")


def _beacons_untrusted(properties: object) -> list[bytes]:
    """Return the beacon among a device's properties, if it has one."""
    match properties:
        case {"ManufacturerData": ("a{qv}", dict(by_company))}:
            signature, data = by_company.get(_COMPANY, ("", b""))
            if signature == "ay" and len(data) == BEACON_BYTES:
                return [data]
    return []
