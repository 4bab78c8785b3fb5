"""The waits around a model of real size: 13 GB with experts, and 9 GB dense. Linux only; it needs 45 GB of disk and 20 of memory.

``REAL_SIZE_PARTS`` chooses among these, and by default all run, for about an hour:

    install   `sh install.sh` in a fresh clone, and `pipx install` of its git URL
    file      `meshd run FILE` to the first token, against `cp` and the start of ``llama-server`` (``LLAMA_BIN``).
              Then a second start
    room      7 GB from a neighbour. Then two devices, of which one has an empty disk; ``REAL_SIZE_AGAINST`` names an earlier
              checkout that does the same
    hub       `meshd run` from a hub on loopback at 100 MB/s, against the time of those bytes
    faults    a pull that is killed 20 times, and a flipped bit in each phase

``REAL_SIZE_MODELS`` is "experts dense", or names GGUF files. The weights are random.
No start finds its file in the system's cache.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict
from functools import partial
from pathlib import Path

import httpx

from benchmarks import Recorder
from benchmarks.devices.first_run import installations
from benchmarks.rigs import llama_server, two_devices
from benchmarks.rigs.gguf_file import FOLDER
from benchmarks.rigs.random_experts import random_experts
from benchmarks.rigs.random_gguf import random_gguf
from meshd.cli.local_room import free_ports
from meshd.models.files import drop_page_cache
from meshd.models.formats.digest import damaged_tensors
from meshd.models.storage.store import ModelStore, StoredModel
from meshd.system.python import module_command
from meshd.system.state_folder import LOG_FILE
from tests.devices.supplies.trained_models import granite
from tests.models.download.hub_server import Hub
from tests.rooms import until

PARTS = os.environ.get("REAL_SIZE_PARTS", "install file room hub faults").split()
MODELS = os.environ.get("REAL_SIZE_MODELS", "experts dense").split()
AGAINST = os.environ.get("REAL_SIZE_AGAINST")
QUESTION = "What is the capital of France?"
HUB_MODEL = "org/name:Q4_K_M"
HUB_BYTES_PER_S = 100_000_000
FETCHED_BYTES = 7_000_000_000
KILLS = 20
PATIENCE_S = 3600.0
_ESTIMATE = re.compile(r"(?:first answer|ready) in about (\d+) (s|min)")


def run() -> None:
    out = Recorder("real_size")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # an installation has its bytecode
    if "install" in PARTS:
        installations(out)
    FOLDER.mkdir(exist_ok=True)
    for file in map(file_of, MODELS):
        row = partial(out.row, model=file.stem, gb=file.stat().st_size / 1e9)
        if "file" in PARTS or "room" in PARTS:
            _from_file(row, file)
        if "hub" in PARTS:
            _from_hub(row, file)
        if "faults" in PARTS:
            _with_faults(row, file)


def file_of(model: str) -> Path:
    makers = {"experts": lambda: random_experts(FOLDER, granite(), 28), "dense": lambda: random_gguf(FOLDER, "16B")}
    return makers[model]() if model in makers else Path(model).absolute()


class _Device:
    """A state folder with the default settings, but for its ports."""

    def __init__(self, state: Path) -> None:
        self.state = state
        self.store = ModelStore.under(state)
        http, mesh = free_ports("127.0.0.1", 2)
        (state / "meshd.toml").write_text(f'mdns = false\nhttp = "127.0.0.1:{http}"\nmesh = "127.0.0.1:{mesh}"\n')

    @property
    def model(self) -> StoredModel:
        (model,) = self.store.models()
        return model

    def command(self, *words: object) -> list[str]:
        return module_command("meshd", *map(str, words), "--state-dir", self.state)

    def first_token(self, model: object, **variables: str) -> dict[str, float | None]:
        """Ask with `meshd run`. Returns its seconds, and the worst error of its estimates as a share of those."""
        command = self.command("run", model, QUESTION, "--max-tokens", 1)
        pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE}
        began = time.monotonic()
        promised = []
        with subprocess.Popen(command, env=os.environ | variables, text=True, **pipes) as process:
            for line in process.stderr:
                at_s = time.monotonic() - began
                print(f"{at_s:6.1f} {line}", end="", file=sys.stderr)
                if said := _ESTIMATE.search(line):
                    promised.append(at_s + int(said[1]) * (60 if said[2] == "min" else 1))
        seconds = time.monotonic() - began
        if process.returncode:
            raise RuntimeError(f"meshd run has failed:\n{self.log}")
        return {"seconds": seconds, "estimate_error": max((abs(at / seconds - 1) for at in promised), default=None)}

    @property
    def log(self) -> str:
        return (self.state / LOG_FILE).read_text()

    def stop(self) -> None:
        subprocess.run(self.command("stop"), check=False, capture_output=True)


@contextmanager
def _device() -> Iterator[_Device]:
    with tempfile.TemporaryDirectory(dir=FOLDER) as state:
        device = _Device(Path(state))
        try:
            yield device
        finally:
            device.stop()


def uncache(*files: Path) -> None:
    os.sync()
    for file in files:
        drop_page_cache(file)


# --- from a file ------------------------------------------------------------------------------------------------------


def _from_file(row, file: Path) -> None:
    is_compared = "file" in PARTS
    copy_s = _copy_s(file) if is_compared else None
    server_s = _server_s(file) if is_compared and llama_server.FOLDER else None
    with _device() as device:
        uncache(file)
        first = device.first_token(file)
        answered_at = time.monotonic()
        until(device.model.qspec.is_file, "the trial run has ended", PATIENCE_S)
        trial_s = time.monotonic() - answered_at
        ratio = server_s and first["seconds"] / (copy_s + server_s)
        row(what="run FILE", **first, cp_s=copy_s, server_s=server_s, ratio=ratio, trial_after_s=trial_s)
        until(lambda: "are verified" in device.log, "the device is proven", PATIENCE_S)
        device.stop()
        if is_compared:
            uncache(*device.model.path.iterdir())
            second = device.first_token(device.model.name)
            row(what="second start", **second, server_s=server_s, ratio=server_s and second["seconds"] / server_s)
            device.stop()
        if "room" in PARTS:
            _in_room(row, device)


def _copy_s(file: Path) -> float:
    with tempfile.TemporaryDirectory(dir=FOLDER) as folder:
        uncache(file)
        began = time.monotonic()
        subprocess.run(["cp", "--reflink=never", file, folder], check=True)
        return time.monotonic() - began


def _server_s(file: Path) -> float:
    uncache(file)
    question = {"messages": [{"role": "user", "content": QUESTION}], "max_tokens": 1}
    began = time.monotonic()
    with llama_server.llama_server(file) as url:
        httpx.post(f"{url}/v1/chat/completions", json=question, timeout=PATIENCE_S, trust_env=False).raise_for_status()
        return time.monotonic() - began


def _in_room(row, device: _Device) -> None:
    measure = partial(two_devices.measure, device.store.root, device.model.name, later=False)
    uncache(*device.model.path.iterdir())
    row(what="from a neighbour", **two_devices.transfer(device.store.root, device.model.name, FETCHED_BYTES))
    uncache(*device.model.path.iterdir())
    row(what="two devices", **asdict(measure()))
    if AGAINST:
        uncache(*device.model.path.iterdir())
        row(what="two devices", against=AGAINST, **asdict(measure(Path(AGAINST), questions_s=0)))


# --- from the hub -----------------------------------------------------------------------------------------------------


@contextmanager
def hub_with(file: Path) -> Iterator[Hub]:
    """Run a throttled hub on loopback that serves ``file`` as `HUB_MODEL`."""
    with tempfile.TemporaryDirectory(dir=FOLDER) as folder, Hub(Path(folder)).running() as hub:
        served = hub.folder / "name-Q4_K_M.gguf"
        served.symlink_to(file)
        hub.etag_of(served)
        hub.bytes_per_s = HUB_BYTES_PER_S
        yield hub


def _from_hub(row, file: Path) -> None:
    with hub_with(file) as hub, _device() as device:
        first = device.first_token(HUB_MODEL, HF_ENDPOINT=hub.endpoint)
        download_s = file.stat().st_size / HUB_BYTES_PER_S
        row(what="run from the hub", **first, download_s=download_s, ratio=first["seconds"] / download_s)


# --- faults -----------------------------------------------------------------------------------------------------------


def _with_faults(row, file: Path) -> None:
    """Kill a pull at even steps of its copy and its trial run. Flip a bit of the copy, in the trial run, and before a load."""
    with _device() as device:
        steps = [100 * (step + 1) // (KILLS // 2 + 1) for step in range(KILLS // 2)]
        began = time.monotonic()
        for stage, percent in [(stage, percent) for stage in ("copy", "qspec") for percent in steps]:
            if not _pull(device, file, until_at=(stage, percent)):
                raise RuntimeError(f"the pull has ended before its {stage} was at {percent} %")
            if (stage, percent) == ("copy", steps[-1]):
                _flip(device.store.root.glob("partial/*/*/layer-00000.safetensors"))
        _pull(device, file, flips_in_trial=True)
        is_refused = not device.store.models()
        _pull(device, file)
        seconds = time.monotonic() - began
        model = device.model
        is_intact = not damaged_tensors(model.path, model.manifest, model.open().tensors_of(model.spec.whole))
        row(what="killed pull", kills=KILLS, seconds=seconds, flip_in_trial_caught=is_refused, intact=is_intact)
        _flip(model.path.glob("layer-*"))
        first = device.first_token(model.name)
        row(what="flip before a load", seconds=first["seconds"], repaired="repaired" in device.log)


def _pull(device: _Device, file: Path, until_at: tuple[str, int] = ("", 0), *, flips_in_trial: bool = False) -> bool:
    """Pull, and return whether it was killed: with all its processes, once it has told that stage and percent."""
    stage, percent = until_at
    pipes = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "start_new_session": True}
    with subprocess.Popen(device.command("pull", file), **pipes) as process:
        while process.poll() is None:
            shares = _progress(device)
            if flips_in_trial and "qspec" in shares:
                _flip(device.store.root.glob("partial/*/*/layer-*.safetensors"))
                flips_in_trial = False
            if shares.get(stage, -1) >= percent:
                os.killpg(process.pid, signal.SIGKILL)
                break
            time.sleep(0.05)
    for stale in device.store.root.glob("pull-*.progress"):
        stale.unlink()
    return process.returncode == -signal.SIGKILL


def _progress(device: _Device) -> dict[str, float]:
    """Return the percent of each stage, as the running pull shares it with other commands."""
    with suppress(OSError, ValueError):
        (file,) = device.store.root.glob("pull-*.progress")
        stages = json.loads(file.read_bytes())["stages"]
        return {stage: 100 * done / max(total, 1) for stage, (done, total) in stages.items()}
    return {}


def _flip(files: Iterator[Path]) -> None:
    """Flip the last bit of the last of these files."""
    with max(files).open("r+b") as file:
        file.seek(-1, os.SEEK_END)
        last = file.read(1)[0]
        file.seek(-1, os.SEEK_END)
        file.write(bytes([last ^ 1]))
