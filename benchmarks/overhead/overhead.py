"""What the daemons and their background work cost a response, in turns with a release. Needs root.

``OVERHEAD_PARTS`` chooses among these, whose files describe their rows:

    profile   each daemon's CPU time by cause, and a token's latency by segment, in a young, a settled and an idle room
    control   independent nodes that compute at once, which shows how much of a loss is the rig's
    speed     the control, and then the daemon's share, the speed and the estimate of `meshd plan` in each room
    idle      the CPU time, wake-ups and disk writes of a room of three without requests
    links     what another replica and speculation do to a response on each link
    transfer  a response while another model's weights cross its link
    large     the first minute of a model of 13 GB on two new nodes, and then a kill. It needs 55 GB of disk

The other ``OVERHEAD_`` variables below set the models and sizes, and lists are separated by commas. An empty
``OVERHEAD_RELEASE`` omits the release. If a measurement fails, the others still run.

The manual's stall for the MoE model of 13.4 GB is the longer of two rounds, in which a node is killed a minute after
the first token.
"""

import os
import sys
import time
import traceback
from contextlib import contextmanager
from functools import partial

from benchmarks import Recorder
from benchmarks.overhead import _idle, _large, _links, _profile, _transfer
from benchmarks.rigs import single_response
from benchmarks.rigs.single_response import Workload, device_count, lone_devices
from benchmarks.rigs.versions import CURRENT, release
from benchmarks.speed.server import DRAFT, file_of
from tests.released.checkout import SIXTH_RELEASE

PARTS = os.environ.get("OVERHEAD_PARTS", "profile,speed,idle,links,transfer,large").split(",")
RELEASE = os.environ.get("OVERHEAD_RELEASE", SIXTH_RELEASE)
MODEL = os.environ.get("OVERHEAD_MODEL", "1.7B-Q4_K_M")
ROUNDS = int(os.environ.get("OVERHEAD_ROUNDS", "5"))
TOKENS = int(os.environ.get("OVERHEAD_TOKENS", "64"))
ROOMS = os.environ.get("OVERHEAD_ROOMS", "2:divided:0,4:divided:0,4:divided:5").split(",")
SETTLED_S = float(os.environ.get("OVERHEAD_SETTLED_S", single_response.SETTLED_S))
PROFILE_STAGES = int(os.environ.get("OVERHEAD_PROFILE_STAGES", "4"))
IDLE_S = float(os.environ.get("OVERHEAD_IDLE_S", "300"))
LINKS = os.environ.get("OVERHEAD_LINKS", "10,100,loopback").split(",")  # The numbers are in Mbit/s.
LARGE_MODEL = os.environ.get("OVERHEAD_LARGE_MODEL", "experts")
LARGE_ROUNDS = int(os.environ.get("OVERHEAD_LARGE_ROUNDS", ROUNDS))
KILL_AFTER_S = float(os.environ.get("OVERHEAD_KILL_AFTER_S", "60"))


def run():
    if unknown := set(PARTS) - {"profile", "control", "speed", "idle", "links", "transfer", "large"}:
        raise ValueError(f"OVERHEAD_PARTS names no part: {', '.join(sorted(unknown))}")
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # An installation has its bytecode.
    versions = (CURRENT, release(RELEASE)) if RELEASE else (CURRENT,)
    bench = Bench(Workload(file_of(MODEL), file_of(DRAFT), ROUNDS, TOKENS, versions, SETTLED_S))
    for part in PARTS:
        is_included_in_speed = part == "control" and "speed" in PARTS
        if not is_included_in_speed:
            with bench.attempt(part):
                getattr(bench, part)(partial(Recorder("overhead").row, part=part))
    if bench.failures:
        raise RuntimeError(f"these measurements failed: {'; '.join(bench.failures)}")


class Bench:
    """The parts of the benchmark. Each takes the function that records a row."""

    def __init__(self, work):
        self.work = work
        self.failures = []

    @contextmanager
    def attempt(self, name):
        """Report the duration of a measurement, and continue if it fails."""
        began = time.monotonic()
        try:
            yield
        except Exception:  # noqa: BLE001  # `run` fails after the other measurements.
            traceback.print_exc()
            self.failures.append(name)
        print(f"== {name} took {time.monotonic() - began:.0f} s", file=sys.stderr, flush=True)

    def profile(self, row):
        for version in self.work.versions:
            with self.attempt(f"profile of {version.name}"):
                _profile.measure(partial(row, version=version.name), self.work, version, PROFILE_STAGES)

    def control(self, row):
        counts = [device_count(name) for name in ROOMS]
        with lone_devices(self.work, [CURRENT] * max(counts)) as lones:
            single_response.control(row, self.work, lones, counts)

    def speed(self, row):
        work = self.work
        counts = [device_count(name) for name in ROOMS]
        with lone_devices(work, [*[CURRENT] * max(counts), *work.versions[1:]]) as lones:
            reference, *others = lones
            control = single_response.control(partial(row, part="control"), work, lones, counts)
            with self.attempt("one device"):
                single_response.measure_alone(row, work, [reference, *lones[max(counts) :]])
            for room in others:
                room.close()
            for name in ROOMS:
                with self.attempt(f"room {name}"):
                    single_response.measure_room(row, work, name, reference, control[device_count(name)])

    def idle(self, row):
        _idle.measure(row, self.work, IDLE_S)

    def links(self, row):
        for link in LINKS:
            for version in self.work.versions:
                with self.attempt(f"link {link} of {version.name}"):
                    _links.measure(partial(row, version=version.name, link=link), self.work, version, link)

    def transfer(self, row):
        for version in self.work.versions:
            with self.attempt(f"transfer of {version.name}"):
                _transfer.measure(partial(row, version=version.name), self.work, version)

    def large(self, row):
        _large.measure(row, self.work.versions, LARGE_MODEL, LARGE_ROUNDS, KILL_AFTER_S)
