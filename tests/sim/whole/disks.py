"""The mode *disks*: a model of real files on small disks, with spares, pulls, restarts and power cuts.

Stores, transfers and evictions are real. Only the engine is the rehearsal model's, and starts once its files are there.
Further laws: no layer that the room once had is gone from all disks, unless its disk died or a person deleted it; every deletion
is in a log; and after the faults, a room whose disks have every layer answers.
"""

from __future__ import annotations

import contextlib
import math
import os
import shutil
from dataclasses import replace
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from unittest import mock

import msgspec
import trio

from meshd.api.admin.keepers import KeeperRoute
from meshd.api.http.message import Request
from meshd.errors import StoreFull
from meshd.hosting.replica import serving
from meshd.inference.text.text import HashText
from meshd.models.eviction.service import Evictor
from meshd.models.files import MIN_FREE_BYTES
from meshd.models.formats.checkpoint import INDEX_FILE, write_safetensors
from meshd.models.formats.digest import make_manifest
from meshd.models.formats.manifest import write_manifest
from meshd.models.formats.spec import group_tensors
from meshd.models.hash_model import HashModel
from meshd.models.spread import messages
from meshd.models.storage.own_files import LAYER_FILE
from meshd.models.storage.store import LocalModel, ModelStore
from meshd.vocabulary import MB
from tests.models.checkpoints import CONFIG, llama_plans, plan, write_model
from tests.sim.whole import models
from tests.sim.whole.asking import administer
from tests.sim.whole.node import SlowLoader
from tests.sim.whole.world import NODE

NAME = "poet"
LAYERS = 6
REHEARSAL = HashModel(LAYERS, layer_mb=1.0, step_ms=12)
FILES = {"embedding.safetensors", "tail.safetensors", *(f"layer-{layer:05}.safetensors" for layer in range(LAYERS))}
THIRD_MB, HALF_MB = 3, 4  # capacities
AMPLE_MB = 12  # of a disk
FORMER_S = 8.0  # in place of ten minutes


