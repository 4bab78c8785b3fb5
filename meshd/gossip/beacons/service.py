"""The beacon service sends this node's beacon every second, and verifies and counts incoming beacons.

A channel error never stops the daemon. It is logged once and shown in ``/status``, and the channel is reopened.
"""

from __future__ import annotations

import logging
import time
from collections import Counter
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Final, Protocol

import trio

from meshd.config import Config
from meshd.eventlog import EventLog
from meshd.gossip.beacons.bridge import StdioBridge, bridge_at
from meshd.gossip.beacons.counter import BeaconCounter
from meshd.gossip.beacons.messages import Beacon, BeaconCodec, short_id
from meshd.links.identity.mesh_key import KeyRing
from meshd.links.identity.sealed import RejectedDatagram
from meshd.vocabulary import Advert

COUNTER_FILE: Final = "beacon-counter"
SEND_INTERVAL_S: Final = 1.0
# A beacon channel that has failed is reopened after this delay.
RETRY_S: Final = 2.0

_log = logging.getLogger(__name__)


class BeaconChannel(Protocol):
    """A transport for encrypted beacons. A sender counts as present for ``lifetime_s`` after its last beacon."""

    name: str
    lifetime_s: float

    def opened(self) -> AbstractAsyncContextManager[None]:
        """Return the context in which `send` and `receive` run, concurrently. It is entered again after any error."""
        ...

    async def send(self, sealed: bytes) -> bool:
        """Send a beacon. Returns False if it was dropped because the output is stalled."""
        ...

    async def receive(self) -> list[bytes]:
        """Wait for input and return the unverified beacons in it."""
        ...


def beacon_service(config: Config, ring: KeyRing | None, log: EventLog) -> BeaconService | None:
    """Return the service that ``--beacon`` asks for, if any. Raises LocalError for an unusable path."""
    return BeaconService(_channel(config.beacon, log), ring, config.state) if config.beacon else None


def _channel(setting: str, log: EventLog) -> BeaconChannel:
    if setting == "ble":
        from meshd.gossip.beacons.ble import BleChannel  # noqa: PLC0415 - only Bluetooth needs D-Bus

        return BleChannel()
    return StdioBridge(log) if setting == "-" else bridge_at(Path(setting), log)


class BeaconService:
    """Sends and receives beacons on one channel. ``fault`` is the current error, and ``rejected`` counts drops by reason."""

    def __init__(self, channel: BeaconChannel, ring: KeyRing | None, state: Path) -> None:
        self.channel = channel
        self.codec = BeaconCodec(ring)
        self.fault = ""
        self.traffic = Counter(sent=0, unsent=0, accepted=0)
        self.rejected = Counter(malformed=0, forged=0, repeated=0, old=0)
        self._counter = BeaconCounter(state / COUNTER_FILE, time.time())

    async def run(self, advert: Callable[[], Advert], heard: Callable[[Beacon, float], None]) -> None:
        """Send and receive beacons until cancelled.

        ``heard`` is called with each valid beacon from another node, and the number of seconds for which it stays
        current.
        """
        while True:
            try:
                async with self.channel.opened(), trio.open_nursery() as nursery:
                    nursery.start_soon(self._send, advert)
                    nursery.start_soon(self._listen, short_id(advert().node_id), heard)
            except* Exception as errors:  # noqa: BLE001 - no driver or D-Bus error may stop the node
                fault = f"{self.channel.name}: {_reason(errors)}"
                if fault != self.fault:
                    _log.warning("--beacon is unavailable (still trying): %s", fault)
                self.fault = fault
            await trio.sleep(RETRY_S)

    async def _send(self, advert: Callable[[], Advert]) -> None:
        while True:
            counter = await self._counter.next()
            sent = await self.channel.send(self.codec.seal(Beacon.of(advert(), counter)))
            self.traffic["sent" if sent else "unsent"] += 1
            await trio.sleep(SEND_INTERVAL_S)
            # The error is cleared only after the sleep, so a channel that fails right after each reopening is logged
            # once.
            self.fault = ""

    async def _listen(self, own: str, heard: Callable[[Beacon, float], None]) -> None:
        while True:
            for data in await self.channel.receive():
                try:
                    beacon = self.codec.open_untrusted(data)
                except RejectedDatagram as error:
                    self.rejected[error.reason] += 1
                    continue
                if beacon.sender != own:
                    self.traffic["accepted"] += 1
                    heard(beacon, self.channel.lifetime_s)


def _reason(error: BaseException) -> str:
    if isinstance(error, BaseExceptionGroup):
        return _reason(error.exceptions[0])
    return getattr(error, "strerror", None) or str(error) or type(error).__name__
