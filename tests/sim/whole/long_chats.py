"""The mode *long*: chats that fill most of the context, in a room whose memory limits that context.

Every fault passes: a device falls silent, or an engine crashes or freezes. Each response must then finish with the undisturbed
tokens, with and without spares. `Room.judge` rejects an early ``length`` and every 400.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Final
from unittest import mock

import trio

from meshd.inference.worker.calls.rpc import HEARTBEAT_TIMEOUT_S
from meshd.models import hash_model
from tests.sim.whole.asking import Attempt, call
from tests.sim.whole.node import Device
from tests.sim.whole.room import Room
from tests.sim.whole.wifi import OPENING, WifiRoom, WifiScript

KV_BYTES: Final = (
    4096  # With this much per token and layer, a device of 80 MB holds about 850 tokens of half the model.
)
ROOMS: Final = ((80, 80), (80, 80), (80, 80, 0), (55, 55, 55), (160,))
SHARES: Final = (0.3, 0.6, 0.9)
SILENCES_S: Final = (2.0, 5.0, 8.0, 11.0, 14.0)


class LongRoom(WifiRoom):
    tell = Room.tell  # A crashed engine reloads its layers.


class LongScript(WifiScript):
    room_class = LongRoom
    context = 0  # The undisturbed room advertises this many tokens.
    is_short_of_memory = True  # Memory limits the context, and not the model.

    async def main(self) -> None:
        with mock.patch.object(hash_model, "KV_BYTES", KV_BYTES):
            await super().main()

    async def build(
        self, capacities: tuple[int, ...], *, spares: bool, disk_bytes_per_s: float = 500e6
    ) -> list[Device]:
        devices = await super().build(capacities, spares=spares, disk_bytes_per_s=disk_bytes_per_s)
        await trio.sleep(2.0)
        with trio.fail_after(300):
            while any(device.host.served.spares_coming for device in devices):
                await trio.sleep(1.0)
        self.context = await advertised(devices[0])
        assert self.context < hash_model.CONTEXT or not self.is_short_of_memory
        return devices

    async def chat(self, entry: Device, share: float, *faults, tokens: int = 20) -> Attempt:
        """Send a prompt that fills this share of the context, and inject each fault after five further tokens."""
        prompt = f"{self._wishes} {OPENING * 100}"[: int(share * self.context)]
        number = self._wishes + 1

        async def inject() -> None:
            (attempt,) = (each for each in self.room.under_way if each.wish.number == number)
            for fault in faults:
                due = len(attempt.wish.got) + 5
                while len(attempt.wish.got) < due and not attempt.ended:
                    await trio.sleep(0.05)
                self.room.tally["faults"] += 1
                await fault()

        async with trio.open_nursery() as nursery:
            nursery.start_soon(inject)
            # A new request to `/chain` waits for a load only if it has a deadline. A running one needs none.
            return await self.ask(entry, prompt, tokens, more={"deadline_ms": None} if faults else {})

    async def crash_engine(self, device: Device) -> None:
        self.room.note(device.name, "loses its engine")
        self.room.lost(device)
        await device.engine.aclose()

    async def freeze_engine(self, device: Device) -> None:
        """Stop an engine as SIGSTOP does. Its daemon notices within seconds, and kills it later."""
        self.room.note(device.name, "has a frozen engine")
        engine, health = device.engine, device.engine.health()
        with mock.patch.object(engine.worker, "deliver"), mock.patch.object(engine, "health", return_value=health):
            with trio.move_on_after(3.0):
                await engine.closed()
            engine.health.return_value = replace(health, frozen=True)
            with trio.move_on_after(HEARTBEAT_TIMEOUT_S - 3.0):
                await engine.closed()
        if device.engine is engine:
            await self.crash_engine(device)
        else:  # The daemon has unloaded the engine, whose callers must learn of that.
            engine.worker.deliver()

    async def _fault(self) -> None:
        """Inject one fault, during and after which further chats begin."""
        rng, devices = self.rng, self.room.up
        device = rng.choice([each for each in devices if each.engine])
        silence = self.silence, device, rng.choice(SILENCES_S)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(
                *rng.choice([silence, silence, (self.crash_engine, device), (self.freeze_engine, device)])
            )
            for share in (0.02, rng.choice(SHARES)):
                await trio.sleep(rng.uniform(0.0, 10.0))
                nursery.start_soon(self.chat, rng.choice(devices), share)

    async def _play(self) -> None:
        devices = await self.build(self.rng.choice(ROOMS), spares=self.rng.random() < 0.75)
        until = trio.current_time() + self.plan.faults_s
        while trio.current_time() < until:
            await self.chat(self.rng.choice(devices), self.rng.choice(SHARES), self._fault)
            await self._settle()


async def advertised(device: Device) -> int:
    """Return the context length that a device tells its clients."""
    return (await call(device, "/v1/models"))["data"][0]["max_model_len"]
