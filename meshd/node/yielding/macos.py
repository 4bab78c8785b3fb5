"""Power management on macOS: IOKit's notifications (Apple's QA1340), and ``caffeinate``."""

from __future__ import annotations

import contextlib
import ctypes
import os
import threading
from collections.abc import AsyncIterator
from ctypes import byref, c_double, c_long, c_uint32, c_void_p
from typing import Final

import trio

from meshd.errors import LocalError
from meshd.node.yielding.power import OnSleep

# These are IOKit's kIOMessage constants for sleep and wake.
_CAN_SLEEP, _WILL_SLEEP, _HAS_POWERED_ON = 0xE0000270, 0xE0000280, 0xE0000300
# This is the C function type of IOKit's power notification callback.
_CALLBACK: Final = ctypes.CFUNCTYPE(None, c_void_p, c_uint32, c_uint32, c_void_p)
# The notification thread checks at this interval whether it should stop.
_RUN_LOOP_INTERVAL_S: Final = 1.0


class MacPower:
    """The macOS `PowerManager`, which detects sleep through IOKit and prevents it with ``caffeinate``."""

    async def watch(self, on_sleep: OnSleep) -> None:
        over, token = threading.Event(), trio.lowlevel.current_trio_token()
        try:
            await trio.to_thread.run_sync(_run_loop, on_sleep, token, over, abandon_on_cancel=True)
        except OSError as error:
            raise LocalError(f"IOKit cannot be used ({error})") from None
        finally:
            over.set()

    @contextlib.asynccontextmanager
    async def awake(self) -> AsyncIterator[None]:
        try:  # The -w flag makes caffeinate exit with this process, even after a crash.
            process = await trio.lowlevel.open_process(["/usr/bin/caffeinate", "-i", "-w", str(os.getpid())])
        except OSError as error:
            raise LocalError(f"caffeinate does not start ({error})") from None
        try:
            yield
        finally:
            process.kill()
            with trio.CancelScope(shield=True):
                await process.wait()


def _run_loop(on_sleep: OnSleep, token: trio.lowlevel.TrioToken, over: threading.Event) -> None:
    """Receive IOKit power notifications in this thread until ``over`` is set."""
    iokit = ctypes.CDLL("/System/Library/Frameworks/IOKit.framework/IOKit")
    core = ctypes.CDLL("/System/Library/Frameworks/CoreFoundation.framework/CoreFoundation")
    iokit.IORegisterForSystemPower.restype = c_uint32
    iokit.IONotificationPortGetRunLoopSource.restype = core.CFRunLoopGetCurrent.restype = c_void_p

    def tell(sleeping: bool) -> None:
        with contextlib.suppress(trio.RunFinishedError, trio.Cancelled):
            trio.from_thread.run(on_sleep, sleeping, trio_token=token)

    def notified(_context: int, _service: int, kind: int, argument: int | None) -> None:
        if kind in (_WILL_SLEEP, _HAS_POWERED_ON):
            tell(kind == _WILL_SLEEP)
        if kind in (_CAN_SLEEP, _WILL_SLEEP):  # macOS delays sleep for up to 30 s until it gets this acknowledgement.
            iokit.IOAllowPowerChange(c_uint32(root), c_long(argument or 0))

    port, notifier, callback = c_void_p(), c_uint32(), _CALLBACK(notified)
    if not (root := iokit.IORegisterForSystemPower(None, byref(port), callback, byref(notifier))):
        raise OSError("IORegisterForSystemPower failed")
    try:
        source, mode = iokit.IONotificationPortGetRunLoopSource(port), c_void_p.in_dll(core, "kCFRunLoopDefaultMode")
        core.CFRunLoopAddSource(c_void_p(core.CFRunLoopGetCurrent()), c_void_p(source), mode)
        tell(False)
        while not over.is_set():
            core.CFRunLoopRunInMode(mode, c_double(_RUN_LOOP_INTERVAL_S), False)
    finally:
        iokit.IODeregisterForSystemPower(byref(notifier))
        iokit.IOServiceClose(c_uint32(root))
        iokit.IONotificationPortDestroy(port)
