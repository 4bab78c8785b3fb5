"""Shared prefill: concurrent requests with a common prefix compute that prefix only once.

A *follower* waits on its entry node until a *leader* has prefilled the prefix. It then takes the leader's route, whose
hops start it from the leader's state (`lookup.py`). Meanwhile the leader pauses where the prompts diverge (the *fork*),
because sliding-window and recurrent state cannot be rewound far. The hops compare the tokens themselves, so a mistake
here only costs time.

A leader has either started or has a higher priority, so waits cannot form a cycle. If it ends early, its followers
choose again, and the first of them continues where it stopped. A leader may be on another entry node at the same site,
which sees only hashes of the prompt.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

import trio

from meshd.chain.prefix_cache import thresholds
from meshd.chain.prefix_cache.leaders import LocalLeader, LongPrefill, best_leader
from meshd.chain.prefix_cache.messages import Follow, ReadSoFar
from meshd.chain.prefix_cache.warm_routes import WarmRoute
from meshd.chain.request import GenerationRequest
from meshd.chain.transcript import BLOCK_TOKENS
from meshd.directory import Roster
from meshd.errors import MeshdError
from meshd.inference.schedule import ID_BYTES
from meshd.links.interface import Links, Message, Stream
from meshd.vocabulary import NodeId, Route

_QUERY_TIMEOUT_S: Final = 0.25  # Replies from other entry nodes are ignored after this long.
_MAX_QUERIED_PEERS: Final = 16
# Prefill progress is reported at least this often to a request that is waiting on another node.
_REPORT_INTERVAL_S: Final = 1.0
# A request stops waiting for another node's prefill after this long without a progress report.
_REPORT_TIMEOUT_S: Final = 3.0


class _RemoteLeader:
    """A request on another entry node that is prefilling a shared prefix, and reports its progress on ``stream``."""

    def __init__(self, stream: Stream, first: ReadSoFar) -> None:
        self.stream = stream
        self.latest = first

    async def wait(self) -> bool:
        """Wait for the next progress report.

        Returns False if the remote request has ended, or its node has failed or timed out.
        """
        with trio.move_on_after(_REPORT_TIMEOUT_S), suppress(MeshdError):
            if message := await self.stream.receive():
                self.latest = ReadSoFar.read_untrusted(message)
                return True
        return False

    def release(self) -> None:
        self.stream.cancel()


class SharedPrefills:
    """Tracks one entry node's long prefills, and matches local and remote requests that share a prefix."""

    def __init__(self, roster: Roster, links: Links) -> None:
        self._roster = roster
        self._links = links
        self._prefills: list[LongPrefill] = []

    @contextmanager
    def reading(self, request: GenerationRequest) -> Iterator[LongPrefill]:
        """Register a request's prefill, so that other requests can share it."""
        prefill = LongPrefill(request)
        self._prefills.append(prefill)
        try:
            yield prefill
        finally:
            self._prefills.remove(prefill)
            prefill.end()

    async def follow(
        self, prefill: LongPrefill, digest: str, warm: WarmRoute, on_progress: Callable[[int, Route], None]
    ) -> WarmRoute:
        """Wait while other requests prefill a shared prefix, and return the route that has it, or else ``warm``.

        The wait ends at the request's deadline, or when a leader stalls for half of the request's ``stall_s``.
        """
        request = prefill.request
        ask = Follow(
            prefill.blocks, request.rank, max(thresholds.LOCATE_TOKENS, warm.cached - warm.cached % BLOCK_TOKENS)
        )
        deadline_s = math.inf if request.deadline_s is None else request.deadline_s
        with trio.move_on_after(deadline_s), trio.move_on_after(request.stall_s / 2) as patience:
            while leader := self._leader_here(ask, self._roster.self_id) or await self._leader_elsewhere(ask, digest):
                prefill.leader = leader
                while True:
                    report = leader.latest
                    read = min(report.read, len(request.prompt))
                    if report.heartbeat != prefill.heartbeat:
                        patience.deadline = trio.current_time() + request.stall_s / 2
                        prefill.beat(report.heartbeat)
                    if report.route and read >= max(1, prefill.followed):
                        warm = WarmRoute(report.route, read, loads=warm.loads)
                        prefill.followed = read
                        prefill.advance(read, None, report.route)
                        on_progress(read, report.route)
                    if report.ready:
                        return warm
                    if not await leader.wait():
                        break
                prefill.leave_leader()
        prefill.leave_leader()
        return warm

    async def serve(self, peer: NodeId, message: Message, stream: Stream) -> None:
        """Serve another entry node's `Follow` request with progress reports on the best matching local prefill.

        The stream ends when the waiting request has started or disconnected.
        """
        if leader := self._leader_here(Follow.read_untrusted(message), peer):
            try:
                await _report(leader, stream)
            finally:
                leader.release()
        await stream.end()

    def _leader_here(self, ask: Follow, entry: NodeId) -> LocalLeader | None:
        return best_leader(self._prefills, self._roster.self_id, ask, entry)

    async def _leader_elsewhere(self, ask: Follow, digest: str) -> _RemoteLeader | None:
        """Ask the other entry nodes at this site for a running prefill with the same prefix, and return the best match.

        The query is skipped if most of the prompt is already cached.
        """
        unread = BLOCK_TOKENS * len(ask.blocks) // ID_BYTES - ask.least
        if ask.least > thresholds.LOCATE_TOKENS > unread:
            return None
        peers = [
            member
            for member in sorted(self._roster.directory.peers, key=lambda member: -member.health.in_flight)
            if member.is_alive and member.admitted is not False and not member.far_ms
            if member.advert.offer.digest == digest and member.advert.offer.shares_prefills
        ]
        streams: list[Stream] = []
        found: list[_RemoteLeader] = []

        async def ask_one(node: NodeId) -> None:
            with suppress(MeshdError):
                stream = await (await self._links.get(node)).open(ask.message())
                streams.append(stream)
                if message := await stream.receive():
                    found.append(_RemoteLeader(stream, ReadSoFar.read_untrusted(message)))

        best = None
        try:
            with trio.move_on_after(_QUERY_TIMEOUT_S):
                async with trio.open_nursery() as nursery:
                    for member in peers[:_MAX_QUERIED_PEERS]:
                        nursery.start_soon(ask_one, member.node_id)
            best = max(found, key=lambda leader: (leader.latest.shared, -leader.latest.rank), default=None)
        finally:
            for stream in streams:
                if best is None or stream is not best.stream:
                    stream.cancel()
        return best


async def _report(leader: LocalLeader, stream: Stream) -> None:
    """Send regular prefill progress reports, even if unchanged, and then wait for the remote request to start."""
    with trio.move_on_after(_REPORT_TIMEOUT_S) as silence:
        await stream.send(leader.latest.message())
        while not leader.latest.ready:
            with trio.move_on_after(_REPORT_INTERVAL_S):
                if not await leader.wait():
                    return
            await stream.send(leader.latest.message())
            silence.deadline = trio.current_time() + _REPORT_TIMEOUT_S
        await stream.receive()
