"""A node in a room of three that serves the small model, has responded once, and then gets no request.

The rooms of all versions run at the same time, and the rounds divide that time. Figures are the mean of a room's nodes, and
include the workers unless they name the daemon. A wake-up is a voluntary context switch of any thread. ``written_bytes`` and
``changed_files`` cover the whole room and all rounds.
"""

import os
import re
import time
from collections import Counter
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median

import numpy as np
import psutil

from benchmarks import ratio_fields
from benchmarks.rigs.device_room import DeviceRoom, processor_ms
from tests.rooms import children

NODES = 3


@dataclass(frozen=True)
class _Counters:
    """A room's counters at one moment. Wake-ups are counted by thread, and written bytes by process."""

    at: float
    cpu_ms: np.ndarray
    daemon_wake_ups: Counter
    wake_ups: Counter
    written_bytes: Counter

    @classmethod
    def of(cls, room):
        daemons = [node.process.pid for node in room.nodes.values()]
        pids = [*daemons, *(child for pid in daemons for child in children(pid))]
        written = Counter({pid: psutil.Process(pid).io_counters().write_bytes for pid in pids})
        return cls(time.monotonic(), processor_ms(room), _wake_ups(daemons), _wake_ups(pids), written)


def measure(row, work, seconds):
    with ExitStack() as stack:
        rooms = []
        for version in work.versions:
            devices = stack.enter_context(DeviceRoom(version.pulled(work.draft), version=version, cores=1.0))
            devices.use_private_store()
            for _ in range(NODES):
                devices.add("auto")
            devices.wait()
            devices.ask(**work.request("prose", 0))
            rooms.append(devices)
        for devices in rooms:
            devices.settle(work.settled_s)
        began = time.time()
        samples = {devices: [_Counters.of(devices.room)] for devices in rooms}
        for _ in range(work.rounds):
            time.sleep(seconds / work.rounds)
            for devices, found in samples.items():
                found.append(_Counters.of(devices.room))
        cpu_times = []
        for devices, found in samples.items():
            rounds = [_rates(*pair) for pair in pairwise(found)]
            cpu_times.append([each["cpu_s_per_minute"] for each in rounds])
            row(
                version=devices.version.name,
                seconds=seconds,
                **{figure: median(each[figure] for each in rounds) for figure in rounds[0]},
                written_bytes=(found[-1].written_bytes - found[0].written_bytes).total(),
                changed_files=_changed_files(devices.room.home, began),
            )
        if len(cpu_times) > 1:
            row(what="CPU time against the release", **ratio_fields(np.divide(*cpu_times).tolist()))


def _rates(before, after):
    node_s = NODES * (after.at - before.at)
    cpu_s = (after.cpu_ms - before.cpu_ms) / 1000
    return {
        "cpu_s_per_minute": 60 * cpu_s.sum() / node_s,
        "daemon_cpu_s_per_minute": 60 * cpu_s[0].sum() / node_s,
        "wake_ups_per_s": (after.wake_ups - before.wake_ups).total() / node_s,
        "daemon_wake_ups_per_s": (after.daemon_wake_ups - before.daemon_wake_ups).total() / node_s,
    }


def _wake_ups(pids):
    counts = Counter()
    for pid in pids:
        for status in Path(f"/proc/{pid}/task").glob("*/status"):
            with suppress(OSError):  # The thread may just have ended.
                counts[status] = int(re.search(r"\nvoluntary_ctxt_switches:\s+(\d+)", status.read_text())[1])
    return counts


def _changed_files(home, since):
    """Return the files that changed after ``since``, each with the seconds until its last change."""
    files = (Path(folder, name) for folder, _, names in os.walk(home) for name in names)
    changed_s = {str(file.relative_to(home)): file.lstat().st_mtime - since for file in files}
    return {name: round(after_s) for name, after_s in changed_s.items() if after_s > 0}
