"""The beacon sequence number, which must increase across restarts because peers drop older beacons.

Numbers are reserved on disk in blocks, so a device needs no clock. In case the file is lost, restored or unwritable,
the counter also starts no lower than the seconds since 2025. That suffices because a node sends at most one beacon a
second.
"""

from __future__ import annotations

import contextlib
import logging
from pathlib import Path
from typing import Final

import trio

from meshd.system.state_folder import write_whole

# Each write of the counter file reserves this many sequence numbers.
RESERVATION_SIZE: Final = 120

_UNIX_TIME_2025_S: Final = 1_735_689_600
# This caps the starting value that is derived from the clock. The counter has 32 bits, so even a clock that is
# centuries ahead leaves enough numbers for decades.
_MAX_CLOCK: Final = 1 << 31
# A stored counter at or above this value is ignored as invalid.
_MAX_STORED: Final = 3 << 30

_log = logging.getLogger(__name__)


class BeaconCounter:
    """Generates increasing sequence numbers. ``unix_s`` is the wall-clock time at startup, which may be wrong."""

    def __init__(self, path: Path, unix_s: float) -> None:
        self._path = path
        self._last = self._reserved = max(0, _stored(path), min(int(unix_s) - _UNIX_TIME_2025_S, _MAX_CLOCK))

    async def next(self) -> int:
        """Return the next number. Write errors are only logged."""
        if self._last == self._reserved:
            try:
                await trio.to_thread.run_sync(write_whole, self._path, b"%d\n" % (self._reserved + RESERVATION_SIZE))
            except OSError as error:
                _log.warning("%s cannot be written: %s", self._path, error)
            self._reserved += RESERVATION_SIZE
        self._last += 1
        return self._last


def _stored(path: Path) -> int:
    with contextlib.suppress(OSError, ValueError):
        if (stored := int(path.read_bytes())) < _MAX_STORED:
            return stored
    return 0
