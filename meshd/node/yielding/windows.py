"""Power management on Windows: suspend notifications, and the thread's execution state."""

from __future__ import annotations

import contextlib
import ctypes
import sys
from collections.abc import AsyncIterator
from ctypes import byref, c_ulong, c_void_p
from typing import Final

import trio

from meshd.errors import LocalError
from meshd.node.yielding.power import OnSleep

assert sys.platform == "win32"  # noqa: S101  # This makes mypy skip the module on other platforms.

_DEVICE_NOTIFY_CALLBACK: Final = 2
_PBT_APMSUSPEND, _PBT_APMRESUMEAUTOMATIC = 0x4, 0x12
_ES_CONTINUOUS, _ES_SYSTEM_REQUIRED = 0x80000000, 0x1


class _Subscription(ctypes.Structure):
    """A subscription to Windows' suspend notifications: DEVICE_NOTIFY_SUBSCRIBE_PARAMETERS."""

    _fields_ = (("callback", c_void_p), ("context", c_void_p))


class WindowsPower:
    """The `PowerManager` of Windows. Windows waits about two seconds before it sleeps."""

    async def watch(self, on_sleep: OnSleep) -> None:
        token, library = trio.lowlevel.current_trio_token(), ctypes.windll.powrprof

        def notified(_context: int, kind: int, _setting: int) -> int:
            if kind in (_PBT_APMSUSPEND, _PBT_APMRESUMEAUTOMATIC):
                with contextlib.suppress(trio.RunFinishedError, trio.Cancelled):
                    trio.from_thread.run(on_sleep, kind == _PBT_APMSUSPEND, trio_token=token)
            return 0

        callback = ctypes.WINFUNCTYPE(c_ulong, c_void_p, c_ulong, c_void_p)(notified)
        subscription, handle = _Subscription(ctypes.cast(callback, c_void_p), None), c_void_p()
        register = library.PowerRegisterSuspendResumeNotification
        if code := register(_DEVICE_NOTIFY_CALLBACK, byref(subscription), byref(handle)):
            raise LocalError(f"Windows does not announce its sleep ({ctypes.FormatError(code)})")
        try:
            await on_sleep(False)
            await trio.sleep_forever()
        finally:
            # Unregister in a thread to avoid a deadlock: the call waits for callbacks, which wait for the event loop.
            with trio.CancelScope(shield=True):
                await trio.to_thread.run_sync(library.PowerUnregisterSuspendResumeNotification, handle)

    @contextlib.asynccontextmanager
    async def awake(self) -> AsyncIterator[None]:
        set_state = ctypes.windll.kernel32.SetThreadExecutionState
        if not set_state(c_ulong(_ES_CONTINUOUS | _ES_SYSTEM_REQUIRED)):
            raise LocalError("Windows refuses to stay awake")
        try:
            yield
        finally:
            set_state(c_ulong(_ES_CONTINUOUS))
