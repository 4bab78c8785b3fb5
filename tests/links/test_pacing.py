"""The pacer behind a simulated bottleneck."""

import math
from collections import deque
from dataclasses import dataclass
from itertools import count
from random import Random

import pytest

from meshd.links.pacing import MIN_BYTES_PER_S, Pacer

MAX_MEAN_WAIT_S = 0.002


@dataclass
class Outcome:
    utilisation: float = 0.0
    wait_s: float = 0.0  # Other traffic would wait this long in the queue, on average over time.
    burst_bytes: int = 0
    writes: int = 0
    longest_queue_s: float = 0.0


def steady(_rng, _now):
    return 0.0


def busy_cpu(rng, _now):
    return rng.uniform(0.005, 0.015) if rng.random() < 0.85 else 0.0


def delay_bursts(rng, now):
    return rng.uniform(0.01, 0.06) if now % 1 > 0.7 else rng.expovariate(1000)


def simulate(mbit, rtt_s, jitter=steady, *, seconds=20, senders=1, bucket_bytes=0, seed=1, local_until=0):
    """Run senders that always have data through one queue. ``bucket_bytes`` makes it a token bucket shaper.

    Before ``local_until``, the running request does not use the network, so nothing waits in the queue.
    """
    rate = mbit * 125_000
    rng = Random(seed)
    nonces = count()
    pongs = {Pacer(): deque() for _ in range(senders)}
    outcome = Outcome()
    now = 0.0
    free_at = -math.inf

    def pong_at(pacer):
        return pongs[pacer][0][0] if pongs[pacer] else math.inf

    def event_at(pacer):
        return min(pacer.next_burst_at, pong_at(pacer))

    while now < seconds:
        pacer = min(pongs, key=event_at)
        now = max(now, event_at(pacer))
        if pong_at(pacer) <= now:
            pacer.acked(pongs[pacer].popleft()[1], now)
            continue
        is_interactive = now >= local_until
        pacer.note_request(now, is_interactive=is_interactive)
        size = 0 if pacer.needs_baseline else pacer.limit_bytes(now)
        outcome.writes += 1
        queued_s = max(0.0, free_at - now)
        free_at = max(free_at, now - bucket_bytes / rate) + size / rate
        outcome.longest_queue_s = max(outcome.longest_queue_s, free_at - now)
        if is_interactive:
            outcome.wait_s += (max(0.0, free_at - now) ** 2 - queued_s**2) / 2 / (seconds - local_until)
        outcome.utilisation += size / rate / seconds
        nonce = next(nonces)
        pacer.sent(nonce, size, now)
        pongs[pacer].append((max(now, free_at) + rtt_s + jitter(rng, now), nonce))
        outcome.burst_bytes = pacer.burst_bytes
    return outcome


@pytest.mark.parametrize(
    ("mbit", "rtt_s", "jitter_s"),
    [(10, 0.02, 0.0), (10, 0.04, 0.001), (100, 0.004, 0.003), (500, 0.0005, 0.0), (2500, 0.0005, 0.0)],
)
def test_the_pacer_uses_a_link_without_filling_its_queue(mbit, rtt_s, jitter_s):
    outcome = simulate(mbit, rtt_s, lambda rng, _now: jitter_s * rng.expovariate(1))
    assert outcome.utilisation > (0.95 if mbit >= 500 else 0.3)
    assert outcome.wait_s < MAX_MEAN_WAIT_S


@pytest.mark.parametrize("seed", range(3))
def test_bursts_of_delay_cost_little_throughput(seed):
    assert simulate(50, 0.004, delay_bursts, seed=seed).utilisation > 0.75 * simulate(50, 0.004).utilisation


@pytest.mark.parametrize("bucket_bytes", [4000, 32_000])
def test_the_burst_allowance_of_a_shaper_is_not_mistaken_for_bandwidth(bucket_bytes):
    assert simulate(5, 0.001, bucket_bytes=bucket_bytes).wait_s < MAX_MEAN_WAIT_S


def test_three_senders_share_a_bottleneck_with_a_short_queue():
    outcome = simulate(5, 0.001, senders=3)
    assert outcome.utilisation > 0.9
    assert outcome.wait_s < 0.01


def test_busy_cpus_get_large_bursts_only_on_a_link_that_carries_them():
    assert simulate(1000, 0.0005, busy_cpu, seconds=5).burst_bytes > 64 << 10
    assert simulate(2, 0.0005, busy_cpu, seconds=5).burst_bytes < 2 << 10


@pytest.mark.parametrize("mbit", [10, 100])
def test_jitter_does_not_hide_a_queue(mbit):
    for seed in range(20):
        outcome = simulate(mbit, 0.001, busy_cpu, seed=seed)
        assert outcome.wait_s < MAX_MEAN_WAIT_S, seed
        assert outcome.utilisation > 0.25, seed


def test_a_transfer_does_not_starve_behind_the_queue_of_another_program():
    outcome = simulate(8, 1.0, lambda rng, _now: rng.uniform(0, 0.1), seconds=200)
    assert outcome.utilisation * 1e6 > 0.9 * MIN_BYTES_PER_S


@pytest.mark.parametrize(("mbit", "rtt_s"), [(2, 0.002), (10, 0.001), (10, 0.02), (50, 0.002)])
@pytest.mark.parametrize("jitter", [steady, busy_cpu, delay_bursts])
def test_beside_a_local_request_a_transfer_needs_few_writes(mbit, rtt_s, jitter):
    fine = simulate(mbit, rtt_s, jitter)
    coalesced = simulate(mbit, rtt_s, jitter, local_until=math.inf)
    assert coalesced.writes < fine.writes / 2
    assert coalesced.utilisation > 0.9 * fine.utilisation
    assert coalesced.longest_queue_s < 0.25


def test_the_queue_is_short_again_once_a_request_uses_the_network():
    assert simulate(10, 0.001, seconds=6, local_until=5).wait_s < MAX_MEAN_WAIT_S
