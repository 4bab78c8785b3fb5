"""Bad Wi-Fi: the mode *wifi*, in which nobody dies, and a stage for tests that write their own hiccups.

Further laws: no answer fails, and no layers move. The law of promptness (`Room.expect_tokens`) is checked after every hiccup.
"""

from __future__ import annotations

from collections.abc import Mapping
from random import Random
from typing import Any, Final

import trio

from tests.sim.whole.asking import Attempt, Wish
from tests.sim.whole.net import Weather
from tests.sim.whole.node import Device
from tests.sim.whole.room import LAYER_MB, LAYERS, PROMPT_S, Room, ask
from tests.sim.whole.script import SPARES_S, Script

MODEL: Final = f"hash:{LAYERS},layer_mb={LAYER_MB},step_ms=120"
SILENCES_S: Final = (0.2, 0.5, 1.0, 2.0, 4.0, 8.0, 10.0)
PATIENCE_S: Final = 600.0
# The capacities of rooms without replicas, with some, and with one of every layer. Devices with none only take requests.
ROOMS: Final = (
    (80, 80),
    (80, 80, 0),
    (60, 60, 60),
    (80, 80, 80),
    (80, 80, 80, 80),
    (220, 220, 0),
    (220, 0),
    (80, 80, 220),
)
OPENING: Final = "The lighthouse keeper said to the sea, that night and every other night: "


class WifiRoom(Room):
    """Once it ``is_settled``, nothing but answers may happen in it."""

    model = MODEL
    is_settled = False
    expects_answers = True

    def tell(self, name: str, fields: Mapping[str, Any]) -> None:
        super().tell(name, fields)
        if self.is_settled and fields["ev"] == "stage":
            self.fail(f"a hiccup moves layers: {name} {fields['text']}")

    def judge(self, attempt: Attempt) -> None:
        super().judge(attempt)
        if attempt.wish.final is None and self.expects_answers:
            self.fail(f"wish {attempt.wish.number} at {attempt.entry.name}: {attempt.error} {attempt.message}")


