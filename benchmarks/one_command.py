"""One `meshd run` in a room whose devices each hold less than the model; then a replica, a kill, and a power cut of all.

Needs root. The devices are network namespaces with state folders of their own, joined by invites as the README does. They share
this checkout's installation (`first_run` measures installing) and have no internet. ``ONE_COMMAND_MODELS`` names the GGUF files
and checkpoint folders to run, separated by colons; each is given to one device only. The reference is the same command on a lone
device that holds the whole model. For a shorter run, ``ONE_COMMAND_LANES`` names some of ``alone,replica,restart``, and
``ONE_COMMAND_TOKENS`` sets the length of the answers that are compared.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from benchmarks import Recorder
from meshd import system
from meshd.cli import background
from meshd.cli.chaos import netlab
from meshd.cli.chaos.netlab import NetLab
from meshd.client import Client
from meshd.system.state_folder import holder_of
from meshd.vocabulary import MB
from tests.rooms import streamed, until

QUESTION = "What is the capital of France?"
SMALL, LARGE = 0.7, 2.0  # a device's capacity, in sizes of the model
PATIENCE_S = 900.0
LANES = os.environ.get("ONE_COMMAND_LANES", "alone,replica,restart").split(",")
TOKENS = int(os.environ.get("ONE_COMMAND_TOKENS", "48"))


class Device:
    def __init__(self, lab: NetLab, host: int, place: Path, capacity_mb: int) -> None:
        self.lab, self.host, self.name = lab, host, f"n{host + 1}"
        self.state = place / self.name
        self.state.mkdir()
        (self.state / "meshd.toml").write_text(f'name = "{self.name}"\ncapacity_mb = {capacity_mb}\noffline = true\n')

    def meshd(self, *words: str) -> str:
        """Type a command, and return its standard output."""
        command = self.lab.words(self.host, [sys.executable, "-m", "meshd", *words])
        environment = {**os.environ, "MESHD_STATE_DIR": str(self.state)}
        return subprocess.check_output(command, env=environment, stdin=subprocess.DEVNULL, text=True)

    def invite(self, other: Device) -> None:
        other.meshd("join", json.loads(self.meshd("invite", "--json"))["link"])

    def boot(self) -> None:
        with self.lab.inside(self.host):
            background.start(self.state)

    def kill(self) -> None:
        if pid := holder_of(self.state):
            for each in (int(pid), *system.descendants(int(pid))):
                system.kill(each)
            until(lambda: holder_of(self.state) is None, f"{self.name} has died")

    @contextlib.contextmanager
    def client(self) -> Iterator[Client]:
        with self.lab.inside(self.host), background.find(self.state).client(PATIENCE_S) as client:
            yield client

    def stored_share(self) -> float:
        """The share of the model's layers that its disk has."""
        (model,) = json.loads(self.meshd("models", "--json"))
        return round(model["layers_on_disk"] / model["num_layers"], 2)


def run() -> None:
    models = os.environ.get("ONE_COMMAND_MODELS", "")
    if lacking := netlab.lacking() or ("" if models else "ONE_COMMAND_MODELS is not set"):
        print(f"one_command is skipped: {lacking}")
        return
    for model in map(Path, models.split(":")):
        size_mb = sum(file.stat().st_size for file in [*model.glob("*.safetensors")] or [model]) // MB
        with NetLab(5) as lab, tempfile.TemporaryDirectory() as place:
            shares = (SMALL, SMALL, SMALL, LARGE, LARGE)
            devices = [Device(lab, host, Path(place), int(share * size_mb)) for host, share in enumerate(shares)]
            try:
                measure(model.absolute(), size_mb, devices)
            finally:
                for device in devices:
                    device.kill()


def first_answer_s(device: Device, model: Path) -> float:
    began = time.monotonic()
    answer = device.meshd("run", str(model), QUESTION, "--max-tokens", "16")
    assert "Paris" in answer, answer
    return time.monotonic() - began


def measure(model: Path, size_mb: int, devices: list[Device]) -> None:
    n1, n2, n3, n4, alone = devices
    recorder, about = Recorder("one_command"), {"model": model.name, "size_mb": size_mb}
    alone_s = first_answer_s(alone, model) if "alone" in LANES else None
    alone.kill()

    n1.meshd("run", "hash:1,layer_mb=1")  # stands in for the README's trial model
    n1.invite(n2)
    n1.invite(n3)
    room_s = first_answer_s(n2, model)
    fetched = [n1.stored_share(), n3.stored_share()]
    recorder.row(**about, lane="one run", room_s=room_s, to_alone=alone_s and room_s / alone_s, fetched=fetched)

    with n1.client() as client:
        ask = {"model": listed(client)["name"], "max_tokens": TOKENS, "prompt": "Once upon a time"}
        calm = streamed(client, **ask).tokens
    if "replica" in LANES:
        replica_s = add_replica_and_kill(n1, n4, ask, calm)
        recorder.row(**about, lane="fourth device and a kill", replica_s=replica_s, same_tokens=len(calm))
    if "restart" in LANES:
        recorder.row(**about, lane="all killed and started", **restart([n1, n2, n3], ask, calm))


def listed(client: Client) -> dict:
    return client.get("/mesh/models")["models"][-1]


def add_replica_and_kill(entry: Device, added: Device, ask: dict, calm: list[int]) -> float:
    """Return how long the second replica took."""
    began = time.monotonic()
    entry.invite(added)
    with entry.client() as client:
        until(lambda: listed(client)["replicas"] >= 2, "two replicas", PATIENCE_S)
        replica_s = time.monotonic() - began
        struck = streamed(client, **ask, route=[added.name], strike=lambda _names: added.kill(), hops=(0,), after=4)
    assert struck.final["recoveries"], "the kill came after the answer"
    assert struck.tokens == calm
    return replica_s


def restart(devices: list[Device], ask: dict, calm: list[int]) -> dict:
    before = [device.stored_share() for device in devices]
    for device in devices:
        device.kill()
    began = time.monotonic()
    for device in devices:
        device.boot()
    with devices[-1].client() as client:
        assert streamed(client, **ask).tokens == calm
    answer_s = time.monotonic() - began
    fetched = [round(device.stored_share() - share, 2) for device, share in zip(devices, before, strict=True)]
    return {"answer_s": answer_s, "fetched": fetched}


if __name__ == "__main__":
    run()
