"""Congestion control that lets background transfers use a link without delaying requests. This module does no I/O.

While either end of a connection takes part in a request, data leaves in bursts that each occupy the bottleneck for about
`TARGET_DELAY_S`. A ping follows every burst, and its pong is the acknowledgement. The next burst leaves once all are
acknowledged, or after `BURST_INTERVAL_S` at the latest, so late acknowledgements cost only about half of the rate.

As in LEDBAT (RFC 6817), the burst size follows the queueing delay. But that delay is not measured against the lowest
round-trip time (RTT) ever seen, because Wi-Fi jitter or a busy CPU would then look like a queue. Instead, the sender
lets the link drain after each round of bursts, and sends a ping without data. Only delay beyond that baseline counts.

So many bursts and pings take about a tenth of a slow core. While no request of either end uses the network, the bursts
of a round are therefore coalesced.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Iterator
from statistics import median
from typing import Final

TARGET_DELAY_S: Final = 0.003
BURST_INTERVAL_S: Final = 0.007
# Transfers may send at this rate however congested the link is, so that they never starve.
MIN_BYTES_PER_S: Final = 64 << 10
_FIRST_BURST_BYTES: Final = 2 << 10
# A link that carries such bursts (350 Mbit/s) needs no gaps between them to leave room for tokens.
_FAST_BURST_BYTES: Final = 128 << 10
_MAX_BURST_BYTES: Final = 2 << 20
# A round has this many bursts, which also bounds the data in flight. Rounds are shorter during slow start.
_ROUND_BURSTS: Final = 16
_SLOW_START_ROUND_BURSTS: Final = 6
# After slow start, one round multiplies the burst size by a factor between these two.
_MAX_BACKOFF: Final = 0.5
_MAX_GROWTH: Final = 1.5
# Under jitter, two baselines say little, so the typical delay is measured against the median of this many.
_MIN_BASELINES: Final = 4
_MAX_BASELINES: Final = 16
# Bursts shrink by this factor while their typical delay exceeds the limit, which leaves a margin for noise.
_MILD_BACKOFF: Final = 0.75
_MAX_TYPICAL_DELAY_S: Final = 0.005
# Pacing continues this long after a request, because the next often follows. A report of idleness is valid as long.
LINGER_S: Final = 1.0
# A paced message takes about this long to send, unless it would be smaller than the minimum.
_PIECE_S: Final = 0.1
_MIN_PIECE_BYTES: Final = 32 << 10


def paced_pieces(data: bytes, bytes_per_s: Callable[[], float]) -> Iterator[bytes]:
    """Yield ``data`` in pieces that suit the current rate, because receivers time out if no whole message arrives."""
    at = 0
    while at < len(data):
        size_bytes = int(min(len(data), max(_MIN_PIECE_BYTES, bytes_per_s() * _PIECE_S)))
        yield data[at : at + size_bytes]
        at += size_bytes


class Pacer:
    """Chooses the size and time of one connection's bursts. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.burst_bytes = _FIRST_BURST_BYTES
        self._is_slow_start = True
        self._round_bursts = _SLOW_START_ROUND_BURSTS
        self._bursts_left = 0
        self._due_at = -math.inf
        self._busy_at = -math.inf
        self._interactive_at = -math.inf
        self._acked_at = -math.inf
        self._baselines_s: deque[float] = deque(maxlen=_MAX_BASELINES)
        # This maps a ping's nonce to the size, the number of bursts and the send time of the write before it.
        self._unacked: dict[int, tuple[int, int, float]] = {}
        self._samples: list[tuple[int, float]] = []  # Each item is the size and the RTT of a burst of this round.

    def note_request(self, now: float, *, is_interactive: bool) -> None:
        """Record that one end of the connection takes part in a request, which is interactive if it uses the network."""
        self._busy_at = now
        if is_interactive:
            self._interactive_at = now

    def limit_bytes(self, now: float) -> int:
        """Return the most that the next write may carry."""
        if now < self._interactive_at + LINGER_S:
            return self.burst_bytes
        return self.burst_bytes * max(1, min(self._bursts_left, _FAST_BURST_BYTES // self.burst_bytes))

    def is_idle(self, now: float) -> bool:
        """Return whether both ends are known to be idle, so that data needs no pacing."""
        return self._busy_at < now - LINGER_S < self._acked_at

    def bytes_per_s(self, now: float) -> float:
        """Return the send rate to expect even if acknowledgements are late. It is infinite if no request runs."""
        # Only a later pong shows that the peer's request has ended.
        has_ended = self._busy_at < min(now - LINGER_S, self._acked_at)
        return math.inf if has_ended else self.burst_bytes / BURST_INTERVAL_S

    @property
    def needs_baseline(self) -> bool:
        """Whether the next burst must be empty, so that its ping measures the baseline."""
        return not self._bursts_left

    @property
    def next_burst_at(self) -> float:
        """The earliest time for the next burst. It is infinite while the link drains."""
        if not self._unacked:
            return -math.inf
        return math.inf if self.needs_baseline else self._due_at

    def sent(self, nonce: int, size_bytes: int, now: float) -> None:
        """Record the ping that follows a burst. A size of 0 marks the baseline ping, which starts a round."""
        bursts = max(1, round(size_bytes / self.burst_bytes))
        interval_s = TARGET_DELAY_S if self.burst_bytes >= _FAST_BURST_BYTES else BURST_INTERVAL_S
        self._unacked[nonce] = size_bytes, bursts, now
        self._due_at = now + bursts * interval_s
        if size_bytes:
            self._bursts_left = max(0, self._bursts_left - bursts)
        else:
            self._bursts_left = self._round_bursts

    def acked(self, nonce: int, now: float) -> None:
        """Record a pong, which may also answer a keepalive ping."""
        self._acked_at = now
        if nonce not in self._unacked:
            return
        size_bytes, bursts, sent_at = self._unacked.pop(nonce)
        rtt_s = now - sent_at
        if size_bytes:
            # A round's baseline is answered first, unless the peer skips pings.
            if self._baselines_s:
                baseline_s = self._baselines_s[-1]
                self._samples.append((size_bytes // bursts, baseline_s + (rtt_s - baseline_s) / bursts))
            return
        self._baselines_s.append(rtt_s)
        if self._samples:
            self._resize()
        self._samples = []

    def _resize(self) -> None:
        """Adapt the burst size to the last round, which lies between the two latest baselines."""
        low_s, high_s = sorted((self._baselines_s[-2], self._baselines_s[-1]))
        # A queue takes time to build, so only the second half of the round counts.
        samples = self._samples[len(self._samples) // 2 :]
        rtts_s = [rtt_s for _, rtt_s in samples]
        # A sender with little data has not shown that the link can carry larger bursts.
        used_bytes = max(size_bytes for size_bytes, _ in samples)
        # Jitter delays some bursts, whereas a queue delays even the fastest.
        queue_s = min(rtts_s) - high_s
        all_rtts_s = [rtt_s for _, rtt_s in self._samples]
        typical_baseline_s = max(low_s, median(self._baselines_s))
        typical_delay_s = median(all_rtts_s) - typical_baseline_s
        jitter_hides_queue = len(self._baselines_s) >= _MIN_BASELINES and typical_delay_s > _MAX_TYPICAL_DELAY_S
        # The lowest baseline may predate the jitter, so this comparison only stops growth, and never shrinks bursts.
        is_at_target = min(all_rtts_s) - min(self._baselines_s) > TARGET_DELAY_S
        self._round_bursts = _ROUND_BURSTS
        if queue_s > TARGET_DELAY_S:
            self._is_slow_start = False
            # Aim below the target, because the comparison above underestimates the queue.
            wanted_bytes = used_bytes * max(_MAX_BACKOFF, (high_s + TARGET_DELAY_S / 2) / min(rtts_s))
        elif jitter_hides_queue:
            self._is_slow_start = False
            wanted_bytes = self.burst_bytes * _MILD_BACKOFF
        elif is_at_target:
            wanted_bytes = self.burst_bytes
        elif self._is_slow_start and queue_s < TARGET_DELAY_S / 2:
            self._round_bursts = _SLOW_START_ROUND_BURSTS
            wanted_bytes = max(self.burst_bytes, 2 * used_bytes)
        else:
            allowed_s = typical_baseline_s + TARGET_DELAY_S
            wanted_bytes = max(self.burst_bytes, used_bytes * allowed_s / max(median(rtts_s), allowed_s / _MAX_GROWTH))
        floor_bytes = MIN_BYTES_PER_S * (BURST_INTERVAL_S + low_s / _ROUND_BURSTS)
        self.burst_bytes = int(min(max(wanted_bytes, floor_bytes), _MAX_BURST_BYTES))
