"""The interface to an operating system's power management."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import AbstractAsyncContextManager
from typing import Final, Protocol

# This text is given to the operating system as the reason for preventing sleep.
SLEEP_INHIBIT_REASON: Final = "computing an answer"

OnSleep = Callable[[bool], Awaitable[None]]
"""This callback gets True before system sleep, which it can delay by a few seconds, and False after waking."""


class PowerManager(Protocol):
    """The interface for detecting system sleep and for keeping the device awake.

    Both methods raise LocalError if the operating system does not support them.
    """

    async def watch(self, on_sleep: OnSleep) -> None:
        """Call ``on_sleep`` when the device goes to sleep or wakes, until cancelled.

        ``on_sleep(False)`` is also called once the watch has begun.
        """
        ...

    def awake(self) -> AbstractAsyncContextManager[None]:
        """Prevent idle sleep within this context. The user can still close the lid or suspend manually."""
        ...
