"""Transmits exported KV state to one peer, as fragments whose size and rate `pacing.py` chooses."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable
from typing import Final

import trio

from meshd.chain.copies.messages import Ack, Fragment
from meshd.chain.copies.pacing import FULL_FRAGMENT_BYTES, Pacer, RateLimit
from meshd.errors import PeerError
from meshd.links.interface import Stream

# The sender waits this long for an acknowledgement. The timeout is long because the standby's engine stores incoming
# data only between its own forward passes.
ACK_TIMEOUT_S: Final = 20.0
_MAX_UNACKED_FRAGMENTS: Final = 16


class PeerChannel:
    """The rate control for KV replication to one peer. Sessions share it, and hold `turn` while they send.

    ``is_idle`` returns whether this node runs no request.
    """

    def __init__(self, limit: RateLimit, counters: Counter[str], is_idle: Callable[[], bool]) -> None:
        self.turn = trio.StrictFIFOLock()
        self.is_near = False  # This is True if the peer is at the same site.
        self._pacer = Pacer()
        self._limit = limit
        self._counters = counters
        self._is_idle = is_idle
        self._next_at = 0.0
        # The next fragment may leave at this earlier time if all fragments have been acknowledged.
        self._next_if_acked_at = 0.0

    @property
    def bytes_per_s(self) -> float:
        """The highest rate at which the channel currently sends."""
        paced = math.inf if self._is_unpaced else max(self._pacer.bytes_per_s, self._pacer.min_bytes_per_s)
        return min(paced, self._limit.bytes_per_s)

    @property
    def _is_unpaced(self) -> bool:
        """Whether to skip pacing: the peer is at this site, no limit is set, and no request could be delayed."""
        return self.is_near and self._is_idle() and self._limit.bytes_per_s == math.inf

    async def send(self, stream: Stream, piece: bytes, finish: Callable[[bytes], Fragment]) -> Ack:
        """Send a piece, and return the acknowledgement that it is stored. ``finish`` builds its last fragment."""
        rest = await self._send_all_but_last(stream, memoryview(piece))
        await self._send_fragment(stream, finish(rest))
        return await receive_ack(stream)

    async def _send_all_but_last(self, stream: Stream, piece: memoryview) -> bytes:
        """Send a piece as rate-limited fragments, and return the last fragment unsent.

        The standby acknowledges the last fragment only after its engine has stored the piece, so that acknowledgement
        cannot be used to measure the link's delay.
        """
        unacked: list[tuple[int, float]] = []  # Each item is a fragment's size and send time.
        while len(piece) > (size := self._pacer.fragment_bytes) or unacked:
            if not unacked and self._is_unpaced:
                if len(piece) <= FULL_FRAGMENT_BYTES:
                    break
                sent_at = await self._send_fragment(stream, Fragment(bytes(piece[:FULL_FRAGMENT_BYTES])))
                await receive_ack(stream)
                self._pacer.carried(FULL_FRAGMENT_BYTES, sent_at, trio.current_time())
                piece = piece[FULL_FRAGMENT_BYTES:]
                continue
            may_send = len(piece) > size and len(unacked) < _MAX_UNACKED_FRAGMENTS and not self._is_unpaced
            if unacked:
                with trio.move_on_at(self._next_at if may_send else math.inf):
                    await receive_ack(stream)
                    self._pacer.acked(*unacked.pop(0), trio.current_time())
                    continue
            unacked.append((size, await self._send_fragment(stream, Fragment(bytes(piece[:size])))))
            piece = piece[size:]
        return bytes(piece)

    async def _send_fragment(self, stream: Stream, fragment: Fragment) -> float:
        """Send a fragment as soon as pacing allows, and return the send time."""
        await trio.sleep_until(self._next_if_acked_at)
        now = trio.current_time()
        size = len(fragment.data)
        self._next_if_acked_at = max(now + size / self.bytes_per_s, self._limit.book(size, now))
        self._next_at = max(now + size / self._pacer.bytes_per_s, self._next_if_acked_at)
        with trio.fail_after(ACK_TIMEOUT_S):
            await stream.send(fragment.message())
        self._counters["copy_sent_bytes"] += size
        return now


async def receive_ack(stream: Stream) -> Ack:
    """Return a standby's next acknowledgement. Raises MeshdError or trio.TooSlowError."""
    with trio.fail_after(ACK_TIMEOUT_S):
        message = await stream.receive()
    if message is None:
        raise PeerError("the standby ended the stream")
    return Ack.read_untrusted(message)
