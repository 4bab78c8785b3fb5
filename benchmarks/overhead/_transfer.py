"""A response on two shards of the small model, while the second node fetches another model from the first at 5 Mbit/s.

A ratio compares a response during the transfer with the same one before it. There are no drafts and no spares, so that
nothing else uses the link. ``transfer_mbit`` shows whether the transfer starves during the responses.
"""

import time
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks import ratio_fields
from benchmarks.rigs.delay import limit_bandwidth
from benchmarks.rigs.device_room import DeviceRoom, shards
from benchmarks.rigs.gguf_file import FOLDER
from benchmarks.rigs.random_gguf import random_gguf
from meshd.cli.chaos.netlab import NetLab
from meshd.vocabulary import MB
from tests.rooms import tried, until

CORES = 0.8
MBIT = 5
RECEIVER = "n2"
UNDER_WAY_BYTES = 2 * MB  # After so many bytes, the metadata has arrived and the weights are filling the link.


def measure(row, work, version):
    model = version.pulled(work.draft)
    other = version.pulled(random_gguf(FOLDER, "wide"))
    flags = "--draft", "off", "--spare-disk-mb", "0"
    requests = [work.request("prose", number) | {"model": model.name} for number in range(work.rounds)]
    with NetLab(2) as net, DeviceRoom(model, *flags, version=version, cores=CORES, net=net) as devices:
        limit_bandwidth(net, MBIT)
        room = devices.room
        first_half, second_half = shards(model, 2)
        devices.add(first_half)
        devices.use_private_store()
        devices.add(second_half)
        devices.wait()
        devices.post("/admin/load", {"model": other.name})
        probe = partial(devices.ask, model=other.name, tokens=[1000], max_tokens=1)
        until(lambda: tried(probe), "the first node serves the other model")
        devices.ask(**requests[0])
        devices.settle(0)
        calm, calm_bytes, _ = _responses(devices, requests)

        start_bytes = _received_bytes(room)
        devices.post("/admin/load", {"model": other.name}, RECEIVER)
        until(lambda: _received_bytes(room) > start_bytes + UNDER_WAY_BYTES, "the transfer has begun")
        busy, busy_bytes, busy_s = _responses(devices, requests)
        end_bytes = _received_bytes(room)
        row(
            **ratio_fields([during / before for during, before in zip(busy, calm, strict=True)]),
            calm_tokens_per_s=median(calm),
            transfer_mbit=8e-6 * (busy_bytes - calm_bytes) / busy_s,
        )
        until(lambda: _received_bytes(room) > end_bytes + MB, "the transfer has outlasted the responses", 30)


def _responses(devices, requests):
    """Return the responses' speeds, the bytes that the second node received meanwhile, and the seconds that they took."""
    began = time.monotonic()
    before = _received_bytes(devices.room)
    speeds = [devices.ask(**request).tokens_per_s for request in requests]
    return speeds, _received_bytes(devices.room) - before, time.monotonic() - began


def _received_bytes(room):
    counters = Path(f"/proc/{room.nodes[RECEIVER].process.pid}/net/dev").read_text()
    return int(counters.partition("eth0:")[2].split()[0])
