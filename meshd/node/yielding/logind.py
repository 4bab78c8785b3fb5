"""Power management on Linux, through systemd-logind or elogind (system D-Bus) and GNOME (session D-Bus).

logind's inhibitor is a file descriptor, and GNOME's is tied to a connection. Both are released even if the process
crashes.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import AsyncIterator
from typing import Any, Final

import trio
from jeepney import DBusAddress, HeaderFields, MatchRule, Message, message_bus, new_method_call
from jeepney.io.trio import DBusConnection, open_dbus_connection

from meshd.errors import LocalError
from meshd.node.yielding.power import SLEEP_INHIBIT_REASON, OnSleep

_MANAGER: Final = DBusAddress("/org/freedesktop/login1", "org.freedesktop.login1", "org.freedesktop.login1.Manager")
_GNOME: Final = DBusAddress("/org/gnome/SessionManager", "org.gnome.SessionManager", "org.gnome.SessionManager")
# This is GNOME's flag to inhibit suspend. Its "idle" flag would also prevent screen locking.
_AUTOMATIC_SUSPEND: Final = 4
_DBUS_TIMEOUT_S: Final = 5.0


class Logind:
    """The Linux `PowerManager`, which uses logind to detect and delay system sleep."""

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

    @contextlib.asynccontextmanager
    async def awake(self) -> AsyncIterator[None]:
        # Only "idle" is inhibited, because a "sleep" lock would also block a suspend that the user requests.
        async with _inhibited("idle", SLEEP_INHIBIT_REASON, "block"), _gnome_inhibited():
            yield


@contextlib.asynccontextmanager
async def _gnome_inhibited() -> AsyncIterator[None]:
    """Keep GNOME from suspending the device within this context.

    GNOME suspends an idle device itself and ignores logind's lock. This does nothing if no GNOME session is running.
    """
    async with contextlib.AsyncExitStack() as held:
        try:
            bus = await held.enter_async_context(_connected(_session_bus()))
            (has_gnome,) = await _call(bus, message_bus.NameHasOwner(_GNOME.bus_name), "the session's D-Bus")
        except LocalError:
            has_gnome = False
        if has_gnome:
            inhibit = new_method_call(_GNOME, "Inhibit", "susu", ("meshd", 0, SLEEP_INHIBIT_REASON, _AUTOMATIC_SUSPEND))
            await _call(bus, inhibit, "GNOME's session manager")
        yield


def _session_bus() -> str:
    """Return the address of the session D-Bus.

    DBUS_SESSION_BUS_ADDRESS is unset for a node started over SSH or at boot, so the standard socket path is used
    instead.
    """
    if sys.platform != "win32" and "DBUS_SESSION_BUS_ADDRESS" not in os.environ:
        folder = os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.getuid()}"
        return f"unix:path={folder}/bus"
    return "SESSION"


@contextlib.asynccontextmanager
async def _inhibited(what: str, why: str, mode: str) -> AsyncIterator[None]:
    async with _connected() as bus:
        (lock,) = await _call(bus, new_method_call(_MANAGER, "Inhibit", "ssss", (what, "meshd", why, mode)))
    with lock:
        yield


@contextlib.asynccontextmanager
async def _connected(address: str = "SYSTEM") -> AsyncIterator[DBusConnection]:
    whose = "system" if address == "SYSTEM" else "session"
    try:
        # The call is shielded, because the D-Bus library (jeepney) leaks the socket if it is cancelled.
        with trio.fail_after(_DBUS_TIMEOUT_S, shield=True):
            bus = await open_dbus_connection(address, enable_fds=True)
    except Exception as error:  # noqa: BLE001 - jeepney raises a different exception type at each step.
        raise LocalError(f"there is no {whose} D-Bus ({str(error) or type(error).__name__})") from None
    async with bus:
        try:
            yield bus
        except (OSError, trio.BrokenResourceError, trio.EndOfChannel):
            raise LocalError(f"the {whose} D-Bus has ended") from None
        finally:
            # Close descriptors from a partly read reply, because one may be an inhibitor lock.
            for descriptor in bus.parser.fds:
                descriptor.close()


async def _call(bus: DBusConnection, call: Message, callee: str = "logind") -> Any:
    serial = next(bus.outgoing_serial)
    with trio.move_on_after(_DBUS_TIMEOUT_S):
        await bus.send(call, serial=serial)
        while (reply := await bus.receive()).header.fields.get(HeaderFields.reply_serial) != serial:
            pass
        if error := reply.header.fields.get(HeaderFields.error_name):
            raise LocalError(f"{callee} cannot be used ({' '.join(map(str, reply.body)) or error})")
        return reply.body
    raise LocalError(f"{callee} does not answer")


async def _announced(bus: DBusConnection, *, sleeping: bool) -> None:
    """Wait for logind's sleep or wake broadcast. Unicast signals are ignored, because any local program can send them."""
    while True:
        message = await bus.receive()
        if HeaderFields.destination not in message.header.fields and message.body == (sleeping,):
            return
