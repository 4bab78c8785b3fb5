"""Power management on Linux: systemd-logind or elogind, on the system D-Bus.

An inhibitor is a descriptor that logind hands out. It holds until it is closed, however the process ends.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from typing import Any, Final

import trio
from jeepney import DBusAddress, HeaderFields, MatchRule, Message, message_bus, new_method_call
from jeepney.io.trio import DBusConnection, open_dbus_connection

from meshd.errors import LocalError
from meshd.yielding.power import WHY_AWAKE, OnSleep

_MANAGER: Final = DBusAddress("/org/freedesktop/login1", "org.freedesktop.login1", "org.freedesktop.login1.Manager")
_CALL_S: Final = 5.0


class Logind:
    """A `PowerManager`."""

    async def watch(self, on_sleep: OnSleep) -> None:
        rule = MatchRule(
            type="signal", sender=_MANAGER.bus_name, interface=_MANAGER.interface, member="PrepareForSleep"
        )
        async with _connected() as bus:
            await _call(bus, message_bus.AddMatch(rule))
            while True:
                async with _inhibited("sleep", "handing answers over", "delay"):
                    await on_sleep(False)
                    await _announced(bus, sleeping=True)
                    await on_sleep(True)
                await _announced(bus, sleeping=False)

    def awake(self) -> contextlib.AbstractAsyncContextManager[None]:
        # A lock on "sleep" would also refuse the owner's own command to sleep.
        return _inhibited("idle", WHY_AWAKE, "block")


@contextlib.asynccontextmanager
async def _inhibited(what: str, why: str, mode: str) -> AsyncIterator[None]:
    async with _connected() as bus:
        (lock,) = await _call(bus, new_method_call(_MANAGER, "Inhibit", "ssss", (what, "meshd", why, mode)))
    with lock:
        yield


@contextlib.asynccontextmanager
async def _connected() -> AsyncIterator[DBusConnection]:
    try:
        with trio.fail_after(_CALL_S, shield=True):  # jeepney leaks the socket if it is cancelled
            bus = await open_dbus_connection("SYSTEM", enable_fds=True)
    except Exception as error:  # noqa: BLE001 - jeepney has an error of another kind for each step
        raise LocalError(f"there is no system D-Bus ({str(error) or type(error).__name__})") from None
    async with bus:
        try:
            yield bus
        except (OSError, trio.BrokenResourceError, trio.EndOfChannel):
            raise LocalError("the system D-Bus has ended") from None


async def _call(bus: DBusConnection, call: Message) -> Any:
    serial = next(bus.outgoing_serial)
    with trio.move_on_after(_CALL_S):
        await bus.send(call, serial=serial)
        while (reply := await bus.receive()).header.fields.get(HeaderFields.reply_serial) != serial:
            pass
        if error := reply.header.fields.get(HeaderFields.error_name):
            raise LocalError(f"logind cannot be used ({' '.join(map(str, reply.body)) or error})")
        return reply.body
    raise LocalError("logind does not answer")


async def _announced(bus: DBusConnection, *, sleeping: bool) -> None:
    """Wait for logind's broadcast. Any local program could address a signal to us, so those do not count."""
    while True:
        message = await bus.receive()
        if HeaderFields.destination not in message.header.fields and message.body == (sleeping,):
            return
