"""Route sharing (``--route-share``): fetches the route statistics of peers, and answers their requests.

A peer is asked as soon as it appears, so that a new entry is warm before its first request. After that a node asks about one
peer a second at most. A peer without the flag, or of an older version, refuses the stream and is not asked again in that run.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from dataclasses import astuple
from typing import Annotated, ClassVar, Final

import trio
from msgspec import Meta

from meshd.chain.routing.bandit import BanditPlanner
from meshd.chain.routing.peer_stats import MAX_SAMPLES, ROUTE_HASH_BYTES, RouteSample
from meshd.directory import Directory, Roster
from meshd.errors import BadFrame, MeshdError, PeerError
from meshd.links.codec import Amount, Packed
from meshd.links.interface import Links, Message, Stream
from meshd.links.rpc import ask_peer
from meshd.vocabulary import NodeId

# This is the kind of message that requests a peer's route statistics.
PULL: Final = "routes.pull"
# This is the minimum time between two requests for the same peer's route statistics.
PULL_INTERVAL_S: Final = 5.0

_EXCHANGE_TIMEOUT_S: Final = 5.0
_MAX_CONCURRENT_PULLS: Final = 8

_Route = Annotated[bytes, Meta(min_length=ROUTE_HASH_BYTES, max_length=ROUTE_HASH_BYTES)]
_Speed = Annotated[float, Meta(ge=1e-9, le=1e9)]
_Run = tuple[NodeId, int]  # A node and its epoch identify one run of its daemon.

_log = logging.getLogger(__name__)


class RouteReport(Packed, frozen=True):
    """The reply to `PULL`, with the fields of each `RouteSample`."""

    KIND: ClassVar[str] = "routes.report"

    samples: Annotated[list[tuple[_Route, _Speed, Amount, Amount]], Meta(max_length=MAX_SAMPLES)]


class RouteShareService:
    """Exchanges route statistics with peers, for the planner's `PeerRouteStats`. It is inactive unless ``enabled``."""

    def __init__(self, roster: Roster, links: Links, planner: BanditPlanner, *, enabled: bool) -> None:
        self._roster, self._links, self._planner, self._enabled = roster, links, planner, enabled
        self._due: dict[_Run, float] = {}
        self._changed = trio.Event()
        self._slots = trio.CapacityLimiter(_MAX_CONCURRENT_PULLS)

    async def serve(self, _peer: NodeId, first: Message, stream: Stream) -> None:
        """Serve a ``routes.*`` stream. Raises MeshdError."""
        if not self._enabled or first.kind != PULL:
            raise BadFrame("this node does not share route statistics")
        samples = self._planner.report(trio.current_time())
        with trio.move_on_after(_EXCHANGE_TIMEOUT_S):
            await stream.send(RouteReport([astuple(sample) for sample in samples]).message())
            await stream.end()
            return
        stream.cancel()

    async def run(self, judged: Callable[[], Directory]) -> None:
        """Fetch route statistics from peers until cancelled.

        ``judged`` returns the member directory, including which peers have failed verification. The loop needs no
        timer, because it wakes whenever the member list is published, which is at least once a second.
        """
        if not self._enabled:
            return
        self._roster.changed.subscribe(lambda _: self._changed.set())
        async with trio.open_nursery() as nursery:
            while True:
                for run in self._take_due(judged(), trio.current_time()):
                    nursery.start_soon(self._pull, run)
                await self._changed.wait()
                self._changed = trio.Event()

    def _take_due(self, directory: Directory, now: float) -> list[_Run]:
        """Return the peers whose route statistics should be fetched now.

        Statistics from a rejected or blocked peer are deleted, whereas those from a failed peer are left to expire.
        """
        runs = []
        for member in directory.peers:
            if member.admitted is False:
                self._planner.peer_stats.merge(member.node_id, (), now)
            elif member.is_available:
                runs.append((member.node_id, member.advert.epoch))
        due = [run for run in runs if self._due.get(run, now) <= now]
        self._due = {run: math.inf if run in due else self._due[run] for run in runs}
        return due

    async def _pull(self, run: _Run) -> None:
        peer, _ = run
        try:
            async with self._slots:
                with trio.move_on_after(_EXCHANGE_TIMEOUT_S):
                    self._planner.peer_stats.merge(peer, await self._ask(peer), trio.current_time())
        except MeshdError as error:
            _log.debug("no route statistics from %s: %s", peer, error)
            if isinstance(error, BadFrame | PeerError):
                return
        self._due[run] = trio.current_time() + max(PULL_INTERVAL_S, len(self._due))

    async def _ask(self, peer: NodeId) -> list[RouteSample]:
        answer = await ask_peer(self._links, peer, Message(PULL))
        return [RouteSample(*fields) for fields in RouteReport.read_untrusted(answer).samples] if answer else []
