"""Rooms with a mesh key, whose devices are CPU quotas with one thread each. Needs root.

Several rooms can exist at once. A room has priority for the CPUs only while it starts or responds, so the others do not take
its time. They are not frozen instead, because they would then recover from a suspension during their next response.
"""

import itertools
import shutil
import time
from contextlib import ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from functools import partial

import numpy as np

from benchmarks.rigs.cgroups import ProcessorShare
from benchmarks.rigs.versions import CURRENT
from benchmarks.speed.hop_cost import new_mesh_key
from meshd.cli.local_room import LocalRoom
from meshd.links.identity import mesh_key
from meshd.vocabulary import LayerRange
from tests.released.checkout import code_from
from tests.rooms import children

CORES = 0.4
ENTRY = "n1"
SEED = 7
PATIENCE_S = 300
# A room has finished its background work when no node uses more than this share of a core during the interval.
_QUIET_CORES = 0.08
_QUIET_INTERVAL_S = 2.0
_MAX_SETTLE_S = 120.0

_cgroup_numbers = itertools.count()


@dataclass(frozen=True)
class Response:
    """A streamed response and its last event. ``cpu_ms`` is the `processor_ms` of its decode, which took ``decode_ms``."""

    tokens: list[int]
    final: dict
    decode_ms: float
    cpu_ms: np.ndarray

    @property
    def tokens_per_s(self):
        return self.final["timings"]["tokens_per_s"]


class DeviceRoom(ExitStack):
    """A room that serves the stored ``model``. Its nodes run on loopback, or on the hosts of ``net`` from ``first_host`` on."""

    def __init__(self, model, *flags, version=CURRENT, cores=CORES, net=None, first_host=0):
        super().__init__()
        self.model = model
        self.version = version
        self.cores = cores
        self.shares = []
        self._net = net
        self._first_host = first_host
        self._ready_at = time.monotonic()
        self._cgroups = self.enter_context(ExitStack())
        self.room = self.enter_context(LocalRoom(model.name, model.path.parent))
        key = new_mesh_key(self.room.home)
        self.room.key = mesh_key.load(self.room.home / "mesh.key").api_key()
        self.room.common = [*key, "--offline", "--threads", "1", "--capacity-mb", "3000", *flags]

    def add(self, layers, through=()):
        """Start the next node. ``through`` is a prefix of its command."""
        index = len(self.shares)
        share = self._cgroups.enter_context(ProcessorShare(f"device-{next(_cgroup_numbers)}", self.cores))
        self.shares.append(share)
        add = self.room.add
        if self._net:
            host = self._first_host + index
            # `ip netns exec` would mount another /sys, and so hide a node's quota from it.
            within = "nsenter", f"--net=/run/netns/{self._net.namespace(host)}"
            add = partial(add, host=self._net.address(host), within=within)
        with code_from(self.version.code):
            add(f"n{index + 1}", "--layers", str(layers), through=[*share.within, *through])

    def use_private_store(self):
        """Give the nodes that are added from now on a store with only the room's model."""
        self.room.store = self.room.home / "store"
        shutil.copytree(self.model.path, self.room.store / self.model.path.name)

    def wait(self, replicas=1):
        with self.in_use():
            self.room.wait(nodes=len(self.shares), replicas=replicas, timeout_s=PATIENCE_S)
        self._ready_at = time.monotonic()

    def start(self, ranges, through=()):
        """Start a node for each of the ``ranges``, and return this room once it is ready."""
        for layers in ranges:
            self.add(layers, through)
        self.wait(replicas=ranges.count(ranges[0]))
        return self

    def settle(self, age_s):
        """Wait until the room has been ready for ``age_s`` and is quiet. Return False if it stays busy."""
        time.sleep(max(0.0, self._ready_at + age_s - time.monotonic()))
        deadline = time.monotonic() + _MAX_SETTLE_S
        with self.in_use():
            while time.monotonic() < deadline:
                before_ms = processor_ms(self.room)
                time.sleep(_QUIET_INTERVAL_S)
                busiest_ms = (processor_ms(self.room) - before_ms).sum(axis=0).max()
                if busiest_ms < 1000 * _QUIET_CORES * _QUIET_INTERVAL_S:
                    return True
        return False

    @contextmanager
    def in_use(self):
        """Give the room priority, and move the calling thread to the entry node's host."""
        for share in self.shares:
            share.set_priority(is_high=True)
        try:
            with self.at_entry():
                yield
        finally:
            for share in self.shares:
                share.set_priority(is_high=False)

    def at_entry(self):
        """Return a context in which the calling thread is on the entry node's host."""
        return self._net.inside(self._first_host) if self._net else nullcontext()

    def post(self, path, body, node=ENTRY):
        with self.at_entry(), self.room.client(node, timeout_s=PATIENCE_S) as client:
            return client.post(path, body)

    def ask(self, **body):
        """Return the entry node's streamed response to a request for ``/chain``."""
        tokens = []
        with self.in_use(), self.room.client(ENTRY, timeout_s=PATIENCE_S) as client:
            for piece in client.stream(patience_s=PATIENCE_S, **{"seed": SEED, **body}):
                if not tokens:
                    began = time.monotonic()
                    before_ms = processor_ms(self.room)
                tokens += piece.tokens
            return Response(tokens, piece.final, 1000 * (time.monotonic() - began), processor_ms(self.room) - before_ms)


def chat(question, temperature, tokens):
    """Return the body of a request."""
    messages = [{"role": "user", "content": question}]
    return {"messages": messages, "temperature": temperature, "seed": SEED, "max_tokens": tokens}


def shards(model, count):
    """Return the ranges that divide the model's layers evenly."""
    edges = (model.spec.num_layers * number // count for number in range(count + 1))
    return [LayerRange(*edge) for edge in itertools.pairwise(edges)]


def processor_ms(room):
    """Return the CPU time so far: one row for the daemons and one for their workers, with a column for each node."""
    daemons = [node.process.pid for node in room.nodes.values()]
    return np.array([[_cpu_ms(pid) for pid in daemons], [sum(map(_cpu_ms, children(pid))) for pid in daemons]])


def _cpu_ms(pid):
    """Read a process's CPU clock, whose id is that of clock_getcpuclockid(3). /proc counts only in steps of 10 ms."""
    try:
        return 1000 * time.clock_gettime(~pid << 3 | 2)
    except OSError:  # The process has just exited.
        return 0.0