class WifiScript(Script):
    room_class = WifiRoom
    room: WifiRoom

    async def build(self, capacities: tuple[int, ...], *, spares: bool, disk_bytes_per_s: float = 0.0) -> list[Device]:
        """Start a room of sound devices, and wait until it is at rest."""
        if not spares:
            self.room.without_spares()
        for number, capacity in enumerate(capacities, 1):
            self.room.add(f"n{number}", capacity)
            self.room.note(f"n{number}", f"has {capacity} MB")
        devices = list(self.room.devices.values())
        for device in devices:
            device.disk.bytes_per_s = disk_bytes_per_s or device.disk.bytes_per_s
            device.disk.slowest_s, device.disk.failing, device.disk.spoilt_copies = 1.0, 0.0, 0.0
            self._start(device)
        await self._settle()
        await trio.sleep(5.0 if spares else 2.0)
        with trio.move_on_after(SPARES_S):
            while any(map(_prepares_a_spare, devices)):
                await trio.sleep(0.5)
        await self._settle()
        self.room.is_settled = True
        return devices

    async def join(self, name: str, capacity_mb: int, *, model: str) -> Device:
        """Start a device that serves another model, and give it time to meet the others."""
        device = self.room.add(name, capacity_mb, model=model)
        self._start(device)
        await trio.sleep(3.0)
        return device

    async def restart(self, device: Device) -> None:
        self._start(device)
        await self._settle()

    async def ask(self, entry: Device, prompt: str, tokens: int, **fields: Any) -> Attempt:
        """Ask as an app on that device does, which waits whatever happens."""
        self._wishes += 1
        wish = Wish(self._wishes, prompt, tokens, LAYERS, PATIENCE_S, is_patient=True, **fields)
        return await ask(self.room, wish, entry)

    # --- hiccups ------------------------------------------------------------------------------------------------------

    async def silence(self, device: Device, seconds: float, *, sends: bool = False, hears: bool = False) -> None:
        """All packets of a device are lost, or those of one direction."""
        others = [name for name in self.room.devices if name != device.name]
        outward = [] if sends else [(device.name, other) for other in others]
        inward = [] if hears else [(other, device.name) for other in others]
        self.room.note(device.name, f"is {'deaf' if sends else 'mute' if hears else 'silent'} for {seconds} s")
        with self.net.silence([*outward, *inward]):
            await trio.sleep(seconds)
        self.room.note(device.name, "is back")

    async def roam(self, device: Device, seconds: float) -> None:
        """A device comes back under another address."""
        self.net.readdress(device.name)
        self.room.note(device.name, f"will be at {self.net.address(device.name)}")
        await self.silence(device, seconds)

    async def close_lid(self, device: Device, seconds: float) -> None:
        """A laptop sleeps. Its Wi-Fi returns a moment after it has woken."""
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.silence, device, seconds)
            self.room.note(device.name, "sleeps")
            device.freeze()
            await trio.sleep(seconds * self.rng.uniform(0.7, 1.0))
            device.thaw()

    async def _deafen(self, device: Device, seconds: float) -> None:
        await self.silence(device, seconds, sends=True)

    async def _mute(self, device: Device, seconds: float) -> None:
        await self.silence(device, seconds, hears=True)

    async def _part(self, device: Device, seconds: float) -> None:
        """Only one way between two devices is silent."""
        other = self.rng.choice([name for name in self.room.devices if name != device.name])
        self.room.note("net", f"{device.name} -> {other} is silent for {seconds} s")
        with self.net.silence([(device.name, other)]):
            await trio.sleep(seconds)

    async def _hiccup(self) -> None:
        """One device or several, which begin together and end apart."""
        kinds = {self.silence: 6, self._deafen: 1, self._mute: 1, self._part: 1, self.roam: 1, self.close_lid: 1}
        devices = list(self.room.devices.values())
        async with trio.open_nursery() as nursery:
            for device in self.rng.sample(devices, self.rng.choice([1, 1, 1, 2, len(devices)])):
                (kind,) = self.rng.choices(list(kinds), list(kinds.values()))
                if kind == self.roam:
                    del kinds[kind]  # two that move at once find each other only by mDNS
                self.room.tally["faults"] += 1
                nursery.start_soon(kind, device, self.rng.choice(SILENCES_S))

    # --- a seed -------------------------------------------------------------------------------------------------------

    async def _play(self) -> None:
        devices = await self.build(self.rng.choice(ROOMS), spares=self.rng.random() < 0.5)
        self.net.weather = Weather(latency_s=self.rng.choice([0.001, 0.005]), jitter_s=self.rng.choice([0.002, 0.01]))
        until = trio.current_time() + self.plan.faults_s
        async with trio.open_nursery() as nursery:
            for client in range(self.rng.randint(1, 3)):
                nursery.start_soon(self._chat, self.rng.choice(devices), Random(f"{self.rng.random()} {client}"))
            while trio.current_time() < until:
                await trio.sleep(self.rng.uniform(0.0, 3.0))
                await self._hiccup()
                await self.room.expect_tokens(PROMPT_S)
                self.room.crashes()
            self._asking = False
        await trio.sleep(self.plan.watch_s)
        await self._settle()

    async def _chat(self, entry: Device, rng: Random) -> None:
        while self._asking:
            prompt = f"{rng.random()} {OPENING * rng.choice([1, 4])}"
            tokens = rng.choice([8, 24])
            for turn in range(1, rng.randint(2, 4)):
                await self.ask(entry, prompt, tokens, turn=turn)
                await trio.sleep(rng.expovariate(1.0))


def _prepares_a_spare(device: Device) -> bool:
    return any(not spare.proven for spare in device.daemon.node.directory().me.advert.offer.spares)
