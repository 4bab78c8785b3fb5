"""Rooms with several models: the mode *models*, and a stage for tests that write their own story.

Further laws: no node's engines exceed its capacity, and none stops under a running answer. After the faults every model answers,
and a room that gets no requests loads nothing.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from random import Random
from typing import Any, Final

import trio

from meshd.vocabulary import MB
from tests.sim.whole.asking import Attempt, Wish
from tests.sim.whole.node import Device
from tests.sim.whole.room import LAYER_MB, Room, ask
from tests.sim.whole.script import Plan, Script, run

SIZES: Final = (12, 11, 10)  # the layers of each model
PATIENCE_S: Final = 60.0  # two other models may have their turn first


def flag(layers: int) -> str:
    return f"hash:{layers},layer_mb={LAYER_MB},step_ms=12"


class ModelsRoom(Room):
    """``changes`` are the loads and unloads: (time, device, event)."""

    has_model = False

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.changes: list[tuple[float, str, Mapping[str, Any]]] = []

    def tell(self, name: str, fields: Mapping[str, Any]) -> None:
        super().tell(name, fields)
        if fields["ev"] in ("load", "unload"):
            self.changes.append((trio.current_time(), name, fields))
            self.tally[f"{fields['ev']}s"] += 1
        if (daemon := self.devices[name].daemon) is None:
            return
        taken = 0
        for host in daemon.hosts:
            if (engine := host.served.engine) is not None:
                taken += host.served.spec.weight_bytes(engine.info.layers) + engine.health().kv_total_bytes
            if fields["ev"] == "unload" and fields["model"] == host.name and host.chain.running:
                self.fail(f"{name} unloads {host.name} under a running answer")
        if taken > daemon.config.capacity_mb * MB:
            self.fail(f"{name} has loaded {taken / MB:.1f} MB of {daemon.config.capacity_mb}")

    def _stage(self, name: str, fields: Mapping[str, Any]) -> None:
        """A last replica may leave here."""

    def _denied(self, attempt: Attempt) -> str:
        return super()._denied(attempt) if attempt.wish.layers == SIZES[0] else ""

    def replicas(self, layers: int) -> int:
        """Of the thinnest layer of a model, in truth."""
        hosts = [host for device in self.up if device.daemon for host in device.daemon.hosts]
        held = [host.served.stage.layers for host in hosts if host.name == f"hash:{layers}"]
        return min(sum(layer in part for part in held if part) for layer in range(layers))


class ModelsScript(Script):
    room_class = ModelsRoom
    room: ModelsRoom

    def add(self, capacity_mb: int, *flags: str, models: tuple[int, ...] = SIZES, sound: bool = True) -> Device:
        """Start a device. A ``sound`` one loads within a second and never fails to."""
        named = [word for layers in models for word in ("--model", flag(layers))]
        device = self.room.add(f"n{len(self.room.devices) + 1}", capacity_mb, *named, *flags)
        if sound:
            device.disk.slowest_s, device.disk.failing, device.disk.spoilt_copies = 1.0, 0.0, 0.0
            device.disk.bytes_per_s = 500e6
        self.room.note(device.name, f"has {capacity_mb} MB for {models}")
        self._start(device)
        return device

    async def ask(
        self, device: Device, layers: int, *, tokens: int = 4, deadline_s: float = PATIENCE_S, **more: Any
    ) -> Attempt:
        self._wishes += 1
        wish = Wish(self._wishes, "which", tokens, layers, deadline_s, more={"model": f"hash:{layers}", **more})
        return await ask(self.room, wish, device)

    async def answered(self, device: Device, layers: int, **more: Any) -> float:
        """Require an answer, and return the seconds that it took."""
        attempt = await self.ask(device, layers, **more)
        if attempt.wish.final is None:
            self.room.crashes()
            self.room.fail(f"hash:{layers} at {device.name}: {attempt.error} {attempt.message}")
        return trio.current_time() - attempt.began

    async def until(self, holds: Callable[[], object], within_s: float = 20.0) -> None:
        with trio.fail_after(within_s):
            while not holds():
                await trio.sleep(0.25)

    async def _build(self) -> None:
        """Three devices hold any one model together. The others may serve only some."""
        for number in range(self._count):
            models = SIZES if number < 3 else self.rng.choice([SIZES, SIZES, SIZES[:2], SIZES[:1]])
            self.add(self.rng.choice([50, 75, 75, 110, 160, 300]), models=models, sound=False)
            await trio.sleep(self.rng.choice([0.0, 0.0, 3.0]))

    async def _play(self) -> None:
        await self._build()
        await trio.sleep(self.rng.choice([10.0, 65.0]))  # then parts may leave while the faults go on
        async with trio.open_nursery() as nursery:
            for client in range(2):
                nursery.start_soon(self._client, Random(f"{self.rng.random()} {client}"))
            await self._faults(trio.current_time() + self.plan.faults_s)
            await self._heal()
            await trio.sleep(20.0)
            self._asking = False
        for layers in SIZES:
            await self.answered(self.rng.choice(self.room.up), layers)
        await self.until(lambda: trio.current_time() - self.room.changes[-1][0] > self.plan.watch_s, 300.0)
        await self.until(lambda: not self.room.leftovers(), 70.0)

    async def _client(self, rng: Random) -> None:
        while self._asking:
            await trio.sleep(rng.expovariate(0.5))
            # A device that is cut off from the start knows only its own models.
            if (device := rng.choice(list(self.room.devices.values()))).daemon is not None:
                known = SIZES[: len(device.daemon.config.models)]
                await self.ask(
                    device, rng.choice(known), tokens=rng.choice([4, 24]), deadline_s=rng.choice([4.0, 20.0])
                )


def story(
    play: Callable[[ModelsScript], Awaitable[None]], stage: type[Script] = ModelsScript, *, spares: bool = False
) -> Callable[[], None]:
    """Make a test of a coroutine that builds a room and acts in it, under the same laws. Without ``spares``, only named ones."""

    class Story(stage):
        async def _play(self) -> None:
            try:
                await play(self)
            finally:
                print(
                    "\n".join(line for line in self.room.trace if line.split()[1] != "wish" and " route " not in line)
                )

    def test() -> None:
        broken = run(1, Plan("models", spares=spares), Story).broken
        assert not broken, broken

    return test
