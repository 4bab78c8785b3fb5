"""Transmits exported KV state to one peer, in fragments, as a background transfer."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from typing import Final

import trio

from meshd.chain.replication.messages import MAX_FRAGMENT_BYTES, Ack, Fragment
from meshd.errors import PeerError
from meshd.links.interface import Stream
from meshd.vocabulary import MB

# The sender waits this long for an acknowledgement. The timeout is long because the standby's engine stores incoming
# data only between its own forward passes.
ACK_TIMEOUT_S: Final = 20.0
_FRAGMENT_BYTES: Final = MAX_FRAGMENT_BYTES // 2
# Under a bandwidth limit, a fragment holds the data of this interval.
_LIMITED_FRAGMENT_S: Final = 0.05
_MAX_UNACKED_FRAGMENTS: Final = 8
# During prefill, a piece may have this size, if neither the sender nor the standby is short of memory.
PREFILL_PIECE_BYTES: Final = 16 * MB


class RateLimit:
    """The bandwidth limit (``--copy-mbit``) for KV cache replication to all peers together."""

    def __init__(self, mbit: float | None) -> None:
        self.bytes_per_s = math.inf if mbit is None else mbit * 125_000
        self._free_at = -math.inf

    def book(self, size: int, now: float) -> float:
        """Charge ``size`` bytes to the bandwidth limit, and return the earliest time at which the next send may start."""
        self._free_at = max(self._free_at, now) + size / self.bytes_per_s
        return self._free_at


class PeerChannel:
    """The path of KV replication to one peer. Sessions share it, and hold `turn` while they send.

    ``delay_s`` is how much longer the last exchange took than its data needed on the link. It is long while the peer's
    engine is in a long forward pass.
    """

    def __init__(self, limit: RateLimit, counters: Counter[str]) -> None:
        self.turn = trio.StrictFIFOLock()
        self.delay_s = 0.0
        self._limit = limit
        self._counters = counters
        self._next_at = 0.0

    def bytes_per_s(self, stream: Stream) -> float:
        """Return the bandwidth that replication may use on a stream to this peer."""
        return min(self._limit.bytes_per_s, stream.background_bytes_per_s())

    async def await_first_ack(self, stream: Stream) -> Ack:
        """Return the acknowledgement of the offer that has just opened a stream."""
        began = trio.current_time()
        ack = await _receive_ack(stream)
        self.delay_s = trio.current_time() - began
        return ack

    async def send(self, stream: Stream, piece: bytes, finish: Callable[[bytes], Fragment]) -> Ack:
        """Send a piece, and return the acknowledgement that it is stored. ``finish`` builds its last fragment."""
        began = trio.current_time()
        stream.deprioritise()
        size = int(min(_FRAGMENT_BYTES, self._limit.bytes_per_s * _LIMITED_FRAGMENT_S))
        rest = memoryview(piece)
        unacked = 0
        while len(rest) > size:
            await self._send_fragment(stream, Fragment(bytes(rest[:size])))
            rest = rest[size:]
            unacked += 1
            # Without pacing, a new request would queue behind every fragment in flight.
            is_paced = math.isfinite(stream.background_bytes_per_s())
            while unacked >= (_MAX_UNACKED_FRAGMENTS if is_paced else 1):
                await _receive_ack(stream)
                unacked -= 1
        await self._send_fragment(stream, finish(bytes(rest)))
        for _ in range(unacked):
            await _receive_ack(stream)
        ack = await _receive_ack(stream)
        bytes_per_s = self.bytes_per_s(stream)
        # An unlimited rate says nothing about the link, but shows that the peer runs no request.
        self.delay_s = trio.current_time() - began - len(piece) / bytes_per_s if math.isfinite(bytes_per_s) else 0.0
        return ack

    async def _send_fragment(self, stream: Stream, fragment: Fragment) -> None:
        if self._next_at > trio.current_time():
            await trio.sleep_until(self._next_at)
        size = len(fragment.data)
        self._next_at = self._limit.book(size, trio.current_time())
        with trio.fail_after(ACK_TIMEOUT_S):
            await stream.send(fragment.message())
        self._counters["copy_sent_bytes"] += size


async def _receive_ack(stream: Stream) -> Ack:
    """Return a standby's next acknowledgement. Raises MeshdError or trio.TooSlowError."""
    with trio.fail_after(ACK_TIMEOUT_S):
        message = await stream.receive()
    if message is None:
        raise PeerError("the standby ended the stream")
    return Ack.read_untrusted(message)