def install(store):
    """Put the model into a store, as the pull of a local GGUF does: each layer is a file."""
    weights = [plan(f"model.layers.{layer}.mlp.up_proj.weight", (MB // 2 - 1024,)) for layer in range(LAYERS)]
    plans = {each.name: each for each in (*llama_plans(LAYERS), *weights)}
    files = group_tensors(plans, LAYERS, None).files()
    with store.new_folder() as folder:
        write_model(folder, [], {**CONFIG, "num_hidden_layers": LAYERS}, files=0)
        for file, names in files.items():
            write_safetensors(folder / file, [plans[name] for name in names])
        places = {name: file for file, names in files.items() for name in names}
        (folder / INDEX_FILE).write_bytes(msgspec.json.encode({"weight_map": places}))
        write_manifest(folder, make_manifest(folder, NAME, "gguf:poet.gguf"))
        return store.install(folder, NAME)


def files_on(device):
    return {path.name for path in device.home.glob("models/m-*/*.safetensors")} & FILES


class FetchingLoader(SlowLoader):
    async def __call__(self, layers, generation, progress):
        await self._weights.ensure(self._local, layers, partial(progress, "fetching"))
        return await super().__call__(layers, generation, progress)

    async def from_disk(self, layers, generation, progress):
        await self._weights.ensure(self._local, layers, partial(progress, "fetching"))
        return await super().from_disk(layers, generation, progress)


@contextlib.contextmanager
def rehearsing():
    """Stored models are computed as the rehearsal model, and need no processes."""
    place = serving.place

    def stored(model):
        return LocalModel(replace(REHEARSAL.spec, name=model.name, digest=model.spec.digest), model.path, REHEARSAL)

    async def tokenizer(*_):
        return HashText(None)

    with (
        mock.patch.object(LocalModel, "stored", stored),
        mock.patch.object(serving, "StageLoader", FetchingLoader),
        mock.patch.object(
            serving, "place", lambda config, local, *rest: place(config, replace(local, folder=None), *rest)
        ),
        mock.patch("meshd.hosting.model.runtime_mb_of", return_value=0),
        mock.patch("meshd.hosting.engine_supply.engine_of", return_value=mock.Mock(installed=True)),
        mock.patch.multiple(serving.ServingService, lacking="", _tokenizer=tokenizer),
        mock.patch("meshd.hosting.stored.integrity.FIRST_SCRUB_S", math.inf),  # it rests in real time
        mock.patch("meshd.hosting.spares.service.FILE_RETENTION_S", FORMER_S),
    ):
        yield


class DisksRoom(models.ModelsRoom):
    def __init__(self, *args):
        super().__init__(*args)
        self.unlogged = []  # deleted files, with their device

    def tell(self, name, fields):
        super().tell(name, fields)
        if fields["ev"] == "store":
            self.logged(name, fields.get("files", ()))

    def logged(self, name, files):
        self.unlogged = [each for each in self.unlogged if each[0] != name or each[1] not in files]

    def deleted(self, path):
        """A finished layer has just left a disk, and not by a person's order."""
        self.tally["deleted files"] += 1
        self.unlogged.append((NODE.get() or path.parents[2].name, path.name))
        if not any(path.name in files_on(device) for device in self.devices.values()):
            self.fail(f"{path.parents[2].name} has deleted the last copy of {path.name}")


class DisksScript(models.ModelsScript):
    room_class = DisksRoom

    async def main(self):
        self.disk_mb = {}  # what each device has for weights
        self._is_ordered = False
        unlink = Path.unlink

        def watched(path, **how):
            is_layer = LAYER_FILE.fullmatch(path.name) and path.parent.name.startswith("m-") and path.exists()
            unlink(path, **how)
            if is_layer and not self._is_ordered:
                self.room.deleted(path)

        with (
            rehearsing(),
            mock.patch.object(Path, "unlink", watched),
            mock.patch.object(shutil, "disk_usage", self._usage),
        ):
            await super().main()
        if self.room.unlogged:
            self.room.fail(f"no log has the deletion of {self.room.unlogged}")

    def _usage(self, path):
        (device,) = (each for each in self.room.devices.values() if Path(path).is_relative_to(each.home))
        total = MIN_FREE_BYTES + int(self.disk_mb[device.name] * MB)
        files = (f"{folder}/{name}" for folder, _, names in os.walk(device.home / "models") for name in names)
        used = sum(512 * os.lstat(file).st_blocks for file in files if file.endswith(".safetensors"))
        return SimpleNamespace(total=total, used=used, free=total - used)

    def device(self, capacity_mb, *flags, disk_mb=AMPLE_MB):
        """Start a device. The first one has imported the model."""
        device = self.add(
            capacity_mb, "--spare-disk-mb", "auto", "--cache-disk-mb", "0", "--offline", *flags, models=()
        )
        self.disk_mb[device.name] = disk_mb
        if len(self.room.devices) == 1:
            install(ModelStore.under(device.home))
        return device

    async def run_model(self, device):
        await trio.sleep(3)
        await administer(device, "load", model=NAME, room=True)
        await self.answers(device)

    async def answers(self, device, **more):
        await self.answered(device, LAYERS, model=NAME, **more)

    async def restart(self, device):
        await device.kill()
        self._start(device)
        await trio.sleep(0.1)

    async def bury(self, device):
        """It dies for good, with its disk."""
        self.room.note(device.name, "dies with its disk")
        await device.kill(power=True)
        device.wipe()

    async def pull(self, device, size_mb):
        """Take so much of its disk as `meshd pull` would, with or without a node. Return why that is refused, or ""."""
        store = ModelStore.under(device.home)
        size_bytes = int(size_mb * MB)
        refusals = []

        async def ask_node(daemon):
            body = msgspec.msgpack.encode(messages.Evict(size_bytes))
            request = Request("POST", messages.ROUTE, headers={}, body=body, client="127.0.0.1", request_id="pull")
            response = await KeeperRoute(daemon.stream_kinds["keep"].__self__.ask)._post(request, None)
            refusals.append(messages.answer_untrusted(response.body, messages.Evicted).refusal)

        def log(eviction):
            self.room.logged(device.name, eviction.files)

        try:
            if device.up:
                await device.run_in(ask_node)
            else:
                await Evictor(store, log, neighbours=None, in_use=lambda _: (), offline=False).for_download(size_bytes)
            store.require_space(size_bytes)
        except StoreFull as error:
            self.room.tally["refused pulls"] += 1
            return "".join(refusals) or error.message
        self.room.tally["pulls"] += 1
        self.disk_mb[device.name] -= size_mb
        return ""

    def free_mb(self, device):
        return (self._usage(device.home).free - MIN_FREE_BYTES) / MB

    # --- a seed -------------------------------------------------------------------------------------------------------

    async def _play(self):
        rng = self.rng
        count = self.plan.nodes or rng.choice([2, 3, 3])
        for number in range(count):
            capacity_mb = HALF_MB if count == 2 else rng.choice([THIRD_MB, HALF_MB])
            self.device(capacity_mb, disk_mb=rng.choice([5, 7.5, AMPLE_MB]) if number else AMPLE_MB)
        importer = self.room.devices["n1"]
        await self.run_model(importer)
        await trio.sleep(rng.choice([1, 6, 6, 6, 6]))
        if rng.random() < 0.7:  # while its whole copy is there, no other is the last
            await self.bury(importer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._client, Random(rng.random()))
            await self._faults(trio.current_time() + self.plan.faults_s)
            nursery.cancel_scope.cancel()
        await self._prove_disks()

    async def _client(self, rng):
        while True:
            await trio.sleep(rng.expovariate(0.15))
            if entries := [device for device in self.room.well if device.host]:
                await self.ask(rng.choice(entries), LAYERS, deadline_s=4.0, model=NAME)

    def _kinds(self):
        return {
            self._kill: 2,
            self._start_one: 5,
            self._restart_one: 4,
            self._cut_power: 2,
            self._freeze: 1,
            self._thaw: 3,
            self._partition: 1,
            self._mend: 3,
            self._wipe: 1,
            self._pull_at_once: 5,
            self._fill: 3,
            self._clear: 2,
            self._remove: 0.5,
        }

    async def _restart_one(self):
        if device := self._some(self.room.up):
            await self.restart(device)

    async def _cut_power(self):
        self.room.note("all", "lose their power")
        devices = self.room.up
        for device in devices:
            await device.kill(power=True)
        for device in devices:
            if self.rng.random() < 0.8:
                self._start(device)

    async def _pull_at_once(self):
        for device in self.room.devices.values():
            if files_on(device) and self.rng.random() < 0.7:
                size_mb = max(self.free_mb(device), 0) + self.rng.choice([0.5, 1.5, 2.5])
                self.room.note(device.name, f"pulls {size_mb:.1f} MB")
                self._nursery.start_soon(self.pull, device, size_mb)

    async def _fill(self):
        device = self.rng.choice(list(self.room.devices.values()))
        self.room.note(device.name, "has its disk filled by another program")
        self.disk_mb[device.name] -= self.free_mb(device) + 1

    async def _clear(self):
        self.disk_mb[self.rng.choice(list(self.disk_mb))] = self.rng.choice([5, AMPLE_MB])

    async def _remove(self):
        if device := self._some([each for each in self.room.devices.values() if not each.up and files_on(each)]):
            self.room.note(device.name, "has the model deleted by a person")
            self._is_ordered = True
            ModelStore.under(device.home).remove(NAME)
            self._is_ordered = False

    async def _prove_disks(self):
        """The disks stay as full as they are, and devices without files stay off."""
        self.room.note("all", "is healed")
        self.net.mend()
        devices = [device for device in self.room.devices.values() if files_on(device)]
        for device in self.room.devices.values():
            device.thaw()
            if device in devices and not device.up:
                self._start(device)
        if set().union(*map(files_on, devices)) != FILES:
            self.room.tally["lost with a disk"] += 1
            return
        await trio.sleep(FORMER_S + 2)
        deadline = trio.current_time() + models.PATIENCE_S
        while (
            attempt := await self.ask(self.rng.choice(devices), LAYERS, deadline_s=10.0, model=NAME)
        ).wish.final is None:
            if trio.current_time() > deadline:
                disks = {each.name: (sorted(files_on(each)), round(self.free_mb(each), 1)) for each in devices}
                self.room.fail(f"no answer with every layer on a disk: {attempt.message} {disks}")
            await trio.sleep(2)


story = partial(models.story, stage=DisksScript)
