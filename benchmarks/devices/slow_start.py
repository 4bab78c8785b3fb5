"""The Quick start on a device with a tenth of a core and 260 MB: the time to the first answer of SmolLM2-135M.

``SLOW_ROOMS`` (10) rooms run, ``SLOW_AT_ONCE`` (3) at a time, with ``SLOW_SHARE`` (0.1) of a core for each device. A row counts
what must not happen meanwhile, and a room that went wrong keeps its folder.

``SLOW_SWITCH=1`` adds a check that is too slow for the tests. The device invites two others and runs SmolLM2-360M, which needs
two of them and displaces the small model. Then the last device asks.

Needs root, and the kernel's cpu controller.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor, as_completed
from pathlib import Path
from typing import Any

from benchmarks import Recorder
from meshd.cli.chaos.netlab import NetLab, lacking
from meshd.cli.pulling import pull
from meshd.cli.shared.common import api_key, state_dir
from meshd.client import Client
from meshd.errors import MeshdError
from meshd.models.storage.store import ModelStore
from meshd.system.python import module_command

SMALL, LARGE = "smollm2-135m", "smollm2-360m"
ROOMS = int(os.environ.get("SLOW_ROOMS", "10"))
AT_ONCE = int(os.environ.get("SLOW_AT_ONCE", "3"))
SHARE = float(os.environ.get("SLOW_SHARE", "0.1"))
SWITCH = bool(os.environ.get("SLOW_SWITCH"))
PERIOD_US = 100_000
QUESTION = ("What is the capital of France?", "--max-tokens", "12")
CGROUPS = Path("/sys/fs/cgroup")


def run() -> None:
    record = Recorder("slow_start")
    if missing := lacking():
        record.row(skipped=missing)
        return
    store = ModelStore.under(state_dir(None) / "slow-start")
    for name in (SMALL, LARGE) if SWITCH else (SMALL,):
        if store.find(store.name_of(name)) is None:
            pull.fetch(name, store)
    with ProcessPoolExecutor(AT_ONCE) as pool:
        for room in as_completed([pool.submit(_room, store.root) for _ in range(ROOMS)]):
            record.row(share=SHARE, **room.result())


class _Device:
    def __init__(self, net: NetLab, host: int, home: Path, cgroup: Path) -> None:
        self._net = net
        self._host = host
        self._cgroup = cgroup
        self.state = home / f"n{host}"
        self.state.mkdir()
        (self.state / "meshd.toml").write_text(f'name = "n{host}"\ncapacity_mb = 260\n')

    def meshd(self, *words: str) -> subprocess.CompletedProcess[str]:
        """A node that the command starts stays in the cgroup."""
        enter = ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self._cgroup / "cgroup.procs")]
        command = [*enter, *self._net.words(self._host, module_command("meshd", *words))]
        variables = {**os.environ, "MESHD_STATE_DIR": str(self.state)}
        ended = subprocess.run(command, env=variables, input="", capture_output=True, text=True, check=False)
        with (self.state / "commands.log").open("a") as log:
            log.write(f"{time.strftime('%T')} {words[0]}: exit {ended.returncode}\n{ended.stderr}{ended.stdout}\n")
        return ended

    def watch(self, failed: set[str], over: threading.Event) -> None:
        """Collect the reasons for which the room's list calls a model failed."""
        with self._net.inside(self._host):
            while not over.wait(1.0):
                with contextlib.suppress(MeshdError), Client(key=api_key(self.state)) as room:
                    failed.update(
                        row["reason"] for row in room.get("/mesh/models")["models"] if row["state"] == "failed"
                    )


@contextlib.contextmanager
def _throttled(name: str) -> Iterator[Path]:
    quota_us = round(SHARE * PERIOD_US)
    is_v1 = (CGROUPS / "cpu/cpu.cfs_quota_us").exists()
    group = CGROUPS / "cpu" / name if is_v1 else CGROUPS / name
    group.mkdir()
    try:
        if is_v1:
            (group / "cpu.cfs_quota_us").write_text(str(quota_us))
        else:
            (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
        yield group
    finally:
        while pids := (group / "cgroup.procs").read_text().split():
            subprocess.run(["kill", "-KILL", *pids], capture_output=True, check=False)
            time.sleep(0.2)
        group.rmdir()


def _room(models: Path) -> dict[str, Any]:
    home = Path(tempfile.mkdtemp(prefix="slow-start-"))
    failed: set[str] = set()
    over = threading.Event()
    with NetLab(3) as net, contextlib.ExitStack() as stack:
        groups = [stack.enter_context(_throttled(net.namespace(host))) for host in range(3)]
        devices = [_Device(net, host, home, group) for host, group in enumerate(groups)]
        shutil.copytree(models, devices[0].state / "models")
        stack.callback(over.set)
        threading.Thread(target=devices[0].watch, args=(failed, over)).start()
        row = _play(*devices)
        logs = "".join(log.read_text() for log in home.glob("*/*.log"))
    faults = {
        "failed": sorted(failed),
        "too_little_memory": logs.count("too little memory"),
        "gaps": logs.count("gap_critical"),
    }
    if not row["wrong"] and not any(faults.values()):
        shutil.rmtree(home)
        return row | faults
    return row | faults | {"folder": str(home)}


def _play(first: _Device, *others: _Device) -> dict[str, Any]:
    began = time.monotonic()
    answers = [first.meshd("run", SMALL, *QUESTION)]
    row = {"first_s": round(time.monotonic() - began)}
    if SWITCH:
        for device in others:
            device.meshd("join", json.loads(first.meshd("invite", "--json").stdout)["link"])
        began = time.monotonic()
        answers.append(first.meshd("run", LARGE, *QUESTION))
        row["switch_s"] = round(time.monotonic() - began)
        answers.append(others[-1].meshd("ask", *QUESTION, "--model", LARGE))
    return row | {"wrong": sum(each.returncode != 0 or "Paris" not in each.stdout for each in answers)}
