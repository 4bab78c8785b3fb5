"""Estimates and breaks down the single-request decode latency of a plan, using the formulas in `token_time`."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from meshd.planning.room import RoomDevice
from meshd.planning.token_time import HOP_US, TimedHop, fastest_route, reading_us, reads
from meshd.vocabulary import ModelSpec, NodeId


@dataclass(frozen=True, slots=True)
class MemoryRead:
    """The bytes of weights that are read per token from one GPU or from RAM, and the time that this takes.

    ``memory`` is the index of a GPU, or `offload.RAM`.
    """

    node: NodeId
    memory: int
    size_bytes: int
    time_us: int


@dataclass(frozen=True, slots=True)
class ExpectedSpeed:
    """The expected time of one token, made up of a network hop for each stage and the reads of weights."""

    latency_us: int
    wire_us: int  # This is the time to transmit the token's activations over all links.
    reads: tuple[MemoryRead, ...]

    @property
    def hops_us(self) -> int:
        return self.latency_us + self.wire_us

    @property
    def token_us(self) -> int:
        return self.hops_us + sum(read.time_us for read in self.reads)

    @property
    def limit(self) -> MemoryRead | None:
        """The bottleneck: the slowest memory read, or None if the network hops take longer."""
        longest = max(self.reads, key=lambda read: read.time_us)
        return longest if longest.time_us >= self.hops_us else None


def expected_speed(spec: ModelSpec, devices: Sequence[RoomDevice], rtt_us: int, link_us: int) -> ExpectedSpeed | None:
    """Return the per-token latency of the fastest route through devices of known speed, or None if they lack layers."""
    route = fastest_route(spec, [device for device in devices if device.ram_mb_per_s])
    if not route:
        return None
    hop_us = HOP_US + (rtt_us // 2 if len(route) > 1 else 0)
    memory_reads = tuple(read for hop in route for read in _reads_of(spec, hop))
    return ExpectedSpeed(len(route) * hop_us, (len(route) - 1) * link_us, memory_reads)


def _reads_of(spec: ModelSpec, hop: TimedHop) -> Iterator[MemoryRead]:
    device = hop.device
    sizes: Counter[int] = Counter()
    for by_memory in reads(spec, device.gpus, device.layers or hop.layers)[-len(hop.layers) :]:
        sizes.update(by_memory)
    for memory, size in sizes.items():
        yield MemoryRead(device.node_id, memory, size, reading_us(size, memory, device.gpus, device.ram_mb_per_s))
