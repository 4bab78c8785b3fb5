"""The mode *list*: the room's list is changed on any device while faults go on, and at last everybody loses power.

Further laws: after the faults all nodes have one list, in which each name has the last change that was confirmed; they serve
what is on it and nothing else; and the same models answer after a restart of all.
"""

from __future__ import annotations

from random import Random

import trio

from meshd.errors import ModelNotFound
from tests.sim.whole.asking import administer, call
from tests.sim.whole.models import SIZES, ModelsScript, flag
from tests.sim.whole.node import Device

AGREE_S = 60.0


def listed(device: Device) -> set[str]:
    return {record.model.name for record in device.daemon.room_list.table.listed()} if device.daemon else set()


def hosted(device: Device) -> set[str]:
    return {slot.name for slot in device.daemon.hosts.shown()} if device.daemon else set()


class ListScript(ModelsScript):
    async def _build(self) -> None:
        """Three devices hold any one model together."""
        for _ in range(self._count):
            self.add(self.rng.choice([75, 75, 110, 160, 300]), models=(), sound=False)
            await trio.sleep(self.rng.choice([0.0, 0.0, 3.0]))

    async def _play(self) -> None:
        self._last: dict[str, bool | None] = {}  # whether a name must be listed; None: the change may have been lost
        await self._build()
        await trio.sleep(1.0)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._operator, Random(self.rng.random()))
            await self._faults(trio.current_time() + self.plan.faults_s)
            await self._heal()
            self._asking = False
        await self._agree()
        await self._change(self.rng.choice(self.room.up), self.rng.choice(SIZES), "load")
        before = await self._agree()
        for device in self.room.up:
            await device.kill(power=True)
        for device in self.room.devices.values():
            self._start(device)
            await trio.sleep(self.rng.choice([0.0, 2.0]))
        if await self._agree() != before:
            self.room.fail(f"the list was {before} before the restart")
        for name in sorted(before):
            await self.answered(self.rng.choice(self.room.up), int(name.removeprefix("hash:")))

    async def _wipe(self) -> None:
        """A wiped device may have been the only one to know of a change."""
        self._last = dict.fromkeys(self._last)
        await super()._wipe()

    async def _operator(self, rng: Random) -> None:
        while self._asking:
            if devices := [device for device in self.room.well if device.daemon]:
                await self._change(rng.choice(devices), rng.choice(SIZES), rng.choice(["load", "load", "unload"]))
            await trio.sleep(rng.uniform(0.1, 4.0))

    async def _change(self, device: Device, layers: int, action: str) -> None:
        name = f"hash:{layers}"
        self.room.note(device.name, f"is told to {action} {name} in the room")
        former, self._last[name] = self._last.get(name, False), "under way"
        try:
            done = await administer(device, action, model=flag(layers), room=True)
        except ModelNotFound:  # this side of a partition has not heard of it
            self._last[name] = former if self._last[name] else None
            return
        self._last[name] = action == "load" if done and self._last[name] else None
        self.room.tally["changes"] += 1

    async def _agree(self) -> set[str]:
        """Wait until all have one list and serve it, and return it."""

        def views() -> set[frozenset[str]]:
            return {frozenset(view(device)) for device in self.room.devices.values() for view in (listed, hosted)}

        def have_one_table() -> bool:
            first, *others = (d.daemon and d.daemon.room_list.table.records() for d in self.room.devices.values())
            return first is not None and all(other == first for other in others)

        with trio.move_on_after(AGREE_S):
            await self.until(lambda: len(views()) == 1 and have_one_table(), 2 * AGREE_S)
        if len(views()) != 1:
            self.room.fail(f"no agreement: { ({d.name: (listed(d), hosted(d)) for d in self.room.up}) }")
        names = {row["name"] for row in (await call(self.room.up[0], "/mesh/models"))["models"]}
        for name, wanted in self._last.items():
            if wanted is not None and wanted != (name in names):
                self.room.fail(f"the last change of {name} is lost: the list is {sorted(names)}")
        return names
